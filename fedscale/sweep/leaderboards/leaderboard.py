"""`fedscale benchmarks NAME --store`: tune and test a benchmark's baselines, and store them.

The baselines are the methods with which a benchmark compares new ones. `store` first tunes and
tests them. `_Checks` then adds controls (extra rows, such as centralized training), repeats two
methods with twice the rounds, and repeats some searches with other seeds.

Each of these stages is a sweep. `_plan` lists its runs, `running.run` trains them, and `_collect`
reads their results into a `Baselines` object, a table with one row per method. That object is
finally written to the benchmark's file.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import fmean
from typing import Any

from rich.console import Console

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError, RunConfig
from fedscale.config.benchmarks import conditions
from fedscale.core.version import __version__
from fedscale.report.values import finals
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import baselines, tuning
from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.execution import running
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.leaderboards import control_rows, kept_baselines, second_search, stored_images
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Request
from fedscale.sweep.sweep import Sweep
from fedscale.sweep.tuning import race
from fedscale.sweep.tuning.tuning_plan import TuningPlan

MARGIN_SEARCHES = 4
"""The number of searches of the simplest method from which a race's board takes its margin."""


def store(
    benchmark: Benchmark,
    methods: Sequence[Any],
    request: Request,
    command: str,
    only: Sequence[str] = (),
) -> int:
    """Compute a benchmark's baselines, replace its file of stored ones, and return the exit status.

    Every stage is a sweep, so repeating the command resumes it, and the file is written only after
    the last one. Without tuning, the checks of `_Checks` are skipped.

    Args:
        benchmark: The benchmark. Its stored hyperparameters are not used.
        methods: The baselines, by name, as classes or in any other form that `Sweep` accepts.
        request: The number of trials, the seeds, and where to run and save the sweeps.
        command: The command to record.
        only: The methods to train, if the others keep their stored results.

    Raises:
        ConfigError: The input is invalid; no run has started.
    """
    # A benchmark normally starts its methods from their stored tuned hyperparameters.
    # `_without_stored` returns a copy that ignores them.
    full_plan = _plan(benchmark._without_stored(), methods, request, stage="baselines")
    _check_storable(benchmark, full_plan)
    if request.tune:  # All stages use the tuner of the baselines.
        request = replace(request, tuner=full_plan.request._chosen_tuner)
    # A plan has the methods' names in `sweep.methods`, and the first one's configuration in `base`.
    methods_by_name = dict(zip(full_plan.sweep.methods, methods, strict=True))
    checks = _Checks(benchmark, methods_by_name, request, simplest_config=full_plan.base)

    plan = full_plan
    earlier_results = None
    if only:
        methods_to_train = _select_methods(methods_by_name, only)
        # `load` raises ConfigError if the stored results of the other methods are out of date.
        earlier_results = kept_baselines.load(benchmark, full_plan, methods_to_train)
        request = replace(request, _baseline_selections=earlier_results.selections)
        plan = _plan(
            benchmark._without_stored(), list(methods_to_train.values()), request, stage="baselines"
        )
        kept_names = ", ".join(name for name in methods_by_name if name not in methods_to_train)
        if kept_names:
            print(f"keeping the stored results of {kept_names}")

    # The exit status is 0 on success. In a dry run, `run` only prints the plan and its cost.
    if status := running.run(plan):
        return status
    if request.dry_run:
        if request.tune:
            print(checks.describe(plan))
        return 0

    results = _collect(plan, benchmark, command)
    if earlier_results:
        results = kept_baselines.merge(earlier_results, results, methods=list(methods_by_name))
    if request.tune:
        try:
            results = checks.add_controls(results)
            results = checks.add_doubled_budget(results)
            if request.tuner == "race":
                results = checks.add_margin(results)
            else:
                results = checks.add_second_searches(results)
        except _IncompleteError as error:
            return error.status
    results = replace(results, images_sha256=stored_images.sha256(plan.base))
    baselines.write(str(benchmark.file.parent), benchmark.file.name, results)
    return 0


