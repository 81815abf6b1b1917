"""Warn if the training in a client's call of `client_update` seems to be wrong or lost.

Typical mistakes are to return the weights that were received, to train a copy of the model that is
neither sent nor stored, and to start from the initial weights because no model was sent. The
warnings go to the set `runner.context.warnings`, which the run reports. Training that ignores a
deadline is refused instead, because it would make the simulated time wrong.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.entries import CLIENT, WEIGHTS
from fedscale.algorithms.runtime.outcomes import holds_arrays
from fedscale.algorithms.runtime.parties import Client
from fedscale.algorithms.runtime.values import is_empty
from fedscale.engine import blocks
from fedscale.engine.algorithm.client_call import ClientCall
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.blocks import Entries
from fedscale.regimes.timing.fleet import processed_samples


def check_deadline(runner: AlgorithmRunner, client: Client) -> None:
    """Refuse a loop that has trained on after the deadline of `devices.late=partial`."""
    max_steps = client._max_steps_by_deadline
    if not max_steps:
        return
    local = runner.run.local
    sizes = np.array([client._epoch_length])
    max_samples = processed_samples(local, sizes, max_steps)[0]
    is_late = max_samples < processed_samples(local, sizes, None)[0]
    activity = client._activity
    # `client.train` obeys the limit. Without it, the samples count too, because a loop may take few
    # large steps, or compute no gradients.
    took_too_many_steps = activity.gradient_steps - activity.train_steps > max_steps
    read_too_many_samples = not activity.train_steps and activity.samples > max_samples
    if is_late and (took_too_many_steps or read_too_many_samples):
        raise runner.hooks.conflict(
            "client_update",
            "only client.train() can stop after a given number of steps, which "
            "devices.late=partial needs; use devices.late=drop",
        )


def warn_if_model_was_missed(
    runner: AlgorithmRunner, client: Client, received: Mapping[str, Tensor]
) -> None:
    """Warn if a client has started a later exchange of the round from the initial weights.

    This happens if a custom `broadcast` has sent it no model in any exchange so far.
    """
    # `_position` says that this step is exchange number `exchange` of `exchanges`, from 1.
    is_later_exchange = client._step._position.exchange > 1
    if received or not is_later_exchange:
        return
    # `client._encoded_state` is the encoded `client.state` from before the call. Unless it is
    # empty, the client may have kept a model there.
    if is_empty(client._encoded_state):
        runner.context.warnings.add(advice.MISSED_MODEL)


def check_training_is_used(
    runner: AlgorithmRunner,
    call: ClientCall,
    client: Client,
    update: Mapping[Any, Any],
    received: Mapping[str, Tensor],
    sent: Mapping[str, Tensor],
) -> None:
    """Check that a client's training takes effect, in its model or in values such as gradients.

    `received` is the state dict with which the client has started, and `sent` is the update's.
    """
    # `client.state` is a cached property, so it is in `vars` only if the hook has used it.
    has_new_state = CLIENT in call.result.changed and "state" in vars(client)
    other_values = values_besides_model(client, update, has_new_state)
    # `holds_arrays` looks for arrays. Single numbers, such as a loss, cannot carry any training.
    _check_change(runner, call, client, keeps_values=holds_arrays(other_values))
    sends_whole_model = len(call.sent_tensors) == len(runner.models.names)
    # The entry WEIGHTS keeps the client's whole model for the round's next exchange.
    is_kept = WEIGHTS in call.result.changed or sends_whole_model
    # `record_update` notes whether the hook has trained parameters that it has neither sent nor
    # stored in any form. If so, the user gets a warning when the run ends.
    runner.outcomes.record_update(client, received, sent, other_values, is_kept)


def _check_change(
    runner: AlgorithmRunner, call: ClientCall, client: Client, keeps_values: bool
) -> None:
    """Warn about a suspect update, such as an unchanged model.

    `keeps_values` is whether the client has stored or sent arrays besides its model.
    """
    parameters = blocks.trained(call.sent_tensors)  # the sent parameters, without the buffers
    has_same_parameters = not call.has_moved and _equals_start(parameters, call.result.start)
    # Unchanged parameters are no mistake if the gradient step is deferred to a later hook.
    # `defers_step` assumes so if the client keeps other arrays, which may be a gradient, or if
    # it has run no backward pass and a custom `aggregate` may train instead.
    is_deferred = has_same_parameters and runner.defers_step(client, keeps_values)
    sends_model = bool(call.sent_tensors)
    is_unchanged = (
        sends_model
        and has_same_parameters
        and not is_deferred
        and _equals_start(call.sent_tensors, call.result.start)  # This includes the buffers.
    )
    # `update_warnings` returns the warnings about this call, which are normally none.
    runner.context.warnings.update(advice.update_warnings(client, sends_model, is_unchanged))
    if runner.has_custom_aggregate and runner.has_transforms and parameters:
        # An attack or compression acts on the change of the model, which is zero if the step is
        # deferred. The method would then falsely appear robust. The engine calls `on_transformed`
        # with the transformed update, and `record` raises an error if this keeps having no effect.
        record = runner.unreached.record
        call.result.on_transformed = partial(record, client._step, call.id, is_deferred)


def values_besides_model(client: Client, update: Mapping[Any, Any], has_state: bool) -> list[Any]:
    """Return the two places besides the model in which a client's training can take effect.

    The first is the list of the update's other items. The second is `client.state`, or None unless
    the hook has stored something there (`has_state`).
    """
    other_items = [value for key, value in update.items() if key != "model"]
    return [other_items, client.state if has_state else None]


def has_moved(call: ClientCall) -> Tensor:
    """Return whether a client's first sent parameter has changed, without waiting for a GPU."""
    for name, row in blocks.trained(call.sent_tensors).items():
        start = call.result.start[name][0]
        return row.ne(start).any() if row.shape == start.shape else torch.ones(())
    return torch.zeros(())


def _equals_start(tensors: Mapping[str, Tensor], start: Entries) -> bool:
    """Return whether a client's tensors equal the one-row entries from which it has started."""
    return all(row.equal(start[name][0]) for name, row in tensors.items())
