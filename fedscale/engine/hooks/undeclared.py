"""Watch custom hooks that do not declare whether they work on a subset of the clients.

A hook is a method of a component, such as `train` or `merge`. To save memory, the engine passes it
small groups of a worker's clients. A component's class declares that any group will do by setting
`cohort_aware`.

A custom component without that declaration also gets small groups, but under the checks of this
module. If a check fails, it raises `DenseLayoutError`, and the engine repeats the work with all
clients in one call.

A run switches to this dense layout in the following cases. For a hook that also works on groups,
both layouts give the same results up to rounding.

- `merge` or `receive` reads the neighbourhood's `received`, `weights` or `sender_indices`, or in
  gossip its `loss`.
- With a server, `merge` reads the receivers' IDs, data or payload, or `receive` is defined at all.
- `initial` treats clients differently according to their position in the group.
- `train` indexes or reduces over the client axis, reads `clients.ids`, `clients.active` or the
  clients' data, or uses a tensor operation that is not known to treat clients separately.
- `train` modifies `kept.*` entries in place while a server samples clients.
- A hook that gets several clients draws from the global generators of torch, NumPy or `random`.
- A hook raises an exception on a group, for example because it expects `clients.ids` to be a range.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import Part, has_custom_hook
from fedscale.core.payload import Payload
from fedscale.engine.errors import ComponentError, DenseLayoutError, describe_exception
from fedscale.engine.hooks.guards import GuardedNear
from fedscale.engine.hooks.independence import CheckedClients, IndependenceCheck
from fedscale.local.clients import Clients
from fedscale.models.seeding import generator_states
from fedscale.regimes.asynchronous import AsyncServer


def undeclared_parts(part: Part, method: str, clients: Clients) -> list[Part]:
    """Return the custom components that get only some of a worker's clients, but may need all.

    To save memory, a worker processes its clients in several groups. A component declares that it
    works on any such group by setting `cohort_aware`, and is otherwise called undeclared.
    """
    if not clients.chunked:  # The group already has all of the worker's clients.
        return []
    if part.slot == "server" and method == "apply":  # This hook reads only the aggregate.
        return []
    involved = [part, clients.run.optimizer] if method == "train" else [part]
    # `origin` says where a custom component was loaded from, and is None for a built-in one.
    return [
        component for component in involved if component.origin and not type(component).cohort_aware
    ]


def call_hook(
    call: Callable[..., Payload],
    part: Part,
    hook_name: str,
    clients: Clients,
    invoke: Any,
    *rest: Any,
) -> Payload:
    """Call a hook of the component `part` under the checks.

    The engine normally runs a hook through the chain `call` → `invoke` → hook. This function adds
    the checks to that chain, which becomes `call` → `_invoke_with_checks` → `invoke` → hook.

    Args:
        call: the engine's function that seeds the generators and validates the hook's result. It
            calls `invoke` either once for all `clients` or once per client.
        part: the component.
        hook_name: the name of the hook.
        clients: a subset of the worker's clients.
        invoke: a function that passes a group of clients and any further arguments to the hook.
        rest: the remaining arguments of `call`, which are passed on unchanged.
    """
    checked_invoke = partial(_invoke_with_checks, part, hook_name, invoke)
    try:
        return call(part, hook_name, clients, checked_invoke, *rest)
    except DenseLayoutError:
        raise
    except Exception as error:
        if is_out_of_memory(error, host=True):  # More clients would need even more memory.
            raise
        # Any other error may mean that the hook needs all clients, so it leads to a repetition too.
        # `undeclared_parts` lists the custom components of this call that lack `cohort_aware`. The
        # engine uses this module only if there is at least one. A component's `as_setting` is the
        # text that selects it, such as "merge.name=MyRule".
        suspect = undeclared_parts(part, hook_name, clients)[0].as_setting
        if isinstance(error, ComponentError):  # Its message already names the component.
            failure = str(error)
        else:
            failure = f"{suspect}: {describe_exception(error)}"
        raise DenseLayoutError(f"round {clients.step.round}, {failure}") from error


def _invoke_with_checks(
    part: Part, hook_name: str, invoke: Any, clients: Any, *hook_arguments: Payload
) -> Any:
    """Run the hook on `clients`, and fail if it has advanced a global random number generator."""
    watched = _parts_to_watch(part, hook_name, clients)
    if not watched:
        return _invoke_with_proxy(part, hook_name, clients, invoke, hook_arguments)
    states_before = generator_states(clients.model.device)
    result = _invoke_with_proxy(part, hook_name, clients, invoke, hook_arguments)
    if generator_states(clients.model.device) != states_before:
        raise DenseLayoutError(
            f"{watched[0].as_setting} needs all clients in one call because it draws random "
            "numbers from a global generator instead of clients.rng(client)"
        )
    return result


def _parts_to_watch(part: Part, hook_name: str, clients: Clients) -> list[Part]:
    """Return the components that must not draw from a global random number generator in this call.

    If a call covers several clients, the numbers that each one gets depend on the others in it.
    """
    # A `batched` component gets several clients per call, and so does aggregation on a server. Any
    # other call has one client and freshly seeded generators, so it always draws the same numbers.
    takes_several_clients = part.batched or getattr(clients, "on_server", False)
    if not takes_several_clients:
        return []
    if hook_name == "eval_parameters":  # Exported models call this hook outside a run.
        return []

    # The undeclared components can be `part` itself and, if the hook is `train`, the optimizer.
    watched = []
    for component in undeclared_parts(part, hook_name, clients):
        if component is part and not has_custom_hook(part, hook_name):
            continue  # The custom class has inherited this hook, so only built-in code runs.
        watched.append(component)
    return watched


def _invoke_with_proxy(
    part: Part, hook_name: str, clients: Any, invoke: Any, hook_arguments: tuple[Payload, ...]
) -> Any:
    """Run the hook; a custom one may get a proxy for `clients` that detects unsafe uses."""
    # A built-in hook needs no proxy. Neither does the hook of a class that sets `cohort_aware`,
    # which reaches this module only because it trains with an undeclared optimizer.
    if not has_custom_hook(part, hook_name) or type(part).cohort_aware:
        return invoke(clients, *hook_arguments)

    if hook_name in ("merge", "receive"):
        # An aggregation hook may assume that row i of a tensor belongs to the client with the ID i,
        # which is wrong for a subset. `GuardedNear` raises DenseLayoutError if the hook reads an
        # attribute of `clients` for which that assumption matters.
        return invoke(GuardedNear(clients), *hook_arguments)

    # An asynchronous server never trains all clients together, so no hook can rely on that there.
    if hook_name == "train" and part.batched and not isinstance(clients.run.regime, AsyncServer):
        # The check and its proxy raise DenseLayoutError if the hook mixes the rows of different
        # clients, for example by averaging over them.
        with IndependenceCheck(part.as_setting) as check:
            return invoke(CheckedClients(clients, check))  # `train` has no further arguments.
    return invoke(clients, *hook_arguments)
