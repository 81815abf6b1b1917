"""Samples that stay in the user's dataset, and are read whenever they are needed.

A dataset with random transforms has two views of a sample. Indexing a `LazySamples` gives the fixed
view, without augmentation, which evaluation and statistics use. `draw` gives an augmented one.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, NamedTuple

import numpy as np

from fedscale.core.part import ConfigError
from fedscale.data.custom.table import BadDataError
from fedscale.identity import serialization
from fedscale.identity.datasets import identify_code

_CHECKED_SAMPLES = 16
_RANGE_SAMPLES = 512
"""The number of lazily read images whose extreme values are taken to be black and white."""


class UnreadableSampleError(BadDataError):
    """A dataset has failed to return a sample, for example because its file is missing."""


class ChangedSampleError(BadDataError):
    """A sample is no longer the one that the run's ID covers."""


class Batch(NamedTuple):
    """Some samples, with their segmentation masks if these are transformed with them."""

    samples: np.ndarray
    masks: np.ndarray | None = None


class Reader:
    """Reads the samples of one dataset by their position.

    Attributes:
        hashes: (N,) int64, the hash of each sample's fixed view.
        recipe: a hash of the random transforms; "" if there are none.
        is_drawn_once: whether the fixed view is a seeded draw, because the random transforms cannot
            be turned off.
        is_grey: whether all samples are images with one channel.
    """

    hashes: np.ndarray
    recipe = ""
    is_drawn_once = False
    is_grey = False

    def read(self, rows: np.ndarray, seeds: np.ndarray | None = None) -> Batch:
        """Return the fixed view of some samples, or a random one for each of the `seeds`."""
        raise NotImplementedError


class _ArrayReader(Reader):
    """Samples in memory that are combined with those of a random dataset."""

    def __init__(self, samples: np.ndarray) -> None:
        self.samples = samples
        self.hashes = hash_samples(samples)
        self.is_grey = has_one_channel(samples.shape[1:])

    def read(self, rows: np.ndarray, seeds: np.ndarray | None = None) -> Batch:
        return Batch(self.samples[rows])


def has_one_channel(shape: tuple[int, ...]) -> bool:
    """Return whether a sample of this shape is a grayscale image, if it is an image at all."""
    return len(shape) == 2 or (len(shape) == 3 and 1 in (shape[0], shape[2]))


def hash_samples(samples: np.ndarray) -> np.ndarray:
    """Return a 64-bit hash of the bytes of each sample."""
    digests = [hashlib.sha256(sample.tobytes()).digest()[:8] for sample in samples]
    return np.frombuffer(b"".join(digests), "<i8")


class _Readers:
    """Readers that are pickled in one piece with the user's code, since they may share data."""

    def __init__(self, readers: Sequence[Reader]) -> None:
        self.readers = list(readers)
        self.ticket = uuid.uuid4().hex

    def __getstate__(self) -> dict[str, Any]:
        return vars(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)

    def __reduce_ex__(self, protocol: Any) -> Any:
        identity = identify_code(self.readers)
        try:
            return serialization.reduce_by_value(self, self.ticket, [identity])
        except Exception as error:
            cause = (str(error) or repr(error)).splitlines()[0]
            raise ConfigError(
                f"data: a dataset with random transforms is sent to the workers, but this one "
                f"cannot be pickled ({cause}); open files and connections in __getitem__"
            ) from None


