"""Ask the user about groups and series that the data suggests, but does not prove.

Some columns, the parts of names and the order of the rows are suspects. For each, a quick model is
scored with a random split and with the split that the suspect would call for. If the scores differ,
runs are refused until a setting states the split. The check itself never changes a split.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from shlex import quote
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.checks.excerpt import MODEL_ROWS, quick_model, some_values, windows
from fedscale.data.checks.quick_model import QuickModel, Scores, standardized
from fedscale.data.custom.identities import encode_column
from fedscale.data.custom.labels import HELD_OUT, EncodedLabels
from fedscale.data.custom.table import AT_RANDOM, FILE, FOLDER, ROW_ORDER, name_key
from fedscale.data.custom.tables.column_sample import as_numbers, column_ranks, ranks
from fedscale.data.custom.tables.frame import (
    counts_with_gaps,
    has_fractions,
    holds_dates,
    is_string,
)
from fedscale.data.custom.tables.group_columns import confines_classes, may_name_subjects
from fedscale.data.custom.tables.name_parts import has_digits, name_parts
from fedscale.data.custom.tables.series import changes_locally, holds_periods, is_regular

if TYPE_CHECKING:
    import pyarrow as pa

_MAX_ROWS = 20_000
_MAX_COLUMNS = 64
"""Suspects are sought in this many rows, and in this many columns from both ends of a table."""
_MIN_ROWS = 50
_MAX_SUSPECTS = 8
_MIN_IDS = 5
_MIN_RUNS = 10
_MIN_SCATTERED = 20
"""The values that a suspect needs: as no feature, as a sorted feature, and as any other feature."""
_MAX_GROUP_ROWS = 30
_BLOCKS = 10
_MAX_DRIFT_STEP = 0.4
"""A value drifts if its steps from row to row are this much smaller than those over many rows."""
_SORTED_CORRELATION = 0.9
"""A feature that follows a sorted one this closely is sorted too."""
_CLOCK = re.compile(
    r"(^|[\W_])(t|ts|time|step|sec|second|minute|hour|day|week|month|year)s?($|[\W_])"
)
_TIMESTAMP = re.compile(r"(.*_)?(time_?stamp|date_?time|epoch)([\W_].*)?|date")


@dataclass(frozen=True)
class RandomSplit:
    """The training samples of a dataset whose held-out sets would be drawn at random.

    Attributes:
        samples: the converted samples, or a table's feature columns by name.
        columns: the columns that may be suspects, whether they are features or not.
        groups: the groups that every split already keeps whole, or None.
        clients: each sample's natural client, or zeros.
    """

    samples: Any
    labels: EncodedLabels
    columns: Mapping[str, pa.ChunkedArray]
    groups: np.ndarray | None
    clients: np.ndarray

    def question(self, may_be_series: bool) -> str:
        """Return the error that asks about the first suspect that changes the score, or ""."""
        if len(self.clients) < _MIN_ROWS or len(self.labels.names) < 2:
            return ""
        questions = self._about_groups()
        if may_be_series:
            questions = chain(questions, self._about_clocks(), self._about_row_order())
        return next(questions, "")

    @cached_property
    def _rows(self) -> np.ndarray:
        return windows(len(self.clients), _MAX_ROWS)

    @cached_property
    def _columns(self) -> dict[str, pa.ChunkedArray]:
        """The examined rows of the examined columns."""
        names = list(self.columns)
        del names[_MAX_COLUMNS // 2 : -_MAX_COLUMNS // 2]
        return {name: self.columns[name].take(self._rows) for name in names}

    @cached_property
    def _numbers(self) -> dict[str, np.ndarray]:
        """The values of the numeric features among those."""
        features = {name: self._columns[name] for name in self._columns if self._is_feature(name)}
        return {name: as_numbers(own) for name, own in features.items() if not is_string(own)}

    def _is_feature(self, name: str) -> bool:
        return isinstance(self.samples, Mapping) and name in self.samples

    def _model(self, positions: np.ndarray, without: str = "") -> QuickModel:
        samples = self.samples
        if self._is_feature(without):
            samples = {name: column for name, column in samples.items() if name != without}
        return quick_model(samples, self.labels, self._rows[positions], self.groups)

    # Groups

    def _about_groups(self) -> Iterator[str]:
        for name, codes, is_input in islice(self._suspected_groups(), _MAX_SUSPECTS):
            positions = _some_groups(codes)
            model = self._model(positions, without="" if is_input else name)
            scores = model.on_new_groups(ranks(codes[positions]), is_input)
            if scores.differ:
                yield (
                    f"samples with the same {name} may belong together: "
                    f"{_comparison(scores, 'new values')}; set data.group_by={quote(name)} to "
                    f"test on new groups, or {AT_RANDOM} if the samples are independent"
                )

    def _suspected_groups(self) -> Iterator[tuple[str, np.ndarray, bool]]:
        """Yield a value of `data.group_by`, its groups, and whether they count as an input.

        A feature whose values are scattered over the rows is a category, which the model may
        know. It is a suspect only if the other features give its values away.
        """
        others = {name: own for name, own in self._columns.items() if not self._is_feature(name)}
        for name, codes in _named_groups(others):
            if self._may_be_groups(codes, _MIN_IDS):
                yield name, codes, False
        for name, column in self._columns.items():
            if name in others or has_fractions(column):
                continue
            values = self._numbers.get(name)
            codes = encode_column(column) if values is None else ranks(values)
            if (may_name_subjects(name, column) and self._may_be_groups(codes, _MIN_IDS)) or (
                _forms_runs(codes) and self._may_be_groups(codes, _min_runs(column, codes))
            ):
                yield name, codes, True
            elif self._may_be_groups(codes, _MIN_SCATTERED) and self._has_alike_rows(name, codes):
                yield name, codes, False

    def _may_be_groups(self, codes: np.ndarray, least: int) -> bool:
        """Return whether there are enough groups, which are not just the classes or the clients."""
        sizes = np.bincount(codes)
        shared_rows = sizes[sizes > 1].sum()
        if np.count_nonzero(sizes > 1) < least or 2 * sizes.max() > len(codes):
            return False
        is_whole_table = len(codes) == len(self.clients)
        if shared_rows < (len(codes) / 4 if is_whole_table else _MIN_ROWS):
            return False
        clients = self.clients[self._rows]
        if ranks(clients * len(sizes) + codes).max() == ranks(clients).max():
            return False
        return not confines_classes(codes, self.labels, self._rows)

    def _has_alike_rows(self, name: str, codes: np.ndarray) -> bool:
        """Return whether rows with one value agree in most other numeric features.

        The comparison is with rows of adjacent values, which agree as well for a measurement.
        """
        shuffled = np.random.default_rng(0).permutation(len(codes))
        order = shuffled[np.argsort(codes[shuffled], kind="stable")]
        is_same = np.diff(codes[order]) == 0
        agreements = []
        for other in [other for other in self._numbers if other != name][:16]:
            steps = np.nan_to_num(np.abs(np.diff(self._numbers[other][order])))
            agreements.append(steps[is_same].mean() < steps[~is_same].mean() / 2)
        return 2 * sum(agreements) >= len(agreements) > 0

    # Series

    def _about_clocks(self) -> Iterator[str]:
        clocks = (name for name, column in self._columns.items() if _may_be_clock(name, column))
        positions = np.unique(np.linspace(0, len(self._rows) - 1, MODEL_ROWS).astype(np.int64))
        for name in islice(clocks, 2):
            times = column_ranks(self._columns[name].take(positions))
            is_latest = times > np.quantile(times, 1 - 1 / HELD_OUT)
            if not is_latest.any():
                continue
            scores = self._model(positions).on_latest(is_latest)
            if scores.differ:
                yield _series_question(f"a series along {name}", scores, "the latest ones", name)

    def _about_row_order(self) -> Iterator[str]:
        if not self._drifts():
            return
        # Each block has a part of every client and class, by which the rows may be sorted.
        strata = self.clients[self._rows] * len(self.labels.names)
        if self.labels.labels_are == "classes":
            strata += self.labels.numbers[self._rows]
        positions = windows(len(self._rows), MODEL_ROWS)
        blocks = _blocks(strata[positions])
        scores = self._model(positions).on_new_groups(blocks, knows_groups=False)
        if scores.differ:
            yield _series_question("a series", scores, "whole stretches of rows", ROW_ORDER)

    def _drifts(self) -> bool:
        """Return whether the features change slowly, or the labels do along a sorted time."""
        positions = windows(len(self._rows), 4 * MODEL_ROWS)
        rows = self._rows[positions]
        clocks = [own for name, own in self._numbers.items() if _CLOCK.search(name_key(name))]
        if any(map(_is_sorted, clocks)) and changes_locally(self.labels, rows):
            return True
        if isinstance(self.samples, Mapping):
            features = [values[positions] for values in self._numbers.values()]
        elif isinstance(self.samples, np.ndarray) and self.samples.dtype.kind == "f":
            features = list(some_values(self.samples, rows, 16).T)
        else:
            return False
        features = [values for values in features if len(np.unique(values)) >= _MIN_SCATTERED]
        keys = [values for values in features if _is_sorted(values)]
        unsorted = [own for own in features if not any(_correlate(own, key) for key in keys)]
        return 2 * sum(map(_is_drifting, unsorted)) > len(unsorted)


def _comparison(scores: Scores, held_out: str) -> str:
    return (
        f"a quick model scores {scores.at_random:.2f} on random samples, but "
        f"{scores.held_out:.2f} on {held_out}"
    )


def _series_question(series: str, scores: Scores, held_out: str, order: str) -> str:
    return (
        f"the samples may form {series}: {_comparison(scores, held_out)}; set "
        f"data.order_by={quote(order)} to test on the last ones, or {AT_RANDOM} if they are "
        "independent"
    )


def _named_groups(columns: Mapping[str, pa.ChunkedArray]) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the groups of IDs and names, then those of the names' beginnings and other parts."""
    for name, column in columns.items():
        if not has_fractions(column):
            yield name, encode_column(column)
    for name, column in columns.items():
        parts = {part: encode_column(values) for part, values in name_parts(name, column).items()}
        parts = {part: codes for part, codes in parts.items() if codes.any()}
        yield from parts.items()
        if name == FILE and FOLDER in columns:  # Each folder may number its own subjects.
            parts = {FOLDER: encode_column(columns[FOLDER])} | parts
        groups = np.zeros(len(column), np.int64)
        for count, codes in enumerate(parts.values(), 1):
            groups = ranks(groups * (codes.max() + 1) + codes)
            if count > 1:
                yield "+".join(islice(parts, count)), groups


