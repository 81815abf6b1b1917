"""The public `Sweep` class, for notebooks, scripts and the command line.

A `Sweep` only defines an experiment. `run` (in Python) and `main` (on the command line) collect the
options of one invocation in a `Request`. `Plan.make` builds the runs from the sweep and that
request. For this, it calls `check` to validate the options, `points` to list each method with each
combination of settings, and `config` to turn such a point into a run configuration. `running.run`
then trains the plan's runs, and `table` and `figure` read their results.

The runs take their default dataset, model and budget from a scale, which the request names. It is
"offline", "paper", "pretrained", or the name of a benchmark.
"""

from __future__ import annotations

import copy
import hashlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError, RunConfig, parse_overrides, preset
from fedscale.config.benchmarks import find as find_benchmark
from fedscale.config.custom_methods import custom_method
from fedscale.core.containers.mappings import without
from fedscale.core.part import Part
from fedscale.store import current
from fedscale.store.parquet import schemas
from fedscale.store.searches.tuning import read as read_selections
from fedscale.sweep.axes import Axis
from fedscale.sweep.leaderboards import stored_baselines
from fedscale.sweep.options import run_command, sweep_options
from fedscale.sweep.planning import (
    definition_checks,
    nested_grids,
    request_fields,
    script_axes,
    selection,
    sources,
)
from fedscale.sweep.planning.request import MAX_SEEDS, PRUNING_RULES, Point, Request, half_width
from fedscale.sweep.planning.spec import Report
from fedscale.sweep.planning.winners import Winners

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

    from fedscale.report.effects.table import SweepEffects
    from fedscale.report.options import ReportOptions
    from fedscale.report.values.view import SweepView
    from fedscale.sweep.planning.plan import Plan

_DEFAULT_SEEDS = 3
"""The number of seeds if the user gives none, as on the command line."""
_MAX_NAME_LENGTH = 60
"""A longer default name is cut and ends with a hash, so that it stays a valid folder name."""


