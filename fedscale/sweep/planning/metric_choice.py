"""Choose the result column by which a sweep ranks its runs, and check that the runs record it.

Every task has a score, such as the accuracy. Its mean over the clients is a column of the results,
such as "accuracy_mean". By default, tables rank the runs by that column, and tuning and searches
maximize it. There are three exceptions, of which the first that applies is used:

1. With `--objective COLUMN`, tables, tuning and searches all use that column.
2. If the sweep's definition has `metric=COLUMN`, tuning and searches use that column, but tables
   keep the default.
3. If a method is personalized, tables, tuning and searches all use the local score, such as
   "accuracy_own_mean", which is measured on each client's own test data.

The plan's `objective` is the column for tables, and `metric` the column for tuning and searches.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol

from fedscale.config import ConfigError, RunConfig
from fedscale.store.parquet import schemas
from fedscale.sweep.axes import Space
from fedscale.sweep.planning.request import Request
from fedscale.sweep.planning.spec import SweepSpec
from fedscale.tasks import measures
from fedscale.tasks.column_names import SITE_STATISTICS, TARGET_METRICS, target_columns


class _Plan(Protocol):
    """The members of `Plan` on which the choice depends."""

    @property
    def sweep(self) -> SweepSpec:
        """The sweep's definition."""

    @property
    def request(self) -> Request:
        """The options of this invocation."""

    @property
    def base(self) -> RunConfig:
        """The plan's base configuration."""

    @property
    def space(self) -> Space | None:
        """The search space; None for a grid."""

    @property
    def every(self) -> list[RunConfig]:
        """The runs that are still to be trained, with examples in place of a search's trials."""

    @property
    def objective(self) -> str:
        """The result of `choose_objective`."""

    @property
    def metric(self) -> str:
        """The result of `choose_metric`."""


class _Objective(NamedTuple):
    """The two parts of `--objective COLUMN:MODE`, as in "loss:min"."""

    column: str
    mode: str


