"""The built-in datasets, and the `Dataset` and `Split` containers used for all data.

A dataset combines one or more source datasets, called domains, such as MNIST and SVHN. Images are
stored as uint8 at their native resolution, in one array per domain. Domains do not share classes,
so a dataset of four ten-class domains has 40 classes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedscale.data import scenes
from fedscale.data.builtin import offline, sources
from fedscale.data.builtin.formats import RawSplit
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.builtin.sources import DataUnavailableError
from fedscale.data.custom.images import float_images
from fedscale.data.custom.lazy_samples import LazySamples, map_samples, range_samples
from fedscale.data.custom.mapped import stored_channels
from fedscale.data.custom.values import UINT8_RANGE, PixelRange, resize_to_square
from fedscale.data.partition.partitioning import Partition, balanced_subset
from fedscale.data.partition.relations import Relations
from fedscale.data.sampling import Sampling
from fedscale.data.scaling import FeatureStatistics, Scale

__all__ = ["CATALOGUE", "DataUnavailableError", "Dataset", "Domain", "Split", "available", "load"]

log = logging.getLogger(__name__)

_CHUNK_BYTES = 1 << 21
"""Approximate size of the images that are processed at a time."""
_SIZE_SETTINGS = {True: "train_size", False: "test_size"}
_SPLIT_NAMES = {True: "training", False: "test"}
"""A split's size setting and its name in messages, by whether it is the training set."""


@dataclass(frozen=True)
class Domain:
    """The name, class count and default split sizes of one source dataset, such as MNIST.

    Attributes:
        source: a human-readable description.
        whole: whether the sizes cover the full source, rather than a class-balanced subset.
    """

    name: str
    classes: int
    train_size: int
    test_size: int
    source: str
    whole: bool = True

    def size(self, train: bool, asked: int = 0) -> int:
        """Return the training or test set size when `asked` samples are requested (0 = default).

        Subsets are class-balanced, so their size is rounded down to a multiple of the class count.

        Raises:
            ValueError: the size would leave a class empty.
        """
        size_setting = _SIZE_SETTINGS[train]
        default = self.train_size if train else self.test_size
        if asked < 0 or 0 < asked < self.classes:
            raise ValueError(
                f"data.{size_setting}={asked}: {self.name} has {self.classes} classes, and each "
                f"needs a sample; use 0 (the default of {default:,}) or at least {self.classes}"
            )
        size = min(asked or default, default)
        is_full_source = self.whole and size == default
        return size if is_full_source else size - size % self.classes


