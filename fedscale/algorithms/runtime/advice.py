"""Warn about mistakes in an `Algorithm` with which a run would complete with misleading results.

The engine reports the constants below when it observes the mistake. `update_warnings` infers other
mistakes from what a call of `client_update` has read and trained, and `structure_warnings` from
what `initialize` has changed in the model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import Any

from torch import nn

from fedscale.algorithms.runtime.loss_hook import calls_own_loss
from fedscale.algorithms.runtime.parties import Client
from fedscale.core.torch_internals import hook_containers, tensor_hooks
from fedscale.local.sgd import general_rate

UNCHANGED_SERVER = (
    "aggregate() received models but changed neither server.model nor server.state; store its "
    "result with server.model.load_state_dict()"
)
UNSENT_TENSORS = (
    "nodes send different parts of the model, and the aggregation also reads the unsent parts, "
    "whose bytes are not counted; define aggregate() and call super().aggregate() in it"
)
CHANGED_IN_SELECT = "server.model changed; change it in aggregate()"
TRAINED_COPY = (
    "a node trained server.client.model, which is a copy that is discarded; train server.model"
)
LOST_MOMENTUM = (
    "regime.mix_after=batch, but an optimizer loses its momentum after every mini-batch; create it "
    "with client.optimizer(), or keep its state in client.state"
)
UNATTACKED = (
    "a node trained in aggregate(), but the attack falsifies only the change that client_update() "
    "makes; train in client_update(), or use attack.name=label_flip"
)
# An exchange is one pass of `broadcast`, `client_update` and `aggregate`. A round may have several.
MISSED_MODEL = (
    "a client started a later exchange from the initial weights, because it had received no model "
    'in that round; send "model" to each client in its first exchange'
)


def update_warnings(client: Client, sends_model: bool, is_unchanged: bool) -> list[str]:
    """Return the warnings about one call of `client_update`.

    Args:
        client: the client, after the call.
        sends_model: whether the update that the call returned has a "model".
        is_unchanged: whether that model equals the received one. It is False for a client that has
            deliberately left its gradient step to a later hook, such as `aggregate`.
    """
    run: Any = client.config
    local = run.local  # the training settings, such as `local.epochs`
    activity = client._activity
    position = client._step._position

    # The warnings concern only calls that trained. A call that sends no model counts as training if
    # it created an optimizer or ran a backward pass. The exception is a round with several
    # exchanges, in which such a call may compute only a gradient.
    has_gradients = bool(activity.optimizers) or activity.meter.passes > 0
    is_training = sends_model or (has_gradients and position.exchanges == 1)
    if not activity.samples or not is_training:
        return []
    warnings = []
    has_skipped_hook = client._environment.has_custom_loss and not activity.used_loss_hook
    if has_gradients and has_skipped_hook and not calls_own_loss(type(run.algorithm)):
        warnings.append(
            "client_update() trains with its own loss, so client_loss() has no effect; call "
            "client.train() without a loss, or call self.client_loss() in that loss"
        )

    # `client.train` records its losses and obeys `local.epochs` and `local.steps`. A call without
    # recorded losses has a training loop of its own, which may ignore both settings.
    has_own_loop = not activity.losses
    epoch_size = client._epoch_size(client._epoch_length)
    sample_limit = local.steps * local.batch_size
    has_limit = sample_limit > 0  # `local.steps=0` sets no limit.

    limit_allows_second_epoch = not has_limit or sample_limit > epoch_size
    should_read_second_epoch = local.epochs > 1 and limit_allows_second_epoch
    if has_own_loop and should_read_second_epoch and activity.samples <= epoch_size:
        warnings.append(
            f"local.epochs={local.epochs}, but client_update() reads its data only once; repeat "
            "its loop client.config.local.epochs times, or set local.epochs=1"
        )

    should_stop_within_first_epoch = has_limit and sample_limit < epoch_size
    if has_own_loop and should_stop_within_first_epoch and activity.samples >= epoch_size:
        warnings.append(
            f"local.steps={local.steps}, but client_update() reads more batches; use "
            "client.train(), or stop its loop after client.config.local.steps steps"
        )

    # With regime.mix_after=batch, `client_update` is called for each mini-batch, and
    # `position.batch` is the number of that batch, from 1. Otherwise, it is 0.
    is_called_per_batch = position.batch > 0
    # The client gets this attribute when it loads the current mini-batch.
    has_drawn_current_batch = "_has_drawn_batch" in vars(client)
    if is_called_per_batch and not has_drawn_current_batch and activity.batches > 1:
        warnings.append(
            "regime.mix_after=batch, but client_update() trains on other batches than the current "
            "one; call client.loader() without arguments, or client.train() without a loader"
        )
    # An optimizer is expected to start from an empty state only in the round's first mini-batch.
    if position.batch > 1 and activity.has_new_optimizer_state:
        warnings.append(LOST_MOMENTUM)

    # An unchanged model is no mistake if the loss was zero, as with a balanced softmax over a
    # single class, or if a scheduler has set the learning rate to 0.
    has_zero_loss = not has_own_loop and max(map(abs, activity.losses)) < 1e-6
    if is_unchanged and not has_zero_loss and general_rate(client._environment.run, client._step):
        warnings.append(
            "client_update() returned the weights that it received; return the state_dict() of the "
            "model that it trained"
        )
    return warnings


def structure(model: nn.Module) -> dict[str, Any]:
    """Describe what defines a model's layers besides their tensors: classes, options and hooks.

    The keys are phrases for the warning of `structure_warnings`, and the values are only compared
    with those of another call. For example, a dropout layer gives {"server.model.0": nn.Dropout,
    "server.model.0.p": "0.5", …}, and two hooks on it add {"a hook of server.model.0": 2}.
    """
    found: dict[str, Any] = {}
    for path, layer in model.named_modules(prefix="server.model"):
        found[path] = type(layer)
        if containers := [hooks for hooks in hook_containers(layer) if isinstance(hooks, Sized)]:
            found[f"a hook of {path}"] = sum(map(len, containers))
        for name, value in vars(layer).items():
            is_option = name != "training" and not name.startswith("_")
            if is_option and isinstance(value, bool | int | float | str | None):
                found[f"{path}.{name}"] = repr(value)
            elif is_option and callable(value):  # such as an activation function
                found[f"{path}.{name}"] = getattr(value, "__qualname__", type(value))
    for path, parameter in model.named_parameters(prefix="server.model"):
        gradient_hooks, _ = tensor_hooks(parameter)
        found[f"a hook of {path}"] = len(gradient_hooks)
    return found


def structure_warnings(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return a warning if `initialize` has changed a model's `structure`, which does not last."""
    changed = [name for name in {**before, **after} if before.get(name) != after.get(name)]
    if not changed:
        return []
    return [
        f"initialize() changed {changed[0]}, but only weights and frozen parameters last; make "
        "this change in the function that builds the model"
    ]