class MetricChoice:
    """The columns by which a plan's runs are ranked, and whether higher or lower is better.

    The plan caches both columns, so that they stay the same when completed runs leave the plan.
    """

    def __init__(self, plan: _Plan) -> None:
        self._plan = plan
        self._sweep = plan.sweep
        self._request = plan.request

    def choose_objective(self) -> str:
        """Return the result column by which tables rank the runs, or "" for the task's score."""
        if self._request.objective:  # The user has given `--objective`.
            return self._requested_objective.column
        if self._sweep.metric:  # The metric in the sweep's definition does not apply to tables.
            return ""
        if self._ranks_by_local_score():
            score_name = self._plan.every[0].task.main_measure.name  # All runs share it.
            return f"{score_name}_own_mean"
        return ""

    def _ranks_by_local_score(self) -> bool:
        """Return whether a personalized method makes the local score the default objective."""
        runs = self._plan.every
        score_names = {run.task.main_measure.name for run in runs}
        if len(score_names) > 1:  # The runs have different tasks, and thus no common column.
            return False
        if any(run.data.client_splits.local_test for run in runs):
            return False  # With `data.local_test`, the task's score is already local.
        return any(run.personalized for run in runs)

    def choose_metric(self) -> str:
        """Return the result column that tuning and searches optimize.

        It is "" if the user chose none and the runs' tasks have different primary metrics.
        """
        if self._plan.objective:  # The user has given `--objective`, or a method is personalized.
            return self._plan.objective
        if self._sweep.metric:
            return self._sweep.metric
        # `mean` names the column of the score's mean over clients, such as "accuracy_mean".
        columns = {run.task.main_measure.mean for run in self._plan.every}
        have_same_score = len(columns) == 1
        return columns.pop() if have_same_score else ""

    @property
    def mode(self) -> str:
        """Whether the sweep looks for the highest ("max") or lowest ("min") value of its metric."""
        return self._stated_mode or self._implied_mode or "max"

    @property
    def _stated_mode(self) -> str:
        if self._requested_objective.mode:  # The user has given it, as in `--objective loss:min`.
            return self._requested_objective.mode
        # The mode in the sweep's definition belongs to the metric in that definition, so it is
        # ignored if `--objective` has replaced that metric.
        is_sweep_metric_replaced = self._sweep.metric and self._plan.objective
        return "" if is_sweep_metric_replaced else self._sweep.mode

    @property
    def seeks_worst_value(self) -> bool:
        """Whether the user has reversed the metric's own direction, as in "accuracy:min"."""
        return self._implied_mode not in (None, self.mode)

    @cached_property
    def _requested_objective(self) -> _Objective:
        """The column and the mode of `--objective`; each is "" unless the user gave it."""
        from fedscale.report.values.objective import parse

        # `parse` needs the name of the task's score to expand "accuracy" to "accuracy_mean".
        score_name = self._plan.base.task.main_measure.name
        return _Objective(*parse(self._request.objective, score_name))

    @cached_property
    def two_objectives(self) -> dict[str, str]:
        """The mode of each column if the sweep has two objectives, and otherwise {}."""
        from fedscale.report.values import objective

        if not self._request._has_two_objectives:
            return {}
        _, text = objective.split(self._request.objective)
        column, mode = objective.parse(text, self._plan.base.task.main_measure.name)
        objective.check_distinct([self._plan.metric, column])
        runs = self._plan.every
        if not all(run.total_steps for run in runs):
            raise ConfigError(
                f"objective={self._request.objective}: a Pareto front compares trained runs; set "
                "rounds to at least 1, or give one objective"
            )
        self._check_recorded(column, f"objective={column!r}", objective.TOTALS)
        components = [component for run in runs for component in run.parts]
        direction = mode or objective.cost_mode(column) or measures.direction(column, components)
        if not direction:
            raise ConfigError(
                f"objective={column!r}: its direction is unknown; write {column}:min or :max"
            )
        return {self._plan.metric: self.mode, column: direction}

    @cached_property
    def _implied_mode(self) -> str | None:
        """The mode that the metric itself implies, such as "max" for the accuracy.

        The value is None if that mode is unknown or differs between runs.
        """
        uses_task_score = not (self._plan.objective or self._sweep.metric)
        if uses_task_score:
            return "max"  # Every task's score is higher for better models.
        # The method SSD-FL can run without training rounds (`total_steps` is 0), in order to only
        # cluster its clients. Its column "score" then holds a convergence bound, to be minimized.
        if self._plan.metric == "score" and not any(run.total_steps for run in self._plan.every):
            return "min"
        # `measures.direction` returns a column's mode, or None if it is unknown. It needs a run's
        # components, because a custom metric declares its own mode.
        component_sets = dict.fromkeys(run.parts for run in self._plan.every)
        modes = {measures.direction(self._plan.metric, components) for components in component_sets}
        return modes.pop() if len(modes) == 1 else None

    def check(self) -> None:
        """Raise ConfigError unless every run records the metric by which the sweep ranks runs."""
        have_different_scores = not self._plan.metric  # `metric` is empty only if the tasks differ.
        if have_different_scores and (self._plan.space or self._request.tune):
            tasks = dict.fromkeys(run.task.as_setting for run in self._plan.every)
            task_settings = " and ".join(tasks)
            raise ConfigError(
                f"{task_settings}: a search cannot compare different tasks, because their metrics "
                "differ; run a separate sweep for each task"
            )
        if self._plan.metric:
            self._check_recorded(self._plan.metric, self._metric_setting)
            self._check_direction()

    def _check_direction(self) -> None:
        """Raise ConfigError if the metric ranks runs, but it is unknown which values are better."""
        ranks_runs = self._plan.objective or self._plan.space or self._request.tune
        if ranks_runs and not (self._stated_mode or self._implied_mode):
            metric = self._plan.metric
            remedy = f"write {metric}:min or {metric}:max"
            if not self._request.objective:
                remedy = "add mode='min' or mode='max'"
            raise ConfigError(
                f"{self._metric_setting}: it is unknown whether higher or lower values are better; "
                f"{remedy}"
            )

    def _check_recorded(self, column: str, setting: str, derived: Sequence[str] = ()) -> None:
        """Raise ConfigError unless every run records `column`, or it is a `derived` one."""
        runs = self._plan.every
        optional_columns = [*_optional_columns(runs), *derived]
        # Most runs record the same columns, so each distinct kind of run is checked only once.
        for sources in dict.fromkeys(map(_column_sources, runs)):
            allowed = _recorded_columns(sources, optional_columns)
            if column not in allowed:
                raise ConfigError(
                    f"{setting}: the runs do not record this metric; choose from "
                    f"{', '.join(allowed)}, or list a value that you log in your class's `columns`"
                )

    def notes(self) -> Iterator[str]:
        """Yield the notes that the user should see about the metric that ranks the runs."""
        if self.two_objectives:
            goals = [f"{mode}imize {column}" for column, mode in self.two_objectives.items()]
            yield f"two objectives: {' and '.join(goals)}"
        score_column = self._plan.base.task.main_measure.mean
        # Without `--objective`, only a personalized method gives the plan an objective.
        uses_local_score = self._plan.objective and not self._request.objective
        if uses_local_score:
            yield (
                f"a method is personalized, so runs are tuned and ranked by their local score, "
                f"{self._plan.objective}; for the global one, add --objective {score_column} "
                f"(in Python: objective={score_column!r})"
            )
        # `--until` adds seeds until the table's results are conclusive. The table ranks by the
        # objective or the task's score, even if the sweep defines another metric.
        differs_from_table = self._plan.metric not in ("", self._plan.objective, score_column)
        if self._request.until is not None and differs_from_table:
            yield (
                f"--until adds seeds according to the table's score, {score_column}, "
                f"not {self._plan.metric}"
            )

    @property
    def _metric_setting(self) -> str:
        """The metric with the argument that chose it, for messages, as in `objective='loss'`."""
        argument = "objective" if self._request.objective else "metric"
        return f"{argument}={self._plan.metric!r}"


