"""Store the model parameters and optimizer state of all clients without duplication.

A client's state consists of named tensors, which are called entries. An entry that is equal for all
clients is stored once ("shared"). A client with its own value has a "private row", which is one row
of a per-client array. State is transferred and saved in shards, each of which holds the private
rows of a group of clients.

`ClientStore` holds the shared values and the private rows, and `assemble` combines the two into
full arrays. `PopulationPayload` presents the state of all clients as a dict of such arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.store.checkpoints.row_tables import (
    DiskTable,
    MemoryTable,
    RowTable,
    SpillFile,
    pad_rows,
)

Block = dict[str, np.ndarray]
"""Entries as arrays with a leading client axis, whose length is 1 for shared entries."""
Rows = dict[str, tuple[np.ndarray, np.ndarray]]
"""Private state in transit or on disk: entry name → (sorted client IDs, one row per ID)."""

SHARD_BYTES = 2**24
"""Private state is transferred and checkpointed in shards of about this size."""
MEMORY_BUDGET = 2**28
"""Bytes of private state that a store with `spill=True` holds in memory; the rest goes to disk."""


def assemble(
    shared: Mapping[str, np.ndarray],
    ids: np.ndarray,
    sources: Sequence[Rows],
    names: Iterable[str] | None = None,
) -> Block:
    """Combine shared and client-specific state into named arrays with one row per client in `ids`.

    An array that all clients share keeps its leading axis of 1. Smaller rows are zero-padded.

    Args:
        shared: the values of clients that have none of their own; zeros for a missing name.
        ids: sorted client IDs.
        sources: dicts of name → (IDs, rows). Other clients are ignored, and later sources win.
        names: the arrays to build. None means all.
    """
    if names is None:
        names = dict.fromkeys([*shared, *(name for rows in sources for name in rows)])
    block = {}
    for name in names:
        pieces = [rows[name] for rows in sources if name in rows]
        if not pieces:
            block[name] = shared[name]
            continue
        first_ids, first_values = pieces[0]
        if len(pieces) == 1 and np.array_equal(first_ids, ids):
            block[name] = first_values  # These are exactly the wanted rows, so no copy is needed.
        else:
            block[name] = _scatter(shared.get(name), ids, pieces)
    return block


def _scatter(
    default: np.ndarray | None, ids: np.ndarray, pieces: Sequence[tuple[np.ndarray, np.ndarray]]
) -> np.ndarray:
    """Build an array with one row per client in `ids` from (client IDs, rows) pairs.

    Clients that appear in no pair get `default`.
    """
    _, first_values = pieces[0]
    placed = []  # (positions in `ids`, rows)
    lacks_row = np.ones(len(ids), bool)
    for piece_ids, values in pieces:
        # Find each client's position in `ids`. A client that is absent gets the position of another
        # ID. For example, `ids` [2, 5] and `piece_ids` [3, 5, 9] give positions [1, 1, 1], and only
        # the second client is wanted.
        positions = np.searchsorted(ids, piece_ids).clip(max=len(ids) - 1)
        is_wanted = ids[positions] == piece_ids
        # Indexing by the mask copies the rows, which is avoided if all of them are wanted.
        placed.append((positions[is_wanted], values if is_wanted.all() else values[is_wanted]))
        lacks_row[positions[is_wanted]] = False
    if lacks_row.any():
        default_row = np.zeros_like(first_values[:1]) if default is None else default
        placed.append((np.flatnonzero(lacks_row), default_row))
    # Rows may differ in shape, so take the largest size along each axis.
    row_shapes = (values.shape[1:] for _, values in placed)
    shape = tuple(map(max, zip(*row_shapes, strict=True)))
    result = np.empty((len(ids), *shape), first_values.dtype)
    for positions, values in placed:
        result[positions] = pad_rows(values, shape)
    return result


def broadcast(block: Mapping[str, np.ndarray], count: int) -> Block:
    """Expand each single-row array or tensor to `count` rows, as a read-only view."""
    expanded: dict[str, Any] = dict(block)
    for name, value in expanded.items():
        if len(value) != count:
            shape = count, *value.shape[1:]
            is_array = isinstance(value, np.ndarray)
            expanded[name] = np.broadcast_to(value, shape) if is_array else value.expand(shape)
    return expanded


def as_rows(block: Mapping[str, np.ndarray], ids: np.ndarray) -> Rows:
    """Pair each named state array with the IDs of the clients that it belongs to.

    The result maps each name to (`ids`, an array with one row per client). An array with a single
    shared row is expanded.
    """
    return {name: (ids, value) for name, value in broadcast(block, len(ids)).items()}


def select(rows: Rows, clients: range) -> Rows:
    """Restrict per-client state, given as name → (client IDs, rows), to a range of client IDs."""
    selected = {}
    for name, (ids, values) in rows.items():
        start, stop = np.searchsorted(ids, [clients.start, clients.stop])
        if start < stop:
            selected[name] = ids[start:stop], values[start:stop]
    return selected


class ClientStore:
    """The parameters and other state of a range of clients, with common values stored once.

    Attributes:
        private: the client-specific values, by tensor name.
        dropped: whether client-specific values were discarded since `mark_saved`.
    """

    def __init__(self, clients: range, shared: Block | None = None, spill: bool = False) -> None:
        """Create a store in which all clients start with the tensors in `shared`.

        With `spill`, per-client state beyond `MEMORY_BUDGET` goes to a temporary file.
        """
        self.clients = clients
        self._shared: Block = {}
        # A `RowTable` holds one entry's private rows, in memory or on disk. It is indexed by a
        # client's position, which is its ID minus `clients.start`. Its mask `present` marks the
        # positions that have a row.
        self.private: dict[str, RowTable] = {}
        self.dropped = False
        self._file = SpillFile() if spill else None  # Without a file, all tables stay in memory.
        self._changed = np.zeros(len(clients), bool)
        self.share(shared or {})

    @property
    def shared(self) -> Block:
        """Each tensor's value for the clients that have none of their own, in model order."""
        return self._shared

    @property
    def names(self) -> list[str]:
        """The names of all tensors, in model order."""
        return list(self._shared)

    def shared_arrays(self, names: Iterable[str]) -> Block:
        """Return the values that `shared` has for `names`."""
        return {name: self._shared[name] for name in names}

    @property
    def row_bytes(self) -> int:
        """The size in bytes of all parameters and state of one client."""
        return sum(value.nbytes for value in self._shared.values())

    @property
    def private_row_bytes(self) -> int:
        """The size in bytes of one client's own state, excluding tensors shared by all clients."""
        return sum(table.row_bytes for table in self.private.values())

    def share(self, block: Mapping[str, np.ndarray]) -> None:
        """Set the tensors in `block` for all clients, discarding their client-specific values."""
        for name in block:
            self._discard_rows(name)
        self.set_defaults(block)

    def set_defaults(self, block: Mapping[str, np.ndarray]) -> None:
        """Set the tensors in `block` for the clients that have no value of their own."""
        for name, value in block.items():
            # The array is copied only if it is not C-contiguous and writable already.
            self._shared[name] = np.require(value, requirements=["C", "W"])

    def remove(self, prefix: str) -> None:
        """Remove the tensors whose names start with `prefix` from every client's state."""
        for name in [name for name in self._shared if name.startswith(prefix)]:
            self._discard_rows(name)
            del self._shared[name]

    def _discard_rows(self, name: str) -> None:
        if name in self.private:
            self.private.pop(name).release()
            self.dropped = True

    def write(self, rows: Rows, owned: Collection[str] = ()) -> None:
        """Copy per-client state, given as name → (client IDs, rows), into the store.

        Clients outside this store's range are ignored. The arrays named in `owned` are not used
        elsewhere, so the store may keep them instead of copies.
        """
        for name, (ids, values) in select(rows, self.clients).items():
            if name not in self._shared:  # A new entry is zero for all other clients.
                self._shared[name] = np.zeros((1, *values.shape[1:]), values.dtype)
            if name not in self.private:
                self.private[name] = self._new_table(values)
            else:
                table = self.private[name]
                if isinstance(table, MemoryTable) and values[:1].nbytes > table.row_bytes:
                    # The new rows are larger than the stored ones, so the table is about to grow.
                    self._spill_if_too_large(name, values)
            table = self.private[name]  # Spilling may have replaced the table.

            positions = ids - self.clients.start
            # `_adopt` takes over the array without a copy if it has a row for every client, and
            # returns whether it did.
            is_adopted = name in owned and isinstance(table, MemoryTable) and table._adopt(values)
            if not is_adopted:
                table.write(positions, values)
            self._changed[positions] = True

    def _new_table(self, values: np.ndarray) -> RowTable:
        """Return an empty table for rows like `values`, on disk if it would exceed the budget."""
        row_bytes_in_memory = sum(
            table.row_bytes for table in self.private.values() if isinstance(table, MemoryTable)
        )
        new_row_bytes = values[:1].nbytes
        clients = len(self.clients)
        # The budget must suffice even if every client gets a row in every table.
        exceeds_budget = (row_bytes_in_memory + new_row_bytes) * clients > MEMORY_BUDGET
        if self._file and exceeds_budget:
            return DiskTable(clients, values, self._file)
        return MemoryTable(clients, values)

    def _spill_if_too_large(self, name: str, values: np.ndarray) -> None:
        """Move a table to disk if rows of the size of `values` would exceed the memory budget."""
        table = self.private.pop(name)  # `_new_table` must not count the old rows as well.
        # `_new_table` applies the budget. If it chooses memory, the old table is simply kept.
        replacement = self._new_table(values)
        if isinstance(replacement, DiskTable):
            for positions in split_into_shards(np.flatnonzero(table.present), table.row_bytes):
                replacement.write(positions, table.read(positions))
            table = replacement
        self.private[name] = table

    def rows(self, ids: np.ndarray, names: Iterable[str] | None = None, copy: bool = True) -> Rows:
        """Return the client-specific tensors of `ids`, as name → (client IDs, rows).

        Without `copy`, the rows must not be modified, and are valid until they are written again.
        """
        in_range = (ids >= self.clients.start) & (ids < self.clients.stop)
        positions = ids[in_range] - self.clients.start
        result = {}
        for name in self._shared if names is None else names:
            table = self.private.get(name)
            if table is None:
                continue
            with_row = positions[table.present[positions]]
            if len(with_row):
                values = table.read(with_row) if copy else table._view(with_row)
                result[name] = with_row + self.clients.start, values
        return result

    def read(self, ids: np.ndarray, names: Sequence[str] | None = None, copy: bool = True) -> Block:
        """Return the given clients' parameters and state by name, with one array row per client.

        A tensor that all of them share has a single row. Without `copy`, the arrays must not be
        modified, and are valid until these clients are written again.
        """
        return assemble(self.shared, ids, [self.rows(ids, names, copy)], names)

    def stateful_clients(self, names: Iterable[str] | None = None) -> np.ndarray:
        """Return the IDs of the clients with individually stored state, such as a personal model.

        If `names` is given, only those tensors are considered.
        """
        present = np.zeros(len(self.clients), bool)
        considered: Iterable[str] = self.private if names is None else names
        for name in self.private.keys() & considered:
            present |= self.private[name].present
        return np.flatnonzero(present) + self.clients.start

    def changed_clients(self) -> np.ndarray:
        """Return the IDs of the clients whose state was written since the last checkpoint."""
        return np.flatnonzero(self._changed) + self.clients.start

    def mark_saved(self) -> None:
        """Mark all clients' state as saved, so the next checkpoint needs only later changes."""
        self._changed[:] = False
        self.dropped = False

    def shards(self) -> Iterator[Rows]:
        """Yield the clients' individual state in chunks of limited size.

        Each chunk maps tensor names to (client IDs, an array with one row per client).
        """
        return map(self.rows, split_into_shards(self.stateful_clients(), self.private_row_bytes))


