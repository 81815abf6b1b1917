"""Arrange runs into rows and columns, one configuration per cell, and name them for print.

This is the layout of a `fedscale.compare` table. A key is the name of a setting, or one of
"method", "benchmark", "sweep", "case" (a named scenario of a sweep) and "client". With the row keys
["method"] and the column keys ["data.alpha"], the cell `(("fedavg",), (0.1,))` holds one FedAvg run
per seed at α = 0.1.

`run.settings` maps keys to values, `run.row` is the run's record in the `runs` table (not a row of
this table), and `run.selection.chosen` has the settings that tuning chose. Stored baselines are
results that come with a benchmark and were not trained in this sweep. A slot is the first part of a
dotted key, such as `attack`.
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
"""The mark after the name of a benchmark's stored baseline."""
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
        sweeps: the loaded runs. Its `legend` has the user's labels, and its `by_client` is empty
            unless the table shows single clients.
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

        `order` gives the order of some keys' values. `distinct` lists further keys, such as
        `eval_every`, in which the runs of a cell must agree.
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
        by_id = {run.row["run_id"]: run for runs in self.cells.values() for run in runs}
        return list(by_id.values())

    def without_clients(self) -> Arrangement:
        """Return the arrangement of the whole runs, for what their clients have in common."""
        if not self.sweeps.by_client:
            return self
        # Every run is listed once per client, so the entries of any one client cover all runs.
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
            if key == "data.alpha" and key not in run.settings:  # Papers list IID among the α.
                return run.settings.get("data.partition")
            return run.settings.get(key)

        return tuple(map(value, keys))

    def _under_every_topology(self, grouped: _Cells) -> _Cells:
        """Repeat the runs without a graph, such as FedAvg's, in the column of each topology.

        With the column keys graph.name and data.alpha, the runs of (None, 0.1) move to both
        ("ring", 0.1) and ("torus", 0.1). They stay where they are if no such column exists.
        """
        non_graph_indices = [
            i for i, key in enumerate(self.column_keys) if not key.startswith("graph.")
        ]
        has_graph_key = len(non_graph_indices) < len(self.column_keys)
        if not has_graph_key:
            return grouped
        graph_columns = {
            column for (_, column), runs in grouped.items() if "graph.name" in runs[0].settings
        }

        def other_values(column: Position) -> Position:
            return tuple(column[index] for index in non_graph_indices)

        repeated: _Cells = {}
        for (row, column), runs in grouped.items():
            targets = []
            if column not in graph_columns:
                targets = [
                    other for other in graph_columns if other_values(other) == other_values(column)
                ]
            for target in targets or [column]:
                repeated.setdefault((row, target), []).extend(runs)
        return repeated

    def _sorted(self, positions: set[Position], keys: Sequence[str]) -> list[Position]:
        """Sort by the user's order, then by number or name, with custom methods last."""
        default_orders = {
            "method": [*citations.METHODS],
            "sweep": [*self.sweeps.names],
            "benchmark": [*citations.BENCHMARKS],
            sweeps.CLIENT: [*self.sweeps.by_client],
        }

        def rank(key: str, value: Any) -> tuple[Any, ...]:
            """Return (place in the key's order, kind of value, number, text) to sort by."""
            name = value.removesuffix(STORED) if key == "method" else value
            order: Sequence[Any] = self._order.get(key) or default_orders.get(key) or ()
            places = (index for index, word in enumerate(order) if matches(name, word))
            place = next(places, len(order))  # Unlisted values follow the listed ones.
            # Among unlisted values, a missing one comes first, then numbers, then names.
            if value in (None, "none"):
                return place, 0, 0, str(value)
            if isinstance(value, int | float):
                return place, 1, value, str(value)
            return place, 2, 0, str(value)

        return sorted(positions, key=lambda position: [*map(rank, keys, position)])

    def _one_per_seed(self, runs: list[Run], cell: Position, distinct: Sequence[str]) -> list[Run]:
        """Return one run per seed; raise ConfigError if a cell has several configurations.

        Several sweeps may hold the same run, or the same configuration and seed. A completed run
        is then preferred: it is sorted last, and so replaces the others in the dictionaries.
        """
        runs = sorted(runs, key=lambda run: run.is_completed)
        runs = [*{run.row["run_id"]: run for run in runs}.values()]
        if differing := sweeps.differing_keys(runs, distinct):
            settings = zip([*self.row_keys, *self.column_keys], cell, strict=True)
            name = ", ".join(f"{key}={value}" for key, value in settings if value is not None)
            raise ConfigError(f"{name or 'the table'}: {_ambiguity(runs, differing)}")
        by_seed = {run.row["seed"]: run for run in sorted(runs, key=lambda run: run.is_completed)}
        return [by_seed[seed] for seed in sorted(by_seed)]

    def unequal_conditions(self) -> list[str]:
        """Return the experimental settings that differ within a column without being shown."""
        if {"case", "benchmark", "sweep"} & {*self.row_keys}:  # Such rows are meant to differ.
            return []
        # A row that names a component, such as the attack, also accounts for its settings.
        slots = {key.partition(".")[0] for key in self.row_keys if key.endswith(_SELECTORS)}
        found = []
        for column in self.columns:
            # A cell has a single configuration, so its first run represents it.
            runs = [cell[0] for (_, other), cell in self.cells.items() if other == column]
            tuned = {key for run in runs if run.selection for key in run.selection.chosen}
            explained = {*self.row_keys, *tuned, *slots}
            for key in sweeps.differing_keys(runs, self._distinct):
                # Hashes of code and of files are not settings that a caption could name.
                is_condition = key.startswith(_CONDITIONS) and not key.endswith((".code", "sha256"))
                is_explained = key in explained or key.partition(".")[0] in explained
                values = {run.settings[key] for run in runs if key in run.settings}
                if is_condition and not is_explained and len(values) > 1:
                    found.append(key)
        return list(dict.fromkeys(found))

    def label(self, name: str, default: str) -> str:
        """Return the user's label for a method, key, value or quantity, or else `default`."""
        labels = self.sweeps.legend.labels
        return markup.label(labels[name]) if name in labels else markup.plain(default)

    def key_title(self, key: str, heading: bool = False) -> str:
        """Return a setting's name in print, such as "α" for data.alpha."""

        def short(key: str) -> str:
            """Return a key's title, or else its last part; for `attack.name`, that is "attack"."""
            slot, _, name = key.rpartition(".")
            if name == "name":
                name = slot
            return _TITLES.get(key) or _GREEK.get(name, name.replace("_", " "))

        others = {*self.row_keys, *self.column_keys} - {key}
        if short(key) in map(short, others):  # Only the full key tells the two apart.
            return self.label(key, key)
        return self.label(key, capitalize(short(key)) if heading else short(key))

    def value_title(self, key: str, value: Any) -> str:
        """Return a setting's value in print, such as "FedAvg"."""
        if value is None:
            return "–"
        if key.endswith(sweeps.CLIENT):  # A client may be named like a dataset or a method.
            return self.label(str(value), str(value) or "–")
        if isinstance(value, bool):
            return self.label(str(value), "yes" if value else "no")
        mark = STORED if key == "method" and value.endswith(STORED) else ""
        text = f"{value:g}" if isinstance(value, float) else str(value).removesuffix(mark)
        # `parts` shortens "file.py:Class" to "Class". A hash is cut to eight digits.
        short = self.sweeps.legend.parts.get(text, text[:8] if HASH.fullmatch(text) else text)
        # The user may have labelled a custom component by its full or by its short name.
        name = text if text in self.sweeps.legend.labels else short
        published_name = self.sweeps.source(key, short).title  # "FedAvg" for "fedavg"
        return self.label(name, published_name or "–") + mark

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
        known = [(key, value) for key, value in pairs if value is not None]
        return separator.join(self.term(key, value) for key, value in known or pairs)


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

    This is the first of `keys`, unless "case", "benchmark" or "sweep" accounts for all differences.
    """
    is_single_setting = len(keys) == 1 and not keys[0].endswith(".code")
    if is_single_setting or keys[0] == "method":
        return keys[0]
    for group_key in ("case", "benchmark", "sweep"):
        groups: dict[str, list[Run]] = {}
        for run in runs:
            groups.setdefault(run.settings[group_key], []).append(run)
        if len(groups) > 1 and not any(map(sweeps.differing_keys, groups.values())):
            return group_key
    return keys[0]
