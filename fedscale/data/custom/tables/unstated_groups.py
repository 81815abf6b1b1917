"""Find features that act as the IDs of groups, such as patients, by their values alone.

Rows with the same ID have similar labels. Unlike the values of a measurement, adjacent IDs do not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np

from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import join_first
from fedscale.data.custom.values import Samples
from fedscale.store.warning_kinds import UNSTATED_GROUPS, tagged

_MAX_CELLS = 1 << 21
_MIN_GROUPS = 20
_MAX_GROUP_SHARE = 0.2
_MIN_DISAGREEMENTS = 40
"""Chance must predict this many unequal labels within the groups, or few of them prove nothing."""


def unstated_group_warnings(
    samples: Samples, labels: EncodedLabels, kept: Collection[str]
) -> Iterator[str]:
    """Yield a warning if some columns of a table, other than the `kept` ones, act as IDs."""
    rows = np.random.default_rng(0).permutation(len(labels.numbers))
    rows = rows[: _MAX_CELLS // len(samples.names)]
    features = np.asarray(samples.items)[rows]
    classes = labels.numbers[rows]
    are_ordered = labels.labels_are == "numbers"  # The classes are quantile bins.
    names = []
    start = 0
    for column in samples.preprocessing["columns"]:
        width = 1 if column["categories"] is None else len(column["categories"])
        values = features[:, start : start + width] @ np.arange(1, width + 1)
        start += width
        if column["name"] not in kept and _acts_as_id(values, classes, are_ordered):
            names.append(column["name"])
    if names:
        text = (
            f"rows with the same value of {join_first(names)} have similar labels, and are split "
            "at random, which may inflate scores; if a column identifies patients or other "
            "groups, name it in data.group_by, and otherwise in data.keep_columns"
        )
        yield tagged(UNSTATED_GROUPS, text)


def _acts_as_id(values: np.ndarray, classes: np.ndarray, are_ordered: bool) -> bool:
    """Compare the labels of consecutive rows, in random order and sorted by `values`."""
    _, sizes = np.unique(values, return_counts=True)
    if len(sizes) < _MIN_GROUPS or sizes.max() > _MAX_GROUP_SHARE * len(values):
        return False

    def distances(sequence: np.ndarray) -> np.ndarray:
        steps = np.abs(np.diff(sequence))
        return np.asarray(steps if are_ordered else steps > 0)

    by_chance = distances(classes)
    if (len(values) - len(sizes)) * np.mean(by_chance > 0) < _MIN_DISAGREEMENTS:
        return False
    order = np.argsort(values, kind="stable")
    is_same_value = np.diff(values[order]) == 0
    by_value = distances(classes[order])
    within = by_value[is_same_value].mean()
    between = by_value[~is_same_value].mean()
    return bool(within < by_chance.mean() / 2 < between and within < between / 2)
