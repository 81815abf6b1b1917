"""Keep the clients' state on a worker's GPU while it fits.

A tensor that a round has computed on the GPU is stored there, until a budget is used up. The rounds
read it with `load`. The methods of `ClientStore` still return arrays, so checkpoints, evaluation
and other workers get copies in main memory. Where a value is stored never decides where it is
computed, so the budget has no effect on results.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from fedscale.algorithms.runtime import values
from fedscale.algorithms.runtime.entries import CLIENT, NODE_OPTIMIZERS, OPTIMIZERS, SERVER, WEIGHTS
from fedscale.algorithms.runtime.values import Packed
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.engine.gathering import device_index, gather
from fedscale.store.checkpoints.row_tables import RowTable
from fedscale.store.checkpoints.state import (
    Block,
    ClientStore,
    Rows,
    select,
    split_into_shards,
)

HELD_ENTRIES = (CLIENT, OPTIMIZERS, NODE_OPTIMIZERS, SERVER, WEIGHTS)
"""The nested values that `hold` accepts. They never become part of a message."""

_MESSAGES = "messages"

type HoldEntry = Callable[[str, Packed], np.ndarray | None]
"""`DeviceStore.hold` for one client."""


class DeviceTable(RowTable):
    """Stores one tensor per client as the rows of a tensor on the GPU. Its shape is fixed."""

    def __init__(self, size: int, example: Tensor) -> None:
        self.present = np.zeros(size, bool)
        self.shape = tuple(example.shape[1:])
        self.dtype: Any = example.dtype
        self._values = example.new_empty((size, *self.shape))

    def _rows(self, positions: np.ndarray) -> slice | Tensor:
        first, last = int(positions[0]), int(positions[-1])
        is_consecutive = last - first + 1 == len(positions)
        return (
            slice(first, last + 1)
            if is_consecutive
            else device_index(positions, self._values.device)
        )

    def read(self, positions: np.ndarray) -> Any:
        """Return a copy of the rows at sorted `positions`, on the GPU."""
        return self._values[device_index(positions, self._values.device)]

    def _view(self, positions: np.ndarray) -> Any:
        return self._values[self._rows(positions)]

    def _store(self, positions: np.ndarray, values: Any) -> None:
        rows = blocks.views({"": values}, str(self._values.device))[""]
        self._values[self._rows(positions)] = rows.to(self.dtype)

    def release(self) -> None:
        """Mark every row as unwritten. The memory is freed with this object."""
        self.present[:] = False


class DeviceStore(ClientStore):
    """A `ClientStore` whose `write` and `share` also accept tensors on a GPU."""

    def __init__(
        self,
        clients: range,
        shared: Block | None = None,
        spill: bool = False,
        device: str = "cpu",
        budget: float = 0,
        is_alone: bool = False,
    ) -> None:
        """Create a store that keeps up to `budget` bytes on `device`.

        `is_alone` says that no other worker needs the messages and the server's state.
        """
        self._is_alone = is_alone
        self._device = device
        self._budget = budget
        self._reserved: dict[object, int] = {}
        self._shared_tensors: Entries = {}  # A reference takes the place of a nested value.
        self._outdated_arrays: set[str] = set()  # Their arrays in `_shared` have only a shape.
        self._held: dict[tuple[str, int], Packed] = {}
        self._server_state: Packed | None = None
        self._temporary: list[Packed] = []  # the messages, and the values that have been replaced
        super().__init__(clients, shared, spill)

    def new_outbox(self) -> DeviceStore:
        """Return an empty store for the same clients, which has a budget of the same size."""
        return DeviceStore(self.clients, device=self._device, budget=self._budget)

    def _reserve(self, key: object, size: int) -> bool:
        """Replace the reservation `key`, and return whether `size` bytes fit into the budget."""
        self._reserved.pop(key, None)
        fits = sum(self._reserved.values()) + size <= self._budget
        if fits:
            self._reserved[key] = size
        return fits

    # The values that all clients share

    @property
    def shared(self) -> Block:
        """Each tensor's value for the clients that have none of their own, as arrays."""
        self._download(self._outdated_arrays)
        return self._shared

    def shared_arrays(self, names: Iterable[str]) -> Block:
        """Return the values that `shared` has for `names`, and copy no others from the GPU."""
        names = list(names)
        self._download(self._outdated_arrays.intersection(names))
        return super().shared_arrays(names)

    def _download(self, names: set[str]) -> None:
        if not names:
            return
        self._shared |= blocks.arrays({name: self._shared_tensors[name] for name in names})
        if SERVER in names:
            (self._shared[SERVER],) = values.without_references(self._shared[SERVER])
        self._outdated_arrays -= names

    def share(self, block: Mapping[str, Any]) -> None:
        """Set the tensors or arrays in `block` for all clients."""
        super().share(block)

    def set_defaults(self, block: Mapping[str, Any]) -> None:
        """Set the tensors or arrays in `block` for the clients that have no value of their own."""
        for name in block:
            self._forget_shared_tensor(name)
        kept = {
            name: value.contiguous()
            for name, value in block.items()
            if blocks.is_on_gpu(value) and self._reserve(("shared", name), value.nbytes)
        }
        arrays = blocks.arrays({name: block[name] for name in block if name not in kept})
        for name in block:  # New names keep their order.
            array = _zeros_like(kept[name]) if name in kept else arrays[name]
            super().set_defaults({name: array})
        self._shared_tensors |= kept
        self._outdated_arrays.update(kept)
        if SERVER in arrays:
            self._keep_server_state(arrays[SERVER])

    def _keep_server_state(self, row: np.ndarray) -> None:
        """If the shared row of the server's state is a reference, keep its value or encode it."""
        value = values.referenced_value(row)
        if value is None:
            return
        if not self._reserve(("shared", SERVER), value.size_bytes):
            (self._shared[SERVER],) = values.without_references(row)
            return
        self._server_state = value
        self._shared_tensors[SERVER] = row
        self._outdated_arrays.add(SERVER)

    def _forget_shared_tensor(self, name: str) -> None:
        if name == SERVER and self._server_state:
            self._temporary.append(self._server_state)
            self._server_state = None
        self._shared_tensors.pop(name, None)
        self._outdated_arrays.discard(name)
        self._reserved.pop(("shared", name), None)

    def remove(self, prefix: str) -> None:
        """Remove the tensors whose names start with `prefix` from every client's state."""
        for name in [name for name in self._shared_tensors if name.startswith(prefix)]:
            self._forget_shared_tensor(name)
        super().remove(prefix)

    def load_defaults(self, names: Iterable[str], unused: Collection[str] = ()) -> Entries:
        """Return the shared values of `names`, after moving all but the `unused` to the GPU."""
        defaults = {name: self._shared[name] for name in names}
        if not self._budget:
            return defaults
        needed = {
            name: value
            for name, value in defaults.items()
            if name not in self._shared_tensors
            and name not in unused
            and not blocks.stays_on_host(name, value)
            and self._reserve(("shared", name), value.nbytes)
        }
        self._shared_tensors |= blocks.views(needed, self._device)
        return {name: self._shared_tensors.get(name, value) for name, value in defaults.items()}

    # The clients' own rows

    def write(self, rows: Rows, owned: Collection[str] = ()) -> None:
        """Copy per-client state into the store, and keep tensors on their GPU if they fit."""
        if not self._budget:
            super().write(rows if self._device == "cpu" else blocks.array_rows(rows), owned)
            return
        rows = select(rows, self.clients)
        for name, (_, new_rows) in rows.items():
            self._place_table(name, new_rows)
        on_host = {
            name: rows[name] for name in rows if not isinstance(self.private.get(name), DeviceTable)
        }
        super().write(rows | blocks.array_rows(on_host), owned)

    def _place_table(self, name: str, new_rows: Any) -> None:
        """Give an entry a table on the GPU if `new_rows` is there, and if the table fits."""
        table = self.private.get(name)
        if table is not None and table.shape != new_rows.shape[1:]:
            self._move_table_to_host(name)  # Only a table in main memory pads its rows.
            return
        if isinstance(table, DeviceTable) or not blocks.is_on_gpu(new_rows):
            return
        if self._reserve(("rows", name), len(self.clients) * new_rows[0].nbytes):
            if name not in self._shared:  # A new entry is zero for all other clients.
                self._shared[name] = _zeros_like(new_rows[:1])
            self._replace_table(name, DeviceTable(len(self.clients), new_rows))

    def _move_table_to_host(self, name: str) -> None:
        if isinstance(self.private[name], DeviceTable):
            del self._reserved["rows", name]
            example = np.empty((1, *self.private[name].shape), self._shared[name].dtype)
            self._replace_table(name, self._new_table(example))

    def _replace_table(self, name: str, replacement: RowTable) -> None:
        if table := self.private.get(name):
            for positions in split_into_shards(np.flatnonzero(table.present), table.row_bytes):
                replacement.write(positions, blocks.arrays({name: table.read(positions)})[name])
            table.release()
        self.private[name] = replacement

    def _discard_rows(self, name: str) -> None:
        super()._discard_rows(name)
        self._reserved.pop(("rows", name), None)
        if name in HELD_ENTRIES:
            for key in [key for key in self._held if key[0] == name]:
                self._release(key)

    def stored_rows(
        self, ids: np.ndarray, names: Iterable[str] | None = None, copy: bool = True
    ) -> Rows:
        """Return the result of `rows`, but with each tensor on the device on which it is stored."""
        return super().rows(ids, names, copy)

    def rows(self, ids: np.ndarray, names: Iterable[str] | None = None, copy: bool = True) -> Rows:
        """Return the client-specific tensors of `ids` as arrays, which any process can read."""
        rows = self.stored_rows(ids, names, copy)
        if self._device == "cpu":
            return rows
        for name in rows.keys() & HELD_ENTRIES:
            owners, encoded = rows[name]
            rows[name] = owners, blocks.stack(values.without_references(encoded))
        return blocks.array_rows(rows)

    def load(
        self,
        ids: np.ndarray,
        borrowed: Sequence[Rows] = (),
        copy: bool = True,
        names: Sequence[str] | None = None,
    ) -> Entries:
        """Return the result of `read` for a computation on this worker, without leaving the GPU.

        `borrowed` has the rows of those of the clients that other workers store.
        """
        own_rows = self.stored_rows(ids, names, copy)
        complete = {name for name, (owners, _) in own_rows.items() if len(owners) == len(ids)}
        defaults = self.load_defaults(self._shared if names is None else names, unused=complete)
        return gather(defaults, ids, [own_rows, *borrowed])

    # Nested values, such as an algorithm's `client.state`

    def hold(self, name: str, client: int, value: Packed) -> np.ndarray | None:
        """Keep a copy of a value on the GPU, and return a row that refers to it, or else None.

        The caller writes that row as the client's entry `name`, in place of the encoded value.
        """
        key = name, client
        if key in self._held:
            self._release(key)
        stays_here = client in self.clients and (self._is_alone or name != SERVER)
        may_hold = name in HELD_ENTRIES and stays_here and _is_on_gpu(value)
        if not (may_hold and self._reserve(key, value.size_bytes)):
            return None
        self._held[key] = value.copy()
        return values.reference_to(self._held[key])

    def holder(self, client: int) -> HoldEntry:
        """Return `hold` for the entries of one client."""
        return lambda name, value: self.hold(name, client, value)

    def _release(self, key: tuple[str, int]) -> None:
        self._temporary.append(self._held.pop(key))  # The current exchange may still read it.
        del self._reserved[key]

    def hold_message(self, value: Packed) -> np.ndarray | None:
        """Do what `hold` does for a message or an update, until the end of the exchange."""
        if not (self._is_alone and _is_on_gpu(value)):
            return None
        earlier_bytes = self._reserved.get(_MESSAGES, 0)
        if sum(self._reserved.values()) + value.size_bytes > self._budget:
            return None
        self._reserved[_MESSAGES] = earlier_bytes + value.size_bytes
        self._temporary.append(value.copy())
        return values.reference_to(self._temporary[-1])

    def end_exchange(self) -> None:
        """Free the messages, and the held values that later ones have replaced."""
        self._temporary = []
        self._reserved.pop(_MESSAGES, None)

    @property
    def private_row_bytes(self) -> int:
        """The size in bytes of one client's own state, once it has left the GPU."""
        largest_held = max((value.size_bytes for value in self._held.values()), default=0)
        return super().private_row_bytes + largest_held

    def leave_device(self) -> bool:
        """Move all state to main memory for the rest of the run; return whether there was any."""
        had_state = bool(self._reserved)
        self._budget = 0
        self._shared = self.shared
        for name in list(self._shared_tensors):
            self._forget_shared_tensor(name)
        for name in list(self.private):
            self._move_table_to_host(name)
        return had_state


def _is_on_gpu(value: Packed) -> bool:
    return any(map(blocks.is_on_gpu, value.arrays))


def _zeros_like(tensor: Tensor) -> np.ndarray:
    """Return an array of the tensor's shape and dtype, whose memory is not touched until used."""
    return np.zeros(tensor.shape, str(tensor.dtype).removeprefix("torch."))