def split_into_shards(ids: np.ndarray, row_bytes: int) -> list[np.ndarray]:
    """Split client IDs into groups with at most about 16 MiB of state, for saving or transfer.

    `row_bytes` is the size of one client's state.
    """
    size = max(1, SHARD_BYTES // max(1, row_bytes))
    return [ids[rows] for rows in batch_slices(len(ids), size)]


class PopulationPayload(Mapping[str, np.ndarray]):
    """A mapping from tensor names to the parameters and state of all clients.

    Each array has one row per client and is assembled only when it is accessed.
    """

    def __init__(self, clients: int, shared: Block, shards: Callable[[], Iterable[Rows]]) -> None:
        """Describe the state of `clients` clients without loading it.

        `shared` holds the tensors common to all clients. Calling `shards` yields the
        client-specific values as name → (client IDs, rows), oldest first.
        """
        self.clients = clients
        self.shared = shared
        self.shards = shards

    @classmethod
    def from_store(cls, store: ClientStore) -> PopulationPayload:
        """Wrap a `ClientStore` as a mapping from tensor names to arrays with one row per client.

        The store must contain all clients of the run.
        """
        payload = cls(len(store.clients), store.shared, store.shards)
        payload.store = store  # This fills the cached property, so that nothing is loaded again.
        return payload

    @classmethod
    def of(cls, arrays: Mapping[str, np.ndarray]) -> PopulationPayload:
        """Create the mapping from named state arrays that have one row per client.

        An array whose rows are all equal is stored as a single shared row.
        """
        if isinstance(arrays, PopulationPayload):
            return arrays
        clients = len(next(iter(arrays.values()), ()))
        # A stride of 0 marks a broadcast array, whose rows are equal without a comparison.
        private = {
            name: value
            for name, value in arrays.items()
            if value.strides[0] != 0 and not (value == value[:1]).all()
        }
        shared = {name: value[:1].copy() for name, value in arrays.items()}
        shards = [as_rows(private, np.arange(clients))]  # One shard holds all private rows.
        # The constructor takes a function that returns the shards, and `shards.copy` is one.
        return cls(clients, shared, shards.copy)

    @cached_property
    def store(self) -> ClientStore:
        """A `ClientStore` with all clients' state, loaded on first use for access by client ID."""
        store = ClientStore(range(self.clients), self.shared, spill=True)
        for rows in self.shards():
            store.write(rows)
        return store

    def load(self) -> Mapping[str, np.ndarray]:
        """Read all clients' state now, so that the result outlives its source files or workers.

        The result maps names to arrays, and is a plain dict if it is small.
        """
        store = self.store
        fits_in_memory = store.row_bytes * self.clients <= MEMORY_BUDGET
        if fits_in_memory:  # Broadcast views are copied to ordinary, writable arrays.
            return {
                name: np.require(value, requirements=["C", "W"]) for name, value in self.items()
            }
        if store.private:  # The large state stays in the store, which may keep it on disk.
            return self.from_store(store)
        # Every array is a broadcast view of one shared row, which takes no further memory.
        return dict(self)

    def __getitem__(self, name: str) -> np.ndarray:
        return broadcast(self.store.read(np.arange(self.clients), [name]), self.clients)[name]

    def __contains__(self, name: object) -> bool:
        return name in self.shared

    def __iter__(self) -> Iterator[str]:
        return iter(self.shared)

    def __len__(self) -> int:
        return len(self.shared)

    def __reduce__(self) -> tuple[Any, ...]:
        # The constructor takes a function that returns the shards. Unlike a lambda, the list's
        # `copy` method is such a function that can be pickled.
        shards = list(self.shards())
        return type(self), (self.clients, self.shared, shards.copy)
