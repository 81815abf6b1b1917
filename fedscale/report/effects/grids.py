"""Find the complete grids among a summary's rows, and say what they leave out.

An average over a grid with holes would credit one setting with the effect of another.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from fedscale.core.folds import FOLD, FOLDS
from fedscale.core.keys import selector_key
from fedscale.report import tables
from fedscale.report.figures import legends
from fedscale.report.summary.model import SweepSummary
from fedscale.report.table.samples import Sample
from fedscale.report.values import differences, scores
from fedscale.store.searches import trials

FOLD_KEYS = (FOLD, "data.test_client")
"""Test sets from the same data are averaged within each seed, and get no effect."""
_MAX_LISTED = 4
_Combination = tuple[Any, ...]


class Scope(NamedTuple):
    """The choices of a component that have a setting, as Adam has `optimizer.beta2`."""

    selector: str
    choices: frozenset[object]


@dataclass(frozen=True, eq=False)
class CompleteGrid:
    """The cells of one method on one dataset, for every combination of some settings' values."""

    name: str
    fixed: Mapping[str, Any]
    """The settings that tell this grid from the method's other grids, such as the dataset."""
    levels: Mapping[str, Sequence[Any]]
    """The values of each setting. None stands for runs that lack the setting."""
    cells: Sequence[Sample]
    """The cells in the order of the levels' Cartesian product."""
    metric: str = "accuracy"
    omitted: Sequence[str] = ()
    """Sentences on the values that the grid leaves out or cannot separate."""
    scopes: Mapping[str, Scope] = field(default_factory=dict)
    """The settings that only some choices have. The others' cells repeat for each of its values."""
    swept: Mapping[str, Sequence[Any]] = field(default_factory=dict)
    """All values with which the method ran, including those that `levels` leaves out."""
    averaged: Mapping[frozenset[str], Mapping[str, Collection[Any]]] = field(default_factory=dict)
    """For the settings of an effect, the values of the others that all compared grids have."""

    @property
    def title(self) -> str:
        """The method's name and the settings that the grid keeps fixed."""
        fixed = [values_text(key, [value]) for key, value in self.fixed.items()]
        return ", ".join([tables.method_title(self.name), *fixed])

    @property
    def settings(self) -> list[str]:
        """The grid's axes, except for folds."""
        return [key for key in self.levels if key not in FOLD_KEYS]

    @cached_property
    def seeds(self) -> list[int]:
        """The seeds that all cells have."""
        return _shared([cell.by_seed for cell in self.cells])

    @property
    def notes(self) -> list[str]:
        """Remarks on the runs that the effects leave out."""
        others = {run.seed for cell in self.cells for run in cell.runs} - {*self.seeds}
        if not others:
            return [*self.omitted]
        listed = values_text("seed", sorted(others))
        return [*self.omitted, f"The effects omit {listed}, which some combinations lack."]

    @cached_property
    def folds(self) -> list[int]:
        """The folds of a cross-validation in which all cells have a value."""
        return _shared([cell.folds.folds if cell.folds else () for cell in self.cells])

    def part(self, keys: Sequence[str]) -> CompleteGrid:
        """Return the part that the effect of the settings `keys` covers. It may have no cells."""
        scopes = [self.scopes[key] for key in keys if key in self.scopes]
        common = self.averaged.get(frozenset(keys), {})
        levels = dict(self.levels)
        for key, kept in [*scopes, *common.items()]:
            if key in levels:
                levels[key] = [value for value in levels[key] if value in kept]
        if levels == self.levels:
            return self
        cell_at = dict(zip(product(*self.levels.values()), self.cells, strict=True))
        return replace(
            self, levels=levels, cells=[*map(cell_at.__getitem__, product(*levels.values()))]
        )

    def means(self, keys: Sequence[str]) -> np.ndarray:
        """Average over all other settings. The result's axes are `keys` and then the seeds."""
        return self.means_by_fold(keys).mean(axis=-1)

    def means_by_fold(self, keys: Sequence[str]) -> np.ndarray:
        """Return `means` with a last axis for the folds, which has length 1 if there are none."""
        values: list[Any]
        if self.folds:
            values = [cell.folds.at(self.seeds, self.folds) for cell in self.cells if cell.folds]
        else:
            values = [[cell.by_seed[seed] for seed in self.seeds] for cell in self.cells]
        shape = [*map(len, self.levels.values()), len(self.seeds), -1]
        others = tuple(axis for axis, key in enumerate(self.levels) if key not in keys)
        return np.reshape(values, shape).mean(axis=others)

    def cells_at(self, key: str, value: object) -> list[Sample]:
        """Return the cells in which the setting `key` has this value."""
        axis = [*self.levels].index(key)
        pairs = zip(product(*self.levels.values()), self.cells, strict=True)
        distinct = {id(cell): cell for values, cell in pairs if values[axis] == value}
        return [*distinct.values()]


