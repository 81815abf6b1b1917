"""Readers for the MNIST, CIFAR and SVHN file formats. None executes code from a file.

A reader takes (folder, train, size) and returns the whole split, ignoring `size`. For a damaged
file, the parser's exception propagates.
"""

from __future__ import annotations

import gzip
import pickle
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Images = NDArray[np.uint8]
Labels = NDArray[np.int64]

LETTERS = "ABCDEFGHIJ"
"""The classes of notMNIST."""


class RawSplit(NamedTuple):
    """A built-in dataset's training or test set: uint8 images (N, H, W, 3) and int64 labels (N,).

    The third field, named `there`, is the total number of images on disk. It exceeds N if only a
    subset was read or some files were unreadable.
    """

    images: Images
    labels: Labels
    there: int


Reader = Callable[[Path, bool, int], RawSplit]


def rgb(gray: Images) -> Images:
    """Convert grayscale values (...) to three equal channels (..., 3)."""
    return np.stack([gray] * 3, axis=-1)


def mnist(folder: Path, train: bool, size: int) -> RawSplit:
    """Read MNIST's four IDX files, gzip-compressed or not."""
    prefix = "train" if train else "t10k"
    images = _idx(folder, f"{prefix}-images-idx3-ubyte", 3)
    labels = _idx(folder, f"{prefix}-labels-idx1-ubyte", 1)
    return RawSplit(rgb(images), labels.astype(np.int64), len(labels))


def _idx(folder: Path, name: str, dimensions: int) -> NDArray[np.uint8]:
    """Read an IDX file: a 4-byte magic number, a big-endian uint32 per dimension, and the data."""
    content = read_decompressed(folder / name)
    magic_number = bytes((0, 0, 8, dimensions))  # The type code 8 means uint8.
    header_size = 4 + 4 * dimensions
    if content[:4] != magic_number or len(content) < header_size:
        raise ValueError(
            f"{name} is not an IDX file (MNIST's format) with a {dimensions}-dimensional uint8 "
            "array; use the official file"
        )
    shape = np.frombuffer(content, ">u4", dimensions, offset=4).astype(np.int64)
    if len(content) - header_size != shape.prod():
        raise ValueError(
            f"{name} has {len(content) - header_size} bytes of data, but its header declares "
            f"{shape.prod()}; use a complete copy of the file"
        )
    return np.frombuffer(content, np.uint8, offset=header_size).reshape(shape.tolist())


def read_decompressed(path: Path) -> bytes:
    """Return the decompressed contents of `path`.gz if it exists, otherwise those of `path`."""
    packed = path.with_name(f"{path.name}.gz")
    content = gzip.decompress(packed.read_bytes()) if packed.exists() else b""
    return content or path.read_bytes()  # An empty archive counts as missing.


def cifar(files: Mapping[bool, Sequence[str]], key: str) -> Reader:
    """Return a function that reads CIFAR's pickled batch files from a folder.

    `files[True]` and `files[False]` name the training and test files. `key` is the dictionary key
    of the labels in each file.
    """

    def read(folder: Path, train: bool, size: int) -> RawSplit:
        pixels = []
        labels = []
        for file in files[train]:
            with (folder / file).open("rb") as stream:
                batch = _ArraysOnly(stream, encoding="latin1").load()
            pixels.append(np.asarray(batch["data"], np.uint8))
            labels.append(np.asarray(batch[key], np.int64))
        images = np.concatenate(pixels).reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
        return RawSplit(np.ascontiguousarray(images), np.concatenate(labels), len(images))

    return read


class _ArraysOnly(pickle.Unpickler):
    """A restricted unpickler that loads only plain data and NumPy arrays, so no code can run."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in (("numpy", "ndarray"), ("numpy", "dtype")):
            return getattr(np, name)
        if name == "_reconstruct" and module in ("numpy.core.multiarray", "numpy._core.multiarray"):
            # This is `_reconstruct`, which unpickles arrays, from whichever module now holds it.
            return np.empty(0).__reduce__()[0]
        raise pickle.UnpicklingError(
            f"{module}.{name} is not allowed in a CIFAR batch file, because unpickling it could "
            "run code; use the official CIFAR files"
        )


def svhn(folder: Path, train: bool, size: int) -> RawSplit:
    """Read SVHN's cropped digits from MATLAB files, where digit 0 has label 10."""
    from scipy.io import loadmat

    content = loadmat(folder / f"{'train' if train else 'test'}_32x32.mat")
    labels = content["y"].astype(np.int64).ravel() % 10
    return RawSplit(np.ascontiguousarray(content["X"].transpose(3, 0, 1, 2)), labels, len(labels))
