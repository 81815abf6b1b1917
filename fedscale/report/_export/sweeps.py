"""Load the runs of one or several sweeps, with the settings by which a table arranges them.

This is the first stage of `fedscale.compare`. A key is the dotted name of a setting, or one of
"method", "benchmark", "sweep", "case" (a named scenario of a sweep) and "client". A reference is a
run that the sweep declares as a baseline; only references have a `label`. Stored baselines are
results that come with a benchmark and were not trained in this sweep. `--until` adds seeds to a
sweep until its comparisons are decided.
"""

from __future__ import annotations

import difflib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config._matching import matches
from fedscale.config._own_data import is_own_data
from fedscale.records import _baselines, files, loading, store
from fedscale.records._nested import leaves
from fedscale.records.keys import OPTIONAL_SLOTS, fill_added_settings, selector_key
from fedscale.records.tuning import Selection
from fedscale.report import _objective, differences, dispatch, legends, sequential, tables, tuning
from fedscale.report._export import citations, markup

CLIENT = "client"
"""The key that divides each run into its clients."""
VALIDATION = "-validation"
"""The suffix of the folder that holds a tuned sweep's trials."""
LABELS = (*loading.REPETITION_KEYS, "data.eval_size", "sweep", "benchmark")
"""Keys in which repetitions of one configuration may differ; unrelated to a reference's `label`."""


@dataclass(frozen=True)
class Run:
    """A run's row of the `runs` table, and its actual settings, including tuned ones."""

    row: Mapping[Any, Any]
    settings: Mapping[str, Any]
    """Besides the configuration: `sweep`, `benchmark`, and a reference's label as `method`."""
    selection: Selection | None
    """The result of `--tune` that chose the hyperparameters, or None for an untuned run."""
    inherited_from: str = ""
    """Where the values in `selection` were tuned, unless that was in the run's own sweep."""

    @property
    def is_completed(self) -> bool:
        """Whether the run has a result."""
        return bool(self.row["status"] == "completed")

    @property
    def client(self) -> str | None:
        """The client whose values a cell shows, or None for those of the whole run."""
        return self.settings.get(CLIENT)

    @property
    def is_stored(self) -> bool:
        """Whether it is one of a benchmark's stored baselines, which the user did not train."""
        return self.row.get(_baselines.STORED) is True


@dataclass(frozen=True)
class Sweeps:
    """The selected runs of one or several sweeps."""

    results: files.Place
    names: Sequence[str]
    runs: Sequence[Run]
    rounds: pd.DataFrame
    """The per-round results of these runs, each run once."""
    legend: legends.Legend
    """The user's display names and colours."""
    objectives: Sequence[str]
    """Each sweep's objective; "" stands for the task's score."""
    adaptive_comparisons: int = 0
    """The number of comparisons for which `--until` added seeds; 0 if all seeds were fixed."""
    by_client: Mapping[str, pd.DataFrame] = field(default_factory=dict)
    """If a table is arranged by client: each client's own metrics, indexed by run ID and round."""

    def rounds_of(self, client: str | None, column: str) -> pd.DataFrame:
        """Return `rounds`, in which `column` has the values of one client unless that is None."""
        if client is None:
            return self.rounds
        client_rounds = self.by_client[client]
        if column not in client_rounds:
            names = ", ".join(str(name).removesuffix("_mean") for name in client_rounds)
            raise ConfigError(f"value {column}: it is not recorded per client; choose from {names}")
        return self.rounds.drop(columns=column).join(client_rounds[column], on=["run_id", "round"])

    def source(self, key: str, value: object) -> citations.Source:
        """Return a setting's printed name and paper. A user's own data has no paper."""
        if (key, value) in self._own_data:
            note = "own data" if key == "data.name" else "other data"
            return citations.Source(f"{value} ({note})")
        return citations.source(key, value)

    @cached_property
    def _own_data(self) -> set[tuple[str, object]]:
        """The datasets and benchmarks whose public names stand for other data in some run."""
        found: set[tuple[str, object]] = set()
        for run in self.runs:
            name = run.settings.get("data.name", "")
            is_own = is_own_data(name, str(run.row.get("warnings")))
            if is_own:
                found.add(("data.name", name))
            # `overridden` lists the settings in which a run deviates from its benchmark.
            is_replaced = is_own or "data.name" in run.settings.get("overridden", "").split()
            if is_replaced and run.settings["benchmark"] in citations.BENCHMARKS:
                found.add(("benchmark", run.settings["benchmark"]))
        return found

    def stored_notes(self) -> Iterator[str]:
        """Yield the caption's sentences on the controls and searches of stored baselines."""
        benchmarks = {run.settings["benchmark"] for run in self.runs}
        sweep_of_benchmark = {
            run.settings["benchmark"]: run.settings["sweep"] for run in self.runs if run.is_stored
        }
        for benchmark, sweep in sweep_of_benchmark.items():
            if text := " ".join(_baselines.notes(store.join(self.results, sweep))):
                yield markup.plain(f"{benchmark}: {text}" if len(benchmarks) > 1 else text)

    def check_key(self, key: str) -> None:
        """Raise ConfigError unless some run has the setting `key`."""
        _check_key(key, self.runs)