class _IncompleteError(Exception):
    """Carries the exit status of a failed or interrupted sweep, which has printed its reason."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


@dataclass(frozen=True)
class _Checks:
    """The sweeps that show whether a ranking can be trusted.

    Each `add_` method takes the results so far, and returns them with the results of its check. It
    trains only what is missing, because `--only` may have kept the checks of an earlier command.

    Attributes:
        methods_by_name: Each baseline as the user gave it, such as "fedavg" or a class.
        request: The number of trials (`tune`), the seeds, and where to run the sweeps.
        simplest_config: The untuned configuration of the first baseline, by convention the
            simplest one.
    """

    benchmark: Benchmark
    methods_by_name: Mapping[str, Any]
    request: Request
    simplest_config: RunConfig

    def describe(self, baselines_plan: Plan) -> str:
        """Say how much these sweeps add to a dry run's cost estimate for the baselines."""
        control_names = [
            control.name
            for control in control_rows.controls(self.simplest_config, baselines_plan.metric)
        ]
        num_trials = self.request.tune
        num_seeds = len(self.request.seeds)
        # The unit of cost is one run with the benchmark's number of rounds. A baseline or a control
        # needs its validation runs, and then one test run per seed.
        is_race = self.request.tuner == "race"
        row_cost = num_trials + num_seeds
        if is_race:
            row_cost += min(race.FINALISTS, num_trials) * race.FURTHER_SEEDS
        baselines_cost = len(baselines_plan.sweep.methods) * row_cost
        controls_cost = len(control_names) * row_cost
        # The simplest and the best method repeat their test runs, each at twice the cost.
        doubled_methods = min(2, len(self.methods_by_name))
        doubled_cost = doubled_methods * 2 * num_seeds
        # Up to `ROWS` methods repeat their trials, without test runs.
        second_search_cost = min(second_search.ROWS, len(self.methods_by_name)) * num_trials
        if is_race:
            second_search_cost = (MARGIN_SEARCHES - 1) * row_cost
        added_cost = controls_cost + doubled_cost + second_search_cost
        return (
            f"the estimate covers the baselines; the controls ({', '.join(control_names)}), the "
            "doubled budget and the second searches add up to "
            f"{100 * added_cost / baselines_cost:.0f} % more rounds"
        )

    def add_controls(self, results: Baselines) -> Baselines:
        """Add a row for each control to `results`, or a note on why it has none."""
        if results.controls:
            return results
        notes = []
        # With this many steps per round, centralized training sees as many samples as all clients
        # of the simplest baseline together.
        centralized_steps = control_rows.equal_steps(results, self.simplest_config)
        for control in control_rows.controls(
            self.simplest_config, results.metric, centralized_steps
        ):
            # FedAvg with label counts is the only control that is also a method of its own.
            if control.method == "fedavg_prior" and control.method in self.methods_by_name:
                continue  # It already has a row as a baseline.
            print(f"control: {control.name}")
            try:
                plan = self._plan_control(control, results)
            except ConfigError as error:
                # The message has the form "cause; remedy".
                cause, _, _remedy = str(error).partition(";")
                notes.append(f"The control {control.name!r} cannot run here ({cause}).")
                continue
            status = running.run(plan)
            if plan.untested:  # `running.run` found no successful trial, and so nothing to test.
                notes.append(f"The control {control.name!r} failed or diverged in every trial.")
            elif status:
                raise _IncompleteError(status)
            else:
                # The results have one row, which is named after the control's method. `row` gives
                # it the control's own name, and `joined` appends it to the table.
                control_results = _collect(plan, self.benchmark, results.command)
                results = results.joined(control.row(control_results))
        return replace(results, notes=notes)

    def _plan_control(self, control: control_rows.Control, results: Baselines) -> Plan:
        """Return a control's sweep; raise ConfigError if it does not suit the benchmark."""
        from fedscale.sweep.tune_runner import load_problems

        # A control trains a `method` with its own starting hyperparameters (`start`), further
        # search `ranges`, and `changes` to the experiment, such as an IID partition.
        benchmark = self.benchmark._without_stored({control.method: control.start})
        benchmark = benchmark._with_ranges(control.method, control.ranges)
        # A method that is not among the baselines is a built-in one, so its name is enough.
        method = self.methods_by_name.get(control.method, control.method)
        request = replace(
            self.request, overrides=control.changes, _baseline_selections=results.selections
        )
        plan = _plan(benchmark, [method], request, stage=control.key)
        # Loading the data checks that the partition and the model accept the control's settings.
        # The check uses the configuration of the tuning trials, which hold out validation data.
        trial_config = TuningPlan.of(plan).base
        load_problems([trial_config], StopHandler(Console()))
        return plan

    def add_doubled_budget(self, results: Baselines) -> Baselines:
        """Add the scores of the simplest and the best method after twice as many rounds."""
        scores_without_controls = results.rows(results.methods).scores
        best_name = baselines.best_method(scores_without_controls, results.mode)
        # The simplest method may also be the best one.
        checked_names = dict.fromkeys([self.simplest_config.method, best_name])
        doubled_scores = dict(results.doubled)  # one score per seed, by method name
        if missing_names := [name for name in checked_names if name not in doubled_scores]:
            rounds = 2 * self.simplest_config.rounds
            print(f"doubling the budget: {' and '.join(missing_names)} with {rounds} rounds")
            # The methods keep the hyperparameters that tuning has just found.
            tuned_benchmark = self.benchmark._without_stored(
                {name: results.tuned(name) for name in missing_names}
            )
            request = replace(self.request, tune=0, tuner="", overrides={"rounds": rounds})
            methods = [self.methods_by_name[name] for name in missing_names]
            plan = _plan(tuned_benchmark, methods, request, stage="doubled")
            if status := running.run(plan):
                raise _IncompleteError(status)
            doubled_scores |= _collect(plan, self.benchmark, results.command).scores
        return replace(results, doubled={name: doubled_scores[name] for name in checked_names})

    def add_margin(self, results: Baselines) -> Baselines:
        """Tune and test the simplest method several times, and add how far its scores differ."""
        if results.repeated_scores:
            return results
        name = self.simplest_config.method
        scores = [results.scores[name]]
        for repeat in range(1, MARGIN_SEARCHES):
            print(f"search {repeat + 1} of {MARGIN_SEARCHES} for the margin: {name}")
            request = replace(
                self.request, _first_repeat=repeat, _baseline_selections=results.selections
            )
            methods = [self.methods_by_name[name]]
            plan = _plan(self.benchmark._without_stored(), methods, request, f"search{repeat + 1}")
            status = running.run(plan)
            if plan.untested:  # Every trial has diverged, which resuming would not change.
                scores.append([None] * len(results.seeds))
            elif status:
                raise _IncompleteError(status)
            else:
                scores.append(_collect(plan, self.benchmark, results.command).scores[name])
        margin = _range_of_means(scores)
        notes = list(results.notes)
        if any(None in by_seed for by_seed in scores):
            notes.append(f"Some searches of {name} led to diverged runs, which the margin omits.")
        return replace(results, repeated_scores=scores, margin=margin, notes=notes)

    def add_second_searches(self, results: Baselines) -> Baselines:
        """Tune up to three methods again, and add their gains to `results`.

        A gain is the amount by which the second search's best validation score beats the first's.
        """
        # These are the simplest method, and the best and the worst of the others.
        checked_names = second_search.checked_methods(results)
        gains = dict(results.second_gains)
        if missing_names := [name for name in checked_names if name not in gains]:
            print(f"searching again with another seed: {', '.join(missing_names)}")
            methods = [self.methods_by_name[name] for name in missing_names]
            plan = _plan(self.benchmark._without_stored(), methods, self.request, stage="second")
            status, new_gains = second_search.run(plan, results)
            if status:
                raise _IncompleteError(status)
            gains |= new_gains
        return replace(results, second_gains={name: gains[name] for name in checked_names})


