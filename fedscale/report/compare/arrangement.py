"""Arrange runs into rows and columns, with one configuration per cell.

This is the layout of a `fedscale.compare` table, in which the user chooses the keys of the rows and
of the columns. With the row keys ["method"] and the column keys ["data.alpha"], the cell
`(("fedavg",), (0.1,))` holds one FedAvg run per seed at α = 0.1.

A key is the name of a setting, or one of "method", "benchmark", "sweep", "case" (a named scenario
of a sweep) and "client". A run's values of all these keys are in `run.settings`.

`Arrangement` fills its cells in four steps:

1. `_group_by_cell` puts each run into the cell that its settings determine.
2. `_under_every_topology` repeats the runs without a graph in the column of each topology.
3. `_sorted` orders the rows and the columns.
4. `_one_per_seed` drops duplicate runs, and rejects a cell with several configurations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config.matching import matches
from fedscale.core.folds import FOLD, fold_of
from fedscale.report.compare import citations, sweeps
from fedscale.report.compare.run import CLIENT, SPLIT, Run
from fedscale.report.compare.sweeps import Sweeps
from fedscale.report.compare.titles import SELECTOR_SUFFIXES, STORED, Titles
from fedscale.report.notes.evidence import Evidence
from fedscale.report.table import markup
from fedscale.report.values import cross_validation
from fedscale.store.experiments import defines_experiment

Position = tuple[Any, ...]
"""The values of the row keys or of the column keys; None where a run lacks the setting."""
Place = tuple[Position, Position]
"""The row and the column of a cell."""
_Cells = dict[Place, list[Run]]
"""The runs of each cell, by row and column."""


class Arrangement:
    """The runs of each cell of a table, and the printed names of its rows and columns.

    Attributes:
        sweeps: the loaded runs, together with the user's display names.
        rows, columns: their positions, in the order in which they are printed.
        cells: the runs of each (row, column) that has any, in the order of their seeds.
        keys: the row keys, followed by the column keys.
        titles: the printed names of the keys, their values, the rows and the columns.
    """

    def __init__(
        self,
        loaded: Sweeps,
        row_keys: Sequence[str],
        column_keys: Sequence[str],
        order: Mapping[str, Sequence[Any]],
        distinct: Sequence[str] = (),
    ) -> None:
        """Arrange the runs; raise ConfigError if a cell would hold several configurations.

        Args:
            loaded: the runs to arrange.
            row_keys, column_keys: the keys whose values determine a run's row and its column.
            order: for some keys, their values in the order in which the user wants them printed.
            distinct: further keys that count as part of a configuration. For example, runs that
                differ only in `eval_every` normally count as one configuration and may share a
                cell. With `distinct=["eval_every"]`, they count as two.
        """
        self.sweeps = loaded
        self.row_keys = row_keys
        self.column_keys = column_keys
        self._order = order
        self._distinct = distinct
        self.keys = [*row_keys, *column_keys]
        self.titles = Titles(loaded, self.keys)
        for key in self.keys:
            sweeps.check_key(key, loaded.runs)
            if self.keys.count(key) > 1:
                raise ConfigError(f"{key}: it is listed twice in the rows and columns; remove one")
        grouped = self._under_every_topology(self._group_by_cell())
        self.rows = self._sorted({row for row, _ in grouped}, row_keys)
        self.columns = self._sorted({column for _, column in grouped}, column_keys)
        self.cells = {
            (row, column): self._one_per_seed(grouped[row, column], (row, column))
            for row in self.rows
            for column in self.columns
            if (row, column) in grouped
        }

    @property
    def runs(self) -> list[Run]:
        """The runs in the table, each once."""
        all_runs = [run for runs in self.cells.values() for run in runs]
        by_id = {run.id: run for run in all_runs}
        return list(by_id.values())

    @property
    def has_stored_runs(self) -> bool:
        """Whether some results came with a benchmark."""
        return any(run.is_stored for run in self.runs)

    @cached_property
    def evidence(self) -> Evidence:
        """What the table's notes need to know of its runs."""
        return Evidence(
            self.sweeps.rounds,
            pd.DataFrame([run.row for run in self.runs]),
            selections={
                run.id: run.selection for run in self.runs if run.selection and run.is_tuned
            },
            folders={run.id: self.sweeps.folder_of(run) for run in self.runs},
        )

    @cached_property
    def averaged_folds(self) -> cross_validation.FoldsByDataset:
        """The folds that cells average; empty if the table shows the folds."""
        if FOLD in self.keys:
            return {}
        return cross_validation.averaged_folds(run.settings for run in self.sweeps.runs)

    def caveats(self, runs: Sequence[Run]) -> list[str]:
        """Return the sentences that qualify a cell with these runs."""
        return [*map(markup.plain, self.evidence.caveats([run.id for run in runs]))]

    @cached_property
    def paper_wording(self) -> dict[str, str]:
        """How a paper words those `caveats` that address the author."""
        reworded = self.evidence.paper_wording.items()
        return {markup.plain(text): markup.plain(wording) for text, wording in reworded}

    @cached_property
    def splits(self) -> list[str]:
        """The distinct splits on which the table's runs were evaluated."""
        return splits_of(self.runs)

    def split_title(self, runs: Iterable[Run]) -> str:
        """Name the split of some runs, unless the table has only one or its keys name it."""
        if len(self.splits) < 2 or SPLIT in self.keys:
            return ""
        return f"{' or '.join(splits_of(runs))} set"

    def subject(self, titles: Sequence[str]) -> str:
        """Join the names of the cells that a note concerns."""
        concerns_all = len(titles) > 1 and len(titles) == len(self.cells)
        return "all rows" if concerns_all else "; ".join(titles)

    def settings_at(self, place: Place) -> dict[str, Any]:
        """Return a cell's value of each row key and column key."""
        row, column = place
        return dict(zip(self.keys, row + column, strict=True))

    def moved(self, place: Place, changes: Mapping[str, object]) -> Place:
        """Return the cell that differs from `place` in the given values of some keys."""
        settings = {**self.settings_at(place), **changes}
        row = tuple(settings[key] for key in self.row_keys)
        return row, tuple(settings[key] for key in self.column_keys)

    def title_at(self, place: Place, keys: Sequence[str]) -> str:
        """Return a cell's name in terms of some keys, such as "FedProx, μ = 0.1"."""
        settings = self.settings_at(place)
        return self.titles.of_position(keys, [settings[key] for key in keys])

    def titles_by_note(
        self, notes_of: Callable[[Sequence[Run]], Iterable[str]]
    ) -> dict[str, list[str]]:
        """Return the names of the cells that have each note, given the notes of a cell's runs."""
        titles: dict[str, list[str]] = {}
        for place, runs in self.cells.items():
            for note in notes_of(runs):
                titles.setdefault(note, []).append(self.title_at(place, self.keys))
        return titles

    def without_clients(self) -> Arrangement:
        """Return the same table without the key "client", so that each cell holds whole runs."""
        # `by_client` maps each client's name to its metrics. It is filled only if the table has the
        # key "client", and every run is then listed once per client.
        if not self.sweeps.by_client:
            return self
        # The entries of any one client therefore cover all runs.
        first_client = self.sweeps.runs[0].client
        runs = [run for run in self.sweeps.runs if run.client == first_client]
        row_keys = [key for key in self.row_keys if key != CLIENT]
        column_keys = [key for key in self.column_keys if key != CLIENT]
        if not row_keys and not column_keys:
            row_keys = ["method"]
        whole = replace(self.sweeps, runs=runs)
        return Arrangement(whole, row_keys, column_keys, self._order, self._distinct)

    def _group_by_cell(self) -> _Cells:
        """Return the runs by the row and the column that their own settings determine."""
        grouped: _Cells = {}
        for run in self.sweeps.runs:
            row = self._position(run, self.row_keys)
            column = self._position(run, self.column_keys)
            grouped.setdefault((row, column), []).append(run)
        return grouped

    @staticmethod
    def _position(run: Run, keys: Sequence[str]) -> Position:
        """Return a run's values of `keys`, which determine its row or column."""

        def value(key: str) -> Any:
            if key == "method":
                return run.settings[key] + (STORED if run.is_stored else "")
            # Papers list a partition that has no α, such as IID, beside the values of α.
            if key == "data.alpha" and key not in run.settings:
                return run.settings.get("data.partition")
            return run.settings.get(key)

        return tuple(map(value, keys))

    def _under_every_topology(self, grouped: _Cells) -> _Cells:
        """Repeat the runs without a graph, such as FedAvg's, in the column of each topology.

        With the column keys graph.name and data.alpha, the runs of (None, 0.1) move to both
        ("ring", 0.1) and ("torus", 0.1). They stay where they are if no such column exists.
        """
        graph_columns = {
            column for (_, column), runs in grouped.items() if "graph.name" in runs[0].settings
        }

        def without_graph(column: Position) -> list[Any]:
            """Return a column's values of the keys that do not describe the graph."""
            pairs = zip(self.column_keys, column, strict=True)
            return [value for key, value in pairs if not key.startswith("graph.")]

        def destinations(column: Position) -> list[Position]:
            """Return the columns in which the runs of `column` are shown."""
            if column in graph_columns:
                return [column]
            wanted = without_graph(column)
            matching = [other for other in graph_columns if without_graph(other) == wanted]
            return matching or [column]

        repeated: _Cells = {}
        for (row, column), runs in grouped.items():
            for destination in destinations(column):
                repeated.setdefault((row, destination), []).extend(runs)
        return repeated

    def _sorted(self, positions: set[Position], keys: Sequence[str]) -> list[Position]:
        """Sort rows or columns by their first key, then by their second, and so on."""
        # These orders apply unless the user gives one. Built-in methods precede custom ones.
        default_orders = {
            **self.sweeps.declared_order,
            "method": self.sweeps.legend.methods,
            "sweep": [*self.sweeps.names],
            "benchmark": [*citations.BENCHMARKS],
            CLIENT: [*self.sweeps.by_client],  # the clients' names
        }

        def rank(key: str, value: Any) -> tuple[Any, ...]:
            """Return the sort key of one value."""
            name = value.removesuffix(STORED) if key == "method" else value
            order: Sequence[Any] = self._order.get(key) or default_orders.get(key) or ()
            # `matches` also accepts the user's spelling of a value, such as "1e-2" for 0.01.
            matching_indices = (index for index, word in enumerate(order) if matches(name, word))
            # Unlisted values follow the listed ones.
            index_in_order = next(matching_indices, len(order))
            if value is None and key not in self._order:  # A baseline without the setting leads.
                index_in_order = -1
            return index_in_order, _natural_rank(value)

        return sorted(positions, key=lambda position: [*map(rank, keys, position)])

    def _differing_keys(self, runs: Sequence[Run]) -> list[str]:
        """Return the settings in which the runs' configurations differ, most informative first.

        Keys that only tell repetitions apart, such as the seed, are left out.
        """
        keys = sweeps.differing_keys(runs, also=self._distinct)
        return [key for key in keys if key != FOLD or not self.averaged_folds]

    def _conflicts(self, runs: Sequence[Run]) -> list[str]:
        """Return the differing settings of a cell, except values that its searches chose."""
        differing = self._differing_keys(runs)
        searches = sweeps.by_search(runs)
        are_repeats = all(
            run.selection and (run.selection.seeds or fold_of(run.settings)) for run in runs
        )
        if not are_repeats or any(map(self._differing_keys, searches)):
            return differing
        tuned = {key for run in runs if run.selection for key in run.selection.defaults}
        return [key for key in differing if key not in tuned and key != "overridden"]

    def _one_per_seed(self, runs: list[Run], place: Place) -> list[Run]:
        """Return one run per seed and fold; raise ConfigError for several configurations."""
        # Several sweeps may hold the same run, or runs with the same configuration and seed.
        unique_runs = list(_one_per_value(runs, "run_id").values())
        if differing := self._conflicts(unique_runs):
            settings = self.settings_at(place).items()
            name = ", ".join(f"{key}={value}" for key, value in settings if value is not None)
            raise ConfigError(f"{name or 'the table'}: {_ambiguity(unique_runs, differing)}")
        by_seed = _one_per_value(unique_runs, "seed")
        return [by_seed[key] for key in sorted(by_seed)]

    def unequal_conditions(self) -> list[str]:
        """Return the experimental settings that differ within a column without being shown.

        For example, "rounds" is returned if the rows are methods that ran for different lengths.
        """
        if {"case", "benchmark", "sweep"} & {*self.row_keys}:  # Such rows are meant to differ.
            return []
        unequal_keys = []
        for column in self.columns:
            # A cell has a single configuration, so its first run represents it.
            runs = [
                cell_runs[0]
                for (_, cell_column), cell_runs in self.cells.items()
                if cell_column == column
            ]
            for key in self._differing_keys(runs):
                is_condition = defines_experiment(key) or key in self._distinct
                is_hash = key.endswith((".code", "sha256"))
                if not is_condition or is_hash or self._is_meant_to_differ(key, runs):
                    continue
                # A key also counts as differing if some runs merely lack it, which is harmless.
                values = {run.settings[key] for run in runs if key in run.settings}
                if len(values) > 1:
                    unequal_keys.append(key)
        return list(dict.fromkeys(unequal_keys))

    def _is_meant_to_differ(self, key: str, runs: Sequence[Run]) -> bool:
        """Return whether the rows or hyperparameter tuning explain why the runs differ in `key`."""
        # Rows that show the choice of a component, as `attack.name` does, explain differences in
        # all its settings, here `attack.*`.
        shown_components = {
            _component(row_key) for row_key in self.row_keys if row_key.endswith(SELECTOR_SUFFIXES)
        }
        # Only a tuned run has a `selection`, whose `chosen` holds the tuned values by key.
        tuned_keys = {name for run in runs if run.selection for name in run.selection.chosen}
        explained = {*self.row_keys, *shown_components, *tuned_keys}
        return key in explained or _component(key) in explained


