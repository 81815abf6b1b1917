"""Copy the nested values of messages, updates and state, or encode them as bytes, without pickle.

`pack` splits a value into a list of arrays and a tree that describes the rest. The result can be
copied on its device (`Packed.copy` and `Packed.unpack`), or converted to a row of bytes and back
(`encode_packed` and `decode`). Both ways restore the same value.

In the tree, None, numbers and strings stand for themselves. Any other value is a node, which is a
list that starts with the value's kind:

    ["tensor", name, is_bfloat16, on_accelerator, requires_grad]
    ["array", name] or ["scalar", name]     a NumPy array or scalar
    ["sparse", [nodes of the indices and values], shape]
    ["frozen", key]                         a frozen model weight, which all clients already share
    ["dict", [[key, tree], ...]]
    ["list", [tree, ...]] or ["tuple", [tree, ...]]

An array's `name` is its index in the list of arrays, as a string. For example:

    {"w": tensor, "n": 3}  ->  ["dict", [["w", ["tensor", "0", False, False, False]], ["n", 3]]]

An encoded row starts with the length of its content in 8 bytes. The content is a safetensors file
with the arrays and the tree's JSON, and it is followed by zeros as padding. Within a worker, a row
may instead refer to a value that stays on the GPU; see `reference_to`.
"""

from __future__ import annotations

import json
import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from safetensors.numpy import load, save
from torch import Tensor, nn

from fedscale.algorithms.runtime.addressing import To
from fedscale.core.vectors import sparse_bytes
from fedscale.models.transfers import to_host

EMPTY = np.zeros((1, 8), np.uint8)
"""The encoded row that stands for no value: its content has the length 0."""
NUMBER_BYTES = 4
"""The number of bytes that a Python number adds to the simulated size of a message."""
_DTYPES = frozenset(
    getattr(torch, name)
    for names in (
        "bool float16 bfloat16 float32 float64 complex64",
        "int8 int16 int32 int64 uint8 uint16 uint32 uint64",
    )
    for name in names.split()
)


class UnsupportedValueError(TypeError):
    """A message, update or state holds something that cannot be saved or sent."""


@dataclass(slots=True, weakref_slot=True)
class Packed:
    """A nested value as a tree that JSON can hold, and the arrays to which the tree refers.

    Attributes:
        arrays: detached tensors on any device, and NumPy arrays.
        size_bytes: the number of bytes that sending the value would cost in the simulation.
    """

    tree: Any
    arrays: list[Any]
    size_bytes: int

    def copy(self, earlier: Packed | None = None) -> Packed:
        """Return a copy whose arrays are independent of the arrays that the user's code created.

        `earlier` is a previous result of this method, which the new copy replaces. A hook that was
        given the tensors of `earlier` usually leaves most of them in its state. Those tensors are
        copies already, so they are reused instead of being cloned again.
        """
        earlier_arrays = earlier.arrays if earlier else []
        # The reusable tensors are recognized by their memory addresses.
        reusable = {array.data_ptr() for array in earlier_arrays if type(array) is Tensor}
        arrays: list[Any] = []
        for array in self.arrays:
            if not isinstance(array, Tensor):
                arrays.append(array.copy())
            elif reusable and array.data_ptr() in reusable and array.is_contiguous():
                # If the value holds this tensor twice, the second occurrence must be cloned.
                reusable.remove(array.data_ptr())
                arrays.append(array)
            else:
                arrays.append(array.clone(memory_format=torch.contiguous_format))
        return Packed(self.tree, arrays, self.size_bytes)

    def unpack(self, frozen: Mapping[str, Tensor]) -> Any:
        """Return the value in new containers, with tensors that share the memory of `arrays`.

        `frozen` has the model's frozen weights by state dict key.
        """

        def array_of(node: list[Any]) -> Any:
            kind, name = node[0], node[1]
            array = self.arrays[int(name)]
            return array.detach() if kind == "tensor" else array

        return _build(self.tree, array_of, frozen)


type Hold = Callable[[Packed], np.ndarray | None]
"""Keeps a copy of a value on the GPU and returns a row that refers to it, or else returns None."""


