"""Apply the run's own aggregation to updates that may have only a part of the model.

The run's aggregation reads every sender's whole model, including the tensors that the sender has
left out of its update. A real receiver could not know those, so the result is corrected afterwards.

For example, the gossip nodes A, B and C average with equal weights. No node sends "head", and only
C leaves out "body". A prime marks a value from after local training. Node A then gets:

    head = head_A'                             `_keep_tensors_that_nobody_sent`
    body = (body_A' + body_B' + body_A) / 3    `_replace_unsent_terms`

The head is not aggregated at all, so it stays as local training has left it. In the mean of the
bodies, C's share goes to A's body from before training. A's training thus counts only once, through
its own update. `super().aggregate()` in a custom hook fills such a gap with the same value.
"""

from __future__ import annotations

import torch
from torch import Tensor

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.entries import MASK, SERVER
from fedscale.core.payload import Payload
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.client_axis import per_row
from fedscale.engine.rounds.aggregation import Combine
from fedscale.engine.rounds.exchange import only_averages
from fedscale.local.clients import Near


def aggregate_partial_updates(
    runner: AlgorithmRunner,
    neighbourhood: Near,
    extras: dict[str, Tensor],
    means: Payload,
    combine: Combine,
) -> Payload:
    """Return the receivers' new entries, for an algorithm without an `aggregate` hook.

    Args:
        runner: has the run's settings and the names of the model's tensors.
        neighbourhood: the mixing weights, and the receivers' and the senders' entries.
        extras: what the senders have sent besides their models. A sender's row of the entry MASK
            has a 1 for each model tensor that it has sent, and otherwise a 0.
        means: the entries that the workers have already averaged for a server, possibly with MASK.
        combine: the run's own aggregation.
    """
    # The shape is (receivers, tensors), and the value is zero for a tensor that nobody has sent.
    mean_mask = means.pop(MASK) if MASK in means else neighbourhood.weights.float() @ extras[MASK]
    merged = combine(neighbourhood, means)
    # Under privacy, which protects the whole message, every tensor counts as sent.
    has_received_all = runner.protects_whole_message or (mean_mask > 0).all()
    if not has_received_all:
        _keep_tensors_that_nobody_sent(runner, neighbourhood, mean_mask > 0, merged)
    if neighbourhood.on_server:
        # All clients adopt a server's result, so it includes SERVER, the encoded `server.state`.
        return merged | neighbourhood.payload.only(SERVER)
    if MASK in extras and not extras[MASK].all():
        _replace_unsent_terms(runner, neighbourhood, extras[MASK] > 0, merged)
    return merged


def _keep_tensors_that_nobody_sent(
    runner: AlgorithmRunner, neighbourhood: Near, is_received: Tensor, merged: Payload
) -> None:
    """Give each receiver in `merged` its own value of the tensors that nobody has sent to it.

    `is_received` has the shape (receivers, tensors).
    """
    after_training = neighbourhood.payload
    for name, has_received in zip(runner.models.names, is_received.T, strict=True):
        if name in merged and not has_received.all():
            takes_mean = per_row(has_received, merged[name]).to(
                merged[name].device, non_blocking=True
            )
            merged[name] = torch.where(takes_mean, merged[name], after_training[name])


def _replace_unsent_terms(
    runner: AlgorithmRunner, neighbourhood: Near, is_sent: Tensor, merged: Payload
) -> None:
    """Correct the gossip means in `merged` of the tensors that only some neighbours have sent.

    `is_sent` has the shape (senders, tensors).
    """
    step = neighbourhood.step
    before_training = neighbourhood.before
    # A term can be replaced afterwards only in a weighted mean of the trained, unscaled models.
    can_replace_terms = (
        only_averages(runner.context) and step.order == "adapt" and step.update_scales is None
    )
    is_link = neighbourhood.weights != 0  # (receivers, senders)
    for name, has_sent in zip(runner.models.names, is_sent.T, strict=True):
        # A receiver to which nobody has sent the tensor has already kept its own.
        has_received = (is_link & has_sent).any(1, keepdim=True)
        unsent_links = (is_link & ~has_sent & has_received).nonzero().tolist()
        if name not in merged or not unsent_links:
            continue
        merged[name] = merged[name].clone()  # Its rows may share their memory.
        for receiver, sender in unsent_links:
            own = before_training[name][receiver]
            unsent = neighbourhood.received[name][sender]
            if can_replace_terms:
                weight = float(neighbourhood.weights[receiver, sender])
                merged[name][receiver] += weight * (own - unsent)
            elif not own.equal(unsent):
                runner.context.warnings.add(advice.UNSENT_TENSORS)