@dataclass(frozen=True, eq=False)
class Split:
    """The samples and labels of a training or test set, ordered by domain (source dataset).

    Besides images, samples can be float32 features or int64 tokens of any shape, or `Texts`, which
    the model tokenizes before training. Those of a dataset with random transforms are
    `LazySamples`, which are read when they are indexed.

    Attributes:
        images: one sample array per domain; for images, uint8 (N_d, H_d, W_d, 3).
        labels: int64 (N,), offset by the number of classes in the preceding domains.
        domains: int64 (N,), the domain index of each sample.
        clients: int64 (N,), the natural client of each sample or −1; None without client IDs.
        rows: int64 (N,), the position of each sample in `images`, which splits may share; None if
            the samples are stored in order.
        scale: the standardization that `groups` applies, if any.
        targets: regression targets (N,) or (N, K), or multi-label indicators (N, K); `labels` then
            holds stand-in classes for partitioning. None for classification.
        _validates: bool (N,), which samples of a training set are the dataset's validation set.
            They follow the other samples, and no client trains on them.
        _groups: int64 (N,), the group of each sample, with `data.group_by`.
        _related: int64 (N,), wider groups that were found in the data. Held-out sets keep them
            whole, but simulated partitions do not.
        _is_series: whether `_related` numbers the dates of a series.
        _identities: int64 (N, K), the values that `_overlap` compares; None if none repeats.
        _sampling: how training draws the samples, or None without a random sampler.
    """

    images: tuple[NDArray[np.uint8], ...]
    labels: NDArray[np.int64]
    domains: NDArray[np.int64]
    clients: NDArray[np.int64] | None = None
    rows: NDArray[np.int64] | None = None
    scale: Scale | None = None
    targets: NDArray[Any] | None = None
    _validates: NDArray[np.bool_] | None = field(default=None, kw_only=True)
    _groups: NDArray[np.int64] | None = field(default=None, kw_only=True)
    _related: NDArray[np.int64] | None = field(default=None, kw_only=True)
    _is_series: bool = field(default=False, kw_only=True)
    _identities: NDArray[np.int64] | None = field(default=None, kw_only=True)
    _sampling: Sampling | None = field(default=None, kw_only=True)

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.labels)

    def at(self, chosen: NDArray[np.int64]) -> Split:
        """Return a split with only the samples at the indices `chosen`, without copying them."""
        return replace(
            self,
            labels=self.labels[chosen],
            domains=self.domains[chosen],
            clients=None if self.clients is None else self.clients[chosen],
            targets=None if self.targets is None else self.targets[chosen],
            rows=chosen if self.rows is None else self.rows[chosen],
            _validates=None if self._validates is None else self._validates[chosen],
            _groups=None if self._groups is None else self._groups[chosen],
            _related=None if self._related is None else self._related[chosen],
            _identities=None if self._identities is None else self._identities[chosen],
            _sampling=self._sampling_of(chosen),
        )

    def _sampling_of(self, indices: NDArray[np.int64]) -> Sampling | None:
        """Return how training draws from the samples at `indices`, or None if it shuffles them."""
        return None if self._sampling is None else self._sampling[indices]

    def _holding(self, samples: NDArray[Any]) -> Split:
        """Return this split of one domain with other `samples`, which are in its order."""
        return replace(self, images=(samples,), rows=None)

    @property
    def _is_random(self) -> bool:
        """Whether the samples come from a dataset with random transforms."""
        return any(isinstance(images, LazySamples) and images.is_random for images in self.images)

    @property
    def _relations(self) -> Relations:
        """What every set that is held out from these samples keeps together."""
        return Relations(self._groups if self._related is None else self._related, self._is_series)

    def _without_validation(self) -> Split:
        """Return the samples that do not come from validation files. They keep their indices."""
        if self._validates is None:
            return self
        return replace(self, _validates=None).at(np.flatnonzero(~self._validates))

    @property
    def has_images(self) -> bool:
        """Whether the samples are images."""
        return all(images.dtype == np.uint8 for images in self.images)

    @cached_property
    def grey(self) -> bool:
        """Whether all samples are grayscale images, stored with three equal channels."""
        if not self.has_images:
            return False
        first: Any = self.images[0]
        if isinstance(first, LazySamples):  # A transform may add colour to equal channels.
            return all(reader.is_grey for reader in first.readers)
        # Images that store only one channel need no check.
        stored_rgb = [images for images in self.images if stored_channels(images) is images]
        return all(
            _has_equal_channels(chunk) for images in stored_rgb for chunk in _in_chunks(images)
        )

    def given(self, images: NDArray[Any]) -> NDArray[Any]:
        """Apply this split's standardization, if any, to a batch of samples."""
        return images if self.scale is None else self.scale(images)

    def partition(self, scheme: Callable[[Split], Partition]) -> Partition:
        """Divide the samples among the clients by calling the partitioning function `scheme`.

        Tokenized splits override this method to keep all sequences of a text on one client.
        """
        return scheme(self._without_validation())

    def groups(
        self, indices: NDArray[np.integer]
    ) -> Iterator[tuple[NDArray[np.intp], NDArray[np.uint8]]]:
        """Fetch the samples at `indices`, one domain (source dataset) at a time.

        Yield (positions in `indices`, sample array) pairs, since image sizes can differ by domain.

        Every position is yielded exactly once, and the cost is proportional to `len(indices)`.
        """
        indices = np.asarray(indices, dtype=np.int64)
        if self.rows is not None:
            indices = self.rows[indices]
        start = 0  # The indices run through the domains' arrays as if these were concatenated.
        for images in self.images:
            positions = np.flatnonzero((indices >= start) & (indices < start + len(images)))
            if len(positions):
                yield positions, self.given(_take(images, indices[positions] - start))
            start += len(images)