def pack(value: Any, label: str, frozen: Mapping[str, Tensor], is_state: bool = False) -> Packed:
    """Check and measure a value, without copying its tensors.

    Args:
        value: tensors, arrays, numbers and strings, possibly in lists, tuples and dicts.
        label: what error messages call the value.
        frozen: the shared weights by state dict key, which are neither copied nor counted.
        is_state: whether tensors keep `requires_grad`.

    Raises:
        UnsupportedValueError: names the offending item.
    """
    packer = _Packer(frozen, is_state)
    tree = packer.node(value, label)
    return Packed(tree, packer.arrays, packer.size_bytes)


@dataclass
class _Packer:
    """Does the work of `pack`. `node` returns a value's tree, and adds to the last two fields."""

    frozen: Mapping[str, Tensor]
    is_state: bool
    arrays: list[Any] = field(default_factory=list)
    size_bytes: int = 0

    def node(self, value: Any, path: str) -> Any:
        """Return the tree of a value, which error messages call `path`."""
        if isinstance(value, Tensor) and value.layout == torch.strided:
            name = self._store(value.detach(), path)
            is_bfloat16 = value.dtype is torch.bfloat16
            requires_grad = self.is_state and value.requires_grad and value.is_leaf
            return ["tensor", name, is_bfloat16, not value.is_cpu, requires_grad]
        if type(value) is dict:  # This and the case above are by far the most common.
            return ["dict", [self._item(key, item, path) for key, item in value.items()]]
        if isinstance(value, Tensor) and value.layout in (torch.sparse_coo, torch.sparse_csr):
            bytes_before = self.size_bytes
            parts = _sparse_parts(value)
            nodes = [self.node(part, path) for part in parts]
            # Packing the parts has added their full sizes. These are replaced by the size of a
            # sparse message, whose indices use as few bits as possible.
            num_stored = parts[-1].numel()
            self.size_bytes = bytes_before + sparse_bytes(
                num_stored, value.numel(), value.element_size()
            )
            return ["sparse", nodes, value.shape]
        if isinstance(value, To):  # `fs.To` is a dict with a separate value for each receiver.
            raise UnsupportedValueError(
                f"{path} is an fs.To, which can only be a whole item of an update; return it from "
                'client_update(), as in {"name": fs.To(...)}'
            )
        if isinstance(value, str):
            self.size_bytes += len(value.encode(errors="replace"))
            return str(value)
        if isinstance(value, np.ndarray | np.generic):
            kind = "array" if isinstance(value, np.ndarray) else "scalar"
            return [kind, self._store(np.asarray(value), path)]
        if value is None:
            return None
        if isinstance(value, int | float):
            self.size_bytes += NUMBER_BYTES
            return value
        if isinstance(value, Mapping):
            return ["dict", [self._item(key, item, path) for key, item in value.items()]]
        if isinstance(value, list | tuple):
            items = [self.node(item, f"{path}[{index}]") for index, item in enumerate(value)]
            return ["list" if isinstance(value, list) else "tuple", items]
        remedy = "use tensors, arrays, numbers and strings, in lists and dicts"
        if isinstance(value, nn.Module) or hasattr(value, "state_dict"):
            remedy = "store its state_dict() instead"
        kind = f"{value.layout} tensor" if isinstance(value, Tensor) else type(value).__name__
        raise UnsupportedValueError(f"{path} is a {kind}, which cannot be saved or sent; {remedy}")

    def _item(self, key: Any, value: Any, path: str) -> list[Any]:
        """Return [key, tree of the value] for one item of a dict."""
        key = key.item() if isinstance(key, (np.integer, np.str_)) else key
        if not isinstance(key, (str, int)):
            raise UnsupportedValueError(
                f"{path} has a key of type {type(key).__name__}; use strings or integers, such as "
                "int(label)"
            )
        if self.frozen and is_shared(key, value, self.frozen):
            return [key, ["frozen", key]]
        return [key, self.node(value, f"{path}[{key!r}]")]

    def _store(self, array: Any, path: str) -> str:
        """Add an array, and return the name by which the tree refers to it."""
        dtype = array.dtype
        if isinstance(array, Tensor):
            is_supported = dtype in _DTYPES
            is_boolean = dtype is torch.bool
        else:
            is_supported = dtype.kind in "biuf" or dtype == np.complex64
            is_boolean = dtype.kind == "b"
        if not is_supported:
            raise UnsupportedValueError(
                f"{path} has the dtype {dtype}, which cannot be saved or sent; use numbers"
            )
        self.arrays.append(array)
        # A boolean is sent as one bit.
        self.size_bytes += (array.nbytes + 7) // 8 if is_boolean else array.nbytes
        return str(len(self.arrays) - 1)


