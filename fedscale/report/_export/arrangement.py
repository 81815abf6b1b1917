"""Arrange runs into rows and columns, one configuration per cell, and name them for print.

This is the layout of a `fedscale.compare` table, in which the user chooses the keys of the rows and
of the columns. With the row keys ["method"] and the column keys ["data.alpha"], the cell
`(("fedavg",), (0.1,))` holds one FedAvg run per seed at α = 0.1.

A key is the name of a setting, or one of "method", "benchmark", "sweep", "case" (a named scenario
of a sweep) and "client". A run's values of all these keys are in `run.settings`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedscale.config import ConfigError
from fedscale.config._matching import matches
from fedscale.report._export import citations, markup, sweeps
from fedscale.report._export.sweeps import Run, Sweeps
from fedscale.report.tables import HASH

Position = tuple[Any, ...]
"""The values of the row keys or of the column keys; None where a run lacks the setting."""
_Cells = dict[tuple[Position, Position], list[Run]]
"""The runs of each cell, by row and column."""
STORED = "†"
"""The mark after a method whose results come with a benchmark, so the user did not train it."""
STORED_NOTE = (
    f"{STORED} Stored result of the benchmark, from "
    f"{citations.SOFTWARE.title}{markup.cite(citations.SOFTWARE.key)}."
)
_TITLES = {
    "data.name": "dataset",
    "data.partition": "partition",
    "backbone.name": "model",
    "graph.name": "topology",
    "merge.name": "aggregation rule",
    "regime.name": "protocol",
    "local.name": "local update",
    "server.name": "server optimizer",
    "local.lr": "learning rate",
    "server.lr": "server learning rate",
    "local.epochs": "local epochs",
    "local.steps": "local steps",
    "data.test_client": "held-out client",
    "case": "setting",
}
_GREEK = {"alpha": "α", "beta": "β", "gamma": "γ", "delta": "δ", "epsilon": "ε", "eta": "η"}
_GREEK |= {"lam": "λ", "mu": "μ", "rho": "ρ", "sigma": "σ", "tau": "τ"}
_SELECTORS = (".name", ".partition")
"""The endings of the keys that choose a component, such as `merge.name`."""
_SELF_EXPLANATORY = ("method", "benchmark", "sweep", "case", sweeps.CLIENT, *_SELECTORS)
"""The endings of the keys whose values are printed without the key, as "FedAvg" is."""
_CONDITIONS = (
    *("data.", "backbone.", "graph.", "attack.", "task.", "privacy.", "rounds", "eval_every"),
    *("early_stopping.", "warm_start."),
    *("regime.participation", "regime.clients_per_round"),
)
"""Prefixes of the settings that describe the experiment, which compared runs ought to share."""


def capitalize(text: str) -> str:
    """Capitalize a first letter that is Latin; a Greek symbol would change its meaning."""
    first = text[:1]
    return first.upper() + text[1:] if first.isascii() else text


class Arrangement:
    """The runs of each cell of a table, and the printed names of its rows and columns.

    Attributes:
        sweeps: the `Sweeps` object with the loaded runs. The bare name `sweeps` is the module
            that defines `Sweeps`.
        rows, columns: their positions, in the order in which they are printed.
        cells: the runs of each (row, column) that has any, in the order of their seeds.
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

        `order` maps a key to its values in the order in which the user wants them printed. The runs
        of a cell may normally differ in the seed and in keys such as `eval_every`, which do not
        affect training. `distinct` lists those of these keys in which they must agree nevertheless.
        """
        self.sweeps = loaded
        self.row_keys = row_keys
        self.column_keys = column_keys
        self._order = order
        self._distinct = distinct
        keys = [*row_keys, *column_keys]
        for key in keys:
            loaded.check_key(key)
            if keys.count(key) > 1:
                raise ConfigError(f"{key}: it is listed twice in the rows and columns; remove one")
        grouped: _Cells = {}
        for run in loaded.runs:
            row = self._position(run, row_keys)
            column = self._position(run, column_keys)
            grouped.setdefault((row, column), []).append(run)
        grouped = self._under_every_topology(grouped)
        self.rows = self._sorted({row for row, _ in grouped}, row_keys)
        self.columns = self._sorted({column for _, column in grouped}, column_keys)
        self.cells = {
            (row, column): self._one_per_seed(grouped[row, column], row + column, distinct)
            for row in self.rows
            for column in self.columns
            if (row, column) in grouped
        }

    @property
    def runs(self) -> list[Run]:
        """The runs in the table, each once."""
        # `run.row` is the run's record in the stored results, not a row of this table.
        by_id = {run.row["run_id"]: run for runs in self.cells.values() for run in runs}
        return list(by_id.values())

    def without_clients(self) -> Arrangement:
        """Return the same table without the key "client", so that each cell holds whole runs."""
        has_client_key = bool(self.sweeps.by_client)
        if not has_client_key:
            return self
        # With that key, every run is listed once per client, so any one client covers all runs.
        runs = [run for run in self.sweeps.runs if run.client == self.sweeps.runs[0].client]
        rows = [key for key in self.row_keys if key != sweeps.CLIENT]
        columns = [key for key in self.column_keys if key != sweeps.CLIENT]
        if not rows and not columns:
            rows = ["method"]
        whole = replace(self.sweeps, runs=runs)
        return Arrangement(whole, rows, columns, self._order, self._distinct)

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
        if not any(key.startswith("graph.") for key in self.column_keys):
            return grouped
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
            "method": [*citations.METHODS],
            "sweep": [*self.sweeps.names],
            "benchmark": [*citations.BENCHMARKS],
            sweeps.CLIENT: [*self.sweeps.by_client],
        }

        def rank(key: str, value: Any) -> tuple[Any, ...]:
            """Return the sort key of one value."""
            name = value.removesuffix(STORED) if key == "method" else value
            order: Sequence[Any] = self._order.get(key) or default_orders.get(key) or ()
            # `matches` also accepts the user's spelling of a value, such as "1e-2" for 0.01.
            places = (index for index, word in enumerate(order) if matches(name, word))
            place = next(places, len(order))  # Unlisted values follow the listed ones.
            return place, _natural_rank(value)

        return sorted(positions, key=lambda position: [*map(rank, keys, position)])

    def _one_per_seed(self, runs: list[Run], cell: Position, distinct: Sequence[str]) -> list[Run]:
        """Return one run per seed; raise ConfigError if a cell has several configurations.

        `cell` holds the values of the row keys, followed by those of the column keys.
        """
        # Several sweeps may hold the same run, or runs with the same configuration and seed.
        unique_runs = list(_one_per_value(runs, "run_id").values())
        if differing := sweeps.differing_keys(unique_runs, distinct):
            settings = zip([*self.row_keys, *self.column_keys], cell, strict=True)
            name = ", ".join(f"{key}={value}" for key, value in settings if value is not None)
            raise ConfigError(f"{name or 'the table'}: {_ambiguity(unique_runs, differing)}")
        by_seed = _one_per_value(unique_runs, "seed")
        return [by_seed[seed] for seed in sorted(by_seed)]

    def unequal_conditions(self) -> list[str]:
        """Return the experimental settings that differ within a column without being shown.

        For example, "rounds" is returned if the rows are methods that ran for different lengths.
        """
        if {"case", "benchmark", "sweep"} & {*self.row_keys}:  # Such rows are meant to differ.
            return []
        # Rows that show a component, as `attack.name` does, account for all its `attack.*` keys.
        row_components = {
            key.partition(".")[0] for key in self.row_keys if key.endswith(_SELECTORS)
        }
        found = []
        for column in self.columns:
            # A cell has a single configuration, so its first run represents it.
            runs = [cell[0] for (_, other), cell in self.cells.items() if other == column]
            # A tuned run has a `selection`, whose `chosen` holds the values that tuning chose.
            tuned = {key for run in runs if run.selection for key in run.selection.chosen}
            expected_to_differ = {*self.row_keys, *tuned, *row_components}
            for key in sweeps.differing_keys(runs, self._distinct):
                is_hash = key.endswith((".code", "sha256"))  # A caption cannot name it usefully.
                if is_hash or not key.startswith(_CONDITIONS):
                    continue
                component = key.partition(".")[0]
                if key in expected_to_differ or component in expected_to_differ:
                    continue
                # `differing_keys` also reports a key that some runs merely lack.
                values = {run.settings[key] for run in runs if key in run.settings}
                if len(values) > 1:
                    found.append(key)
        return list(dict.fromkeys(found))

    def label(self, name: str, default: str) -> str:
        """Return the user's label for a method, key, value or quantity, or else `default`."""
        labels = self.sweeps.legend.labels
        # `markup.label` allows formulas, whereas `markup.plain` makes the text literal.
        return markup.label(labels[name]) if name in labels else markup.plain(default)

    def key_title(self, key: str, heading: bool = False) -> str:
        """Return a setting's name in print, such as "α" for data.alpha."""

        def short(key: str) -> str:
            """Return a key's title, or else its last part; for `attack.name`, that is "attack"."""
            component, _, last_part = key.rpartition(".")
            name = component if last_part == "name" else last_part
            return _TITLES.get(key) or _GREEK.get(name, name.replace("_", " "))

        others = {*self.row_keys, *self.column_keys} - {key}
        if short(key) in map(short, others):  # Only the full key tells the two apart.
            return self.label(key, key)
        return self.label(key, capitalize(short(key)) if heading else short(key))

    def value_title(self, key: str, value: Any) -> str:
        """Return a setting's value in print, such as "FedAvg"."""
        if value is None:
            return "–"
        # The names in "client" and "data.test_client" are never taken for a dataset or a method.
        if key.endswith(sweeps.CLIENT):
            return self.label(str(value), str(value) or "–")
        if isinstance(value, bool):
            return self.label(str(value), "yes" if value else "no")
        if key == "method" and value.endswith(STORED):
            return self._name_title(key, value.removesuffix(STORED)) + STORED
        return self._name_title(key, f"{value:g}" if isinstance(value, float) else str(value))

    def _name_title(self, key: str, full_name: str) -> str:
        """Return the user's label for a value of `key`, or else its published or short name."""
        legend = self.sweeps.legend
        if full_name in legend.parts:  # A custom component's "file.py:Class" becomes "Class".
            short_name = legend.parts[full_name]
        elif HASH.fullmatch(full_name):
            short_name = full_name[:8]
        else:
            short_name = full_name
        # `source` gives "FedAvg" for "fedavg", and keeps a name that has no published form.
        default = self.sweeps.source(key, short_name).title or "–"
        # The user may have attached the label to the full or to the short name.
        labelled_name = full_name if full_name in legend.labels else short_name
        return self.label(labelled_name, default)

    def term(self, key: str, value: Any) -> str:
        """Return a value that can stand alone, such as "α = 0.1" or "FedAvg"."""
        title = self.value_title(key, value)
        if value in (None, "none"):
            return f"no {self.key_title(key)}"
        is_partition_name = key == "data.alpha" and isinstance(value, str)  # such as IID
        if key.endswith(_SELF_EXPLANATORY) or is_partition_name:
            return title
        separator = ": " if isinstance(value, bool) else " = "
        return self.key_title(key) + separator + title

    def title(self, keys: Sequence[str], position: Position, separator: str = ", ") -> str:
        """Return the name of a row or column, such as "FedProx, μ = 0.1"."""
        pairs = [*zip(keys, position, strict=True)]
        # Settings that the runs lack are left out, unless no name would remain.
        present = [(key, value) for key, value in pairs if value is not None]
        shown = present or pairs
        return separator.join(self.term(key, value) for key, value in shown)


def _natural_rank(value: Any) -> tuple[int, float, str]:
    """Return a sort key that puts missing values first, then numbers by size, and then names."""
    if value in (None, "none"):
        return 0, 0, str(value)
    if isinstance(value, int | float):
        return 1, value, str(value)
    return 2, 0, str(value)


def _one_per_value(runs: Sequence[Run], field: str) -> dict[Any, Run]:
    """Return one run for each value of a field of the runs' records, preferably a completed one."""
    # Completed runs are sorted last, and so replace the others in the dictionary.
    return {run.row[field]: run for run in sorted(runs, key=lambda run: run.is_completed)}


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