def find(summary: SweepSummary, runs: pd.DataFrame) -> Iterator[CompleteGrid]:
    """Yield a grid for each method, task, dataset, split and fold count with varied settings."""
    rows = summary.rows[~summary.rows["reference"]]
    dataset_keys = ["data.name", "data.sha256", FOLDS]
    facts = runs.reindex(columns=["run_id", *dataset_keys, trials.COLUMN])
    facts = facts.assign(metric=scores.metric_names(runs), split=scores.split_names(runs))
    facts = facts.set_index("run_id")
    first_runs = [summary.cells[row].runs[0].run_id for row in rows.index]
    facts = facts.loc[first_runs].set_axis(rows.index).assign(name=rows["name"])
    selector_keys = [
        *dict.fromkeys(selector_key(key.partition(".")[0]) for key in summary.swept_keys)
    ]
    selectors = runs.set_index("run_id").reindex(index=first_runs, columns=selector_keys)
    selectors = (
        selectors.set_axis(rows.index).astype(object).where(lambda table: table.notna(), None)
    )
    settings = rows[summary.swept_keys].astype(object)
    settings = settings.where(settings.notna(), None)
    problems = facts.groupby(["name", "metric", "split", *dataset_keys], dropna=False)
    for (name, metric, *_), group in problems:
        own = settings.loc[group.index]
        varying = _varying(own)
        of_method = _varying(settings[rows["name"] == name])
        fixed = {key: own[key].iloc[0] for key in of_method if key not in varying}
        # A search's trials count only if it has tried every combination of several settings.
        is_full = math.prod(own.nunique(dropna=False).tolist()) == len(own)
        if not (is_full and len(varying) > 1):
            own = own[group[trials.COLUMN].isna()]
        if {*_varying(own)} - {*FOLD_KEYS}:
            own = _with_selectors(own, selectors)
            scopes = _scopes(own)
            levels, cells, notes = _arrange(own, summary.cells, scopes)
            swept = _swept_values(own, levels, dataset_keys)
            yield CompleteGrid(str(name), fixed, levels, cells, str(metric), notes, scopes, swept)


def _swept_values(
    settings: pd.DataFrame, axes: Collection[str], dataset_keys: Collection[str]
) -> dict[str, list[Any]]:
    """Return the values of a grid's axes, and of the settings that only other methods vary."""
    values = {key: ordered(settings[key]) for key in settings.columns if key not in dataset_keys}
    return {
        key: own for key, own in values.items() if key in axes or (len(own) == 1 and own != [None])
    }


def _shared(groups: Sequence[Iterable[int]]) -> list[int]:
    """Return the seeds or folds that all groups have, in increasing order."""
    counts = Counter(number for group in groups for number in group)
    return sorted(number for number, count in counts.items() if count == len(groups))


def _varying(settings: pd.DataFrame) -> list[str]:
    return [key for key in settings.columns if settings[key].nunique(dropna=False) > 1]