def _sparse_parts(value: Tensor) -> list[Tensor]:
    """Return the index tensors of a sparse tensor, followed by its stored values."""
    if value.layout == torch.sparse_csr:
        return [value.crow_indices(), value.col_indices(), value.values()]
    value = value.detach().coalesce()
    return [value.indices(), value.values()]


def is_shared(key: Any, value: Any, frozen: Mapping[str, Tensor]) -> bool:
    """Return whether a dict item is one of the model's frozen weights, or an exact copy of it."""
    shared = frozen.get(key)
    if shared is None or not isinstance(value, Tensor) or value.shape != shared.shape:
        return False
    if value.layout != torch.strided:
        return False
    return value.data_ptr() == shared.data_ptr() or torch.equal(value.to(shared), shared)


def encode_packed(values: Sequence[Packed]) -> list[np.ndarray]:
    """Return each value as a (1, n) array of bytes. Their tensors leave a GPU together."""
    # The key (i, j) stands for array j of value i. `to_host` copies the GPU tensors to the CPU in
    # a few large transfers, and keeps the keys.
    on_device = {
        (i, j): array for i, value in enumerate(values) for j, array in enumerate(value.arrays)
    }
    arrays = to_host(on_device)
    rows = []
    for i, value in enumerate(values):
        named = {str(j): _as_array(arrays[i, j]) for j in range(len(value.arrays))}
        tree = np.frombuffer(json.dumps(value.tree).encode(), np.uint8)
        rows.append(_as_row(save(named | {"tree": tree})))
    return rows


def _as_array(array: Tensor | np.ndarray) -> np.ndarray:
    if isinstance(array, Tensor):
        if array.dtype == torch.bfloat16:  # NumPy lacks this dtype, so only the bits are stored.
            array = array.view(torch.int16)
        array = array.numpy()
    return np.asarray(array, order="C")


def _as_row(content: bytes) -> np.ndarray:
    """Return a row with the length of `content` in eight bytes, then `content` and zeros."""
    # The row's width is rounded up to a multiple of `step`, so that a value that grows slightly
    # still fits into its place in the store of client state. The step is the largest power of two
    # up to 1/32 of the length, but at least 64 bytes. For example, a length of 10,000 has 14 bits
    # and gives the step 2**(14 - 6) = 256.
    step = max(64, 1 << (len(content).bit_length() - 6))
    width = math.ceil((8 + len(content)) / step) * step
    row = np.zeros((1, width), np.uint8)
    row[0, :8] = np.frombuffer(len(content).to_bytes(8, "little"), np.uint8)
    row[0, 8 : 8 + len(content)] = np.frombuffer(content, np.uint8)
    return row


_REFERENCE = b"\xff" * 8
"""Starts a reference, in the place of a length that no content has."""
_TOKEN_BYTES = 16
_referenced: WeakValueDictionary[bytes, Packed] = WeakValueDictionary()


def reference_to(value: Packed) -> np.ndarray:
    """Return a row that `decode` accepts in this process for as long as `value` exists."""
    reference = _REFERENCE + secrets.token_bytes(_TOKEN_BYTES)
    _referenced[reference] = value
    return np.frombuffer(reference, np.uint8)[None].copy()


def referenced_value(row: np.ndarray) -> Packed | None:
    """Return the value to which a row refers, or None if the row holds its value itself."""
    start = row.reshape(-1)[: len(_REFERENCE) + _TOKEN_BYTES].tobytes()
    return _referenced[start] if start.startswith(_REFERENCE) else None


def without_references(rows: np.ndarray) -> list[np.ndarray]:
    """Return each of the rows as a (1, n) array that holds its value, and not a reference."""
    referenced = [referenced_value(row) for row in rows]
    encoded = iter(encode_packed([value for value in referenced if value]))
    return [
        next(encoded) if value else row[None] for row, value in zip(rows, referenced, strict=True)
    ]