def splits_of(runs: Iterable[Run]) -> list[str]:
    """Return the distinct splits on which the runs were evaluated."""
    return [*dict.fromkeys(run.settings[SPLIT] for run in runs)]


def mixes_splits(runs: Iterable[Run], column_keys: Sequence[str]) -> bool:
    """Return whether a column with these keys would hold the scores of several splits."""
    pairs = {(tuple(map(run.settings.get, column_keys)), run.settings[SPLIT]) for run in runs}
    return len(pairs) > len({column for column, _ in pairs})


def _component(key: str) -> str:
    """Return the component to which a setting belongs, such as "attack" for `attack.name`."""
    return key.partition(".")[0]


def _natural_rank(value: Any) -> tuple[int, float, str]:
    """Return a sort key that puts missing values first, then numbers by size, and then names."""
    if value in (None, "none"):
        return 0, 0, str(value)
    if isinstance(value, int | float):
        return 1, value, str(value)
    return 2, 0, str(value)


def _one_per_value(runs: Sequence[Run], field: str) -> dict[Any, Run]:
    """Return one run for each fold and value of a recorded field, preferably a completed one."""
    # Completed runs are sorted last, and so replace the others in the dictionary.
    ordered = sorted(runs, key=lambda run: run.is_completed)
    return {(run.row[field], fold_of(run.settings)): run for run in ordered}