def _range_of_means(scores: Sequence[Sequence[float | None]]) -> float | None:
    """Return how far the searches' mean scores lie apart; None if fewer than two have one."""
    completed = [[score for score in by_seed if score is not None] for by_seed in scores]
    means = [fmean(by_seed) for by_seed in completed if by_seed]
    return max(means) - min(means) if len(means) > 1 else None


def _check_storable(benchmark: Benchmark, plan: Plan) -> None:
    """Raise ConfigError if the methods' protocols differ, or if the file cannot be written."""
    for run in plan.every:  # These are the configurations of the planned runs.
        # `conditions` returns the settings that define the experiment, which all rows must share.
        if conditions(run) != conditions(plan.base):
            raise ConfigError(
                f"method={run.method}: its protocol differs from that of {plan.base.method}, so "
                "they cannot be stored together; remove one of them"
            )
    try:
        files.check_writable(str(benchmark.file.parent))
    except files.StoreError as error:
        raise ConfigError(
            f"{benchmark.file}: the baselines cannot be stored here ({error}); define the "
            "benchmark in a writable folder"
        ) from None


def _select_methods(methods_by_name: Mapping[str, Any], only: Sequence[str]) -> dict[str, Any]:
    """Return the methods that `only` lists, by name or as FILE.py:CLASS."""
    for selected in only:
        if selected not in (*methods_by_name, *methods_by_name.values()):
            raise ConfigError(
                f"--only {selected:.70}: this method is not one of the baselines "
                f"({', '.join(methods_by_name)}); add it to the benchmark's baselines or to "
                "--methods"
            )
    return {
        name: method for name, method in methods_by_name.items() if name in only or method in only
    }