def _partial_keys(settings: pd.DataFrame) -> list[str]:
    """Return the settings that some rows lack, and that have several values in the others."""
    return [
        key
        for key in settings.columns
        if settings[key].isna().any() and settings[key].nunique() > 1
    ]


def _with_selectors(settings: pd.DataFrame, selectors: pd.DataFrame) -> pd.DataFrame:
    """Add `privacy.name` if a grid varies `privacy.epsilon` and also switches privacy off."""
    scopes = _scopes(settings)
    for key in _partial_keys(settings):
        selector = selector_key(key.partition(".")[0])
        if key not in scopes and selector not in settings and selector in _varying(selectors):
            settings = settings.join(selectors[selector])
    return settings


def _scopes(settings: pd.DataFrame) -> dict[str, Scope]:
    """Find the settings that vary within some values of another one, and lack at its other values.

    Take the rows (adam, 0.99), (adam, 0.999) and (sgd, None). Going from None to 0.99 changes the
    optimizer, and so is no effect of the second setting.
    """
    scopes = {}
    partial = _partial_keys(settings)
    dependent = _followers(settings.drop(columns=partial), {})
    for key in partial:
        own_selector = selector_key(key.partition(".")[0])
        others = [name for name in _varying(settings) if name != key and name not in dependent]
        candidates = [name for name in others if name == own_selector or name not in partial]
        has_key = settings[key].notna()
        for selector in sorted(candidates, key=lambda name: name != own_selector):
            choices = frozenset(settings.loc[has_key, selector])
            num_pairs = len(settings.loc[has_key, [selector, key]].drop_duplicates())
            if choices.isdisjoint(settings.loc[~has_key, selector]) and num_pairs > len(choices):
                scopes[key] = Scope(selector, choices)
                break
    followers = _followers(settings, scopes)
    return {
        key: scope
        for key, scope in scopes.items()
        if key not in followers and scope.selector not in followers
    }


def _arrange(
    settings: pd.DataFrame, all_cells: Sequence[Sample], scopes: Mapping[str, Scope]
) -> tuple[dict[str, list[Any]], list[Sample], list[str]]:
    """Return the levels and cells of a complete part of the rows, and the notes on the rest."""
    followers = _followers(settings, scopes)
    keys = [key for key in _varying(settings) if key not in followers]
    all_levels = {
        key: ordered(settings[key].dropna() if key in scopes else settings[key]) for key in keys
    }
    row_of: dict[_Combination, int] = {}
    for row, values in zip(settings.index, settings[keys].to_numpy(), strict=True):
        # A row that lacks a setting of another component stands for each of its values.
        options = [
            all_levels[key] if value is None and key in scopes else [value]
            for key, value in zip(keys, values, strict=True)
        ]
        row_of |= dict.fromkeys(product(*options), row)
    cells = {values: all_cells[row] for values, row in row_of.items()}
    usable = {values: cell for values, cell in cells.items() if cell.by_seed and not cell.missing}
    largest = _complete([*usable], keys)
    kept = _with_intervals(largest, usable, keys)
    kept_settings = settings.loc[[row_of[values] for values in kept]]

    levels = {key: ordered(values[axis] for values in kept) for axis, key in enumerate(keys)}
    omitted = [
        values_text(key, lost)
        for key in keys
        if (lost := [value for value in all_levels[key] if value not in levels[key]])
    ]
    notes = []
    if omitted:
        statuses = {run.status for cell in cells.values() for run in cell.runs}
        causes = [f"have {status}" for status in ("diverged", "failed") if status in statuses]
        causes.append("have no result" if kept == largest else "lack the seeds for an interval")
        notes.append(
            f"The effects omit {' and '.join(omitted)}, where some combinations "
            f"{' or '.join(causes)}."
        )
    notes += [
        f"The effect of {leader} includes that of {key}, which changes with it."
        for key, leader in followers.items()
        if key in _varying(kept_settings)
    ]
    return levels, [cells[values] for values in product(*levels.values())], notes


