"""Warn about mistakes in an `Algorithm` with which a run would complete with misleading results.

The engine reports the constants below when it observes the mistake. `update_warnings` infers other
mistakes from what a call of `client_update` has read and trained. An exchange is one pass of
`broadcast`, `client_update` and `aggregate`; a round may have several.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from fedscale.algorithms._runtime.parties import Client

UNCHANGED_SERVER = (
    "aggregate() received models but changed neither server.model nor server.state; store its "
    "result with server.model.load_state_dict()"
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
MISSED_MODEL = (
    "a client started a later exchange from the initial weights, because it had received no model "
    'in that round; send "model" to each client in its first exchange'
)


def update_warnings(client: Client, sent: bool, is_unchanged: bool) -> list[str]:
    """Return the warnings about one call of `client_update`.

    Args:
        client: the client, after the call.
        sent: whether its update has a "model".
        is_unchanged: whether that model equals the received one, and the client has not left its
            step to a later hook either.
    """
    run: Any = client.config
    # The activity counts the samples, batches, optimizers and backward passes of this call.
    activity = client._activity
    local = run.local
    # `position.batch` numbers the round's mini-batches from 1 under regime.mix_after=batch, and is
    # otherwise 0. `position.exchanges` is the number of exchanges per round or mini-batch.
    position = client._step._position
    has_gradients = bool(activity.optimizers) or activity.meter.passes
    # The warnings concern training. With several exchanges, a call that sends no model may well
    # compute only a gradient, so it does not count as training.
    is_training = sent or (has_gradients and position.exchanges == 1)
    if not activity.samples or not is_training:
        return []

    own_loop = not activity.losses  # Only `client.train` records losses.
    num_samples = client.num_samples
    has_read_one_epoch_at_most = activity.samples <= num_samples
    has_read_whole_epoch = activity.samples >= num_samples
    sample_limit = local.steps * local.batch_size  # 0 for no limit
    limit_allows_second_epoch = not 0 < sample_limit <= num_samples
    limit_shortens_first_epoch = 0 < sample_limit < num_samples
    # A loss of zero leaves nothing to learn, as with a balanced softmax over a single class.
    is_fitted = not own_loop and max(map(abs, activity.losses)) < 1e-6
    # The client gets this attribute when it loads the current mini-batch.
    has_drawn_current_batch = "_has_drawn_batch" in vars(client)

    # Each warning maps to whether it applies.
    mistakes = {
        f"local.epochs={local.epochs}, but client_update() reads its data only once; repeat its "
        "loop client.config.local.epochs times, or set local.epochs=1": (
            own_loop
            and local.epochs > 1
            and has_read_one_epoch_at_most
            and limit_allows_second_epoch
        ),
        f"local.steps={local.steps}, but client_update() reads more batches; use client.train(), "
        "or stop its loop after client.config.local.steps steps": (
            own_loop and limit_shortens_first_epoch and has_read_whole_epoch
        ),
        "regime.mix_after=batch, but client_update() trains on other batches than the current "
        "one; call client.loader() without arguments, or client.train() without a loader": (
            position.batch and not has_drawn_current_batch and activity.batches > 1
        ),
        # `has_new_moments` means that an optimizer of the user's has started from an empty state.
        LOST_MOMENTUM: position.batch > 1 and activity.has_new_moments,
        "client_update() returned the weights that it received; return the state_dict() of the "
        "model that it trained": is_unchanged and not is_fitted,
    }
    return [text for text, applies in mistakes.items() if applies]


def structure(model: nn.Module) -> dict[str, Any]:
    """Return what defines a model's layers besides their tensors: classes, options and hooks."""
    # The keys are phrases for the warning, such as "server.model.0.p" or "a hook of server.model".
    found: dict[str, Any] = {}
    for path, layer in model.named_modules(prefix="server.model"):
        found[path] = type(layer)
        for name, value in vars(layer).items():
            if name.endswith("_hooks") and value:
                found[f"a hook of {path}"] = found.get(f"a hook of {path}", 0) + len(value)
            elif name != "training" and not name.startswith("_"):
                if isinstance(value, bool | int | float | str | None):
                    found[f"{path}.{name}"] = repr(value)
                elif callable(value):
                    found[f"{path}.{name}"] = getattr(value, "__qualname__", type(value))
    for path, value in model.named_parameters(prefix="server.model"):
        found[f"a hook of {path}"] = len(value._backward_hooks or ())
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
