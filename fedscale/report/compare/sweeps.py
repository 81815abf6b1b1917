"""Load the runs of one or several sweeps, with the settings by which a table arranges them.

This is the first stage of `fedscale.compare`. `load` returns a `Sweeps` object with one `Run` for
each selected run. Later stages arrange these runs into the rows and columns of a table by keys. A
key is the dotted name of a setting, such as "data.alpha", or one of "method", "benchmark", "sweep",
"case" (a named scenario of a sweep) and "client".
"""

from __future__ import annotations

import difflib
import re
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config.matching import matches
from fedscale.config.own_data import is_own_data
from fedscale.core import rounding
from fedscale.core.folds import fold_of
from fedscale.core.install import PACKAGE_FOLDER
from fedscale.report import tables
from fedscale.report.compare import citations, references, run_lengths
from fedscale.report.compare.run import SPLIT, Run
from fedscale.report.figures import legends
from fedscale.report.options import ReportOptions
from fedscale.report.search import tuning
from fedscale.report.sweep_names import recorded_sweeps, with_valid_runs
from fedscale.report.table import markup
from fedscale.report.values import components, objective, scores, sequential
from fedscale.report.values.view import SweepView
from fedscale.store.current import split_folder, with_common_hashes
from fedscale.store.history.reruns import REPETITION_KEYS
from fedscale.store.io import files
from fedscale.store.parquet import store
from fedscale.store.searches import baselines
from fedscale.store.searches.trials import without_trial_folders

LABELS = (*REPETITION_KEYS, "data.eval_size", "data.split_sha256", "sweep", "benchmark", SPLIT)
"""Keys in which repetitions of one configuration may differ, such as the seed and the sweep."""


