"""Call components' methods (hooks), such as `train`, with seeded RNGs and validate the results.

A hook is a method of a component (`Part`). The hook receives a group of clients (`Clients`), and
returns a dict of tensors with one row per client. The items of such a dict are called entries.

`call_hook` is the entry point. It runs the hook once for the whole group (`_call_once`) or once per
client (`_call_per_client`), and has `validate_result` check what it returns. Custom code gets
further checks under differential privacy (`_call_isolated`), and if it may need more clients than
the group has (`undeclared`). The functions at the end seed the random generators for a call.
"""

from __future__ import annotations

from bdb import BdbQuit
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch

from fedscale.core import seeds
from fedscale.core.keys import SEED_NAMES
from fedscale.core.part import Part
from fedscale.core.payload import Payload
from fedscale.engine.errors import ComponentError, DenseLayoutError, describe_exception
from fedscale.engine.hooks import undeclared
from fedscale.engine.hooks.hook_results import describe_hook, validate_result
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit
from fedscale.local.personal import personal_buffers
from fedscale.models.seeding import preserve_generators, seed_all_generators
from fedscale.updates import isolation

NewEntries = Literal["nothing", "beside", "any"]
"""Which entries a hook may return besides those that the clients already have.

- "nothing": the hook may return only existing entries.
- "beside": the hook may add state that is stored beside the model, but returns no parameters. The
  names must be `sent.*` for state that is aggregated, or `kept.*` for state that stays local.
- "any": the hook may add any entry, as when it creates the initial model.
"""
Guard = Callable[[Any], Any] | None
"""A function that wraps a group of clients in a proxy, which the hook receives instead.

For example, initialization uses a proxy that hides the client IDs, to find out whether a hook gives
all clients the same initial state.
"""
Invoke = Callable[..., Any]
"""A function of (clients, *arguments) that runs the hook and returns its unchecked result."""
Arguments = tuple[Payload, ...]
"""The hook's further arguments. Each is a dict of tensors with one row per client."""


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
    hook = getattr(part, method)

    def invoke(group: Clients, *values: Payload) -> Any:
        return hook(guard(group) if guard else group, *values)

    # `needs_isolation` is true if the run uses differential privacy and this call runs custom code
    # on client data. Such code must not see the data of other clients.
    if isolation.needs_isolation(part, method, clients):
        return _call_isolated(part, method, clients, invoke, arguments, adds)
    if undeclared.undeclared_parts(part, method, clients):
        return undeclared.call_hook(_call, part, method, clients, invoke, arguments, adds)
    return _call(part, method, clients, invoke, arguments, adds)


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
    return validate_result(part, method, clients, entries, adds)


def _call_isolated(
    part: Part,
    method: str,
    clients: Clients,
    invoke: Invoke,
    arguments: Arguments,
    adds: NewEntries,
) -> Payload:
    """Call a custom hook under differential privacy, without access to other clients' data."""
    # The backbone's hook creates the initial model, which gets no noise and so must use no data.
    if part.slot == "backbone":
        return _call(part, method, isolation.without_data(clients), invoke, arguments, adds)
    try:
        with attribute_errors(part, method, clients):
            entries = _call_per_client(
                part, method, clients, invoke, arguments, restrict=isolation.own_data
            )
    except ComponentError as error:
        note = "under privacy, this method gets one client at a time"
        raise ComponentError(f"{error} ({note})") from error.__cause__
    return validate_result(part, method, clients, entries, adds)


def _call_once(
    part: Part, method: str, clients: Clients, invoke: Invoke, arguments: Arguments
) -> Any:
    """Run a hook once for all of `clients`, with seeded random generators."""
    with seed_hook(part, method, clients):
        entries = invoke(clients, *arguments)
    # A hook trains by calling `clients.fit`, which appends its result to `clients.fits`.
    # Training also updates buffers, such as BatchNorm statistics, which the hook does not return.
    if clients.fits and isinstance(entries, Mapping):
        # A method such as Ditto trains both a shared and a personal model. `personal_buffers` gives
        # each model the buffers from the last call of `clients.fit` that trained it.
        clients.buffers = personal_buffers(
            payload=clients.payload,  # the entries before training
            fits=clients.fits,
            returned=entries,
            personalizes=clients.personalizes,  # whether the clients have a personal model
        )
    return entries


