"""Call components' methods (hooks), such as `train`, with seeded RNGs and validate the results.

A `Part` is a component; only custom ones have an `origin`. A hook receives `Clients`, a group of
clients whose `payload` is a dict of tensors with a row per client. Names that start with `SENT` or
`KEPT` are algorithm state, which is sent or stays on the client. A `Fit` is the result of one call
of `clients.fit`. If a hook cannot work on a subset of the clients, a `DenseLayoutError` makes the
run repeat the work with all of them.

`call_hook` chooses one of three ways to call a hook: `_call_isolated` for custom code in a private
run, `_call_undeclared` for custom code that may need all clients, and otherwise `_call`. Each runs
the hook once for the group or once per client, and passes the result to `_validate`.
"""

from __future__ import annotations

import random
from bdb import BdbQuit
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch

from fedscale import seeds
from fedscale.compat._member_names import lookup_name
from fedscale.compat.decorators import backward_compatible
from fedscale.engine.errors import ComponentError, DenseLayoutError, describe_exception
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit
from fedscale.local.personal import personal_buffers
from fedscale.models._seeding import seed_rng
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.part import Part, get_hook
from fedscale.payload import KEPT, ROWS, SENT, Payload
from fedscale.updates import _isolation
from fedscale.updates._transform import is_faulty


@contextmanager
def seed_hook(part: Part, method: str, clients: Clients) -> Iterator[None]:
    """Seed all random generators while a component's method runs in the `with` block.

    This covers `clients.rng` and the global generators of PyTorch, NumPy and Python, which are
    restored afterwards. Custom code that calls `torch.randn` is therefore reproducible for a given
    number of workers.
    """
    clients.part = part
    # Track changes to a custom component's own variables, which checkpoints do not save.
    clients.noticed.look(part)
    # A renamed hook is seeded by its earlier name, so that results stay the same.
    name = f"{type(part).__name__}.{lookup_name(method)}"
    stream = seeds.component_stream(clients.run.seed, name, clients.step.seed_round, clients.ids[0])
    with seed_generators(stream, clients.model.device):
        yield


@contextmanager
def seed_generators(stream: np.random.Generator, device: torch.device) -> Iterator[None]:
    """Seed the global generators from `stream` in the `with` block, and restore them afterwards."""
    with _preserve_generators(device):
        _seed_generators(int(stream.integers(2**32)), device)
        yield


def _seed_generators(key: int, device: torch.device) -> None:
    seed_rng(key, device)
    random.seed(key)
    np.random.seed(key)


@contextmanager
def _preserve_generators(device: torch.device) -> Iterator[None]:
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    with preserve_rng_state(device):
        try:
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


NewEntries = Literal["nothing", "beside", "any"]
"""Which new entries a hook may return; "beside" allows only `sent.*` and `kept.*`."""
Guard = Callable[[Any], Any] | None
"""A function that returns a restricted view of a group of clients."""
Invoke = Callable[..., Any]
"""A function of (clients, *arguments) that runs the hook and returns its unchecked result."""
Arguments = tuple[Payload, ...]


def call_hook(
    part: Part,
    method: str,
    clients: Clients,
    *arguments: Payload,
    adds: NewEntries = "nothing",
    guard: Guard = None,
) -> Payload:
    """Call a component's method, such as `train`, on a group of clients and validate the result.

    The result is a dict of tensors with one row per client.

    Args:
        part: the component.
        method: the name of the hook.
        clients: the clients' models and data.
        arguments: further dicts of tensors of the same clients.
        adds: which new tensor names the hook may return.
        guard: wraps `clients` in a restricted view.

    Raises:
        ComponentError: the hook raised, or returned an unknown name, a wrong shape or NaN.
        DenseLayoutError: custom code needs all clients at once but received only some.
    """
    hook = get_hook(part, method)

    def invoke(group: Clients, *values: Payload) -> Any:
        return hook(guard(group) if guard else group, *values)

    if _isolation.needs_isolation(part, method, clients):
        return _call_isolated(part, method, clients, invoke, arguments, adds)
    call = _call_undeclared if undeclared_parts(part, method, clients) else _call
    return call(part, method, clients, invoke, arguments, adds)