def load(results: files.Place, names: Sequence[str], where: Mapping[str, Sequence[Any]]) -> Sweeps:
    """Load the sweeps `names`, or all but tuning trials, and keep the runs that match `where`.

    Raises:
        StoreError: A sweep does not exist.
        ConfigError: `where` matches nothing, or no run has completed.
    """
    names = _sweep_names(results, names)
    folders = [store.join(results, name) for name in names]
    # Each sweep has a pair of tables: its rounds and its runs.
    loaded = [tuning.load_for_report(results, name) for name in names]
    runs = [
        run
        for name, folder, (_, runs_table) in zip(names, folders, loaded, strict=True)
        for run in _runs(name, runs_table, folder)
    ]
    for key, wanted in where.items():
        _check_key(key, runs)
        runs = _select(runs, key, wanted)
    if not any(run.is_completed for run in runs):
        raise ConfigError(f"{', '.join(names)}: no run has completed yet; finish the sweep first")

    rounds = _completed_rounds(runs, names, [rounds_table for rounds_table, _ in loaded])
    legend = legends._combined(folders, pd.DataFrame([run.settings for run in runs]))
    objectives = [*map(_objective.read, folders)]
    adaptive = sum(
        _adaptive_comparisons(folder, rounds_table, runs_table)
        for folder, (rounds_table, runs_table) in zip(folders, loaded, strict=True)
    )
    return Sweeps(
        results=results,
        names=names,
        runs=runs,
        rounds=rounds,
        legend=legend,
        objectives=objectives,
        adaptive_comparisons=adaptive,
    )


def _sweep_names(results: files.Place, requested: Sequence[str]) -> list[str]:
    """Return the `requested` sweeps or, if there are none, all sweeps except tuning trials."""
    # Given a name, `find_sweeps` checks that the sweep exists, and returns a list of one name.
    names = [dispatch.find_sweeps(str(results), name)[0] for name in dict.fromkeys(requested)]
    if names:
        return names
    found = dispatch.find_sweeps(str(results))
    trial_folders = {name + VALIDATION for name in found}
    return [name for name in found if name not in trial_folders]


def _completed_rounds(
    runs: Sequence[Run], names: Sequence[str], rounds_tables: Sequence[pd.DataFrame]
) -> pd.DataFrame:
    """Concatenate the completed runs' rows from the `rounds_tables` of the sweeps `names`."""
    # A run that several sweeps share is taken from the last one in which it has completed.
    sweep_of_run = {run.row["run_id"]: run.settings["sweep"] for run in runs if run.is_completed}
    parts = [
        rounds[rounds["run_id"].map(sweep_of_run) == name].dropna(axis=1, how="all")
        for name, rounds in zip(names, rounds_tables, strict=True)
    ]
    return pd.concat([part for part in parts if len(part)], ignore_index=True)


