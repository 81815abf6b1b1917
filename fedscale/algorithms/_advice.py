"""Warn about mistakes in an `Algorithm` with which a run would complete with misleading results."""

from __future__ import annotations

import dis
from collections.abc import Mapping
from functools import lru_cache
from itertools import pairwise
from typing import Any

from torch import nn

from fedscale._bytecode import code_objects
from fedscale.algorithms._declarations import own_classes
from fedscale.algorithms._parties import Client
from fedscale.local.optimizers import SGD

UNCHANGED_SERVER = (
    "aggregate() received models but changed neither server.model nor server.state; store its "
    "result with server.model.load_state_dict()"
)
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
_PLAIN_SGD = vars(SGD())


def update_warnings(client: Client, sent: Mapping[str, Any], start: Mapping[str, Any]) -> list[str]:
    """Return the warnings about one call of `client_update`.

    `sent` has the tensors of the update's "model", and `start` those that the client received.
    """
    run: Any = client.config
    activity, local = client._activity, run.local
    is_trained = bool(activity.optimizers) or has_gradients(client)
    position = client._step._position
    # One of several exchanges may well compute only a gradient.
    if not activity.samples or not (sent or (is_trained and position.exchanges == 1)):
        return []
    own_loop, size, limit = not activity.losses, client.num_samples, local.steps * local.batch_size
    is_plain_sgd = type(run.optimizer) is SGD and vars(run.optimizer) == _PLAIN_SGD
    # A loss of zero leaves nothing to learn, as with a balanced softmax over a single class.
    is_fitted = not own_loop and max(map(abs, activity.losses)) < 1e-6
    mistakes = {
        f"local.epochs={local.epochs}, but client_update() reads its data only once; repeat its "
        "loop client.config.local.epochs times, or set local.epochs=1": (
            own_loop and local.epochs > 1 and activity.samples <= size and not 0 < limit <= size
        ),
        f"local.steps={local.steps}, but client_update() reads more batches; use client.train(), "
        "or stop its loop after client.config.local.steps steps": (
            own_loop and 0 < limit < size <= activity.samples
        ),
        "regime.mix_after=batch, but client_update() trains on other batches than the current "
        "one; call client.loader() without arguments, or client.train() without a loader": (
            position.batch and "_has_drawn_batch" not in vars(client) and activity.batches > 1
        ),
        LOST_MOMENTUM: position.batch > 1 and activity.has_new_moments,
        "client_update() does not use the run's optimizer.* settings; create its optimizer with "
        "client.optimizer(model.parameters()), or call client.train()": (
            not activity.optimizers and not is_plain_sgd
        ),
        "client_update() returned the weights that it received; return the state_dict() of the "
        "model that it trained": (
            bool(sent) and not is_fitted and all(sent[name].equal(start[name]) for name in sent)
        ),
        "client_update() does not use local.lr, so that setting, its schedule and its tuning have "
        "no effect; use client.lr as the learning rate, or client.optimizer()": (
            is_trained and not (activity.optimizers or activity.has_read_lr) and _ignores_lr(client)
        ),
    }
    return [text for text, applies in mistakes.items() if applies]


def has_gradients(client: Client) -> bool:
    """Return whether a hook may have computed gradients."""
    model = vars(client).get("model")
    parameters = model.parameters() if isinstance(model, nn.Module) else ()
    kind: type = type(client.config.algorithm)
    in_code = _read_code(kind)[1]
    return in_code or any(each.grad is not None for each in parameters)


def _ignores_lr(client: Client) -> bool:
    """Return whether a hook that has not read `client.lr` has not got that rate otherwise."""
    kind: type = type(client.config.algorithm)
    owners = _read_code(kind)[0]
    if owners == {"local"}:  # `config.local.lr` lacks the schedule.
        return bool(client.lr != client.config.local.lr)
    return not owners


@lru_cache(16)
def _read_code(kind: type) -> tuple[set[Any], bool]:
    """Return the objects besides `self` whose `lr` a class reads, and if clients use autograd."""
    codes = [code for each in own_classes(kind) for code in code_objects(each)]
    pairs = (pair for code in codes for pair in pairwise(dis.get_instructions(code)))
    read = (a.argval for a, b in pairs if b.opname == "LOAD_ATTR" and b.argval == "lr")
    owners = {each[-1] if isinstance(each, tuple) else each for each in read} - {"self"}
    codes = [code for each in own_classes(kind) for code in code_objects(each, "aggregate")]
    return owners, any({"backward", "grad"} & {*code.co_names} for code in codes)


def structure(model: nn.Module) -> dict[str, Any]:
    """Return what defines a model's layers besides their tensors: classes, options and hooks."""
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
    return [
        f"initialize() changed {name}, but only weights and frozen parameters last; make this "
        "change in the function that builds the model"
        for name in changed[:1]
    ]
