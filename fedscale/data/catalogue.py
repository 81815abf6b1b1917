"""Datasets by name: what they hold, whether they are here, and their arrays.

Images stay uint8 at native resolution, one array per domain because domains differ in size;
labels are offset by domain, so that a composite of four ten-class domains has 40 classes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedscale.data import offline, scenes, sources
from fedscale.data.custom.values import USUAL, BlackWhite, of_side
from fedscale.data.formats import Read
from fedscale.data.layouts import SOURCES
from fedscale.data.partitioning import balanced, held_out
from fedscale.data.scaling import Scale, Spread
from fedscale.data.sources import DataUnavailable

__all__ = ["CATALOGUE", "DataUnavailable", "Dataset", "Domain", "Split", "available", "load"]

log = logging.getLogger(__name__)

_PART = 512
"""Images that are looked at together."""
_KEYS = {True: "train_size", False: "test_size"}
_KINDS = {True: "training", False: "test"}


@dataclass(frozen=True)
class Domain:
    """One source of images at the size a dataset uses it; `source` is for people.

    Attributes:
        whole: whether the sizes are all the images there are; else they are balanced subsets.
    """

    name: str
    classes: int
    train_size: int
    test_size: int
    source: str
    whole: bool = True

    def size(self, train: bool, asked: int = 0) -> int:
        """Return how many images are used when `asked` are asked for (0: the catalogue's size).

        A subset has the same number of each class, so the rest of a division is left out.

        Raises:
            ValueError: a size that leaves a class without an image.
        """
        key, most = _KEYS[train], self.train_size if train else self.test_size
        if asked < 0 or 0 < asked < self.classes:
            raise ValueError(
                f"data.{key}={asked}: {self.name} has {self.classes} classes; allowed: 0 (the "
                f"catalogue's {most:,}) or at least {self.classes}"
            )
        size = min(asked or most, most)
        return size if self.whole and size == most else size - size % self.classes


@dataclass(frozen=True, eq=False)
class Split:
    """Images and labels in the order of the domains: all of domain 0, then all of domain 1, ...

    A user's own data may be numbers (float32) or tokens (int64) of any shape instead of pictures,
    or `Texts`, which a network's tokenizer turns into tokens before a run begins.

    Attributes:
        images: per domain, uint8 (N_d, H_d, W_d, 3).
        labels: int64 (N,), offset by the classes of the domains before.
        domains: int64 (N,), the number of each image's domain.
        clients: int64 (N,), with which client each image came, −1 where that is not known; None =
            they came without.
        rows: int64 (N,), the place of each image in `images`, which the splits of a user's data
            share; None = they are in order.
        scale: what standardises the numbers that `groups` yields; None = they stay.
        targets: labels as they were given that are no classes, numbers (N,) or zeros and ones
            (N, K); `labels` has the groups of them that are shared out. None = they are classes.
    """

    images: tuple[NDArray[np.uint8], ...]
    labels: NDArray[np.int64]
    domains: NDArray[np.int64]
    clients: NDArray[np.int64] | None = None
    rows: NDArray[np.int64] | None = None
    scale: Scale | None = None
    targets: NDArray[Any] | None = None

    def __len__(self) -> int:
        """Return the number of images N."""
        return len(self.labels)

    def at(self, chosen: NDArray[np.int64]) -> Split:
        """Return the images at these positions, (n,)."""
        return replace(
            self,
            labels=self.labels[chosen],
            domains=self.domains[chosen],
            clients=None if self.clients is None else self.clients[chosen],
            targets=None if self.targets is None else self.targets[chosen],
            rows=chosen if self.rows is None else self.rows[chosen],
        )

    @property
    def pictures(self) -> bool:
        """Whether these are pictures, not numbers or tokens."""
        return all(images.dtype == np.uint8 for images in self.images)

    @property
    def grey(self) -> bool:
        """Whether all are pictures with three equal channels."""
        return self.pictures and all(
            bool((part == part[..., :1]).all())
            for images in self.images
            for part in np.split(images, range(_PART, len(images), _PART))
        )

    def given(self, images: NDArray[Any]) -> NDArray[Any]:
        """Return some of the images as networks are given them."""
        return images if self.scale is None else self.scale(images)

    def groups(
        self, indices: NDArray[np.integer]
    ) -> Iterator[tuple[NDArray[np.intp], NDArray[np.uint8]]]:
        """Yield, per domain present, the positions in `indices` and their images.

        Concatenated over the groups the positions are a permutation of 0..len(indices)-1.
        """
        indices = np.asarray(indices, dtype=np.int64)
        if self.rows is not None:
            indices = self.rows[indices]
        start = 0
        for images in self.images:
            positions = np.flatnonzero((indices >= start) & (indices < start + len(images)))
            if len(positions):
                yield positions, self.given(images[indices[positions] - start])
            start += len(images)


@dataclass(frozen=True, eq=False)
class Dataset:
    """A loaded dataset: domain names, classes of each, the two splits; names of classes, if any;
    what was black and white in pictures that came as numbers; of texts, how many tokens there are.
    """

    name: str
    domains: tuple[str, ...]
    classes: tuple[int, ...]
    train: Split
    test: Split
    named: tuple[str, ...] = field(default=(), kw_only=True)
    black_white: BlackWhite = field(default=USUAL, kw_only=True)
    vocabulary: int = field(default=0, kw_only=True)

    @property
    def num_classes(self) -> int:
        """Classes over all domains, i.e. rows of a classifier's head."""
        return sum(self.classes)

    def validating(self, share: float) -> Dataset:
        """Return a dataset that is tested on a share of each class's training images.

        They are the same ones every time; each class keeps one image at least to train on.
        """
        train = self.train
        testing = held_out(train.labels, lambda n: min(max(1, round(share * n)), n - 1))
        kept, tested = (train.at(np.flatnonzero(chosen)) for chosen in (~testing, testing))
        return replace(self, train=kept, test=tested)

    def standardised(self) -> Dataset:
        """Return a dataset whose numbers are scaled by what the training samples have in common."""
        rows = self.train.rows
        rows = np.arange(len(self.train)) if rows is None else rows
        scale = Spread.of(self.train.images[0], rows).scale()
        train, test = (replace(split, scale=scale) for split in (self.train, self.test))
        return replace(self, train=train, test=test)

    def resized(self, side: int) -> Dataset:
        """Return a dataset whose pictures are squares of this side."""
        train, test = (
            replace(split, images=tuple(of_side(images, side) for images in split.images))
            for split in (self.train, self.test)
        )
        return replace(self, train=train, test=test)

    @property
    def class_names(self) -> tuple[str, ...]:
        """One for each class; where the data have none, numbers beside the domain."""
        if self.named:
            return self.named
        if len(self.domains) == 1:
            return tuple(map(str, range(self.num_classes)))
        domains = zip(self.domains, self.classes, strict=True)
        return tuple(f"{name} {k}" for name, many in domains for k in range(many))


def _whole(name: str) -> Domain:
    source = SOURCES[name]
    return Domain(name, source.classes, *source.published, source.about)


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
    **{name: (_whole(name),) for name in ("mnist", "fmnist", "cifar10", "cifar100", "svhn", "dtd")},
}
"""Every dataset's domains with the sizes that `load` gives by default."""

