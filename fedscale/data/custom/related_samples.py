"""Find the training samples that belong together, so that no drawn split separates them.

Samples are related by `data.group_by` or `data.order_by`, by a reader's declaration, by equal
inputs, by a column that is named as an ID, or by neighbouring dates. Samples that are related to
the same sample form one group. Weaker evidence only leads to a question; see `checks.random_split`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from shlex import quote
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedscale.core.containers.mappings import without
from fedscale.data.checks.random_split import RandomSplit
from fedscale.data.custom.identities import encode_column, input_fields
from fedscale.data.custom.labels import HELD_OUT, EncodedLabels
from fedscale.data.custom.table import AT_RANDOM, ROW_ORDER, BadDataError, Info, join_first
from fedscale.data.custom.tables.chosen_columns import require_columns
from fedscale.data.custom.tables.column_sample import column_ranks, ranks
from fedscale.data.custom.tables.examination import Examination
from fedscale.data.custom.tables.frame import Frame, is_id, is_string
from fedscale.data.custom.tables.group_columns import confines_classes, is_group_id, names_persons
from fedscale.data.custom.tables.series import Series, find_series, holds_periods, progress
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


class Finding(NamedTuple):
    """The relations of the training samples.

    Attributes:
        relations: the groups, which include the stated ones.
        note: a message for the user, if they differ from the stated groups.
        divided: the codes of the IDs whose groups could not be kept together as well.
        question: the error for a run that draws a split, if the user must state how, or "".
    """

    relations: Relations
    note: str = ""
    divided: tuple[tuple[str, np.ndarray], ...] = ()
    question: str = ""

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
        is_unworkable = is_too_large or confines_classes(groups, self.labels, slice(len(groups)))
        if is_unworkable and not is_certain:
            return False
        self.groups = groups
        self.subjects.append(subject)
        return True

    def finding(self, stated: np.ndarray | None) -> Finding:
        """Return these groups with a note, or the `stated` ones if no relation has changed them."""
        if not self.subjects:
            return Finding(Relations(stated))
        subjects = join_first(list(dict.fromkeys(self.subjects)))
        note = f"{subjects} stay on one side of each drawn split; {AT_RANDOM} splits them at random"
        return Finding(Relations(self.groups), Info(note))


def find_relations(
    table: Examination,
    samples: Any,
    copies: np.ndarray | None,
    stated: np.ndarray | None,
    clients: np.ndarray | None,
    order_by: str,
) -> Finding:
    """Return the relations of the training samples.

    Args:
        table: the examined training split.
        samples: the converted samples, or a table's feature columns by name.
        copies: a hash of each sample's inputs if some are copies, or else None.
        stated: the groups of `data.group_by`, or None.
        clients: each training sample's natural client, or None.
        order_by: the value of `data.order_by`.

    Raises:
        BadDataError: `order_by` names no column that orders the samples.
    """
    train = table.train
    labels = table.sample.labels
    size = len(train.labels)
    owners = np.zeros(size, np.int64) if clients is None else clients
    columns = {} if train._has_path_columns else dict(table.typed_columns())
    if order_by:
        times = _stated_times(order_by, columns, size)
        relations = _fair_series(times, labels, owners)
        return Finding(relations, Info(f"the last rows by data.order_by={order_by} are held out"))

    grouping = _Grouping(labels, None if stated is None else stated[:size])
    if train.indices is not None:
        grouping.add(ranks(train.indices), "repeated samples", is_certain=True)
    if train._related is not None:
        grouping.add(ranks(train._related), "copies and overlapping samples", is_certain=True)
    kept = train.items._kept if isinstance(train.items, Frame) else ()
    unstated = {name: column for name, column in columns.items() if name not in kept}
    used = []
    divided = []
    for name, codes in _group_ids(table, unstated, clients, only_persons=stated is not None):
        del unstated[name]
        if grouping.add(codes, f"rows with the same {name}"):
            used.append(name)
        elif not confines_classes(codes, labels, slice(size)):
            divided.append((name, codes))
    if copies is not None:
        grouping.add(_first_copies(copies[:size]), "repeated samples")
    found = grouping.finding(stated)._replace(divided=tuple(divided))
    if stated is not None:
        return found

    series = find_series(columns, table.sample, clients, grouping.groups)
    if series and (dates := _dates(series, grouping.groups)) is not None:
        return _series_finding(series, dates, labels)._replace(divided=found.divided)
    if series and used:
        question = (
            f"both rows with the same {used[0]} and rows with neighbouring values of "
            f"{_title(series)} are related, and no split separates both; set "
            f"data.group_by={used[0]} to test on new groups, or data.order_by={quote(series.name)} "
            "to test on the latest rows"
        )
    else:
        suspects = without(unstated, *input_fields(train))
        split = RandomSplit(samples, labels, suspects, grouping.groups, owners)
        question = split.question(may_be_series=not used)
    return found._replace(question=question)


def _group_ids(
    table: Examination,
    columns: Mapping[str, pa.ChunkedArray],
    clients: np.ndarray | None,
    only_persons: bool,
) -> list[tuple[str, np.ndarray]]:
    """Return the name and the codes of each column that identifies groups, the surest first."""
    persons = [name for name, column in columns.items() if names_persons(name, column)]
    ids = [(name, encode_column(columns[name])) for name in persons]
    if only_persons:
        return ids
    others = columns.keys() - {*persons, *table.sample.columns, *input_fields(table.train)}
    for name, column in columns.items():
        if name in others and (name == _GROUPS_ARRAY or is_id(name, column)):
            codes = encode_column(column)
            if is_group_id(codes, clients):
                ids.append((name, codes))
    return ids


def _first_copies(hashes: np.ndarray) -> np.ndarray:
    """Return the index of each sample's first copy, because text hashes differ by process."""
    _, first, inverse = np.unique(hashes, return_index=True, return_inverse=True)
    return np.asarray(first[inverse])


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
    dates = ranks(series.times)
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


