"""MNIST-M: MNIST digits blended with crops of photographs, read from files or generated.

Each channel is |crop - digit|, as in Ganin et al., "Domain-adversarial training of neural networks"
(2016), who take the photographs from BSDS500.

Both sources return a `RawSplit` of the images, their labels, and the size of the whole split. The
argument `size` asks for a class-balanced subset, and 0 for all images.
"""

from __future__ import annotations

import pickle
import warnings
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedscale.core import seeds
from fedscale.data.builtin import formats, legacy_tensors
from fedscale.data.builtin.folders import IMAGE_SUFFIXES, read_image, read_lines, read_subset
from fedscale.data.builtin.formats import Images, RawSplit
from fedscale.data.partition.partitioning import balanced_subset

# As the `round` argument of `seeds.stream`, these numbers select independent random streams. The
# other built-in datasets use other numbers.
_CROPS = 4
_TEST_PHOTOGRAPHS = 5
_SIDE = 28
_ZIP_SIGNATURE = b"PK\x03\x04"
_TEST_SHARE = 5  # One photograph in five is reserved for the test set.


def read(folder: Path, train: bool, size: int) -> RawSplit:
    """Read MNIST-M from mnist_m_<split>.pt, or from an image folder and its _labels.txt file.

    The .pt file holds uint8 images (N, H, W, 3) and labels (N,), and loading it runs no code.
    The label file has one line "<name>.png <digit>" per image.

    Raises:
        ValueError: a file has a different format.
    """
    split = f"mnist_m_{'train' if train else 'test'}"
    if (folder / f"{split}.pt").exists():
        return _read_tensors(folder / f"{split}.pt")
    paths = []
    labels = []
    for line in read_lines(folder / f"{split}_labels.txt"):
        name, _, label = line.rpartition(" ")
        if Path(name).name != name or not name or label not in set("0123456789"):
            raise ValueError(
                f"{split}_labels.txt: the line {line[:80]!r} is not <name> <digit>; write an "
                "image's file name, a space and its label on each line"
            )
        paths.append(folder / split / name)
        labels.append(int(label))
    return read_subset(paths, np.array(labels, np.int64), size)


def _load(file: Path) -> Any:
    """Return the content of a file of `torch.save`, in its current or its legacy format."""
    import torch

    with file.open("rb") as stream:
        is_legacy = stream.read(len(_ZIP_SIGNATURE)) != _ZIP_SIGNATURE
    if is_legacy:
        return legacy_tensors.load(file)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # PyTorch warns about other pickle protocols.
        return torch.load(file, map_location="cpu", weights_only=True)


def _read_tensors(file: Path) -> RawSplit:
    import torch

    try:
        content = _load(file)
    except pickle.UnpicklingError:  # PyTorch's message advises loading the file unsafely.
        content = None
    pair = content if isinstance(content, tuple | list) and len(content) == 2 else (None, None)
    if not all(isinstance(part, torch.Tensor | np.ndarray) for part in pair):
        raise ValueError(
            f"{file.name} is not a pair of tensors; an MNIST-M file must be saved with "
            "torch.save((images, labels), path)"
        )
    images, labels = (np.asarray(part) for part in pair)
    if images.dtype != np.uint8 or images.ndim != 4 or images.shape[3] != 3 or labels.ndim != 1:
        raise ValueError(
            f"{file.name} has {images.dtype} images of shape {images.shape} and labels of shape "
            f"{labels.shape}; save MNIST-M as uint8 images (N, H, W, 3) and integer labels (N,)"
        )
    if labels.dtype.kind not in "iu":
        raise ValueError(
            f"{file.name} has labels of type {labels.dtype}; save the MNIST-M labels as integers"
        )
    return RawSplit(images, labels.astype(np.int64), len(labels))


def generate_from_mnist(mnist: Path, photographs: Path, train: bool, size: int) -> RawSplit:
    """Make MNIST-M from MNIST's files and a folder of photographs: images (N, 28, 28, 3).

    A fixed random fifth of the photographs is reserved for the test set. A digit's background
    depends only on its index, its split and the photographs, so smaller subsets are nested in
    larger ones.

    Raises:
        ValueError: fewer than two photographs, or one smaller than a digit.
    """
    digits = formats.mnist(mnist, train, size)
    count = len(digits.labels)
    indices = balanced_subset(digits.labels, size) if 0 < size < count else np.arange(count)
    backgrounds = _photographs(photographs, train)
    rng = seeds.stream(0, "images", round=_CROPS, client=int(train))
    # Three numbers in [0, 1) per digit choose its photograph, and the top and left of its crop.
    position = rng.random((count, 3))[indices]
    photo_ids = (position[:, 0] * len(backgrounds)).astype(np.int64)
    images = digits.images[indices]
    for number in np.unique(photo_ids):
        selected = np.flatnonzero(photo_ids == number)
        images[selected] = _blend(
            images[selected],
            read_image(backgrounds[number]),
            position[selected, 1:],
            backgrounds[number],
        )
    return RawSplit(images, digits.labels[indices], count)


def _blend(digits: Images, photograph: Images, position: NDArray[np.float64], path: Path) -> Images:
    """Blend each digit with the crop at its relative (top, left) `position` in the photograph."""
    height, width = photograph.shape[:2]
    if min(height, width) < _SIDE:
        raise ValueError(
            f"the background photograph {path.name} is {width}x{height}, smaller than "
            f"{_SIDE}x{_SIDE}, the size of an MNIST-M image; use a larger photograph"
        )
    corners = (position * (height - _SIDE + 1, width - _SIDE + 1)).astype(np.int64)
    rows = corners[:, 0, None, None] + np.arange(_SIDE)[:, None]
    columns = corners[:, 1, None, None] + np.arange(_SIDE)
    crops = photograph[rows, columns].astype(np.int16)
    return np.abs(crops - digits).astype(np.uint8)


def _photographs(folder: Path, train: bool) -> list[Path]:
    paths = sorted(
        path
        for path in folder.rglob("*")
        if path.suffix.lower() in IMAGE_SUFFIXES and not path.name.startswith(".")
    )
    if len(paths) < 2:
        raise ValueError(
            "generating MNIST-M needs at least 2 background photographs, but the folder has "
            f"{len(paths)}; add PNG or JPEG files to it"
        )
    order = seeds.stream(0, "images", round=_TEST_PHOTOGRAPHS).permutation(len(paths))
    boundary = max(1, len(paths) // _TEST_SHARE)
    return [paths[i] for i in (order[boundary:] if train else order[:boundary])]