def _optional_columns(runs: list[RunConfig]) -> list[str]:
    """Return the columns that exist only with local test sets or with the dataset's own clients."""
    if any(run.data.client_splits.local_test for run in runs):
        return ["accuracy_worst_tenth", "accuracy_unseen"]
    if any(run.data._keeps_natural_clients for run in runs):
        return ["accuracy_own_weighted"]
    return []


class _ColumnSources(NamedTuple):
    """What determines the result columns of a run."""

    table: str
    """The name of the result table that has the run's metrics."""
    custom_columns: tuple[str, ...]
    """The columns that the run's components declare."""
    measure_names: str
    """The names of the task's metrics, joined by spaces. The first is its score."""
    breakdowns: tuple[str, ...]
    """The columns of the metrics by target and by site."""


def _column_sources(run: RunConfig) -> _ColumnSources:
    # A run without rounds only clusters its clients.
    table = "rounds" if run.total_steps else "clusters"
    custom_columns = tuple(name for component in run.parts for name in component.columns)
    return _ColumnSources(table, custom_columns, run.task.measures, _breakdowns(run))


def _breakdowns(run: RunConfig) -> tuple[str, ...]:
    by_target = []
    if run.task.target_type == "continuous" and (metadata := run.data.dataset_metadata):
        for metric in TARGET_METRICS:
            by_target += target_columns(metric, metadata.preprocessing)
    splits = run.data.client_splits
    has_sites = run.data._keeps_natural_clients and (run.data.validation or not splits.test_client)
    if not (has_sites or splits.local_test):
        return tuple(by_target)
    metrics = [*run.task.measures.split(), "loss", *by_target]
    if run.metric:
        metrics += run.metric.columns
    if run.attack and run.attack._poisons_samples:
        metrics.append(measures.ATTACK_SUCCESS_RATE)
    by_site = [f"{metric}_{statistic}" for metric in metrics for statistic in SITE_STATISTICS]
    return (*by_target, *by_site)


def _recorded_columns(sources: _ColumnSources, optional_columns: list[str]) -> list[str]:
    """Return the numeric result columns of a run, any of which can rank it."""
    score, *other_measures = sources.measure_names.split()
    built_in = [*_numeric_columns(sources.table), *optional_columns]
    # These names call every task's score "accuracy". If the score is "r2", for example, the run
    # records "r2_mean" instead of "accuracy_mean".
    renamed = [name.replace("accuracy", score) for name in built_in]
    columns = [*renamed, *other_measures, *sources.custom_columns, *sources.breakdowns]
    return list(dict.fromkeys(columns))


def _numeric_columns(table: str) -> list[str]:
    return [
        column.name for column in schemas.SCHEMAS[table] if str(column.type) in ("double", "int64")
    ]