def _adaptive_comparisons(folder: files.Place, rounds: pd.DataFrame, runs: pd.DataFrame) -> int:
    """Return the number of comparisons in the table of a sweep with `--until`, and otherwise 0."""
    if sequential.load_precision(folder) is None:
        return 0
    with _objective.use(folder=folder):
        by_run, keys = tables.compared_runs(rounds, (), runs)
    return max(1, differences.count_comparisons(by_run, tables.setting_keys(keys)))


def _runs(sweep: str, table: pd.DataFrame, folder: files.Place) -> Iterator[Run]:
    """Yield a `Run` for each row of a sweep's `runs` table."""
    origins = tuning.origins(folder, table)  # Only tuned runs have an entry.
    for row, name in zip(table.to_dict("records"), tables.run_names(table), strict=True):
        # An absent optional component gets a value too, as in attack.name="none".
        settings = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
        # The nested configuration becomes dotted keys, with those that older releases did not
        # store.
        settings |= leaves(fill_added_settings(json.loads(row["config"])))
        method = name if row["label"] else row["method"]
        # A run on a benchmark stores the benchmark's name as its scale.
        settings |= {"method": method, "sweep": sweep, "benchmark": settings.get("scale", "")}
        settings = {"case": "", **settings, "seed": row["seed"]}
        selection, inherited_from = origins.get(row["run_id"], (None, ""))
        yield Run(row, settings, selection, inherited_from)


def inheritance_note(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a caption's sentence that names where inherited values were tuned, if any were."""
    sources = dict.fromkeys(run.inherited_from for run in runs if run.selection)
    is_partly_tuned_here = "" in sources  # The source "" is the run's own sweep.
    if named := " and ".join(source for source in sources if source):
        subject = "Some tuned values" if is_partly_tuned_here else "The tuned values"
        yield markup.plain(f"{subject} come from {named}.")


def _check_key(key: str, runs: Sequence[Run]) -> None:
    if any(key in run.settings for run in runs):
        return
    known = sorted({name for run in runs for name in run.settings})
    similar = [name for name in known if name.endswith(f".{key}")]
    similar += difflib.get_close_matches(key, known, n=1)
    hint = f"did you mean {similar[0]}? " if similar else ""
    raise ConfigError(
        f"{key}: no run has this setting; {hint}use method, benchmark, sweep, case, client or the "
        "full name of a setting, such as data.alpha"
    )


def _select(runs: Sequence[Run], key: str, wanted: Sequence[Any]) -> list[Run]:
    """Keep the runs whose setting `key` is one of `wanted`, and those that lack the setting."""
    present = [*dict.fromkeys(run.settings[key] for run in runs if key in run.settings)]
    for word in wanted:
        if not any(matches(value, word) for value in present):
            raise ConfigError(
                f"{key}={word}: no run has this value; choose from "
                f"{', '.join(map(str, present[:20]))}"
            )
    kept = [value for value in present if any(matches(value, word) for word in wanted)]
    return [run for run in runs if key not in run.settings or run.settings[key] in kept]


def differing_keys(runs: Sequence[Run], also: Sequence[str] = ()) -> list[str]:
    """Return the settings in which the runs' configurations differ, the most telling one first.

    Of the `LABELS`, only those in `also` count.
    """
    keys = dict.fromkeys(key for run in runs for key in run.settings)
    values = {
        key: {run.settings.get(key) for run in runs}
        for key in keys
        if key in also or key not in LABELS
    }
    tuned = {key for run in runs if run.selection for key in run.selection.chosen}

    def rank(key: str) -> tuple[bool, ...]:
        """Put the method first, and prefer untuned keys, components and keys that all runs have."""
        is_component = key.endswith((".name", ".partition"))
        is_missing_somewhere = None in values[key]
        # False sorts before True.
        return key != "method", key in tuned, not is_component, is_missing_somewhere

    return sorted((key for key, distinct in values.items() if len(distinct) > 1), key=rank)