_OFFLINE: dict[str, Callable[[bool], tuple[NDArray[np.uint8], NDArray[np.int64]]]] = {
    "fashion": offline.fashion,
    "digits": offline.digits,
    "digits_m": offline.digits_m,
    "glyphs": offline.glyphs,
    **{name: partial(scenes.scenes, name) for name in scenes.DOMAINS},
}


def load(name: str, train_size: int = 0, test_size: int = 0) -> Dataset:
    """Load a dataset, at most `train_size` and `test_size` images per domain, balanced.

    Size 0 is the catalogue's. A smaller size takes size // K images of each of a domain's K
    classes, the same ones every time (see `shares.balanced`).

    Raises:
        ValueError: unknown name, or a size that leaves a class without an image.
        DataUnavailable: the images cannot be had on this machine.
    """
    domains = _domains(name)
    splits = []
    for train, size in ((True, train_size), (False, test_size)):
        images, labels = [], []
        offset = 0
        for domain in domains:
            ours, theirs = _domain(domain, train, size)
            images.append(ours)
            labels.append(theirs + offset)
            offset += domain.classes
        owner = np.repeat(np.arange(len(domains)), [len(part) for part in images])
        splits.append(Split(tuple(images), np.concatenate(labels), owner))
    names = tuple(domain.name for domain in domains)
    return Dataset(name, names, tuple(domain.classes for domain in domains), *splits)