def _plan(benchmark: Benchmark, methods: Sequence[Any], request: Request, stage: str) -> Plan:
    """Plan one of the benchmark's sweeps. The name of its folder includes `stage`."""
    name = f"{benchmark.name}-{stage}"
    if request.tune:
        name += "-tuned"
    sweep = Sweep(methods, name=name, tune=request.tune, benchmark=benchmark)
    # The results of a benchmark's sweep have the benchmark's name in their `scale` column.
    request = replace(request, scale=benchmark.name, benchmark=benchmark)
    plan = Plan.make(sweep, replace(request, objective=benchmark.objective))
    if benchmark.objective:
        return plan

    # Without an objective, the plan chooses the `metric` by which it ranks runs. This is the task's
    # usual score, such as `accuracy_mean`, unless the sweep has a personalized method. The stages
    # train different methods but must all use one metric, so the usual score is enforced.
    usual_score = plan.base.task.main_measure.mean
    if plan.metric == usual_score:
        return plan
    return Plan.make(sweep, replace(plan.request, objective=usual_score))


def _collect(plan: Plan, benchmark: Benchmark, command: str) -> Baselines:
    """Read the results of a finished sweep."""
    where = {"run_id": list(plan.run_ids)}
    # These DataFrames have one row per run, per round of a run, and per evaluation of a client.
    runs = reading.load(plan.folder, "runs", where)
    rounds = reading.load(plan.folder, "rounds", where)
    clients = reading.load(plan.folder, "clients", where)
    run_rows = {(row["method"], row["seed"]): row for row in runs.to_dict("records")}
    # This Series has the final score of each completed run, by run ID.
    final_scores = finals.final_values(rounds, [plan.metric])[plan.metric]

    scores: dict[str, list[float | None]] = {}
    encoded_runs = []
    for method in plan.sweep.methods:
        for seed in plan.request.seeds:
            run = run_rows[method, seed]
            run_id = run["run_id"]
            run_rounds = rounds[rounds["run_id"] == run_id]
            # A run reports its last round or, with early stopping, its best one. `until_best` keeps
            # one row for each round from 1 up to that round, so their count is the round's number.
            reported_round = len(finals.until_best(run_rounds))
            is_reported = (clients["run_id"] == run_id) & (clients["round"] == reported_round)
            encoded_runs.append(baselines.encode_run(run, run_rounds, clients[is_reported]))
            score = final_scores.get(run_id, math.nan)
            scores.setdefault(method, []).append(_stored_score(score))

    return Baselines(
        command=command,
        version=__version__,
        conditions=conditions(plan.base),
        metric=plan.metric,
        mode=plan.mode,
        trials=plan.request.tune,
        ranges={key: str(axis) for key, axis in benchmark._shared_ranges.items()},
        seeds=list(plan.request.seeds),
        scores=scores,
        doubled={},  # `_Checks.add_doubled_budget` fills this in.
        # A selection describes the search of one method, and the hyperparameters that it chose.
        selections={
            selection.name: asdict(selection)
            for selection in tuning.read(plan.folder)
            if selection.name in scores
        },
        runs=encoded_runs,
    )


def _stored_score(score: float) -> float | None:
    """Round a score to the seven digits of float32. A diverged run's NaN becomes None."""
    if math.isnan(score):
        return None
    return float(f"{score:.7g}")