def is_empty(row: np.ndarray) -> bool:
    """Return whether an encoded row holds no value."""
    return not row.reshape(-1)[:8].any()


def decode(row: np.ndarray, frozen: Mapping[str, Tensor], device: torch.device | str) -> Any:
    """Return a new copy of an encoded value, or {} for an empty row.

    Tensors that were on an accelerator are put on `device`.
    """
    if referenced := referenced_value(row):
        return referenced.copy().unpack(frozen)
    flat = row.reshape(-1)
    length = int.from_bytes(flat[:8].tobytes(), "little")
    if not length:
        return {}
    arrays = load(flat[8 : 8 + length].tobytes())

    def array_of(node: list[Any]) -> Any:
        kind, name = node[0], node[1]
        array = arrays[name] if arrays[name].flags.writeable else arrays[name].copy()
        if kind != "tensor":
            return array
        _, _, is_bfloat16, on_accelerator, _ = node
        tensor = torch.from_numpy(array)
        tensor = tensor.view(torch.bfloat16) if is_bfloat16 else tensor
        return tensor.to(device, non_blocking=True) if on_accelerator else tensor

    return _build(json.loads(arrays["tree"].tobytes()), array_of, frozen)


def _build(node: Any, array_of: Callable[[list[Any]], Any], frozen: Mapping[str, Tensor]) -> Any:
    """Return the value that a tree describes.

    `array_of` returns the tensor or NumPy array to which a "tensor", "array" or "scalar" node
    refers.
    """
    if not isinstance(node, list):
        return node
    kind = node[0]
    content = node[1]
    if kind == "tensor":
        _, _, _, _, requires_grad = node
        tensor = array_of(node)
        return tensor.requires_grad_() if requires_grad else tensor
    if kind == "dict":
        return {key: _build(item, array_of, frozen) for key, item in content}
    if kind == "frozen":
        return frozen.get(content)
    if kind == "array":
        return array_of(node)
    if kind == "scalar":
        return array_of(node)[()]  # This turns a 0-d array into a NumPy scalar.
    # The remaining kinds, "sparse", "list" and "tuple", contain a list of further nodes.
    parts = [_build(item, array_of, frozen) for item in content]
    if kind == "sparse":
        is_coo = len(parts) == 2  # COO has indices and values; CSR has two arrays of indices.
        make: Any = torch.sparse_coo_tensor if is_coo else torch.sparse_csr_tensor
        shape = node[2]
        tensor = make(*parts, shape, device=parts[0].device, check_invariants=False)
        return tensor.coalesce() if is_coo else tensor
    return parts if kind == "list" else tuple(parts)


@dataclass(slots=True)
class KeptValue:
    """A client's or server's state, which stays on the device between calls unless it is too large.

    Each call of a hook, such as `client_update`, gets the state from `value`, and the engine passes
    the changed state to `keep` afterwards.

    Attributes:
        row: the encoded state. It initially comes from the store of all clients' state, and it is
            up to date only while `packed` is None.
        frozen: the model's frozen weights by state dict key.
        device: the device on which decoded accelerator tensors are put.
        packed: the state after `keep`, if it is small enough to stay on the device.
        has_new_row: whether `keep` found the state too large and wrote a new `row` instead. The
            engine must then write that row back to the store.
    """

    row: np.ndarray
    frozen: Mapping[str, Tensor]
    device: torch.device
    packed: Packed | None = None
    has_new_row: bool = False

    def value(self) -> Any:
        """Return the current state, which is {} if none has been stored."""
        if self.packed is not None:
            return self.packed.unpack(self.frozen)
        return {} if self.row is EMPTY else decode(self.row, self.frozen, self.device)

    def keep(self, packed: Packed, max_bytes: int) -> None:
        """Replace the state by a copy of `packed`, which is encoded if it exceeds `max_bytes`."""
        self.has_new_row = packed.size_bytes > max_bytes
        if self.has_new_row:
            self.row = encode_packed([packed])[0]
            self.packed = None
        else:
            self.packed = packed.copy(earlier=self.packed)