def available(name: str) -> tuple[bool, str]:
    """Say whether a dataset is on this machine, and where, or how to get it, in one line.

    Downloads nothing.

    Raises:
        ValueError: unknown name.
    """
    wanted = [domain.name for domain in _domains(name) if domain.name not in _OFFLINE]
    if not wanted:
        return True, "ships with fedscale and the packages it depends on"
    missing = [source for source in wanted if sources.find(source) is None]
    if len(missing) == 1:
        return False, sources.how_to_get(missing[0])
    if missing:
        return False, (
            f"lacks {', '.join(missing)}: `fedscale data fetch {name}` fetches each or says where "
            "its files go"
        )
    return True, ", ".join(dict.fromkeys(str(sources.find(source)) for source in wanted))


def _domains(name: str) -> tuple[Domain, ...]:
    if name not in CATALOGUE:
        raise ValueError(f"data.name={name!r} is unknown; allowed: {', '.join(CATALOGUE)}")
    return CATALOGUE[name]


def read(domain: Domain, train: bool, size: int = 0) -> Read:
    """Return a domain's images; `size`: at least how many, balanced (0: all that are there).

    Raises:
        DataUnavailable: the images cannot be had on this machine.
    """
    if domain.name in _OFFLINE:
        images, labels = _OFFLINE[domain.name](train)
        return Read(images, labels, len(labels))
    return sources.read(domain.name, train, size)


def shortage(domain: Domain, train: bool, size: int, split: Read) -> str:
    """Say in one line what is there and what is needed where a size cannot be had, else "".

    A class with fewer than its share gives all it has, as the balanced rule has it, as long as
    all classes together have `size` images and none is empty.
    """
    counts = np.bincount(split.labels, minlength=domain.classes)
    empty = np.flatnonzero(counts == 0)
    if split.there >= size and not len(empty):
        return ""
    without = f", none of {len(empty)} of its {domain.classes} classes" if len(empty) else ""
    return f"holds {split.there:,} {_KINDS[train]} images{without}; {size:,} are needed"


def uneven(domain: Domain, train: bool, size: int, split: Read) -> str:
    """Say what a balanced subset has where classes have less than their share, else ""."""
    share = size // domain.classes
    counts = np.bincount(split.labels, minlength=domain.classes)
    short = [f"{counts[label]:,} of class {label}" for label in np.flatnonzero(counts < share)]
    if not short or (domain.whole and size == domain.size(train)):
        return ""
    kept = int(np.minimum(counts, share).sum())
    return (
        f"{kept:,} of {size:,} {_KINDS[train]} images, there being only {', '.join(short)} "
        f"({share:,} wanted)"
    )


def _domain(domain: Domain, train: bool, asked: int) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    size = domain.size(train, asked)
    split = read(domain, train, size)
    if text := shortage(domain, train, size, split):
        raise DataUnavailable(
            f"{domain.name}: {sources.find(domain.name)} {text}; lower data.{_KEYS[train]}, or "
            f"complete the files: {sources.how_to_get(domain.name)}"
        )
    if text := uneven(domain, train, size, split):
        log.warning("%s: the balanced subset has %s", domain.name, text)
    images, labels, _ = split
    if domain.whole and len(labels) == size:
        return images, labels
    chosen = balanced(labels, size)
    return (images, labels) if len(chosen) == len(labels) else (images[chosen], labels[chosen])