def _ambiguity(runs: Sequence[Run], keys: Sequence[str]) -> str:
    """Explain that a cell's runs differ in the settings `keys`, and how to separate them."""
    key = _separating_key(runs, keys)
    example = next(run.settings[key] for run in runs if key in run.settings)
    more = ", …" if len(keys) > 3 else ""
    return (
        f"this cell would average configurations that differ in {', '.join(keys[:3])}{more}; "
        f"add {key} to --rows or --columns, or choose one with --where {key}={example}"
    )


def _separating_key(runs: Sequence[Run], keys: Sequence[str]) -> str:
    """Return the key to suggest for separating runs that differ in the settings `keys`.

    `keys` starts with the most informative setting, which is the usual suggestion.
    """
    # The method or a single setting is easy to name, unless that setting is a hash of code.
    is_single_setting = len(keys) == 1 and not keys[0].endswith(".code")
    if is_single_setting or keys[0] == "method":
        return keys[0]
    # Otherwise, prefer a key that separates the runs into groups with one configuration each.
    for group_key in ("case", "benchmark", "sweep"):
        groups: dict[str, list[Run]] = {}
        for run in runs:
            groups.setdefault(run.settings[group_key], []).append(run)
        if len(groups) > 1 and not any(sweeps.differing_keys(group) for group in groups.values()):
            return group_key
    return keys[0]