@dataclass(frozen=True)
class Sweeps:
    """The selected runs of one or several sweeps."""

    results: files.Place
    names: Sequence[str]
    runs: Sequence[Run]
    rounds: pd.DataFrame
    """The per-round results, each run once. Of unfinished runs, only the requested rounds."""
    legend: legends.Legend
    """The user's display names and colours."""
    objectives: Sequence[str]
    """Each sweep's objective; "" stands for the task's score."""
    adaptive_comparisons: int = 0
    """The number of comparisons in sweeps with `--until`, which adds seeds until each comparison is
    decided. It is 0 if all seeds were fixed in advance."""
    by_client: Mapping[str, pd.DataFrame] = field(default_factory=dict)
    """If a table is arranged by client: each client's own metrics, indexed by run ID and round."""
    pooled_columns: Collection[str] = ()
    """The columns of `by_client` in which some run has one value for all its sites."""
    declared_order: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The names that the sweeps gave for each key, in their order."""
    notes: Sequence[str] = ()
    """Sentences for the author on the choice of these runs."""

    def folder_of(self, run: Run) -> files.Place:
        """Return the folder of the sweep that holds a run."""
        return store.join(self.results, run.settings["sweep"])

    def margins(self, column: str) -> dict[str, float]:
        """Return the margins that the runs' benchmarks have stored for a metric, by benchmark."""
        names = {self.folder_of(run): run.settings["benchmark"] for run in self.runs}
        margins = {}
        for folder, name in names.items():
            board = baselines.read(folder, with_runs=False)
            if board and board.margin and board.metric == column:
                margins[name] = board.margin
        return margins

    @cached_property
    def shipped_benchmarks(self) -> list[str]:
        """The benchmarks whose stored results came with fedscale, and not from the user."""
        folder = PACKAGE_FOLDER / "benchmarks"
        shipped = {path.name: path for path in folder.glob("*.baselines.jsonl")}
        examples = {run.settings["benchmark"]: run.id for run in self.runs if run.is_stored}
        return [
            name
            for name, run_id in examples.items()
            if (path := shipped.get(f"{name}.baselines.jsonl"))
            and run_id.encode() in path.read_bytes()
        ]

    def rounds_of(self, client: str | None, column: str) -> pd.DataFrame:
        """Return `rounds`; if a client is given, its own values replace those in `column`."""
        if client is None:
            return self.rounds
        client_rounds = self.by_client[client]
        if column not in client_rounds:
            names = ", ".join(str(name).removesuffix("_mean") for name in client_rounds)
            raise ConfigError(
                f"value {column}: it is not recorded per client in all runs (a local metric needs "
                f"the clients' own test samples); choose from {names}"
            )
        return self.rounds.drop(columns=column).join(client_rounds[column], on=["run_id", "round"])

    def source(self, key: str, value: object) -> citations.Source:
        """Return the printed name of a setting's value, and the paper to cite for it.

        A dataset or benchmark gets a note instead of its paper if a run used other data under its
        name, as in "cifar10 (own data)".
        """
        if (key, value) in self._own_data:
            note = "own data" if key == "data.name" else "other data"
            return citations.Source(f"{value} ({note})")
        return citations.source(key, value)

    @property
    def is_adaptive(self) -> bool:
        """Whether a sweep used `--until`, which adds seeds until its comparisons are decided."""
        return self.adaptive_comparisons > 0

    @cached_property
    def _own_data(self) -> set[tuple[str, object]]:
        """The (key, name) pairs of datasets and benchmarks for which some run used other data."""
        found: set[tuple[str, object]] = set()
        for run in self.runs:
            name = run.settings.get("data.name", "")
            # A local folder that has the name of a public dataset replaces it. `is_own_data` looks
            # for such a folder, and for the warning about it that the run has stored.
            is_own = is_own_data(name, str(run.row.get("warnings")))
            if is_own:
                found.add(("data.name", name))
            # `overridden` lists the settings in which a run deviates from its benchmark.
            is_replaced = is_own or "data.name" in run.settings.get("overridden", "").split()
            if is_replaced and run.settings["benchmark"] in citations.BENCHMARKS:
                found.add(("benchmark", run.settings["benchmark"]))
        return found

    def stored_notes(self) -> Iterator[str]:
        """Yield the caption's remarks on the stored baselines, once for each benchmark.

        The remarks come with the baselines, and explain, for example, why a control is missing.
        """
        benchmarks = {run.settings["benchmark"] for run in self.runs}
        examples = {run.settings["benchmark"]: run for run in self.runs if run.is_stored}
        for benchmark, run in examples.items():
            text = " ".join(baselines.notes(self.folder_of(run)))
            if text:  # `markup.plain` turns a text into a single line.
                yield markup.plain(f"{benchmark}: {text}" if len(benchmarks) > 1 else text)


def load(
    results: files.Place,
    names: Sequence[str],
    where: Mapping[str, Sequence[Any]],
    keys: Sequence[str],
    versus: str,
    options: ReportOptions,
) -> Sweeps:
    """Load the sweeps `names`, and keep the runs that have one of the values in `where` per key.

    Without `names`, all sweeps in `results` are loaded, except the folders of tuning trials. The
    table's `keys` and its baseline `versus` decide the roles of a reference that is a grid point.

    Raises:
        StoreError: A sweep does not exist.
        ConfigError: `where` matches nothing, or no run has completed.
    """
    if not names and store.is_sweep(results):
        results, name = split_folder(results)
        names = [name]
    names = _sweep_names(results, names)
    folders = [store.join(results, name) for name in names]
    views = [SweepView.load(folder, options) for folder in folders]
    runs_tables = with_common_hashes(folders, [view.runs for view in views])
    runs = [
        run
        for name, view, runs_table in zip(names, views, runs_tables, strict=True)
        for run in _runs(name, runs_table, view)
    ]
    runs = _with_one_spelling(runs)
    stored_runs = [run for run in runs if not run.reference_label]
    for key, wanted in where.items():
        check_key(key, runs)
        runs = _select(runs, key, wanted)
    runs = references.in_shown_roles(runs, keys, versus)
    notes: list[str] = []
    if run_lengths.KEY not in where:
        runs, notes = run_lengths.with_one_length(runs, keys)

    tables_of_rounds = _shown_rounds(runs, names, [view.rounds for view in views], options.at)
    if not tables_of_rounds:
        raise ConfigError(
            f"{', '.join(names)}: no run has completed yet; finish the sweep first, or add --at "
            "with a round that the runs have reached"
        )
    rounds = pd.concat(tables_of_rounds, ignore_index=True)
    # The legend covers all runs, so that a method keeps its colour when others are left out.
    all_runs = [*stored_runs, *runs]
    methods = [{"method": run.settings["method"], "label": run.row["label"]} for run in all_runs]
    shown = pd.DataFrame([run.settings for run in runs])
    short_names = legends.short_component_names(shown)
    legend = legends.combined(folders, pd.DataFrame(methods), shown)._replace(parts=short_names)
    objectives = [*map(objective.read, folders)]
    adaptive_comparisons = sum(map(_adaptive_comparisons, views))
    declared_order: dict[str, list[str]] = {}
    for view in views:
        for key, declared in view.declared_order.items():
            declared_order.setdefault(key, []).extend(declared)
    return Sweeps(
        results=results,
        names=names,
        runs=runs,
        rounds=rounds,
        legend=legend,
        objectives=objectives,
        adaptive_comparisons=adaptive_comparisons,
        declared_order=declared_order,
        notes=notes,
    )


