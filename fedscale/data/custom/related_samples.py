"""Find the training samples that belong together, so that no drawn split separates them.

Samples are related by `data.group_by`, by a reader's declaration, by equal inputs, by a column that
identifies their group, or by neighbouring dates. Samples that are related to the same sample form
one group.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.custom.identities import encode_column, looks_like_id
from fedscale.data.custom.labels import HELD_OUT, EncodedLabels
from fedscale.data.custom.table import NO_GROUPS, BadDataError, Info, join_first
from fedscale.data.custom.tables.examination import Examination
from fedscale.data.custom.tables.frame import Frame
from fedscale.data.custom.tables.group_columns import features_like_ids, is_group_id, names_persons
from fedscale.data.custom.tables.series import Series, find_series
from fedscale.data.partition.relations import Relations

if TYPE_CHECKING:
    import pyarrow as pa

_MAX_GROUP_SHARE = 0.5
"""A relation is not used if one group would have a larger share of the samples."""
_MAX_MERGED_SHARE = 0.2
"""The same limit for a further relation, which merges the groups of the earlier ones."""
_MAX_LATE_SHARE = 0.1
"""The share of the training rows of a series that may be later than its median test row."""
_GROUPS_ARRAY = "groups"
"""The name that scikit-learn's splitters give to the group of each sample."""
_AT_RANDOM = f"data.group_by={NO_GROUPS}"


class Finding(NamedTuple):
    """The relations of the training samples.

    Attributes:
        relations: the groups, which include the stated ones.
        note: a message for the user, if they differ from the stated groups.
        divided: the codes of the IDs whose groups could not be kept together as well.
    """

    relations: Relations
    note: str = ""
    divided: tuple[tuple[str, np.ndarray], ...] = ()

    @property
    def is_inferred(self) -> bool:
        """Whether the relations differ from the stated groups."""
        return bool(self.note)


@dataclass
class _Grouping:
    """The groups that result from the relations so far."""

    labels: EncodedLabels
    groups: np.ndarray | None
    subjects: list[str] = field(default_factory=list)
    """The samples that each effective relation keeps together, in words."""

    def add(self, numbers: np.ndarray, subject: str, is_certain: bool = False) -> bool:
        """Merge the groups of samples with equal `numbers`; return False if that is unworkable."""
        groups = numbers if self.groups is None else _connected(self.groups, numbers)
        sizes = np.bincount(groups)
        earlier = np.ones(len(groups)) if self.groups is None else np.bincount(self.groups)
        if np.count_nonzero(sizes) == np.count_nonzero(earlier):
            return True
        share = _MAX_GROUP_SHARE if self.groups is None else _MAX_MERGED_SHARE
        is_too_large = sizes.max() > max(share * len(groups), 1.5 * earlier.max())
        if not is_certain and (is_too_large or self._confines_classes(groups)):
            return False
        self.groups = groups
        self.subjects.append(subject)
        return True

    def _confines_classes(self, groups: np.ndarray) -> bool:
        """Return whether most samples' classes have a single group, as with an ID of the class."""
        if self.labels.labels_are != "classes" or len(self.labels.names) < 2:
            return False
        classes = self.labels.numbers[: len(groups)]
        some_group = np.zeros(len(self.labels.names), np.int64)
        some_group[classes] = groups
        has_several = np.bincount(classes, weights=groups != some_group[classes]) > 0
        return bool(has_several[classes].mean() < 0.5)


def find_relations(
    table: Examination,
    copies: np.ndarray | None,
    stated: np.ndarray | None,
    clients: np.ndarray | None,
    is_drawn: bool,
) -> Finding:
    """Return the relations of the training samples.

    Args:
        table: the examined training split.
        copies: a hash of each sample's inputs if some are copies, or else None.
        stated: the groups of `data.group_by`, or None.
        clients: each training sample's natural client, or None.
        is_drawn: whether the test set or the folds are drawn, and not stated by the data.

    Raises:
        BadDataError: no drawn test set would be independent of the training set.
    """
    train = table.train
    size = len(train.labels)
    grouping = _Grouping(table.sample.labels, None if stated is None else stated[:size])
    if train.indices is not None:
        grouping.add(_ranks(train.indices), "repeated samples", is_certain=True)
    if train._related is not None:
        grouping.add(_ranks(train._related), "copies and overlapping samples", is_certain=True)
    columns = {} if train._has_path_columns else dict(table.typed_columns())
    used = []
    divided = []
    for name, codes in _group_ids(table, columns, clients, only_persons=stated is not None):
        if grouping.add(codes, f"rows with the same {name}"):
            used.append(name)
        elif not grouping._confines_classes(codes):
            divided.append((name, codes))
    if copies is not None:
        grouping.add(_first_copies(copies[:size]), "repeated samples")

    series = None
    if stated is None:
        series = find_series(columns, table.sample, clients, grouping.groups)
    if series and (dates := _dates(series, grouping.groups)) is not None:
        relations = Relations(dates, is_series=True)
        if is_drawn:
            _check_classes(series, relations, table.sample.labels)
        note = (
            f"rows with neighbouring values of {_title(series)} have similar labels, so the latest "
            f"rows are held out; {_AT_RANDOM} splits them at random"
        )
        return Finding(relations, Info(note), tuple(divided))
    if series and is_drawn and used:
        raise BadDataError(
            f"both rows with the same {used[0]} and rows with neighbouring values of "
            f"{_title(series)} are related, and no split separates both; set "
            f"data.group_by={used[0]} to test on new groups, or mark the latest rows as 'test' in "
            "a data.split_column"
        )
    if not grouping.subjects:
        return Finding(Relations(stated), divided=tuple(divided))
    subjects = join_first(list(dict.fromkeys(grouping.subjects)))
    note = f"{subjects} stay on one side of each drawn split; {_AT_RANDOM} splits them at random"
    return Finding(Relations(grouping.groups), Info(note), tuple(divided))