def _call_per_client(
    part: Part,
    method: str,
    clients: Clients,
    invoke: Invoke,
    arguments: Arguments,
    restrict: Callable[[Clients], Clients] = lambda client: client,
) -> Payload:
    """Call a hook for one client at a time, and join the results as if it were one call.

    Under differential privacy, `restrict` returns a copy of a client that hides the others' data.
    """
    results: list[Any] = []
    single_clients = [restrict(clients.one(position)) for position in range(len(clients.ids))]
    for position, client in enumerate(single_clients):
        clients.busy = clients.ids[position]  # An error message names this client.
        own_arguments = tuple(argument.at(slice(position, position + 1)) for argument in arguments)
        entries = _call_once(part, method, client, invoke, own_arguments)
        if not isinstance(entries, Mapping):
            raise TypeError(
                f"the method returned {type(entries).__name__}, not a dict; return a dict that "
                "maps parameter or state names to tensors"
            )
        results.append(entries)
    clients.busy = -1

    # The hook has left fits, buffers and logged values (`notes`) on each single client. They are
    # joined too: the first fits of all clients become the group's first fit, and so on.
    for fits in zip(*(client.fits for client in single_clients), strict=True):
        clients.fits.append(_concatenate_fits(fits))
    clients.buffers = _concatenate([client.buffers for client in single_clients])
    for column in single_clients[0].notes:
        clients.notes[column] = np.concatenate([client.notes[column] for client in single_clients])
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


@contextmanager
def attribute_errors(part: Part, method: str, clients: Clients | None = None) -> Iterator[None]:
    """Add a custom component's name and method to any exception raised in the `with` block.

    Raises:
        ComponentError: names the component, the hook and, if known, the client.
    """
    try:
        yield
    except Exception as error:
        if part.origin is None:  # The component is built in.
            raise
        # A DenseLayoutError asks the run to retry with all clients, and BdbQuit ends a debugger.
        if isinstance(error, DenseLayoutError | BdbQuit):
            raise
        # While a hook runs for a single client, `_call_per_client` stores that client's ID in
        # `clients.busy`. At other times the attribute is -1.
        client = f"client {clients.busy}, " if clients and clients.busy >= 0 else ""
        text = f"{client}{describe_hook(part, method)}: {describe_exception(error)}"
        raise ComponentError(text) from error


@contextmanager
def seed_hook(part: Part, method: str, clients: Clients) -> Iterator[None]:
    """Seed all random generators while a component's method runs in the `with` block.

    This covers `clients.rng` and the global generators of PyTorch, NumPy and Python, which are
    restored afterwards. Custom code that calls `torch.randn` is therefore reproducible for a given
    number of workers.
    """
    clients.part = part  # `clients.rng` derives its seeds from the calling component.
    # Checkpoints do not save a custom component's own variables, so the run warns if they keep
    # changing. For that warning, `look` compares them with their values at the previous call.
    state_watcher = clients.noticed
    state_watcher.look(part)

    name = f"{type(part).__name__}.{SEED_NAMES.get(method, method)}"
    stream = seeds.component_stream(clients.run.seed, name, clients.step.seed_round, clients.ids[0])
    with seed_generators(stream, clients.model.device):
        yield


@contextmanager
def seed_generators(stream: np.random.Generator, device: torch.device) -> Iterator[None]:
    """Seed the global generators from `stream` in the `with` block, and restore them afterwards."""
    with preserve_generators(device):
        seed_all_generators(int(stream.integers(2**32)), device)
        yield