def _with_one_spelling(runs: list[Run]) -> list[Run]:
    """Give the runs with 0.3 and with 0.30000000000000004 one value, so that they share a cell."""
    changes = rounding.respellings({value for run in runs for value in run.settings.values()})
    return [
        replace(run, settings={key: changes.get(old, old) for key, old in run.settings.items()})
        for run in runs
    ]


def _sweep_names(results: files.Place, requested: Sequence[str]) -> list[str]:
    """Return the `requested` sweeps or, if there are none, all sweeps except tuning trials."""
    # Given a name, `recorded_sweeps` checks that the sweep exists, and returns a list of one name.
    names = [recorded_sweeps(str(results), name)[0] for name in dict.fromkeys(requested)]
    if names:
        return names
    names = without_trial_folders(results, recorded_sweeps(str(results)))
    return with_valid_runs(str(results), names, tell=warnings.warn)


def _shown_rounds(
    runs: Sequence[Run],
    sweep_names: Sequence[str],
    rounds_tables: Sequence[pd.DataFrame],
    at: Sequence[int],
) -> list[pd.DataFrame]:
    """Select the completed runs' rows of each table, and the unfinished runs' rounds `at`."""
    # A run that several sweeps share is taken from the last one in which it has completed.
    sweep_of_run = {run.id: run.settings["sweep"] for run in runs if run.is_unfinished}
    sweep_of_run |= {run.id: run.settings["sweep"] for run in runs if run.is_completed}
    selected_tables = []
    for name, rounds in zip(sweep_names, rounds_tables, strict=True):
        is_shown = rounds["run_id"].map(sweep_of_run) == name
        is_shown &= (rounds["status"] == "completed") | rounds["round"].isin(at)
        if is_shown.any():
            selected_tables.append(rounds[is_shown].dropna(axis=1, how="all"))
    return selected_tables


def _adaptive_comparisons(view: SweepView) -> int:
    """Return the number of comparisons in the table of a sweep with `--until`, and otherwise 0."""
    if sequential.load_precision(view.folder) is None:  # Only `--until` stores a target precision.
        return 0
    return max(1, view.summary.comparisons)


def _runs(sweep: str, table: pd.DataFrame, view: SweepView) -> Iterator[Run]:
    """Yield a `Run` for each row of a sweep's `runs` table."""
    # This maps the ID of each tuned run to its `Run.selection` and `Run.inherited_from`.
    origins = tuning.origins(view.folder, table)
    tuned = tuning.whole_selections(view.folder, origins)
    cases = view.swept_references
    facts = table.to_dict("records"), tables.run_names(table), scores.split_names(table)
    for record, name, split in zip(*facts, strict=True):
        settings = _run_settings(record, name, sweep) | {SPLIT: split}
        selection, inherited_from = origins.get(record["run_id"], (None, ""))
        run = Run(record, settings, selection, inherited_from, record["run_id"] in tuned)
        yield run
        if run.id in cases:  # This reference is also a point of the grid.
            as_swept = {"method": record["method"], "case": cases[run.id]}
            yield replace(
                run,
                row=record | {"label": ""},
                settings=settings | as_swept,
                reference_label=record["label"],
            )


