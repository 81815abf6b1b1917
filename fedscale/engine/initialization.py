"""Initialize the clients' parameters and state, storing one copy of tensors common to all.

Each component (`Part`) may create tensors in its `initial` hook. The backbone, which is the model,
goes first. A hook receives a group of clients and returns a `Payload`: a dict of named tensors (the
entries) with one row per client.

`InitialState.probe` calls the hooks on a few clients to see which results are equal for all. Those
results are stored once. `InitialState.fill` then calls the remaining hooks for every client.

To save memory, hooks normally get the clients in chunks. If a user's hook needs all of a worker's
clients at once, the run sets `context.dense`. In this dense layout, the clients form a single
chunk, and each of them stores its own copy of every tensor.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedscale.core.containers.mappings import without
from fedscale.core.part import Part, has_custom_hook
from fedscale.core.payload import Payload
from fedscale.engine import blocks, scheduling
from fedscale.engine.context import RunContext
from fedscale.engine.errors import ComponentError, DenseLayoutError
from fedscale.engine.hooks.calls import Guard, NewEntries, call_hook
from fedscale.local.clients import Clients
from fedscale.models.entries import is_model_entry
from fedscale.store.checkpoints.state import Block, ClientStore, as_rows


@dataclass(frozen=True)
class InitialState:
    """The clients' parameters and state before round 1, with common values stored only once.

    Attributes:
        shared: the initial parameters and state of client 0.
        individual: the components whose `initial` hook may give each client other values, and must
            therefore be called for every client.
        private: the names of the tensors that the components in `individual` create.
    """

    shared: Block  # a dict of NumPy arrays, each with a single row
    individual: list[Part]
    private: list[str]

    @classmethod
    def probe(cls, context: RunContext) -> InitialState:
        """Initialize a few clients to determine which tensors start out equal for all clients."""
        try:
            return cls._probe_first_clients(context)
        except ComponentError:  # A hook has failed.
            if not context.dense:
                raise
            # In the dense layout, the hook may have failed only because it needs all of the
            # worker's clients at once, so it gets them in a second attempt.
            return cls._probe(context, context.ids)

    @classmethod
    def _probe_first_clients(cls, context: RunContext) -> InitialState:
        """Probe two clients, and then a whole chunk of them if a custom hook requires it."""
        population = len(context.partition)
        state = cls._probe(context, np.arange(min(2, population)))
        has_custom_initial = any(has_custom_hook(part, "initial") for part in context.run.parts)
        if not has_custom_initial:
            return state
        if context.dense:  # Nothing is shared, so more clients would not change the result.
            return state
        # A user's hook might, for example, give the first three clients one value and all others
        # another. Two clients cannot reveal that, so a whole chunk is probed. The first probe has
        # shown the size of a client's state, and thus how many clients fit in a chunk.
        bytes_per_client = sum(value.nbytes for value in state.shared.values())
        chunk_size = max(2, scheduling.chunk_size(bytes_per_client))
        return cls._probe(context, np.arange(min(chunk_size, population)))

    @classmethod
    def _probe(cls, context: RunContext, ids: np.ndarray) -> InitialState:
        """Call the hooks on the clients `ids`, and note which may give each client other values."""
        # `view` builds the argument of the hooks. Its `payload` collects the tensors they create.
        clients = context.view(ids, Payload())
        individual_components: list[Part] = []
        private_names: list[str] = []
        can_share = _allows_sharing(context)
        for part in _initializing_parts(context):
            entries = _shared_entries(part, clients) if can_share else None
            if entries is None:  # The component's tensors may differ by client.
                entries = _call_initial(part, clients)
                individual_components.append(part)
                private_names.extend(entries)
                # Later hooks can copy these tensors, so their results cannot be shared either.
                can_share = False
            clients.payload |= _with_saved_weights(context, part, ids, entries)
        shared = {name: value[:1].copy() for name, value in blocks.arrays(clients.payload).items()}
        return cls(shared, individual_components, private_names)

    def fill(self, context: RunContext, store: ClientStore) -> None:
        """Write the initial parameters and state of the worker's clients into an empty store."""
        store.share(self.shared)
        if not self.individual:
            return
        common = without(self.shared, *self.private)
        for ids in context.chunks(context.ids, store.row_bytes):
            # `blocks.tensors` repeats each common array for the clients of this chunk.
            clients = context.view(ids, blocks.tensors(common, context.device, len(ids)))
            for part in self.individual:
                entries = _call_initial(part, clients)
                clients.payload |= _with_saved_weights(context, part, ids, entries)
            block = blocks.arrays(clients.payload)
            # A tensor whose rows all equal the shared value need not be stored per client, except
            # in the dense layout.
            differing = {
                name: block[name]
                for name in self.private
                if context.dense or (block[name] != self.shared[name]).any()
            }
            store.write(as_rows(differing, ids))


