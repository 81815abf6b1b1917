"""Labels and clients of any kind as numbers, and which samples are held out for testing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from fedscale.data import partitioning
from fedscale.data.custom.table import BadData, few, key_of, plain

HELD_OUT = 5
"""Data without a test set give every so many-th sample of a class to it."""
MANY = 100
"""Classes up to which whole numbers are not taken for amounts."""
AMOUNTS = "the labels have fractions and are predicted as numbers (task.name=numbers)"
RANGES = 10
"""Classes that amounts are put into, of equally many samples."""


@dataclass(frozen=True)
class Classes:
    """The classes of all samples, training ones first.

    Attributes:
        names: of the classes.
        numbers: (N,) the class of each sample.
        notes: what people should know of them.
        anew: whether the first versions made other classes of them.
        targets: the labels as they were given, if these are no classes: numbers (N,), or zeros and
            ones (N, K) of several.
    """

    names: tuple[str, ...]
    numbers: np.ndarray
    notes: tuple[str, ...] = ()
    anew: bool = False
    targets: np.ndarray | None = None

    @property
    def labels_are(self) -> str:
        """What they are, as `Task.takes` has it."""
        if self.targets is None:
            return "classes"
        return "numbers" if self.targets.ndim == 1 else "several"


def numbered(
    train: np.ndarray, test: np.ndarray | None, known: Sequence[str] = (), amounts: bool = False
) -> Classes:
    """Return the classes of all labels; fractions are amounts, zeros and ones several labels.

    Args:
        train, test: labels of each sample.
        known: names of the labels 0, 1, …
        amounts: whether whole numbers are amounts too.

    Raises:
        BadData: labels that are missing or negative; one class; a class that only the test set has;
            amounts that are no numbers, or always the same.
    """
    halves = [train] if test is None else [train, test]
    if all(map(_flags, halves)) and not all(map(_one_hot, halves)):
        return several(train, test, known)
    both = _labels(train) if test is None else np.concatenate([_labels(train), _labels(test)])
    fractions = both.dtype.kind == "f" and ((both != np.rint(both)) | ~np.isfinite(both)).any()
    if amounts or fractions:
        return ranges(both, len(train), () if amounts else (AMOUNTS,))
    if both.dtype.kind == "f":
        both = both.astype(np.int64)
    classes, numbers = np.unique(both, return_inverse=True)
    numbers = numbers.astype(np.int64).reshape(-1)
    if both.dtype.kind == "i" and len(both) and both.min() < 0 and classes.tolist() != [-1, 1]:
        raise BadData(
            f"{int((both < 0).sum()):,} labels are negative ({both.min()}); allowed: whole numbers "
            "from 0, or words; task.name=numbers if they are amounts"
        )
    names, anew = [str(name) for name in classes], False
    if known and both.dtype.kind == "i" and len(known) > classes[-1]:
        names = [known[number] for number in classes]
    if both.dtype.kind == "U" and len({*map(plain, names)}) < len(names):
        names, place = merged(names)
        numbers, anew = place[numbers], True
    if len(names) < 2:
        only = f" ({names[0]})" if names else ""
        raise BadData(f"has {len(names)} class{only}; at least 2 are needed")
    never = np.setdiff1d(numbers, numbers[: len(train)])
    if len(never):
        raise BadData(f"class {names[never[0]]} is in the test set but not in the training set")
    notes = tuple(_doubts(names, numbers, both.dtype.kind == "i"))
    return Classes(tuple(map(plain, names)), numbers, notes, anew)


def ranges(values: np.ndarray, training: int, notes: tuple[str, ...] = ()) -> Classes:
    """Return amounts, and ranges of them that hold equally many samples.

    Args:
        values: of all samples, training ones first.
        training: how many these are.
        notes: what people should know of them.

    Raises:
        BadData: they are no finite numbers, or always the same.
    """
    if values.dtype.kind == "U":
        if odd := [word for word in values.tolist() if not _is_amount(word)]:
            raise BadData(f"label {odd[0][:40]!r} is no number, as task.name=numbers needs it")
        values = values.astype(np.float64)
    if not np.isfinite(values).all():
        raise BadData(f"label {values[~np.isfinite(values)][0]:g}: allowed are finite numbers")
    for name, half in (("", values[:training]), (" of its test set", values[training:])):
        if len(half) and half.min() == half.max():
            raise BadData(f"all labels{name} are {half[0]:g}: there is nothing to predict")
    known = np.sort(values[:training])
    count = max(2, min(RANGES, len(known) // RANGES))
    inner = known[(np.arange(1, count) * len(known)) // count - 1]
    inner = np.unique(inner[inner < known[-1]]) if inner[0] < known[-1] else known[:1]
    numbers = np.searchsorted(inner, values, side="left").astype(np.int64)
    ends = [f"{end:.4g}" for end in inner]
    names = [f"up to {ends[0]}", *(f"{a} to {b}" for a, b in pairwise(ends)), f"above {ends[-1]}"]
    return Classes(tuple(names), numbers, notes, targets=values.astype(np.float64))


def several(train: np.ndarray, test: np.ndarray | None, known: Sequence[str] = ()) -> Classes:
    """Return labels of which each sample has any number; each is a class.

    A sample counts to the rarest of its labels where classes are shared out, and one without any to
    the most frequent.

    Args:
        train, test: (N, K) zeros and ones.
        known: names of the K labels.

    Raises:
        BadData: the halves differ in K; all training samples have the same labels.
    """
    if test is not None and test.shape[1:] != train.shape[1:]:
        raise BadData(f"has training labels {train.shape} but test labels {test.shape}")
    flags = (train if test is None else np.concatenate([train, test])).astype(np.float32)
    names = tuple(known) if len(known) == train.shape[1] else (*map(str, range(train.shape[1])),)
    counts = flags[: len(train)].sum(0)
    if np.isin(counts, (0, len(train))).all():
        raise BadData("all training samples have the same labels: there is nothing to predict")
    lone = [repr(names[place]) for place in np.flatnonzero(counts == 0)]
    notes = (f"no training sample has the label {few(lone)}",) if lone else ()
    order = np.argsort(counts, kind="stable")
    rarest = np.where(flags.any(1), order[flags[:, order].argmax(1)], order[-1])
    return Classes(names, rarest.astype(np.int64), notes, targets=flags)


def none(train: np.ndarray, test: np.ndarray | None) -> Classes:
    """Return the one class of samples that have no labels."""
    return Classes(("text",), np.zeros(len(train) + (0 if test is None else len(test)), np.int64))


def merged(names: Sequence[str]) -> tuple[list[str], np.ndarray]:
    """Return names that are one in Unicode once, and the new place of each old one."""
    kept = list(dict.fromkeys(map(plain, names)))
    return kept, np.array([kept.index(plain(name)) for name in names])


def _doubts(names: Sequence[str], numbers: np.ndarray, whole: bool) -> Iterator[str]:
    """Say what labels look like that are no classes, or are written in two ways."""
    if whole and len(names) > max(MANY, len(numbers) / 20):
        yield (
            f"the labels are {len(names):,} different whole numbers; each is a class of its own "
            "(task.name=numbers if they are amounts)"
        )
    else:
        lone = [names[n] for n in np.flatnonzero(np.bincount(numbers) == 1).tolist()]
        if lone:
            yield f"{few([repr(name) for name in lone])}: a class with a single sample"
    if not whole and all(map(_is_amount, names)):
        yield f"{few([repr(name) for name in names])} are classes (task.name=numbers if amounts)"
    same: dict[str, list[str]] = {}
    for name in names:
        same.setdefault(key_of(name), []).append(name)
    for each in same.values():
        if len(each) > 1:
            yield f"{few([repr(name) for name in each])} are different classes"
            break


def _is_amount(word: str) -> bool:
    try:
        return bool(np.isfinite(float(word)))
    except ValueError:
        return False


def _labels(column: Any) -> np.ndarray:
    labels = _words(np.asarray(column))
    if labels.ndim == 2 and labels.shape[1] == 1:
        labels = labels[:, 0]
    if _flags(labels) and _one_hot(labels):
        labels = labels.argmax(1)
    if labels.ndim > 1 and labels.dtype.kind == "f" and (missing := absent(labels)):
        raise BadData(f"{missing:,} of {labels.size:,} labels are missing")
    if labels.ndim != 1:
        raise BadData(
            f"labels have the shape {labels.shape}; allowed: one label per sample, or "
            "zeros and ones (N, K) of several"
        )
    missing = absent(labels)
    if missing:
        raise BadData(f"{missing:,} of {len(labels):,} labels are missing")
    if labels.dtype.kind == "O":
        words = all(isinstance(each, str) for each in labels)
        labels = (
            labels.astype(str if words else np.float64) if words or _numeric(labels) else labels
        )
    if labels.dtype.kind in "bu":
        labels = labels.astype(np.int64)
    if labels.dtype.kind not in "ifU":
        raise BadData(f"labels are {labels.dtype}; allowed: whole numbers from 0, or words")
    return labels


def _words(column: np.ndarray) -> np.ndarray:
    """Return text as such where it is bytes, as HDF5 and ARFF files have it."""
    if column.dtype.kind == "O" and len(column) and all(isinstance(e, bytes) for e in column.flat):
        column = column.astype(np.bytes_)
    return np.char.decode(column, "utf-8", "replace") if column.dtype.kind == "S" else column


def _flags(column: np.ndarray) -> bool:
    """Whether rows have several zeros and ones."""
    wide = column.ndim == 2 and column.shape[1] > 1 and column.dtype.kind in "buif"
    return wide and bool(((column == 0) | (column == 1)).all())


def _one_hot(flags: np.ndarray) -> bool:
    """Whether each row of zeros and ones has a 1 at its class alone."""
    return bool((flags.sum(1) == 1).all())


def _numeric(column: np.ndarray) -> bool:
    return all(isinstance(each, int | float | np.number) for each in column)


def absent(column: np.ndarray) -> int:
    """Return how many values are None, NaN or an empty word."""
    if column.dtype.kind == "f":
        return int(np.isnan(column).sum())
    if column.dtype.kind in "OU":
        return sum(each is None or each != each or each == "" for each in column)
    return 0


def owners(train: np.ndarray | None, test: np.ndarray | None) -> np.ndarray | None:
    """Return whose each sample is, training ones first, as numbers in the order of clients' names.

    None: the data came without clients. Only the training samples' where those of testing ones are
    not known.

    Raises:
        BadData: a sample without a client.
    """
    if train is None:
        return None
    parts = [_clients(train)]
    if test is not None and not absent(np.asarray(test)):
        parts.append(_clients(test))
    names, numbers = np.unique(np.concatenate(parts), return_inverse=True)
    numbers = numbers.astype(np.int64).reshape(-1)
    if names.dtype.kind == "U" and len({*map(plain, names)}) < len(names):
        numbers = merged(names.tolist())[1][numbers]
    return numbers


def _clients(column: np.ndarray) -> np.ndarray:
    words = _words(np.asarray(column))
    if words.ndim != 1:
        raise BadData(f"clients have the shape {words.shape}; allowed: one client per sample")
    if missing := absent(words):
        raise BadData(f"{missing:,} of {len(words):,} samples have no client")
    return words.astype(str) if words.dtype.kind == "O" else words


def held_out(labels: np.ndarray) -> np.ndarray:
    """Return which samples are for testing, (N,) bool: a fifth of each class.

    Raises:
        BadData: no class has so many.
    """
    chosen = partitioning.held_out(labels, lambda count: count // HELD_OUT)
    if not chosen.any():
        raise BadData(
            f"no class has {HELD_OUT} samples, of which one would be for testing; add samples or a "
            "test set"
        )
    return chosen