def _run_settings(record: Mapping[Any, Any], display_name: str, sweep: str) -> dict[str, Any]:
    """Return a run's value for each key, given its record in the `runs` table."""
    # Each optional component defaults to "none", as in attack.name="none", so that a table can also
    # arrange the runs that lack it.
    configuration: dict[str, Any] = dict.fromkeys(components.SELECTORS, components.NONE)
    configuration |= tuning.flat_settings(record["config"])
    return {
        "case": "",  # The configuration replaces this default if it has a case.
        **configuration,
        # Only a baseline that the sweep declares has a label, which takes the place of its method.
        "method": display_name if record["label"] else record["method"],
        "sweep": sweep,
        # A run on a benchmark stores the benchmark's name in the setting "scale".
        "benchmark": configuration.get("scale", ""),
        "seed": record["seed"],
    }


def by_search(runs: Sequence[Run]) -> list[list[Run]]:
    """Group a cell's runs by the search that they test: each repeat and fold has its own."""
    groups: dict[object, list[Run]] = {}
    for run in runs:
        repeat = run.selection.repeat if run.selection else 0
        fold = fold_of(run.settings) if run.selection else None
        groups.setdefault((repeat, fold), []).append(run)
    return list(groups.values())


def inheritance_note(runs: Sequence[Run], *, for_paper: bool) -> Iterator[str]:
    """Yield the sentences that say where inherited values were tuned, if any were."""
    sources = dict.fromkeys(run.inherited_from for run in runs if run.selection)
    is_partly_tuned_here = "" in sources  # The source "" is the run's own sweep.
    if for_paper:
        sources = dict.fromkeys(map(_without_sweep_name, sources))
    if named := " and ".join(source for source in sources if source):
        subject = "Some tuned values" if is_partly_tuned_here else "The tuned values"
        yield markup.plain(f"{subject} come from {named}.")
    if not for_paper and any(run.selection and not run.is_tuned for run in runs):
        yield "A row that changes one of these values does not count as tuned."


def _without_sweep_name(source: str) -> str:
    return re.sub(r"^the sweep \S+", "a separate search", source)


def check_key(key: str, runs: Sequence[Run]) -> None:
    """Raise ConfigError unless some run has the setting `key`."""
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
    # `matches` compares a value with the user's word for it, such as 0.01 with "1e-2".
    kept = []
    for word in wanted:
        found = [value for value in present if matches(value, word)]
        with suppress(TypeError, ValueError):  # The word may be no number.
            floats = [value for value in present if isinstance(value, float)]
            found = found or rounding.meant(float(word), floats)
        if not found:
            raise ConfigError(
                f"{key}={word}: no run has this value; choose from "
                f"{', '.join(map(str, present[:20]))}"
            )
        kept += found
    return [run for run in runs if key not in run.settings or run.settings[key] in kept]


def differing_keys(runs: Sequence[Run], also: Sequence[str] = ()) -> list[str]:
    """Return the settings in which the runs' configurations differ, the most telling one first.

    The keys in `LABELS`, such as the seed, are ignored unless they are listed in `also`.
    """
    keys = dict.fromkeys(key for run in runs for key in run.settings)
    values_by_key = {
        key: {run.settings.get(key) for run in runs}
        for key in keys
        if key in also or key not in LABELS
    }
    tuned_keys = {key for run in runs if run.selection for key in run.selection.chosen}

    def rank(key: str) -> tuple[bool, ...]:
        """Put the method first, and prefer untuned keys, components and keys that all runs have."""
        # Such a key selects a whole component, as "merge.name" and "data.partition" do.
        is_component = key.endswith((".name", ".partition"))
        is_missing_somewhere = None in values_by_key[key]
        # False sorts before True.
        return key != "method", key in tuned_keys, not is_component, is_missing_somewhere

    return sorted((key for key, distinct in values_by_key.items() if len(distinct) > 1), key=rank)