class LazySamples:
    """An array-like view (N, …) of the samples of several readers, one after the other.

    Attributes:
        convert_masks: converts the masks of `draw` to class indices; None if there are no masks.
    """

    def __init__(self, readers: Sequence[Reader], like: np.ndarray) -> None:
        """Join `readers`, whose samples have the shape and dtype of those in the batch `like`."""
        self._shared = _Readers(readers)
        self._starts = np.cumsum([0, *(len(reader.hashes) for reader in readers)])
        self._conversions: tuple[Callable[[np.ndarray], np.ndarray], ...] = ()
        self.convert_masks: Callable[[np.ndarray], np.ndarray] | None = None
        self.shape: tuple[int, ...] = (int(self._starts[-1]), *like.shape[1:])
        self.dtype: np.dtype[Any] = like.dtype
        self.is_random = any(reader.recipe for reader in readers)
        """Whether any of the datasets has random transforms."""

    @staticmethod
    def join(parts: Sequence[Any]) -> LazySamples:
        """Concatenate unconverted lazy samples and arrays."""
        are_arrays = all(isinstance(part, LazySamples | np.ndarray) for part in parts)
        if not are_arrays or len({(part.shape[1:], part.dtype.kind) for part in parts}) > 1:
            formats = dict.fromkeys(map(_describe, parts))
            raise BadDataError(
                f"the datasets' samples differ ({' and '.join(formats)}); give all of them the "
                "same dtype and sample shape"
            )
        readers: list[Reader] = []
        for part in parts:
            readers += part.readers if isinstance(part, LazySamples) else [_ArrayReader(part)]
        return LazySamples(readers, like=parts[0])

    @property
    def readers(self) -> list[Reader]:
        """The readers of the datasets."""
        return self._shared.readers

    @property
    def hashes(self) -> np.ndarray:
        """The hash of each sample's fixed view, before any conversion."""
        return np.concatenate([reader.hashes for reader in self.readers])

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.shape)

    @property
    def nbytes(self) -> int:
        """The memory that all samples would take."""
        return int(np.prod(self.shape)) * self.dtype.itemsize

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, index: Any) -> np.ndarray:
        """Read the fixed view of the samples that a position, positions or a slice select."""
        rows = np.arange(*index.indices(len(self))) if isinstance(index, slice) else index
        rows = np.asarray(rows)
        if rows.dtype == bool:
            rows = np.flatnonzero(rows)
        samples = self.draw(rows.reshape(-1) % len(self), seeds=None).samples
        return samples.reshape(*rows.shape, *self.shape[1:])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[:], dtype)

    def spread_rows(self, count: int) -> np.ndarray:
        """Return up to `count` evenly spaced positions."""
        return np.linspace(0, len(self) - 1, min(count, len(self))).astype(np.int64)

    def draw(self, rows: np.ndarray, seeds: np.ndarray | None) -> Batch:
        """Read samples with their random transforms, each of which follows from its own seed."""
        if not len(rows):
            return Batch(np.empty((0, *self.shape[1:]), self.dtype))
        owners = np.searchsorted(self._starts, rows, side="right") - 1
        batches = []
        for owner in np.unique(owners).tolist():
            is_own = owners == owner
            own_seeds = None if seeds is None else seeds[is_own]
            batches.append(self.readers[owner].read(rows[is_own] - self._starts[owner], own_seeds))

        def in_order(arrays: list[Any]) -> np.ndarray:
            if len(arrays) == 1:
                return np.asarray(arrays[0])
            return np.concatenate(arrays)[np.argsort(np.argsort(owners, kind="stable"))]

        samples = in_order([batch.samples for batch in batches])
        for convert in self._conversions:
            samples = convert(samples)
        if seeds is None or self.convert_masks is None:
            return Batch(samples)
        return Batch(samples, self.convert_masks(in_order([batch.masks for batch in batches])))

    def mapped(self, convert: Callable[[np.ndarray], np.ndarray]) -> LazySamples:
        """Return a view that applies `convert` to every batch that it reads."""
        example = convert(self[:1])
        view = copy(self)
        view._conversions = (*self._conversions, convert)
        view.shape = (len(self), *example.shape[1:])
        view.dtype = example.dtype
        return view

    def check_readable(self) -> None:
        """Read a few samples of every dataset, or raise an UnreadableSampleError."""
        self[np.union1d(self.spread_rows(_CHECKED_SAMPLES), self._starts[:-1])]


def _describe(samples: Any) -> str:
    if isinstance(samples, LazySamples | np.ndarray):
        return f"{samples.dtype} {samples.shape[1:]}"
    return "other inputs than arrays"


def range_samples(images: Any) -> Any:
    """Return the images from which their range is taken: all, or some of the lazy ones."""
    return images[images.spread_rows(_RANGE_SAMPLES)] if isinstance(images, LazySamples) else images


def map_samples(convert: Callable[[Any], Any], samples: Any) -> Any:
    """Apply a conversion of batches to an array now, or to lazy samples when they are read."""
    return samples.mapped(convert) if isinstance(samples, LazySamples) else convert(samples)