def _series_finding(series: Series, dates: np.ndarray, labels: EncodedLabels) -> Finding:
    relations = Relations(dates, is_series=True)
    note = (
        f"rows with neighbouring values of {_title(series)} have similar labels, so the latest "
        f"rows are held out; {AT_RANDOM} splits them at random"
    )
    question = (
        f"the classes follow one another along {_title(series)}, so the latest rows are no fair "
        f"test set; set data.order_by={quote(series.name)} to test on the end of each class, "
        f"or {AT_RANDOM} if the rows are independent"
    )
    is_fair = _tests_trained_classes(relations, labels)
    return Finding(relations, Info(note), question="" if is_fair else question)


def _stated_times(order_by: str, columns: Mapping[str, pa.ChunkedArray], size: int) -> np.ndarray:
    """Return numbers that grow along the order that `data.order_by` states."""
    if order_by == ROW_ORDER:
        return np.arange(size)
    times = np.zeros(size, np.int64)
    for name in require_columns("data.order_by", order_by, columns):
        column = columns[name]
        if column.null_count or (is_string(column) and not holds_periods(column)):
            raise BadDataError(
                f"data.order_by={order_by}: column {name} does not have a number or a date in "
                f"every row; correct it, or sort the rows and set data.order_by={ROW_ORDER}"
            )
        times = ranks(times * size + column_ranks(column))
    if not times.any():
        raise BadDataError(
            f"data.order_by={order_by}: all rows have one value; choose another column"
        )
    return times


def _fair_series(times: np.ndarray, labels: EncodedLabels, clients: np.ndarray) -> Relations:
    """Hold out the end of the whole series or, if that misses some, of each client or class."""
    relations = Relations(times, is_series=True)
    is_test = relations.hold_out(labels.numbers, 1 / HELD_OUT)
    if not np.array_equal(np.unique(clients[is_test]), np.unique(clients[~is_test])):
        relations = Relations(ranks(progress(times, clients)), is_series=True)
    if _tests_trained_classes(relations, labels):
        return relations
    series = clients * len(labels.names) + labels.numbers[: len(times)]
    return Relations(ranks(progress(times, series)), is_series=True)


def _tests_trained_classes(relations: Relations, labels: EncodedLabels) -> bool:
    """Return False for a series whose classes follow one another, so that its end is no test."""
    if labels.labels_are != "classes" or len(labels.names) < 2:
        return True
    is_test = relations.hold_out(labels.numbers, 1 / HELD_OUT)
    classes = labels.numbers[: len(is_test)]
    trained = np.unique(classes[~is_test])
    tested = classes[is_test]
    return len(trained) > 1 and np.ptp(tested) > 0 and np.isin(tested, trained).mean() >= 0.5


def _title(series: Series) -> str:
    is_index = not series.name or series.name.startswith(("__index_level_", "Unnamed: "))
    return "the index" if is_index else f"column {series.name}"