def _call(
    part: Part,
    method: str,
    clients: Clients,
    invoke: Invoke,
    arguments: Arguments,
    adds: NewEntries,
) -> Payload:
    """Run a hook and validate its result. A `batched` component accepts many clients at once."""
    call = _call_once if part.batched else _call_per_client
    with attribute_errors(part, method, clients):
        entries = call(part, method, clients, invoke, arguments)
    return _validate(part, method, clients, entries, adds)


def _call_isolated(
    part: Part,
    method: str,
    clients: Clients,
    invoke: Invoke,
    arguments: Arguments,
    adds: NewEntries,
) -> Payload:
    """Call a custom hook of a private run without access to other clients' data."""
    if part.slot == "backbone":  # The initial model gets no noise, so it must not use any data.
        return _call(part, method, _isolation.without_data(clients), invoke, arguments, adds)
    try:
        with attribute_errors(part, method, clients):
            entries = _call_per_client(
                part, method, clients, invoke, arguments, view=_isolation.own_data
            )
    except ComponentError as error:
        note = "under privacy, this method gets one client at a time"
        raise ComponentError(f"{error} ({note})") from error.__cause__
    return _validate(part, method, clients, entries, adds)


# The decorator wraps `_call` in `compat._undeclared.call_hook`. That function raises a
# DenseLayoutError if the hook fails or shows in another way that it may need all clients.
_call_undeclared = backward_compatible("_undeclared.call_hook")(_call)


def undeclared_parts(part: Part, method: str, clients: Clients) -> list[Part]:
    """Return the custom components that get a subset of the clients without declaring support.

    The candidates are `part` and, during training, the optimizer.
    """
    if not clients.chunked:  # The group already has all of the worker's clients.
        return []
    # A class declares its support by setting `cohort_aware`.
    involved = [part, clients.run.optimizer] if method == "train" else [part]
    return [
        component for component in involved if component.origin and not type(component).cohort_aware
    ]


@contextmanager
def attribute_errors(part: Part, method: str, clients: Clients | None = None) -> Iterator[None]:
    """Add a custom component's name and method to any exception raised in the `with` block.

    Raises:
        ComponentError: names the component, the hook and, if known, the client.
    """
    try:
        yield
    except Exception as error:
        if part.origin is None or isinstance(error, DenseLayoutError | BdbQuit):
            raise
        # `busy` is the client that `_call_per_client` is working on, or -1.
        client = f"client {clients.busy}, " if clients and clients.busy >= 0 else ""
        text = f"{client}{_hook_name(part, method)}: {describe_exception(error)}"
        raise ComponentError(text) from error


def _hook_name(part: Part, method: str) -> str:
    return f"{part.as_setting}, {method}"


def _call_once(
    part: Part, method: str, clients: Clients, invoke: Invoke, arguments: Arguments
) -> Any:
    """Run a hook once for all of `clients`, with seeded random generators."""
    with seed_hook(part, method, clients):
        entries = invoke(clients, *arguments)
    # If the hook has trained, keep the resulting buffers, such as BatchNorm statistics, of the
    # shared and the personal model.
    if clients.fits and isinstance(entries, Mapping):
        clients.buffers = personal_buffers(
            clients.payload, clients.fits, entries, clients.personalizes
        )
    return entries


def _call_per_client(
    part: Part,
    method: str,
    clients: Clients,
    invoke: Invoke,
    arguments: Arguments,
    view: Callable[[Clients], Clients] = lambda client: client,
) -> Payload:
    """Call a hook for one client at a time, and join the results as if it were one call.

    `view` restricts what the hook can see of each client.
    """
    results: list[Any] = []
    singles = [view(clients.one(position)) for position in range(len(clients.ids))]
    for position, client in enumerate(singles):
        clients.busy = clients.ids[position]  # An error message names this client.
        rows = tuple(argument.at(slice(position, position + 1)) for argument in arguments)
        entries = _call_once(part, method, client, invoke, rows)
        if not isinstance(entries, Mapping):
            raise TypeError(
                f"the method returned {type(entries).__name__}, not a dict; return a dict that "
                "maps parameter or state names to tensors"
            )
        results.append(entries)
    clients.busy = -1

    # Also join what the hook has left on each client: fits, buffers and logged values (`notes`).
    for fits in zip(*(client.fits for client in singles), strict=True):
        clients.fits.append(_concatenate_fits(fits))
    clients.buffers = _concatenate([client.buffers for client in singles])
    for column in singles[0].notes:
        clients.notes[column] = np.concatenate([client.notes[column] for client in singles])
    return _concatenate(results)


