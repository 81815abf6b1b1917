"""Watch custom hooks that do not declare whether they work on a subset of the clients.

Earlier releases passed every hook all of a worker's clients. A class that sets `cohort_aware` says
that any subset will do, and never reaches this module. Other classes get a subset under the checks
here. If one of them fails, the run repeats the work with all clients (the dense layout).

A hook is a method of a component (`part`), such as `train` or `merge`, whose name is `method`. A
`batched` component gets several clients per call, and any other one client at a time.
`undeclared_parts` returns the custom components in a call that do not set `cohort_aware`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from fedscale.compat._guards import GuardedNear
from fedscale.compat._independence import CheckedClients, IndependenceCheck
from fedscale.engine.errors import ComponentError, DenseLayoutError, describe_exception
from fedscale.engine.hooks import undeclared_parts
from fedscale.local.clients import Clients
from fedscale.machine import is_out_of_memory
from fedscale.part import Part, has_custom_hook
from fedscale.payload import Payload
from fedscale.regimes.asynchronous import AsyncServer


def call_hook(
    call: Callable[..., Payload], part: Part, method: str, clients: Clients, invoke: Any, *rest: Any
) -> Payload:
    """Call a hook under the checks; an error in it may mean that it needs all clients.

    `call` is the engine's function that this one wraps. It splits `clients` as the component needs,
    and passes each group to `invoke`, which runs the hook. Here, `checked` takes that place.
    """

    def checked(group: Any, *arguments: Payload) -> Any:
        """Run the hook on one group, and fail if it advanced a global random number generator."""
        watched = _parts_to_watch(part, method, group)
        states_before = _generator_states(group.model.device) if watched else None
        result = _invoke(part, method, group, invoke, arguments)
        if watched and _generator_states(group.model.device) != states_before:
            raise DenseLayoutError(
                f"{watched[0].as_setting} needs all clients in one call because it draws random "
                "numbers from a global generator instead of clients.rng(client)"
            )
        return result

    try:
        return call(part, method, clients, checked, *rest)
    except DenseLayoutError:
        raise
    except Exception as error:
        if is_out_of_memory(error, host=True):  # More clients would need even more memory.
            raise
        suspect = undeclared_parts(part, method, clients)[0].as_setting
        if isinstance(error, ComponentError):  # Its message already names the component.
            failure = str(error)
        else:
            failure = f"{suspect}: {describe_exception(error)}"
        raise DenseLayoutError(f"round {clients.step.round}, {failure}") from error


def _invoke(
    part: Part, method: str, clients: Any, invoke: Any, arguments: tuple[Payload, ...]
) -> Any:
    """Run the hook; a custom one may get a proxy for `clients` that detects unsafe uses.

    `GuardedNear` catches an aggregation hook that expects a tensor row for every client ID.
    `CheckedClients` and its `IndependenceCheck` catch a training hook that mixes clients' rows.
    """
    if not has_custom_hook(part, method) or type(part).cohort_aware:
        return invoke(clients, *arguments)
    if method in ("merge", "receive"):
        return invoke(GuardedNear(clients), *arguments)
    # An asynchronous server has never trained all clients together.
    if method == "train" and part.batched and not isinstance(clients.run.regime, AsyncServer):
        with IndependenceCheck(part.as_setting) as check:
            return invoke(CheckedClients(clients, check))
    return invoke(clients, *arguments)


def _parts_to_watch(part: Part, method: str, clients: Clients) -> list[Part]:
    """Return the components whose draws from a global generator would depend on the grouping.

    The `eval_parameters` hook is exempt because exported models call it outside a run.
    """
    # The generators are seeded before each call, so a call for one client always draws the same.
    takes_several_clients = part.batched or getattr(clients, "on_server", False)
    if not takes_several_clients or method == "eval_parameters":
        return []
    # The candidates are `part`, which matters only if this hook is custom, and the optimizer.
    candidates = undeclared_parts(part, method, clients)
    return [each for each in candidates if each is not part or has_custom_hook(part, method)]


def _generator_states(device: torch.device) -> tuple[Any, ...]:
    states: list[Any] = [torch.get_rng_state(), *np.random.get_state()]
    if device.type == "cuda":
        states.append(torch.cuda.get_rng_state(device))
    return random.getstate(), *(np.asarray(state).tobytes() for state in states)