def _some_groups(codes: np.ndarray) -> np.ndarray:
    """Return the sorted positions of some rows of some groups. Single rows come last."""
    rng = np.random.default_rng(0)
    sizes = np.bincount(codes)
    most = max(_MAX_GROUP_ROWS, MODEL_ROWS // np.count_nonzero(sizes))
    shuffled = rng.permutation(len(codes))
    priorities = rng.random(len(sizes)) + (sizes == 1)
    order = shuffled[np.argsort(priorities[codes[shuffled]], kind="stable")]
    return np.sort(order[_positions_within(codes[order]) < most][:MODEL_ROWS])


def _positions_within(codes: np.ndarray) -> np.ndarray:
    """Return how many equal codes precede each one."""
    order = np.argsort(codes, kind="stable")
    positions = np.empty(len(codes), np.int64)
    positions[order] = np.arange(len(codes)) - codes[order].searchsorted(codes[order])
    return positions


def _blocks(strata: np.ndarray) -> np.ndarray:
    """Divide the rows of each stratum into consecutive blocks."""
    codes = ranks(strata)
    return np.asarray(_positions_within(codes) * _BLOCKS // np.bincount(codes)[codes])


def _forms_runs(codes: np.ndarray) -> bool:
    """Return whether equal codes stand together, in about one run each."""
    runs = 1 + np.count_nonzero(np.diff(codes))
    return bool(runs <= 1.2 * len(np.unique(codes)) and 2 * runs <= len(codes))


def _min_runs(column: pa.ChunkedArray, codes: np.ndarray) -> int:
    """Return the runs that a suspect needs. A few words in unequal runs are sorted categories."""
    are_words = is_string(column) and not has_digits(column)
    return _MIN_SCATTERED if are_words and np.ptp(np.bincount(codes)) else _MIN_RUNS


def _is_sorted(values: np.ndarray) -> bool:
    """Return whether the values rise or fall, apart from restarting for each of several series."""
    steps = np.diff(values)
    fewer, more = sorted([np.count_nonzero(steps > 0), np.count_nonzero(steps < 0)])
    return bool(more > 8 * fewer)


def _correlate(first: np.ndarray, second: np.ndarray) -> bool:
    products = standardized(np.column_stack([first, second])).prod(axis=1)
    return bool(abs(products.mean()) > _SORTED_CORRELATION)


def _is_drifting(values: np.ndarray) -> bool:
    """Return whether a value changes in small steps, and not in the jumps of a sorted table."""
    if counts_with_gaps(values):
        return False
    lag = len(values) // 10
    steps = np.nan_to_num(np.abs(np.diff(values)))
    far_steps = np.nan_to_num(np.abs(values[lag:] - values[:-lag]))
    return bool(np.median(steps) > 0 and steps.mean() < _MAX_DRIFT_STEP * far_steps.mean())


def _may_be_clock(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column may say when each row was recorded, and not how long it took."""
    if column.null_count:
        return False
    if is_string(column):
        return holds_periods(column)
    values = as_numbers(column)
    if holds_dates(column):
        return _is_sorted(values)
    if _TIMESTAMP.fullmatch(name_key(name)):
        return len(np.unique(values)) >= _MIN_SCATTERED
    return bool(_CLOCK.search(name_key(name))) and _is_sorted(values) and is_regular(values)