def _followers(settings: pd.DataFrame, scopes: Mapping[str, Scope]) -> dict[str, str]:
    """Map each setting whose value another one determines to that other setting.

    Of two that change together, a component's name leads. A setting with a scope can lead only
    others of the same scope.
    """

    def priority(key: str) -> tuple[int, bool, str]:
        is_selector = key == selector_key(key.partition(".")[0])
        return -settings[key].nunique(dropna=False), not is_selector, key

    keys = sorted(_varying(settings), key=priority)
    followers: dict[str, str] = {}
    for position, key in enumerate(keys):
        for leader in keys[:position]:
            if leader in scopes and scopes.get(key) != scopes[leader]:
                continue
            num_pairs = len(settings[[leader, key]].drop_duplicates())
            if num_pairs == settings[leader].nunique(dropna=False):
                followers.setdefault(key, leader)
    return followers


def _complete(combinations: list[_Combination], keys: Sequence[str]) -> list[_Combination]:
    """Return a large part of the combinations that is a complete grid."""
    options = [_trimmed(combinations, keys, protect) for protect in (True, False)]
    return max(options, key=_size)


def _with_intervals(
    largest: list[_Combination], cells: Mapping[_Combination, Sample], keys: Sequence[str]
) -> list[_Combination]:
    """Return the largest complete grid whose cells share enough seeds for an interval, if any.

    For example, a trial of the grid with `rounds=1` and one seed is left out.
    """
    seeds = {values: frozenset(cell.by_seed) for values, cell in cells.items()}
    if len(_shared([seeds[values] for values in largest])) >= differences.MIN_SEEDS:
        return largest
    options = [
        _complete([values for values in cells if seeds[values] >= shared], keys)
        for shared in sorted({*seeds.values()}, key=sorted)
        if len(shared) >= differences.MIN_SEEDS
    ]
    return max((option for option in options if len(option) > 1), key=_size, default=largest)


def _trimmed(
    combinations: list[_Combination], keys: Sequence[str], protect: bool
) -> list[_Combination]:
    """Remove the value with the most holes until none is left.

    With `protect`, a setting keeps two values for as long as possible. A tie costs a value of
    `rounds` if it can, and never depends on the order of the settings or of the rows.
    """
    ranks = [(key != "rounds", key) for key in keys]
    while combinations:
        counts = [Counter(values) for values in zip(*combinations, strict=True)]
        size = math.prod(map(len, counts))
        priority = {
            (axis, value): (
                protect and len(of_axis) == 2,
                of_axis[value] * len(of_axis),
                ranks[axis],
                position,
            )
            for axis, of_axis in enumerate(counts)
            for position, value in enumerate(ordered(of_axis))
            if len(of_axis) > 1 and of_axis[value] * len(of_axis) < size
        }
        if not priority:
            break
        axis, value = min(priority, key=priority.__getitem__)
        combinations = [values for values in combinations if values[axis] != value]
    return combinations


def _size(combinations: Sequence[_Combination]) -> tuple[int, int]:
    """Return the numbers of varying settings and of cells."""
    num_varying = sum(len({*values}) > 1 for values in zip(*combinations, strict=True))
    return num_varying, len(combinations)


def ordered(values: Iterable[Any]) -> list[Any]:
    """Return the distinct values in order: None, then numbers, then strings."""
    return sorted({*values}, key=lambda value: (value is not None, isinstance(value, str), value))


def value_text(value: object) -> str:
    """Format a setting's value, or "none" if it has none."""
    return tables.format_value(value) or "none"


def values_text(key: str, values: Sequence[object]) -> str:
    """Return a text such as "local.lr=0.1,1"."""
    texts = [*map(value_text, values)]
    if len(texts) > _MAX_LISTED:
        texts[_MAX_LISTED:] = [f"… ({len(texts)} values)"]
    return f"{legends.name(key)}={','.join(texts)}"