def _group_ids(
    table: Examination,
    typed_columns: Mapping[str, pa.ChunkedArray],
    clients: np.ndarray | None,
    only_persons: bool,
) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the name and the codes of each column that identifies groups, the surest first."""
    train = table.train
    frame = train.items if isinstance(train.items, Frame) else None
    kept = frame._kept if frame else ()
    columns = {name: column for name, column in typed_columns.items() if name not in kept}
    persons = [name for name, column in columns.items() if names_persons(name, column)]
    for name in persons:
        yield name, encode_column(columns.pop(name))
    if only_persons:
        return
    features = {name: columns.pop(name) for name in table.sample.columns if name in columns}
    for name, column in columns.items():
        was_left_out = frame is not None and name in frame._left_out
        if was_left_out or name == _GROUPS_ARRAY or looks_like_id(name, column):
            codes = encode_column(column)
            if is_group_id(name, codes, table.sample, clients):
                yield name, codes
    like_ids = features_like_ids(table.sample, features)
    for name in sorted(like_ids, key=lambda name: -len(features[name].unique())):
        yield name, encode_column(features[name])


def _ranks(values: np.ndarray) -> np.ndarray:
    return np.asarray(np.unique(values, return_inverse=True)[1])


def _first_copies(hashes: np.ndarray) -> np.ndarray:
    """Return the index of each sample's first copy, because text hashes differ by process."""
    _, first, ranks = np.unique(hashes, return_index=True, return_inverse=True)
    return np.asarray(first[ranks])


def _connected(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return the finest groups that keep the groups of both numberings whole."""
    from scipy.sparse import coo_array
    from scipy.sparse.csgraph import connected_components

    offset = first.max() + 1
    size = offset + second.max() + 1
    graph = coo_array((np.ones(len(first), bool), (first, offset + second)), shape=(size, size))
    _, components = connected_components(graph, directed=False)
    return np.asarray(components[first], np.int64)


def _dates(series: Series, groups: np.ndarray | None) -> np.ndarray | None:
    """Number the dates in order, with one per group; return None if the groups span too many."""
    dates = _ranks(series.times)
    if groups is None:
        return dates
    last_dates = np.zeros(groups.max() + 1, np.int64)
    np.maximum.at(last_dates, groups, dates)
    by_group = last_dates[groups]
    is_late = by_group >= np.quantile(by_group, 1 - 1 / HELD_OUT)
    if is_late.mean() > 2 / HELD_OUT:
        return None
    late_share = np.mean(dates[~is_late] > np.median(dates[is_late]))
    return by_group if late_share <= _MAX_LATE_SHARE else None


def _check_classes(series: Series, relations: Relations, labels: EncodedLabels) -> None:
    """Refuse a series whose classes follow one another, so that its end cannot be a test set."""
    if labels.labels_are != "classes":
        return
    is_test = relations.hold_out(labels.numbers, 1 / HELD_OUT)
    trained = np.unique(labels.numbers[~is_test])
    tested = labels.numbers[is_test]
    if len(trained) < 2 or np.ptp(tested) == 0 or np.isin(tested, trained).mean() < 0.5:
        raise BadDataError(
            f"the classes follow one another along {_title(series)}, so the latest rows are no "
            "fair test set; mark the test rows in a data.split_column, or remove the dates with "
            "data.exclude_columns if the rows are independent"
        )


def _title(series: Series) -> str:
    is_index = not series.name or series.name.startswith(("__index_level_", "Unnamed: "))
    return "the index" if is_index else f"column {series.name}"
