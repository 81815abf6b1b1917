"""Facts: what a run must know of a user's data; and the data themselves, read and split."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from fedscale.data.catalogue import Dataset, Domain, Split
from fedscale.data.custom.texts import TEXT, Texts
from fedscale.data.custom.values import USUAL
from fedscale.data.partitioning import balanced

HUB_PREFIX, ARRAYS_PREFIX = "hf:", "arrays:"
"""How the names of datasets of the hub begin, and of arrays that were given in Python."""


class ReadOptions(NamedTuple):
    """How a user wants data to be read.

    Attributes:
        label: name of the column of labels; "" = by its usual names.
        side: of the squares that pictures become; 0 = as they are.
        text: name of the column of texts; "" = where no column holds anything else.
        amounts: whether whole numbers as labels are amounts, not classes.
    """

    label: str = ""
    side: int = 0
    text: str = ""
    amounts: bool = False


AS_IS = ReadOptions()


@dataclass(frozen=True)
class Facts:
    """What a run must know of a user's data before it starts.

    Attributes:
        sha256: of what is in them.
        classes: their names.
        train, test: samples of each.
        clients: with which the training samples came; 0 = the data came without.
        shape: of a sample.
        dtype: uint8 (pictures), float32, int64 (tokens) or text.
        notes: what was changed in them, and what may be wrong with them, for people.
        about: which columns are what.
        black_white: what is black and what is white in pictures that came as numbers.
        in_scale: whether networks can learn from the numbers as they are; never where
            labels are numbers, as small features explain little of them within a few rounds.
        labels_are: "classes"; or "numbers", of which the classes are ranges; or "several" for each
            sample, true or not, each of which is a class.
    """

    sha256: str
    classes: tuple[str, ...]
    train: int
    test: int
    clients: int
    shape: tuple[int, ...]
    dtype: str
    notes: tuple[str, ...] = ()
    about: str = ""
    black_white: tuple[float, float] = USUAL
    in_scale: bool = True
    labels_are: str = "classes"

    @property
    def pictures(self) -> bool:
        """Whether the samples are pictures."""
        return self.dtype == "uint8"

    @property
    def texts(self) -> bool:
        """Whether the samples are texts."""
        return self.dtype == TEXT

    @property
    def labelled(self) -> bool:
        """Whether there are classes; only texts may be without."""
        return len(self.classes) > 1

    def domain(self, name: str) -> Domain:
        """Return them as a dataset's only domain."""
        return Domain(short(name), len(self.classes), self.train, self.test, "your own")

    @staticmethod
    def of(written: dict[str, Any]) -> Facts:
        """Return what was written as JSON."""
        values: dict[str, Any] = {
            key: tuple(value) if isinstance(value, list) else value
            for key, value in written.items()
        }
        return Facts(**values)


@dataclass(frozen=True, eq=False)
class UserData:
    """All samples in one array; N of them, in the order of their files.

    Attributes:
        facts: what is known of them.
        items: (N, …).
        labels: (N,) int64.
        clients: (N,) int64, −1 for a client without training samples, or one that is not known;
            None = the data came without.
        testing: (N,) bool.
        targets: the labels as they were given, if they are no classes.
    """

    facts: Facts
    items: np.ndarray | Texts
    labels: np.ndarray
    clients: np.ndarray | None
    testing: np.ndarray
    targets: np.ndarray | None = None

    def dataset(self, name: str, train_size: int = 0, test_size: int = 0) -> Dataset:
        """Return them as runs take them; sizes as of `catalogue.load`."""
        splits, domain = [], self.facts.domain(name)
        items: Any = self.items
        domains = np.zeros_like(self.labels)
        whole = Split((items,), self.labels, domains, self.clients, targets=self.targets)
        for train, asked in ((True, train_size), (False, test_size)):
            rows = np.flatnonzero(self.testing != train)
            size = domain.size(train, asked)
            if size < len(rows):
                rows = rows[balanced(self.labels[rows], size)]
            splits.append(whole if len(rows) == len(whole) else whole.at(rows))
        named, black_white = self.facts.classes, self.facts.black_white
        return Dataset(
            domain.name,
            (domain.name,),
            (len(named),),
            *splits,
            named=named,
            black_white=black_white,
        )


def short(name: str) -> str:
    """Return how records and figures call the data."""
    return (
        name.partition(":")[0]
        if name.startswith(ARRAYS_PREFIX)
        else os.path.basename(name.rstrip("/"))
    )