def _allows_sharing(context: RunContext) -> bool:
    """Return whether the run may store one copy of an initial tensor for all clients."""
    warm_start = context._starting_weights  # None unless the run begins from saved weights
    if context.dense:
        return False
    each_client_has_saved_weights = warm_start and warm_start.is_per_client
    return not each_client_has_saved_weights


def _initializing_parts(context: RunContext) -> list[Part]:
    """Return the backbone, followed by the other components that override `Part.initial`."""
    parts = context.run.parts
    backbones = [part for part in parts if part.slot == "backbone"]
    others = [part for part in parts if part.slot != "backbone"]
    return backbones + [part for part in others if type(part).initial is not Part.initial]


def _with_saved_weights(
    context: RunContext, part: Part, ids: np.ndarray, entries: Payload
) -> Payload:
    """Replace the backbone's initial tensors in a warm start, before other components copy them."""
    warm_start = context._starting_weights
    if warm_start is None or part.slot != "backbone":
        return entries
    shapes = {name: tuple(rows.shape[1:]) for name, rows in entries.items() if is_model_entry(name)}
    warm_start.check(shapes)  # The saved weights must fit this run's model.
    saved_weights = warm_start.of(ids)
    return entries | blocks.tensors(saved_weights, context.device, len(ids))


def _call_initial(part: Part, clients: Clients, guard: Guard = None) -> Payload:
    """Call a component's `initial` hook; with a `guard`, the hook receives `guard(clients)`."""
    # `call_hook` checks the names of the new tensors. The backbone may use any name. The value
    # "beside" restricts the other components to state that is stored beside the model's parameters,
    # such as control variates, whose names start with `sent.` or `kept.`.
    adds: NewEntries = "any" if part.slot == "backbone" else "beside"
    return call_hook(part, "initial", clients, adds=adds, guard=guard)


def _shared_entries(part: Part, clients: Clients) -> Payload | None:
    """Return the initial tensors that a component creates, if all clients get the same values.

    Return None if the values may depend on the client, for example on its ID or data.
    """
    is_built_in_backbone = part.slot == "backbone" and not has_custom_hook(part, "initial")
    if is_built_in_backbone:  # For this hook, comparing the rows of its result suffices.
        entries = _call_initial(part, clients)
    else:
        # Any other hook must also succeed without knowing which clients it initializes. It receives
        # them wrapped in `AnonymousClients`, which raises an error if it asks for their identity.
        # Since this attempt may fail, it works on a shallow copy, which `replace` makes.
        try:
            entries = _call_initial(part, replace(clients), guard=AnonymousClients)
        except Exception:
            # An error with another cause recurs when the caller calls the hook without the guard.
            return None
    rows_are_equal = all(bool((value == value[:1]).all()) for value in entries.values())
    if rows_are_equal:
        return entries
    _reject_values_by_position(part, clients)
    return None


def _reject_values_by_position(part: Part, clients: Clients) -> None:
    """Check that a hook which has returned different rows can be called on chunks of clients.

    A user's hook has not seen the clients' IDs, so it has told them apart by their position, for
    example with `torch.arange(len(clients.ids))`. Called on chunks of 100 clients, that hook would
    wrongly give clients 0 and 100 the same value.

    Raises:
        DenseLayoutError: the hook needs all clients at once. The run then uses the dense layout.
    """
    # `clients.chunked` says that these are only some of the worker's clients. A class sets
    # `cohort_aware` to declare that its hooks are correct for such a subset.
    if clients.chunked and has_custom_hook(part, "initial") and not type(part).cohort_aware:
        raise DenseLayoutError(
            f"{part.as_setting} needs all clients in one call because its initial() method "
            "distinguishes clients by tensor row instead of by their IDs in clients.ids"
        )


class AnonymousClients:
    """A view of a group of clients that reveals their number, but not their IDs, data or RNGs.

    If initialization code succeeds with this view, it cannot depend on a client's identity, so its
    result can be stored once for all clients.
    """

    __slots__ = ("_clients",)
    _VISIBLE = frozenset({"run", "step", "payload", "trained", "model", "dataset", "max_samples"})

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    def __getattr__(self, name: str) -> Any:
        if name == "ids":
            return _Count(len(self._clients.ids))
        if name not in self._VISIBLE:
            # This only aborts the hook. `_shared_entries` catches the error and shares nothing.
            raise DenseLayoutError(f"initial() reads clients.{name}")
        return getattr(self._clients, name)


class _Count:
    """A placeholder for a list of client IDs that reveals its length but not the IDs."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count