class Sweep:
    """Compare methods over a grid of settings, or search hyperparameters, with several seeds.

    In Python, call `run()` and then `table()` or `figure()`. A script can instead end with
    `main()`, which accepts the options of `fedscale sweep`.

    Args:
        methods: One method or several: names that `fedscale methods` lists, or custom algorithms
            as in `preset`.
        grid: The values of each swept key: numbers, strings, components, functions, graphs, or an
            `Axis` with a search range, for which `tune.loguniform` and the like can stand. A nested
            dictionary stands for its dotted keys. Methods ignore keys that they do not have. Stored
            as `axes`.
        cases: Named groups of overrides that vary together; saved in the `case` column.
        seeds: The seeds, or their number: 3 means (0, 1, 2). By default, they are those of
            the stored baselines or of the runs in the sweep's folder, and otherwise 3.
        benchmark: A benchmark that replaces the scale, as in `preset`.
        baselines: "stored" adds the benchmark's stored baselines to the tables and figures.
        name: Name of the results subfolder; by default derived from the methods and keys.
        overrides: Settings or components for all runs.
        search: Number of trials for an Optuna search on validation data; 0 runs the full grid.
        tune: Number of validation trials for each method and grid point, whose winner is then
            scored on the test set. Lists remain grid axes, and ranges are tuned.
        tuner: "race" runs the trials in batches and checks the best ones with further seeds; "tpe"
            picks the best single trial. The default is that of the benchmark or of the sweep's
            stored searches, or else "race". Pruning needs "tpe", and selects it.
        tune_batch: Number of trials that a race runs at once; by default half of them, at most 8.
        tune_repeats: Number of independent searches, among which the seeds are divided. With 3 or
            more, intervals include the variation from tuning.
        tune_seeds: Number of seeds that each validation trial averages.
        tune_overrides: Overrides for validation trials only, such as fewer `rounds`.
        start_from: The folder of a tuned sweep. Each method starts from its winner there, with
            exactly its settings, which the grid and the overrides then change.
        until: Add seeds until each score difference is known to within this many percentage points,
            or, with "decided", until its sign is known.
        references: Baselines by label; each is a method name or (method, overrides).
        offline: Overrides that apply only at the offline scale.
        paper: Overrides that apply only at the paper scale.
        pretrained: Overrides that apply only at the pretrained scale.
        paper_cases: Cases that replace `cases` at the paper scale.
        paper_grid: Other values for keys of `grid` at the paper scale.
        objective: The result column by which to tune, search, rank and compare, such as
            "accuracy_averaged" or "my_column:min". By default, it is the task's score, or the local
            score if a method is personalized. Two, as in "accuracy,total_bytes_sent" or a list,
            give a `pareto_front`.
        metric: Like `objective`, but only for tuning and searches; tables keep the task's score.
        mode: "max" or "min"; by default the metric's own direction.
        penalty: A score to give Optuna for a failed run, instead of ranking its trial last. Such a
            trial is never reported as the best in either case.
        labels: Display names of methods, components, values or keys; saved with the results.
        colors: Their colours in figures, such as {"dfrost": "tab:red"}.
        about: Description for the script's `--help`.
        advice: A follow-up command to print when the script ends.
        report: A function that replaces the default tables and figures.
        **more: Further overrides, such as `rounds=5`.

    Examples:
        >>> import fedscale as fs
        >>> sweep = fs.Sweep(["fedavg", "scaffold"], grid={"local.lr": [0.01, 0.1]}, rounds=5)
        >>> [(point.method, point.overrides["local.lr"]) for point in sweep.points("offline")]
        [('fedavg', 0.01), ('fedavg', 0.1), ('scaffold', 0.01), ('scaffold', 0.1)]
    """

    def __init__(
        self,
        methods: Any,
        *,
        grid: Mapping[str, Any] | None = None,
        cases: Mapping[str, Mapping[str, Any]] | None = None,
        seeds: int | Sequence[int] | None = None,
        benchmark: str | Benchmark | None = None,
        baselines: str = "",
        name: str = "",
        overrides: Mapping[str, Any] | None = None,
        search: int = 0,
        tune: int = 0,
        tuner: str = "",
        tune_batch: int = 0,
        tune_repeats: int = 1,
        tune_seeds: int = 1,
        tune_overrides: Mapping[str, Any] | None = None,
        start_from: str | os.PathLike[str] = "",
        until: float | str | None = None,
        references: Mapping[str, str | tuple[str, Mapping[str, Any]]] | None = None,
        offline: Mapping[str, Any] | None = None,
        paper: Mapping[str, Any] | None = None,
        pretrained: Mapping[str, Any] | None = None,
        paper_cases: Mapping[str, Mapping[str, Any]] | None = None,
        paper_grid: Mapping[str, Any] | None = None,
        objective: str | Sequence[str] = "",
        metric: str = "",
        mode: str = "",
        penalty: float | None = None,
        labels: Mapping[str, str] | None = None,
        colors: Mapping[str, str] | None = None,
        about: str = "",
        advice: str = "",
        report: Report | None = None,
        **more: Any,
    ) -> None:
        # `self.methods` holds only names. For a custom algorithm, `_algorithms` maps the name to
        # what the user passed: a class, an instance, or a text such as "FILE.py:Class".
        self.methods, self._algorithms = _named_methods(methods)
        # An axis holds the values of one swept setting, or the range in which to search for it.
        self.axes = _axes_of(grid or {})
        self._paper_axes = _axes_of(paper_grid or {})
        self._grid_notes = nested_grids.notes(grid or {})
        self.cases = cases or {}
        self.paper_cases = paper_cases or {}
        self.benchmark = benchmark
        self.baselines = baselines

        self._states_seeds = seeds is not None or bool(baselines)
        if seeds is None:
            seeds = self._stored_seeds(benchmark) if baselines else _DEFAULT_SEEDS
        if isinstance(seeds, int):
            seeds = range(seeds)
        self.seeds = tuple(islice(seeds, MAX_SEEDS + 1))  # enough for `check` to reject too many

        name_parts = list(self.axes)
        if benchmark:
            name_parts.insert(0, find_benchmark(benchmark).name)
        self.name = name or _default_name(self.methods, name_parts, is_tuned=bool(tune))
        # With `start_from`, the sweep takes over the tuned sweep's benchmark. `_named_for` would
        # append that benchmark's name, but a name that the user has chosen must stay as it is.
        self._keeps_name = bool(name and start_from)

        # `tune` runs a separate search on validation data for each method and grid point, whereas
        # `search` replaces the whole grid by a single search. Both are numbers of trials.
        self.tune = tune
        self.tuner = tuner
        self.tune_batch = tune_batch
        self.tune_repeats = tune_repeats
        self.tune_seeds = tune_seeds
        self.tune_overrides = tune_overrides or {}
        self.overrides = {**(overrides or {}), **more}
        self.search = search
        self.until = until
        self.start_from = start_from
        self.references: dict[str, tuple[str, Mapping[str, Any]]] = {
            label: (chosen, {}) if isinstance(chosen, str) else chosen
            for label, chosen in (references or {}).items()
        }
        self.offline = offline or {}
        self.paper = paper or {}
        self.pretrained = pretrained or {}

        self.objective = _objective_text(objective)
        self.metric = metric
        self.mode = mode
        self.penalty = penalty
        self.labels = labels or {}
        self.colors = colors or {}
        over = f" over {', '.join(self.axes)}" if self.axes else ""
        self.about = about or f"Compare {', '.join(self.methods)}{over}."
        self.advice = advice
        self.report = report
        self._plan: Any = None
        """The `Plan` of the last call of `run`."""
        self._script: Sweep | None = None
        self._is_script = True
        """False if the command line has defined the sweep, so that the user has typed its axes."""

    def __repr__(self) -> str:
        return f"<Sweep {self.name}>"

    @staticmethod
    def _stored_seeds(benchmark: str | Benchmark | None) -> tuple[int, ...]:
        """Return the seeds of a benchmark's stored baselines; raise ConfigError without any."""
        found = find_benchmark(benchmark) if benchmark else None
        return tuple(stored_baselines.load(found).seeds)

    def run(
        self,
        *,
        scale: str = "offline",
        workers: int = 1,
        address: str = "auto",
        results: str | None = None,
        shared_path: bool = False,
        fresh: bool = False,
        dry_run: bool = False,
        prune: bool | str = False,
        track: Sequence[str] = (),
        download: bool = False,
        train: bool = True,
        max_silence: float | None = None,
    ) -> None:
        """Run the sweep, reusing completed runs and resuming interrupted ones.

        A failed run is reported and does not stop the others.

        Args:
            scale: Preset for dataset, model and budget: "offline", "paper" or "pretrained".
            workers: Worker processes per run; 0 trains the clients in the run's own process.
            address: Ray cluster: "auto" (a running one, else local), "local" or "host:port".
            results: Folder or URI for the results; by default `$FEDSCALE_RESULTS`, or "results".
            shared_path: Declare that all cluster nodes can access the results folder.
            fresh: Rerun everything, ignoring saved results.
            dry_run: Only print the plan, the changed settings and resource estimates.
            prune: Stop unpromising search trials early: True, "median", "hyperband" or "halving".
            track: Experiment trackers to log to: "tensorboard", "mlflow", "wandb".
            download: Only download the datasets and models, for jobs without internet access.
            train: False only collects the runs that sweeps in `results` have completed.
            max_silence: Fail a run's attempt after this many seconds without progress, or three
                times as many before its first evaluation. By default, such runs are only named.

        Raises:
            ConfigError: The input is invalid; no run has started.
        """
        if prune is True:
            prune = PRUNING_RULES[0]  # The first rule is the default.
        request = replace(
            self._request(scale),
            workers=workers,
            address=address,
            results=_default_results() if results is None else results,
            fresh=fresh,
            dry_run=dry_run,
            shared_path=shared_path,
            prune=prune or "",
            track=tuple(track),
            download=download,
            train=train,
            max_silence=max_silence,
        )
        self._run(request)

    def _request(self, scale: str = "offline") -> Request:
        """Return the request that follows from the sweep's definition."""
        return Request(
            **request_fields.inheritable_fields(self, {"scale": scale}),
            search="optuna" if self.search else "grid",
            num_samples=self.search,
            seeds=self.seeds,
            _states_seeds=self._states_seeds,
            # This is the target half-width of the confidence intervals, and 0 for "decided".
            until=half_width(self.until),
            labels=self.labels,
            colors=self.colors,
            typed=False,  # The options were not typed on the command line.
            tune=self.tune,
            tuner=self.tuner,
            tune_batch=self.tune_batch,
            tune_repeats=self.tune_repeats,
        )

    def _run(self, request: Request) -> None:
        from fedscale.sweep.estimates import downloads
        from fedscale.sweep.execution import running
        from fedscale.sweep.planning.plan import Plan

        try:
            self._plan = Plan.make(self._named_for(request), request)
            status = running.run(self._plan)
        except ConfigError as error:
            # If the error is about a failed download, `with_advice` appends the advice to download
            # in advance. It leaves other messages unchanged.
            if not request.download:
                error.args = (downloads.with_advice(str(error), "run(download=True)"),)
            raise
        # After an interruption, the rest of a script must not continue with partial results.
        if status == running.STOPPED and not running.in_notebook():
            raise KeyboardInterrupt

    def table(
        self,
        *,
        last: int = 1,
        target: float | Sequence[float] | None = None,
        objective: str = "",
        at: int | Sequence[int] = (),
        by_fold: bool = False,
    ) -> pd.DataFrame:
        """Return one row per configuration, with its final scores averaged over seeds.

        Args:
            last: Average each run's last evaluations instead of taking only the final one.
            target: Add the rounds and bytes needed to reach this score (accuracy in percent), or
                each of several.
            objective: Rank and compare by this result column instead of the sweep's objective.
            at: Add the score at these rounds.
            by_fold: True gives each fold of a cross-validation its own row, and False averages
                the folds.
        """
        from fedscale.report.options import checked_options

        view = self._view(self.rounds, checked_options(last, target, at, objective=objective))
        table = view.to_frame(by_fold=by_fold)
        # The columns of baseline labels and of run counts by status are dropped if they are empty.
        optional_columns = [name for name in ("reference", *schemas.STATUSES) if name in table]
        empty_columns = [name for name in optional_columns if not table[name].any()]
        return table.drop(columns=empty_columns)

    def _view(self, rounds: pd.DataFrame, options: ReportOptions) -> SweepView:
        """Describe this sweep's own runs, given their `rounds`."""
        from fedscale.report.values.view import SweepView

        return SweepView(self._plan.folder, self.runs, rounds, options=self._ranked(options))

    def _ranked(self, options: ReportOptions) -> ReportOptions:
        """Add the sweep's own objective with its direction, such as "loss:min"."""
        return replace(options, saved_objective=self._plan.ranking)

    def effects(self, *, objective: str = "") -> pd.DataFrame:
        """Return the effects and interactions of the grid's settings, as `fs.effects` does.

        Args:
            objective: A result column to use instead of the sweep's objective.
        """
        from fedscale.report.effects import api
        from fedscale.report.options import ReportOptions

        rounds = self.rounds
        options = self._ranked(ReportOptions(objective=objective))
        return api.to_frame([("", self._effects(rounds, self.runs, options))])

    def _effects(
        self, rounds: pd.DataFrame, runs: pd.DataFrame, options: ReportOptions
    ) -> SweepEffects:
        """Leave out the references that only an earlier sweep in the folder had in its grid."""
        from fedscale.report.effects.api import of_results

        labels = ["", *self._plan.progress.swept_references]
        rounds, runs = (table[table["label"].isin(labels)] for table in (rounds, runs))
        return of_results(self._plan.folder, rounds, runs, options)

    def pareto_front(
        self, objective: str | Sequence[str] = "", *, by_fold: bool = True
    ) -> pd.DataFrame:
        """Return the configurations that no other one dominates in two objectives.

        Each row has the method's `name`, the varying settings, the number of `runs`, and each
        objective's mean over seeds with its standard deviation (`*_std`). Configurations with a
        failed, diverged or unfinished run are omitted. `figure("pareto")` plots the front.

        Args:
            objective: Two result columns to use instead of the sweep's objectives.
            by_fold: True gives each fold of a cross-validation its own front, and False averages
                the folds.
        """
        from fedscale.report.options import ReportOptions
        from fedscale.report.search.pareto.front import trade_off

        view = self._view(self.rounds, ReportOptions(objective=_objective_text(objective)))
        compared = trade_off(view.rounds, view.runs, view.options, view.swept_keys, by_fold=by_fold)
        return compared.to_frame()

    def figure(self, key: str = "", *, y: str = "") -> Figure:
        """Plot the sweep's scores and consensus errors (disagreement between client models).

        Args:
            key: The x-axis: a setting, "round", or "trials" for the tuning budget. The default is
                the first numeric swept key, otherwise the first swept key, otherwise the method.
                "pareto" plots the sweep's two objectives against each other, and "effects" a grid's
                effects. For a search, "trials" has a panel per setting, and is the default if
                there are several.
            y: Any numeric column of `rounds` or `clients` (averaged over clients), such as a value
                that custom code logged. It is plotted beside the score, by default against rounds.
        """
        from fedscale.report.effects.figure import effects_figure
        from fedscale.report.figures import legends
        from fedscale.report.figures.budget_curve import budget_curve
        from fedscale.report.figures.curves import rounds_curve, sweep_curve
        from fedscale.report.figures.titles import describe
        from fedscale.report.options import DEFAULTS
        from fedscale.report.search.figure import search_figure
        from fedscale.report.search.pareto.figure import pareto_figure
        from fedscale.report.search.pareto.front import trade_off
        from fedscale.report.search.study import has_several_settings, searched_in

        view = self._view(self._rounds_with(y) if y else self.rounds, DEFAULTS)
        if y and key == "trials":
            raise ConfigError(f"y={y!r}: the tuning curve shows only the score; omit key or y")
        if y and key == "effects":
            raise ConfigError(f"y={y!r}: the effects refer to the objective; omit key or y")
        if y and key == "pareto":
            raise ConfigError(f"y={y!r}: the Pareto front shows the two objectives; omit key or y")
        assert self._plan is not None
        rounds = view.rounds
        runs = view.runs
        options = view.options
        study = searched_in(self._plan.folder, runs) if self._plan.space else None
        if not key and not y and study and has_several_settings(study):
            key = "trials"
        if not key and not y:
            key = view.axis(self._swept_among(view.keys))  # It is "" if nothing varies.
        key = key or "round"
        # Inside this block, the plotting functions use the sweep's labels and colours.
        with legends.use_legend(self._plan.folder, runs):
            if key == "trials" and self.tune:
                return budget_curve(read_selections(self._plan.folder))
            if key == "trials" and study:
                return search_figure(study, rounds, runs)
            if key == "effects":
                return effects_figure(self._effects(rounds, runs, options), describe(runs))
            if key == "pareto":
                return pareto_figure(trade_off(rounds, runs, options, view.swept_keys), runs)
            if key == "round":
                return rounds_curve(rounds, view.keys, runs=runs, y=y, options=options)
            rounds = view.in_both_roles(rounds)
            runs = view.in_both_roles(runs)
            return sweep_curve(rounds, key, runs=runs, order=view.order(key), y=y, options=options)

    def _swept_among(self, keys: Sequence[str]) -> list[str]:
        """Return those of `keys` that an axis varies, as the axis "merge" does "merge.name"."""
        return [
            key
            for axis_key in self.axes
            for key in keys
            if key == axis_key or key.startswith(f"{axis_key}.")
        ]

    def _rounds_with(self, column: str) -> pd.DataFrame:
        """Return the table `rounds`, and make sure that it has the numeric result `column`.

        If only the table `clients` has that column, its mean over each round's clients is added.
        """
        rounds = self.rounds
        skipped = {*self.runs.columns, "round", "client"}  # These are settings and indices.

        def recorded_columns(table: pd.DataFrame) -> list[str]:
            """Return the numeric result columns in which a completed run has a value."""
            numbers = table[table["status"] == "completed"].select_dtypes("number")
            has_values = numbers.notna().any()
            return [name for name in numbers.columns[has_values] if name not in skipped]

        if column in recorded_columns(rounds):
            return rounds
        clients = self.clients
        if column not in recorded_columns(clients):
            names = ", ".join(dict.fromkeys(recorded_columns(rounds) + recorded_columns(clients)))
            remedy = f"choose from {names}" if names else "no run has completed"
            raise ConfigError(f"y={column!r}: no completed run recorded this column; {remedy}")
        keys = ["run_id", "round"]
        means = clients.groupby(keys)[column].mean()
        return rounds.drop(columns=column, errors="ignore").join(means, on=keys)

    @property
    def rounds(self) -> pd.DataFrame:
        """A DataFrame of the sweep's metrics, with one row per run and communication round."""
        return self._load_table("rounds")

    @property
    def clients(self) -> pd.DataFrame:
        """A DataFrame of per-client metrics, with one row per run, evaluation round and client."""
        return self._load_table("clients")

    @property
    def runs(self) -> pd.DataFrame:
        """A DataFrame with one row per run of the sweep: its settings, status and duration."""
        return self._load_table("runs")

    def _load_table(self, table: str) -> pd.DataFrame:
        if self._plan is None:
            self._plan = self._plan_of_saved_runs()
        # Even if a later command has superseded them, these are the runs of this sweep.
        return current.load_runs(self._plan.folder, table, self._plan.run_ids)

    def _plan_of_saved_runs(self) -> Plan:
        """Find the runs that an equal sweep has saved with the default options of `run`."""
        from fedscale.sweep.planning import code_record
        from fedscale.sweep.planning.plan import Plan

        for results in dict.fromkeys([_default_results(), Request.results]):
            request = replace(self._request(), address="local", train=False, results=results)
            plan = Plan.make(self._named_for(request), request)
            if saved_ids := code_record.earlier_run_ids(plan) & set(plan.recorded()["run_id"]):
                plan.progress.run_ids = saved_ids
                return plan
        raise ConfigError(
            f"this sweep has not run yet in {_default_results()}/{self.name} with these settings "
            "and this code: call run() before reading its results; runs that are already saved "
            "will not be trained again"
        )

    def main(self) -> None:
        """Run the sweep with the options in `sys.argv`, then exit with its status."""
        # The command lists these keys in its `--help`, and passes its options to `from_flags`.
        swept = list(self.axes) or ["methods and cases"]
        command = sweep_options(
            name=self.name,
            about=self.about,
            keys=swept,
            seeds=self.seeds,
            search=self.search,
            run=self.from_flags,
        )
        sys.exit(run_command(command))

    def from_flags(self, overrides: Sequence[str], **flags: Any) -> int:
        """Run the sweep with the command line's `overrides` and `flags`; return the exit status.

        Raises:
            ConfigError: The input is invalid; no run has started.
        """
        from fedscale.sweep.execution import running
        from fedscale.sweep.planning.plan import Plan

        sweep, request = self._with_arguments(overrides, **flags)
        return running.run(Plan.make(sweep._named_for(request), request))

    def _with_arguments(
        self, words: Sequence[str], name: str = "", **flags: Any
    ) -> tuple[Sweep, Request]:
        """Return a copy with the command's name, selection and axes, and a request for the rest."""
        settings = parse_overrides(words)
        methods = settings.pop("method", None)
        cases = settings.pop("case", None) if flags["search"] == "grid" else None
        axes = script_axes.replacements(self, settings)
        other_words = [f"{key}={text}" for key, text in settings.items() if key not in axes]
        is_selection = methods is not None or cases is not None
        request = self.request(other_words if axes or is_selection else words, **flags)
        axes |= script_axes.additions(self, request)
        fixed = without(request.overrides, *axes)
        request = replace(
            request, overrides=fixed, _typed_axes=tuple(axes), _is_selection=is_selection
        )

        script = self._at_scale(request.scale)
        sweep = copy.copy(script)
        sweep._script = script if self._is_script else None
        sweep._paper_axes = {}
        sweep.axes = script_axes.combine(sweep.axes, axes)
        if methods is not None:
            sweep.methods = tuple(selection.select("method", methods, self.methods))
        if cases is not None:
            declared = self.cases_at(request.scale)
            sweep.cases = {
                case: declared[case] for case in selection.select("case", cases, declared)
            }
            sweep.paper_cases = {}
        if name:
            sweep.name = name
            sweep._keeps_name = True
            sweep.tune = request.tune  # Otherwise, `--tune` would append "-tuned" to the name.
            sweep.advice = ""
        return sweep, request

    def request(self, overrides: Sequence[str], **flags: Any) -> Request:
        """Combine the command line's `flags` and KEY=VALUE `overrides` with the sweep's defaults.

        Raises:
            ConfigError: Options or overrides conflict with each other or with the sweep.
        """
        return request_fields.from_command_line(self, overrides, flags)

    def _named_for(self, request: Request) -> Sweep:
        """Return this sweep, or a copy whose name ends with the name of the request's benchmark.

        The name is that of the results folder, and each benchmark needs a folder of its own. For
        example, the sweep "main" becomes "main-mnist" if it is run with `--benchmark mnist`.
        """
        defined_benchmark = find_benchmark(self.benchmark).name if self.benchmark else ""
        if self._keeps_name or request.benchmark is None:
            return self
        requested_benchmark = request.scale  # With a benchmark, this field holds its name.
        if requested_benchmark == defined_benchmark:
            return self
        renamed = copy.copy(self)
        renamed.name += f"-{requested_benchmark}"
        return renamed

    # `Plan.make` builds the runs with the remaining methods, which `SweepSpec` lists.

    def _at_scale(self, scale: str) -> Sweep:
        """Return this sweep, or a copy whose `axes` have the values of `paper_grid`.

        `Plan.make` calls this first, so `check` and `config` see the axes of the requested scale.
        """
        if scale != "paper" or not self._paper_axes:
            return self
        if unknown := sorted(self._paper_axes.keys() - self.axes.keys()):
            raise ConfigError(
                f"paper_grid: {unknown[0]} is not a key of grid; remove it from paper_grid, or "
                "add it to grid if you want to sweep it"
            )
        scaled = copy.copy(self)
        scaled.axes = self.axes | self._paper_axes
        return scaled

    def check(self, request: Request) -> None:
        """Raise ConfigError if the sweep is invalid or conflicts with the options in `request`."""
        definition_checks.check(self, request)

    def points(self, scale: str) -> list[Point]:
        """Return every combination of method, case and grid values at the given `scale`."""
        # Start with one combination per case, and extend each one by every value of each axis.
        combinations: list[dict[str, Any]] = [{}]
        if cases := self.cases_at(scale):
            combinations = [{"case": name, **overrides} for name, overrides in cases.items()]
        for key, axis in self._at_scale(scale).axes.items():
            if axis.values:  # An axis without values is a range to tune.
                combinations = [
                    {**settings, key: value} for settings in combinations for value in axis.values
                ]
        return [Point(method, settings) for method in self.methods for settings in combinations]

    def reference_points(self) -> list[Point]:
        """Return the method, overrides and label of each baseline that the sweep compares with."""
        return [
            Point(method, overrides, label)
            for label, (method, overrides) in self.references.items()
        ]

    def cases_at(self, scale: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the sweep's scenarios (cases), each a name with a group of setting overrides.

        `scale` names the experiment size preset; at "paper", `paper_cases` is used if given.
        """
        return self.paper_cases if scale == "paper" and self.paper_cases else self.cases

    def _overrides_at(self, scale: str) -> Mapping[str, Any]:
        """Return the overrides that apply only at `scale`."""
        by_scale = {"offline": self.offline, "paper": self.paper, "pretrained": self.pretrained}
        return by_scale.get(scale, {})

    def config(self, request: Request, point: Point, spare: list[str] | None = None) -> RunConfig:
        """Return the run configuration for `point`, a method with one combination of settings.

        A setting that has yet to be sampled keeps its default. If the defaults are invalid, such
        settings get the first values of their axes instead, because no run may have the defaults.

        Args:
            request: The options of this invocation.
            point: A method and its overrides.
            spare: A list that receives the names of settings that the method does not have. If it
                is None, such settings raise ConfigError.
        """
        if spare is None:
            return self._preset(request, point, spare)
        ignored: list[str] = []
        try:
            config = self._preset(request, point, ignored)
        except ConfigError:
            if not (unsampled := self._unsampled_values(request, point)):
                raise
            completed = replace(point, overrides={**unsampled, **point.overrides})
            return self._preset(request, completed, spare)
        spare += ignored
        return config

    def _unsampled_values(self, request: Request, point: Point) -> dict[str, Any]:
        """Return the first value of each axis from which `point` has yet to get one."""
        axes = {**self.axes, **request.ranges}
        if request.search == "grid":  # Tuning samples the ranges, also for the references.
            axes = {key: axis for key, axis in axes.items() if not axis.values}
        elif point.label:
            return {}
        return {key: axis._first for key, axis in axes.items() if key not in point.overrides}

    def _preset(self, request: Request, point: Point, spare: list[str] | None) -> RunConfig:
        """Return the configuration that `fedscale run` builds from the settings at `point`."""
        changes = self.changes(request, point)
        # In a tuned sweep, only the tuning trials hold out validation data. The runs that are
        # scored on the test set train on all the data.
        if request.tune:
            changes["data.validation"] = 0.0
        method = self._algorithms.get(point.method, point.method)
        # `preset` applies the changes to the method's default configuration at this scale. A grid
        # may vary a setting that only some methods have. If `spare` is a list, `preset` skips such
        # a setting for the other methods, and appends its key to that list for the caller.
        try:
            return preset(method, request.scale, changes, spare, benchmark=request.benchmark)
        except ConfigError as error:
            sources.name_source(error, sources.resolve(self, request, point).entries.values())
            raise

    def changes(self, request: Request, point: Point) -> dict[str, Any]:
        """Return all settings that override the method's defaults at the grid point `point`.

        Later sources take priority: the winner of `--from`, the sweep's fixed settings, its
        settings for the chosen `--scale`, the command line (`request`), and the values in `point`.
        """
        entries = sources.resolve(self, request, point).entries
        values = {key: entry.value for key, entry in entries.items()}
        changes = {"workers": request.workers, **values}
        if request.winners is None:
            return changes
        return self._settings_of_winner(request.winners, request, point, changes) | changes

    def _settings_of_winner(
        self, winners: Winners, request: Request, point: Point, changes: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the overrides that turn the default configuration of a method into its winner.

        The tuned sweep may have several winners for the method, such as one for each value of
        `data.alpha`. The value of that setting in `changes` then selects one of them.
        """
        method = self._algorithms.get(point.method, point.method)
        build_preset = partial(preset, method, request.scale, benchmark=request.benchmark)
        return winners.inherited(method, point.label, changes, build_preset)


def _axes_of(grid: Mapping[str, Any]) -> dict[str, Axis]:
    return {key: Axis.of(values) for key, values in nested_grids.with_dotted_keys(grid).items()}


def _default_results() -> str:
    return os.environ.get("FEDSCALE_RESULTS") or Request.results


def _objective_text(objective: str | Sequence[str]) -> str:
    """Return one or several objectives as `--objective` takes them."""
    return ",".join(objective) if isinstance(objective, list | tuple) else str(objective or "")


def _named_methods(methods: Any) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Return the names of one or several methods, and the custom algorithms among them by name."""
    if isinstance(methods, str | type | Part):  # This is a single name, class or instance.
        methods = [methods]
    names: list[Any] = []
    algorithms: dict[Any, Any] = {}
    for method in methods:
        # For a custom algorithm, `custom_method` returns its class name and the settings that
        # select it. For the name of a built-in method, it returns None.
        custom = custom_method(method)
        if custom is None:
            names.append(method)
            continue
        name, _ = custom
        first_with_name = algorithms.setdefault(name, method)
        if first_with_name != method:
            raise ConfigError(
                f"method={name}: two algorithms have this class name, so they would share a row; "
                "rename one class, or compare settings with algorithm.KEY=V1,V2"
            )
        names.append(name)
    return tuple(names), algorithms


def _default_name(methods: Sequence[str], keys: Sequence[str], is_tuned: bool) -> str:
    """Name a sweep's results folder after its methods and swept settings.

    The name is deterministic, so that repeating a command finds its saved results.
    """
    name = re.sub(r"[^A-Za-z0-9_.-]", "_", "-".join([*methods, *keys]))
    if len(name) > _MAX_NAME_LENGTH:
        digest = hashlib.sha256(name.encode()).hexdigest()[:8]
        name = f"{name[:50]}-{digest}"
    return f"{name}-tuned" if is_tuned else name