def _has_equal_channels(images: NDArray[np.uint8]) -> bool:
    """Return whether the channels of every pixel in `images` (N, H, W, C) are equal."""
    # Comparing each value with the next is far faster than comparing strided channels.
    flattened = images.reshape(len(images), math.prod(images.shape[1:]))
    differs = (flattened[:, 1:] != flattened[:, :-1]).any(axis=0)
    channels = images.shape[-1]
    differs[channels - 1 :: channels] = False  # These pairs belong to neighbouring pixels.
    return not differs.any()


def _in_chunks(images: NDArray[np.uint8]) -> list[NDArray[np.uint8]]:
    images_per_chunk = max(1, _CHUNK_BYTES // max(1, images[:1].nbytes))
    return np.split(images, range(images_per_chunk, len(images), images_per_chunk))


def _take(samples: NDArray[Any], rows: NDArray[np.integer[Any]]) -> NDArray[Any]:
    """Return a contiguous copy of some samples."""
    # Memory-mapped grey images may store one channel that only appears as three. `stored_channels`
    # returns that channel, or `samples` itself for all other data.
    stored = stored_channels(samples)
    if stored is samples:
        if isinstance(samples, np.ndarray) and samples.flags.c_contiguous:
            return np.asarray(samples).take(rows, axis=0)  # This is faster for short rows.
        return samples[rows]
    return np.concatenate([stored[rows]] * 3, axis=-1)


@dataclass(frozen=True, eq=False)
class Dataset:
    """A loaded dataset with its training and test splits.

    Attributes:
        domains: the name of each domain.
        classes: the number of classes in each domain.
        named: the class names, if the data provides them.
        black_white: the original values of black and white, for images converted from arrays.
        vocabulary: the vocabulary size of tokenized text, otherwise 0.
        preprocessing: a JSON description of how the raw samples of custom data were encoded.
        client_names: the ID of each natural client in the user's data.
        _left_out: the number of samples that were read, but belong to neither split.
        layout: the pattern by which the paths of a custom folder were read.
        _mean_image: the pixels (H, W, 3) that models subtract, with `data.scale=center`.
        _images_sha256: the hash of a run's built-in images, if they were read from files.
        _kept_range: the values that models get for black and white, with `data.scale=keep`.
        _target_scale: a saved model's mean and standard deviation of the regression targets.
        _is_missing: (columns, rows), a table's empty cells, until the run has filled them.
        _pooled_variance: the variance of all folds' targets, divided by this fold's size relative
            to the average fold. With it, R² averages over the folds to that of the pooled
            predictions. It is None unless some fold's targets vary much less than all of them.
        _identity_names: what each column of a split's `_identities` stands for.
        _overlap_warnings: what the training, validation and test sets have in common.
    """

    name: str
    domains: tuple[str, ...]
    classes: tuple[int, ...]
    train: Split
    test: Split
    named: tuple[str, ...] = field(default=(), kw_only=True)
    black_white: PixelRange = field(default=UINT8_RANGE, kw_only=True)
    vocabulary: int = field(default=0, kw_only=True)
    preprocessing: str = field(default="", kw_only=True)
    client_names: NDArray[Any] | tuple[()] = field(default=(), kw_only=True)
    layout: str = field(default="", kw_only=True)
    _left_out: int = field(default=0, kw_only=True)
    _mean_image: NDArray[np.float32] | None = field(default=None, kw_only=True)
    _images_sha256: str = field(default="", kw_only=True)
    _kept_range: PixelRange | None = field(default=None, kw_only=True)
    _target_scale: list[Any] | None = field(default=None, kw_only=True)
    _is_missing: NDArray[np.bool_] | None = field(default=None, kw_only=True)
    _pooled_variance: NDArray[np.float64] | None = field(default=None, kw_only=True)
    _identity_names: tuple[str, ...] = field(default=(), kw_only=True)
    _overlap_warnings: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def num_classes(self) -> int:
        """The total number of classes over all source datasets."""
        return sum(self.classes)

    def validating(self, share: float) -> Dataset:
        """Return a copy whose test set is a validation set held out from the training set.

        `share` is the fraction of each class to hold out. The selection is deterministic, and every
        class keeps at least one training sample. Stated validation files replace that selection.
        """
        is_held_out = self.train._validates
        if is_held_out is None:
            relations = self.train._relations
            try:
                is_held_out = relations.hold_out(self.train.labels, share)
            except ValueError as error:
                raise DataUnavailableError(str(error)) from None
            if self.train.targets is None:
                is_held_out = relations.with_every_class(is_held_out, self.train.labels)
        samples = replace(self.train, _validates=None)
        train = samples.at(np.flatnonzero(~is_held_out))
        validation = samples.at(np.flatnonzero(is_held_out))
        return replace(self, train=train, test=validation, _pooled_variance=None)

    def standardised(self) -> Dataset:
        """Return a dataset whose features are standardized with the training set's statistics."""
        rows = self.train._without_validation().rows
        rows = np.arange(len(self.train)) if rows is None else rows
        scale = FeatureStatistics.of(self.train.images[0], rows).scale()
        return self._with_splits(scale=scale)

    def _centered(self) -> Dataset:
        """Return a dataset with the mean of its training images, which themselves stay bytes."""
        shapes = {images.shape[1:] for images in (*self.train.images, *self.test.images)}
        if len(shapes) > 1:
            raise DataUnavailableError(
                f"data.scale=center: the images of {self.name} differ in size, so they have no "
                "mean image; set data.image_size=32, for example"
            )
        pixel_sums = np.zeros(shapes.pop(), np.float64)  # This is exact for sums of bytes.
        sum_type = np.uint32 if self.train.has_images else np.float64
        num_images = len(self.train._without_validation())
        images_per_chunk = max(1, _CHUNK_BYTES // pixel_sums.size)
        chunk_starts = range(images_per_chunk, num_images, images_per_chunk)
        for indices in np.split(np.arange(num_images), chunk_starts):
            for _, images in self.train.groups(indices):
                pixel_sums += images.sum(axis=0, dtype=sum_type)
        mean_image = (pixel_sums / num_images).astype(np.float32)
        if self.train.has_images:
            return replace(self, _mean_image=mean_image)
        black, white = self.black_white  # Float images get the same spread as bytes.
        half_range = np.full_like(mean_image, (white - black) / 2)
        return self._with_splits(scale=Scale(mean_image, half_range))

    def _check_readable(self) -> None:
        """Raise a BadDataError if this process cannot read samples that stay in their files."""
        arrays: dict[int, Any] = {
            id(array): array for array in self.train.images + self.test.images
        }
        for array in arrays.values():
            if isinstance(array, LazySamples):
                array.check_readable()

    def _with_splits(self, **fields: Any) -> Dataset:
        """Return a copy in which both splits have the given field values."""
        return replace(self, train=replace(self.train, **fields), test=replace(self.test, **fields))

    def _map_inputs(self, function: Callable[[Any], Any]) -> Dataset:
        """Apply `function` to each array of inputs. Arrays that the splits share stay shared."""
        splits = self.train, self.test
        arrays = {id(array): array for split in splits for array in split.images}
        mapped = {key: map_samples(function, array) for key, array in arrays.items()}

        def converted(split: Split) -> Split:
            return replace(split, images=tuple(mapped[id(array)] for array in split.images))

        return replace(self, train=converted(self.train), test=converted(self.test))

    def _as_pixels(self) -> Dataset:
        """Return a dataset whose float images are converted to pixels."""
        if float_images.are_unrounded(self.preprocessing):  # Their range is known.
            black, white = self.black_white
            convert = partial(float_images.to_pixels, black=[black], white=[white])
            return self._map_inputs(convert)._with_splits(scale=None)
        arrays = {id(array): array for split in (self.train, self.test) for array in split.images}
        # `bounds` has the values that become black and white.
        bounds: Any = float_images.channel_range([*map(range_samples, arrays.values())])
        pixels = self._map_inputs(lambda images: float_images.to_pixels(images, *bounds))
        return replace(pixels._with_splits(scale=None), black_white=bounds)

    def resized(self, side: int) -> Dataset:
        """Return a dataset whose images are cropped and resized to `side` × `side`."""
        return self._map_inputs(lambda images: resize_to_square(images, side))

    @property
    def class_names(self) -> tuple[str, ...]:
        """The class names. Unnamed classes are called "0", "1" and so on.

        If several datasets are combined, each number follows its dataset's name, as in "mnist 3".
        """
        if self.named:
            return self.named
        if len(self.domains) == 1:
            return tuple(map(str, range(self.num_classes)))
        domains = zip(self.domains, self.classes, strict=True)
        return tuple(f"{name} {k}" for name, count in domains for k in range(count))


def _full_domain(name: str) -> Domain:
    source = SOURCES[name]
    train_size, test_size = source.published
    return Domain(name, source.classes, train_size, test_size, source.about)


def _subset(name: str, train_size: int, test_size: int) -> Domain:
    source = SOURCES[name]
    return Domain(name, source.classes, train_size, test_size, source.about, whole=False)


CATALOGUE: dict[str, tuple[Domain, ...]] = {
    "offline": (
        Domain("fashion", 10, 6_000, 1_000, "Fashion-MNIST, a balanced subset that is shipped"),
        Domain("digits", 10, 1_400, 397, "scikit-learn's optical digits, upscaled"),
        Domain("digits_m", 10, 1_400, 397, "the same digits over scikit-learn's photographs"),
        Domain("glyphs", 10, 2_000, 500, "letters A-J in the fonts of matplotlib"),
    ),
    "five": tuple(
        _subset(name, 20_000, 2_000) for name in ("cifar10", "mnist", "fmnist", "svhn", "notmnist")
    ),
    "four": tuple(
        _subset(name, 30_000, 2_500) for name in ("mnist_m", "fmnist", "cinic10", "mmafedb")
    ),
    "fashion": (Domain("fashion", 10, 6_000, 1_000, "Fashion-MNIST, the subset that is shipped"),),
    "scenes": (
        Domain("blue_fashion", 10, 2_000, 1_000, "four small objects, the blue one is clothing"),
        Domain("framed_digits", 10, 2_000, 1_000, "likewise, the framed one is a digit"),
        Domain("red_digits_m", 10, 2_000, 1_000, "likewise, the red one is a digit over a photo"),
        Domain("negative_glyphs", 10, 2_000, 1_000, "likewise, the negative is a letter A-J"),
    ),
    # A source with its own reader is also a dataset, unless it serves only as part of another.
    **{
        name: (_full_domain(name),)
        for name, source in SOURCES.items()
        if source.read and not source.domain_only
    },
}
"""The domains of each built-in image dataset, with their default sizes."""

_BUNDLED_READERS: dict[str, Callable[[bool], tuple[NDArray[np.uint8], NDArray[np.int64]]]] = {
    "fashion": offline.fashion,
    "digits": offline.digits,
    "digits_m": offline.digits_m,
    "glyphs": offline.glyphs,
    **{name: partial(scenes.scenes, name) for name in scenes.DOMAINS},
}
"""The domains that need no download. Each function takes `train` and returns images and labels."""


def load(name: str, train_size: int = 0, test_size: int = 0) -> Dataset:
    """Load a built-in dataset; `train_size` and `test_size` limit the images per source dataset.

    A size of 0 selects the default. A smaller size selects a deterministic, class-balanced subset.

    Raises:
        ValueError: the name is unknown, or a size would leave a class empty.
        DataUnavailableError: the files cannot be found or downloaded.
    """
    domains = _domains(name)
    train = _load_split(domains, train=True, requested_size=train_size)
    test = _load_split(domains, train=False, requested_size=test_size)
    names = tuple(domain.name for domain in domains)
    return Dataset(name, names, tuple(domain.classes for domain in domains), train, test)


def _load_split(domains: tuple[Domain, ...], train: bool, requested_size: int) -> Split:
    """Load one split of every domain, and number their classes consecutively."""
    images = []
    labels = []
    first_class = 0
    for domain in domains:
        domain_images, domain_labels = _load_domain(domain, train, requested_size)
        images.append(domain_images)
        labels.append(domain_labels + first_class)
        first_class += domain.classes
    domain_ids = np.repeat(np.arange(len(domains)), [len(part) for part in images])
    return Split(tuple(images), np.concatenate(labels), domain_ids)


def _load_domain(
    domain: Domain, train: bool, requested_size: int
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Return the images and labels of one domain, or of a balanced subset of them."""
    size = domain.size(train, requested_size)
    raw_split = read(domain, train, size)
    if shortage := describe_shortage(domain, train, size, raw_split):
        raise DataUnavailableError(
            f"{domain.name}: the folder {sources.find(domain.name)} is incomplete (it {shortage}); "
            f"lower data.{_SIZE_SETTINGS[train]}, or complete the files: "
            f"{sources.how_to_get(domain.name)}"
        )
    if imbalance := describe_imbalance(domain, train, size, raw_split):
        log.warning("%s: the balanced subset has %s", domain.name, imbalance)
    images, labels, _ = raw_split
    if domain.whole and len(labels) == size:
        return images, labels
    chosen = balanced_subset(labels, size)
    if len(chosen) == len(labels):  # Indexing would only copy the images.
        return images, labels
    return images[chosen], labels[chosen]


def read(domain: Domain, train: bool, size: int = 0) -> RawSplit:
    """Read the training or test images and labels of one built-in source dataset.

    `size` is the number of class-balanced images needed (0 = all); some readers return more.

    Raises:
        DataUnavailableError: the files cannot be found or downloaded.
    """
    if domain.name in _BUNDLED_READERS:
        images, labels = _BUNDLED_READERS[domain.name](train)
        return RawSplit(images, labels, len(labels))
    return sources.read(domain.name, train, size)


def describe_shortage(domain: Domain, train: bool, size: int, split: RawSplit) -> str:
    """Return a message if a split has fewer than `size` images or an empty class, otherwise ""."""
    counts = np.bincount(split.labels, minlength=domain.classes)
    empty = np.flatnonzero(counts == 0)
    on_disk = split.there  # This counts all images of the split, even if fewer were read.
    if on_disk >= size and not len(empty):
        return ""
    without = f", with {len(empty)} of {domain.classes} classes empty" if len(empty) else ""
    return f"holds {on_disk:,} {_SPLIT_NAMES[train]} images{without}; {size:,} are needed"


def describe_imbalance(domain: Domain, train: bool, size: int, split: RawSplit) -> str:
    """Return a warning if a class has too few images for a balanced subset of `size`, else ""."""
    per_class = size // domain.classes
    counts = np.bincount(split.labels, minlength=domain.classes)
    short = [f"{counts[label]:,} of class {label}" for label in np.flatnonzero(counts < per_class)]
    if not short:
        return ""
    if domain.whole and size == domain.size(train):  # The full source need not be balanced.
        return ""
    kept = int(np.minimum(counts, per_class).sum())
    return (
        f"{kept:,} of {size:,} {_SPLIT_NAMES[train]} images, because there are only "
        f"{', '.join(short)} ({per_class:,} wanted)"
    )


def available(name: str) -> tuple[bool, str]:
    """Return whether a dataset is available locally, and its location or how to get it.

    Downloads nothing.

    Raises:
        ValueError: unknown name.
    """
    wanted = [domain.name for domain in _domains(name) if domain.name not in _BUNDLED_READERS]
    if not wanted:
        return True, "ships with fedscale and the packages it depends on"
    missing = [source for source in wanted if sources.find(source) is None]
    if len(missing) == 1:
        return False, sources.how_to_get(missing[0])
    if missing:
        return False, (
            f"missing {', '.join(missing)}: run `fedscale data fetch {name}` to download them or "
            "get instructions"
        )
    return True, ", ".join(dict.fromkeys(str(sources.find(source)) for source in wanted))


def _domains(name: str) -> tuple[Domain, ...]:
    if name not in CATALOGUE:
        raise ValueError(f"data.name={name!r} is unknown; choose from {', '.join(CATALOGUE)}")
    return CATALOGUE[name]
