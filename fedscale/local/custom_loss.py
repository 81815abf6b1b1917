"""A loss of one's own: of what a model makes of a batch, beside what other models make of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedscale.models import passes
from fedscale.models.learner import Learner
from fedscale.models.passes import TOGETHER, adjoining
from fedscale.payload import DRAWS, KEPT, Outputs, Payload

Loss = Callable[..., Tensor]
"""(own: Outputs, labels (n,), **others: Outputs) → the loss of each of n samples, (n,)."""

MODELS = f"{KEPT}models"
"""`kept.models.NAME.*`: another model's entries, during a training loop."""


@dataclass(frozen=True)
class OwnLoss:
    """A loss in place of the learner's, and the models that it is given beside, by name."""

    function: Loss
    models: Mapping[str, Payload]

    def beside(self) -> Payload:
        """Return the models' entries as a payload holds them while it is trained."""
        entries = Payload()
        for name, model in self.models.items():
            entries |= model.under(f"{MODELS}.{name}")
        return entries


def gradients(
    learner: Learner,
    loss: OwnLoss,
    payload: Payload,
    inputs: Tensor,
    labels: Tensor,
    counts: Sequence[int],
) -> tuple[Payload, Tensor]:
    """Return the gradients of every client's mean loss on its own batch, and losses (C,).

    Args:
        learner: what computes the models.
        loss: of samples of one client or several, side by side.
        payload: with what `OwnLoss.beside` returns, cut to these clients.
        inputs, labels, counts: as of `Learner.gradients`.

    Raises:
        ValueError: the loss is not one number per sample.
    """
    trained = payload.trained
    other_models = {name: payload.inside(f"{MODELS}.{name}") for name in loss.models}
    grads = Payload({name: torch.zeros_like(value) for name, value in trained.items()})
    losses = torch.zeros(len(counts), device=labels.device)

    def called() -> Iterator[tuple[slice, Payload, Tensor]]:
        for mine, part, size in adjoining(counts, TOGETHER * max(counts)):
            x, y = inputs[part].unflatten(0, (-1, size)), labels[part]
            own = Payload({k: v[mine].detach().requires_grad_() for k, v in trained.items()})
            seen = learner.outputs(payload.at(mine) | own, x, training=True)
            with torch.no_grad():
                answers = {
                    k: _flat(learner.outputs(p.at(mine), x)) for k, p in other_models.items()
                }
            losses_of_samples = loss.function(_flat(seen), y, **answers)
            if not isinstance(losses_of_samples, Tensor) or losses_of_samples.shape != y.shape:
                got = (
                    tuple(losses_of_samples.shape)
                    if isinstance(losses_of_samples, Tensor)
                    else type(losses_of_samples).__name__
                )
                allowed = tuple(y.shape)
                raise ValueError(f"loss returns {got} for {len(y)} samples; allowed: {allowed}")
            yield mine, own, losses_of_samples.view(-1, size).mean(1)

    for mine, part_grads, mean in passes.gradients(called(), labels.device):
        for name, g in part_grads.items():
            grads[name][mine] = g
        losses[mine] = mean
    if DRAWS in payload:
        payload[DRAWS] += 1
    return grads, losses


def _flat(seen: Outputs) -> Outputs:
    return Outputs(*(value.flatten(0, 1) for value in seen))
