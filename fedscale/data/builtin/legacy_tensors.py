"""Read the files of `torch.save` from before PyTorch 1.6 as NumPy arrays, without running code.

PyTorch 2.16 loads this format only with an unrestricted unpickler. A file has five pickles: a magic
number, a version, a description of the machine, the content, and the keys of the content's
storages. Each storage then follows as its number of elements and its little-endian bytes.
"""

from __future__ import annotations

import pickle
from collections import OrderedDict
from io import BufferedReader
from pathlib import Path
from typing import Any

import numpy as np

_MAGIC_NUMBER = 0x1950A86A20F9469CFC6C
_DTYPES = {
    "ByteStorage": "u1",
    "CharStorage": "i1",
    "ShortStorage": "<i2",
    "IntStorage": "<i4",
    "LongStorage": "<i8",
    "HalfStorage": "<f2",
    "FloatStorage": "<f4",
    "DoubleStorage": "<f8",
    "BoolStorage": "?",
}
_COUNT_BYTES = 8


def load(path: Path) -> Any:
    """Return a file's content, with arrays in place of its tensors.

    Raises:
        UnpicklingError: the file has another format, or objects other than tensors and plain data.
        EOFError: the file is truncated.
    """
    storages: dict[str, np.ndarray] = {}
    with path.open("rb") as file:

        def read_pickle() -> Any:
            return _TensorsOnly(file, storages).load()

        if read_pickle() != _MAGIC_NUMBER:
            raise pickle.UnpicklingError("the file was not written by torch.save")
        _version = read_pickle()
        _machine = read_pickle()
        content = read_pickle()
        keys = read_pickle()
        if sorted(keys) != sorted(storages):
            raise pickle.UnpicklingError("the file's storages do not match its tensors")
        # The arrays in `content` are views of these storages.
        for key in keys:
            _fill(storages[key], file)
    return content


def _fill(storage: np.ndarray, file: BufferedReader) -> None:
    count = int.from_bytes(file.read(_COUNT_BYTES), "little")
    num_bytes = file.readinto(storage.data)
    if count != len(storage) or num_bytes != storage.nbytes:
        raise EOFError("a tensor is incomplete")


class _TensorsOnly(pickle.Unpickler):
    """A restricted unpickler that builds arrays on `storages`, whose values are read later."""

    def __init__(self, file: BufferedReader, storages: dict[str, np.ndarray]) -> None:
        super().__init__(file, encoding="utf-8")
        self._storages = storages

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch" and name in _DTYPES:
            return name  # `persistent_load` looks it up, so that a file cannot choose other dtypes.
        if module == "torch._utils" and name in ("_rebuild_tensor", "_rebuild_tensor_v2"):
            return _view
        if (module, name) == ("collections", "OrderedDict"):  # a tensor's backward hooks
            return OrderedDict
        raise pickle.UnpicklingError(f"{module}.{name} is not a tensor")

    def persistent_load(self, reference: Any) -> np.ndarray:
        _kind, storage_type, key, _device, count, view = reference
        if view is not None:
            raise pickle.UnpicklingError("views of storages are not supported")
        if key not in self._storages:
            self._storages[key] = np.zeros(count, _DTYPES[storage_type])
        return self._storages[key]


def _view(
    storage: np.ndarray, offset: int, shape: tuple[int, ...], strides: tuple[int, ...], *_: Any
) -> np.ndarray:
    """Return a tensor as an array. NumPy checks that it lies within the storage."""
    if not storage.size:  # NumPy would skip its check.
        return storage.reshape(shape)
    size = storage.itemsize
    byte_strides = [stride * size for stride in strides]
    return np.ndarray(shape, storage.dtype, storage, offset * size, byte_strides)
