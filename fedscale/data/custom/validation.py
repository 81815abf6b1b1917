"""What ordinary mistakes leave in data on which a run still ends with a plausible number."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from fedscale.data.custom.table import few
from fedscale.data.custom.texts import Texts

MOST_BYTES = 2**31
"""Of samples that are looked through for copies."""
SAME = 0.01
"""Share of the test samples up to which copies are chance."""


def doubts(
    items: np.ndarray | Texts, labels: np.ndarray, testing: np.ndarray, names: Sequence[str] = ()
) -> Iterator[str]:
    """Say what makes results better or worse than they are.

    Args:
        items: (N, …) as runs take them.
        labels: (N,) the class of each, or amounts (float64).
        testing: (N,) bool, which are for testing.
        names: of the features, where these are columns.
    """
    if items.nbytes <= MOST_BYTES:
        yield from _copies(items, testing)
    if isinstance(items, Texts) or items.dtype != np.float32 or items.ndim != 2:
        return
    called = [*names] or [f"number {place + 1} of samples" for place in range(items.shape[1])]
    train, test = items[~testing].astype(np.float64), items[testing]
    what = "label" if labels.dtype.kind == "f" else "class"
    if telling := [
        called[place] for place in np.flatnonzero(_tells(train, labels[~testing])).tolist()
    ]:
        yield f"{few(telling)} alone tells the {what}: is it the label once more?"
    mean, std = train.mean(0), train.std(0)
    apart = np.abs(test.mean(0) - mean) > 5 * std
    if apart[std > 0].mean() > 0.5 if (std > 0).any() else False:
        yield "the test samples are in another scale than the training samples"
    for place in np.flatnonzero(_spoilt(train, mean, std))[:3].tolist():
        value = train[np.abs(train[:, place] - mean[place]).argmax(), place]
        yield f"{called[place]}: beside {value:.4g} all other values are alike; is it a mistake?"


def _copies(items: np.ndarray | Texts, testing: np.ndarray) -> Iterator[str]:
    def key(row: int) -> int:
        return hash(items[row] if isinstance(items, Texts) else items[row].tobytes())

    known = {key(row) for row in np.flatnonzero(~testing).tolist()}
    rows = np.flatnonzero(testing).tolist()
    same = sum(key(row) in known for row in rows)
    if same > SAME * len(rows):
        yield f"{same:,} of {len(rows):,} test samples are among the training samples too"


def _tells(train: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return which features have one value in each class, and several in all; or follow amounts."""
    if labels.dtype.kind == "f":
        moved, apart = train - train.mean(0), labels - labels.mean()
        lengths = np.linalg.norm(moved, axis=0) * np.linalg.norm(apart)
        return np.asarray(np.abs(apart @ moved) > 0.99999 * np.maximum(lengths, 1e-30))
    order = np.argsort(labels, kind="stable")
    starts = np.flatnonzero(np.diff(labels[order], prepend=-1))
    if len(labels) < 5 * len(starts):
        return np.zeros(train.shape[1], bool)
    low = np.minimum.reduceat(train[order], starts)
    high = np.maximum.reduceat(train[order], starts)
    return np.asarray((low == high).all(0) & (low != low[:1]).any(0))


def _spoilt(train: np.ndarray, mean: np.ndarray, std: np.ndarray) -> np.ndarray:
    """Return which features vary by one value that is far from all others."""
    count = len(train)
    far = np.abs(train - mean).max(0)
    left = np.maximum(std**2 - far**2 / max(1, count - 1), 0)  # the variance without it
    suspects = (left < 0.01 * std**2) & (left > 0)
    for place in np.flatnonzero(suspects):  # of a column that is 0 in most rows nothing is odd
        some = train[:1000, place]
        suspects[place] = np.unique(some, return_counts=True)[1].max() < len(some) / 2
    return suspects