def _concatenate(payloads: list[Payload]) -> Payload:
    joined = Payload()
    for name in payloads[0]:
        joined[name] = torch.cat([payload[name] for payload in payloads])
    return joined


def _concatenate_fits(fits: tuple[Fit, ...]) -> Fit:
    return replace(
        fits[0],
        params=_concatenate([fit.params for fit in fits]),
        start=_concatenate([fit.start for fit in fits]),
        moments=_concatenate([fit.moments for fit in fits]),
        buffers=_concatenate([fit.buffers for fit in fits]),
        loss=torch.cat([fit.loss for fit in fits]),
        steps=torch.cat([fit.steps for fit in fits]),
        _samples=sum(fit._samples for fit in fits),
    )


def _validate(part: Part, method: str, clients: Clients, entries: Any, adds: NewEntries) -> Payload:
    """Check what a hook has returned, and give existing entries their former dtype and device."""
    hook_name = _hook_name(part, method)
    payload = clients.payload
    if not isinstance(entries, Mapping):
        raise ComponentError(
            f"{hook_name}: the method returned {type(entries).__name__}, not a dict; return a dict "
            "that maps parameter or state names to tensors"
        )
    for key, value in entries.items():
        if not isinstance(value, torch.Tensor):
            raise ComponentError(
                f"{hook_name}: the returned value for {key} is {type(value).__name__}, not a "
                "tensor; convert the value to a torch.Tensor with one row per client"
            )
        if key not in payload and adds == "nothing":
            known = ", ".join(payload) or "none"
            raise ComponentError(
                f"{hook_name}: the method returned the unknown tensor {key}; return only existing "
                f"tensors ({known}), or create the new one in the component's initial() method"
            )
        # A new entry only needs one row per client; an existing one also keeps its other axes.
        shape = (len(clients.ids), *payload.get(key, value).shape[1:])
        # Only a zero-padded entry has a `ROWS` entry with its true lengths.
        may_change_size = ROWS + key in payload
        if value.shape != shape and not may_change_size:
            raise ComponentError(
                f"{hook_name}: the returned tensor {key} has the shape {tuple(value.shape)}, not "
                f"{shape}; return one row per client and keep the other dimensions unchanged"
            )
        # Non-finite results of training are reported separately, as divergence.
        if part.origin is not None and method != "train" and value.is_floating_point():
            _check_finite(hook_name, clients, key, value)
        if key in payload and value.is_floating_point() and not payload[key].is_floating_point():
            raise ComponentError(
                f"{hook_name}: {key} was initialized as {payload[key].dtype} but is now a float; "
                "make it a floating-point tensor in the component's initial() method (1.0, not 1)"
            )
        if adds == "beside" and not key.startswith((SENT, KEPT)):
            raise ComponentError(
                f"{hook_name}: {key} must be named kept.* or sent.* because it is not a model "
                f"parameter; use 'kept.{key}' for state that stays on the client, or 'sent.{key}' "
                "for state that is aggregated"
            )
    converted = Payload()
    for key, value in entries.items():
        converted[key] = value.to(payload[key]) if key in payload else value
    return converted


def _check_finite(hook_name: str, clients: Clients, key: str, value: torch.Tensor) -> None:
    """Raise a ComponentError for the first honest client whose row of `value` is not finite."""
    is_finite = value.isfinite().reshape(len(value), -1).all(dim=1).cpu()
    is_honest = torch.from_numpy(~is_faulty(clients.run, np.asarray(clients.ids)))
    is_broken = ~is_finite & is_honest
    if is_broken.any():
        client = clients.ids[int(is_broken.nonzero()[0])]
        raise ComponentError(
            f"client {client}, {hook_name}: {key} is not finite; check this method for "
            "division by zero or overflow"
        )
