"""Summarize results over seeds, given the DataFrames that `fedscale.load` returns.

The table `rounds` has one row per run and round, and the table `runs` has one row per run. Their
dotted columns, such as `local.lr`, hold the settings, which the code also calls keys. A reference
is a baseline run that the sweep declares for comparison. Only references have a non-empty `label`.
A run's score is the primary metric of its task, such as accuracy.

The main function is `sweep_table`, which works in three steps:

1. `summarize_runs` reduces each run to its final metrics.
2. `compared_runs` adds each run's difference from the baseline.
3. `_statistics` averages over the seeds.

The functions before `sweep_table` choose the table's columns and compute each run's final metrics.
The last part of the file has helpers for other reports, which select rounds, name runs and format
values.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.records.files import StoreError
from fedscale.records.schemas import SCHEMAS, STATUSES
from fedscale.report import _experiment, _finals, _objective, _subsets, legends, scores
from fedscale.report.differences import (
    TOP_LEVEL_KEYS,
    count_comparisons,
    describe_baseline,
    differences,
    half_width,
    unpaired,
)
from fedscale.report.sequential import WORST_CLIENT, verdicts_by_run
from fedscale.tasks.measures import Measure


class InvalidResultsError(StoreError, ValueError):
    """The results are inconsistent, or lack a requested column."""


_NOTHING_TO_DRAW = (
    "no run has completed, so there is nothing to draw; see the columns `status` and `reason` of "
    "the runs table"
)
HASH = re.compile("[0-9a-f]{64}")
"""A SHA-256 digest, such as that of a custom component's code."""
COSTS = ("merge_seconds", "bytes_sent")
"""The columns with the time of aggregation and the communication volume."""
_RESERVED = (
    "name",
    "reference",
    "measure",
    "score",
    "verdict",
    "half_width",
    "completed",
    "stored",
)
"""The columns that the summary uses internally, whose names an additional metric cannot take."""
TO_TARGET = ("target.rounds", "target.bytes", "target.reached")
"""The columns that a target score adds: the rounds and bytes needed, and the successful runs."""


class _Options(NamedTuple):
    """The arguments of `summary_options`."""

    last: int = 1
    target: float | None = None


_DEFAULT_OPTIONS = _Options()
_options = ContextVar("summary", default=_DEFAULT_OPTIONS)
"""The options of the enclosing `summary_options` block. Functions below read them with `get`."""


@contextmanager
def summary_options(last: int = 1, target: float | None = None) -> Iterator[None]:
    """Set how summary tables that are built inside the `with` block score each run.

    Args:
        last: Average the metrics of each run's last evaluations, or of all if it has fewer.
        target: A score in displayed units, such as 80 for 80 % accuracy. It adds the columns
            `target.rounds` and `target.bytes`: the mean costs up to the first evaluation that
            reaches it, over the `target.reached` completed runs that have one.

    Raises:
        ConfigError: A value is invalid.
    """
    if not isinstance(last, int | np.integer) or last < 1:
        raise ConfigError(
            f"last={last}: the number of final evaluations to average must be an integer of at "
            "least 1; for example, 3 averages the last three evaluations of each run"
        )
    if target is not None and not np.isfinite(target):
        raise ConfigError(
            f"target={target}: the target must be a finite score, such as 80 for 80 % accuracy"
        )
    token = _options.set(_Options(last, target))
    try:
        yield
    finally:
        _options.reset(token)


def columns(tasks: Sequence[Measure]) -> list[str]:
    """Return the names of the summary table's metric, cost and run count columns.

    `tasks` lists the runs' primary metrics, such as accuracy.
    """
    score_names = [primary_metric.name for primary_metric in tasks]
    return [
        "runs",  # the number of completed runs
        *_with_std(score_names),
        "difference",  # from the baseline's score
        "difference_ci",  # the half-width of its confidence interval
        # An "own" score evaluates each client on its own data distribution.
        *_with_std(f"{name}_own" for name in score_names),
        # In prompt tuning, these measure how the prompts differ between and within clients.
        *_with_std(["consensus_error", "prompt_spread"]),
        *COSTS,
        # Each other status, such as "failed", has a column that counts its runs.
        *(status for status in STATUSES if status != "completed"),
    ]


def _with_std(names: Iterable[str]) -> list[str]:
    """Return each column's name, followed by that of its standard deviation."""
    return [column for name in names for column in (name, f"{name}_std")]


def _metrics_among(names: list[str]) -> list[str]:
    """Return the columns among `names` that have a standard deviation, which are the metrics.

    For example, ["runs", "accuracy", "accuracy_std"] gives ["accuracy"].
    """
    return [name for name in names if f"{name}_std" in names]


def _standard_names() -> set[str]:
    """Return the names without a dot that belong to a standard column or to a setting."""
    # `SCHEMAS` lists the standard columns of the stored tables, and `RunConfig` has the settings.
    names = {*SCHEMAS["rounds"].names, *SCHEMAS["runs"].names, *RunConfig.model_fields}
    # The keys of `BASES` are the fields of `RunConfig` that hold a component, such as `privacy`. A
    # component is stored in dotted columns such as `privacy.name`, so its bare name remains free.
    component_fields = BASES.keys()
    return names - component_fields


def extra_metrics(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the additional, non-standard metric columns in per-round results.

    Metric components, tasks and custom components can record such columns.
    """
    # A column is an additional metric if it is neither standard, a setting, nor a primary metric.
    known = _standard_names()
    # Each primary metric has several columns, such as `accuracy_mean` and `accuracy_min`.
    primary = {
        name for score in scores.primary_metrics(rounds) for name in scores.columns_of(score)
    }
    return [
        name
        for name in rounds.columns
        if "." not in name
        and name not in known
        and name not in primary
        and rounds[name].dtype != bool  # A Boolean column marks stored baselines, and is no metric.
    ]


def summary_column(name: str, rounds: pd.DataFrame) -> str:
    """Return the name of the summary table's column for the additional metric `name`.

    This is `name` itself, or `<name>_metric` if the table already uses that name.
    """
    reserved = {
        *_RESERVED,
        *columns(scores.primary_metrics(rounds)),
        *(f"{metric}_std" for metric in extra_metrics(rounds)),
    }
    return f"{name}_metric" if name in reserved else name


def _identifying_keys(runs: pd.DataFrame, key: str | Sequence[str]) -> list[str]:
    """Return the settings that the summary shows, so that no row mixes different configurations.

    They come from four sources, each of which has its function below:

    1. The caller has requested them as `key`.
    2. They differ between runs of one method, as a swept learning rate does.
    3. They are experimental conditions that differ between methods, such as the dataset.
    4. The evaluation interval `eval_every` is shown if it affects the reported values.
    """
    requested = _checked_keys(runs, key)
    swept = varying_keys(runs)
    keys = list(dict.fromkeys([*requested, *swept]))
    keys += _differing_conditions(runs, keys)
    if _needs_evaluation_interval(runs, keys):
        keys.append("eval_every")
    return keys


def _checked_keys(records: pd.DataFrame, key: str | Sequence[str]) -> list[str]:
    """Return one or several keys as a list, after checking that `records` has these columns."""
    keys = [key] if isinstance(key, str) else list(key)
    for name in keys:
        if name not in records.columns:
            last_word = name.split(".")[-1]
            similar = [column for column in records.columns if column.split(".")[-1] == last_word]
            did_you_mean = f"; did you mean {similar[0]}?" if similar else ""
            raise InvalidResultsError(
                f"key={name!r}: there is no such column in the results; use the full name of a "
                f"setting, such as local.lr{did_you_mean}"
            )
    return keys


def varying_keys(records: pd.DataFrame) -> list[str]:
    """Infer from a sweep's results which settings were swept, and return their names.

    A setting counts if it differs between runs of the same method and scenario (`case`). Seeds and
    worker counts never count. A setting that some runs merely lack counts only if nothing else
    distinguishes those runs. A custom component's code hash counts if the code changed.

    Args:
        records: Any table that `fedscale.load` returns.
    """
    runs = records.drop_duplicates("run_id")
    # `TOP_LEVEL_KEYS` are the settings without a dot, such as `rounds`.
    keys = [name for name in runs.columns if "." in name or name in TOP_LEVEL_KEYS]
    group_columns = [name for name in ("label", "method", "case") if name in runs.columns]
    varying = _keys_with_several_values(runs, keys, group_columns)
    varying += _keys_that_some_runs_lack(runs, keys, group_columns, found=varying)
    return ["case", *varying] if _named_cases(records) else varying


def _keys_with_several_values(
    runs: pd.DataFrame, keys: list[str], group_columns: list[str]
) -> list[str]:
    """Return the `keys` that have several values within a group of runs, such as one method's.

    For example, `local.lr` counts if FedAvg has runs with 0.1 and 0.01. It does not count if FedAvg
    always has 0.1 and SCAFFOLD always has 0.01.
    """
    value_counts = runs.groupby(group_columns, dropna=False)[keys].nunique()
    # A column such as `merge.code` holds the hash of a custom component's code.
    code_keys = [name for name in keys if name.endswith(".code")]
    varying = [name for name in keys if (value_counts[name] > 1).any() and name not in code_keys]
    return varying + [name for name in code_keys if _code_varies(runs, name)]


def _keys_that_some_runs_lack(
    runs: pd.DataFrame, keys: list[str], group_columns: list[str], found: list[str]
) -> list[str]:
    """Return further `keys` that are needed to tell all runs apart, besides those already `found`.

    For example, a method may have runs with `privacy.epsilon=1` and runs without privacy. That
    setting has only one value, so `_keys_with_several_values` overlooks it.
    """
    identifying = [*group_columns, "seed", *found]
    added: list[str] = []
    for name in keys:
        distinct_runs = _count_combinations(runs, [*identifying, *added])
        if distinct_runs == len(runs):
            break
        if _count_combinations(runs, [*identifying, *added, name]) > distinct_runs:
            added.append(name)
    return added


def _count_combinations(runs: pd.DataFrame, names: list[str]) -> int:
    """Return how many distinct combinations of values the columns `names` have."""
    if not names:
        return 1
    return len(runs[names].drop_duplicates())


def _named_cases(records: pd.DataFrame) -> bool:
    """Return whether any run belongs to a case, which is a named scenario of the sweep."""
    return "case" in records.columns and bool((records["case"].fillna("") != "").any())


def _code_varies(runs: pd.DataFrame, code_key: str) -> bool:
    """Return whether one component has several hashes in a column such as `merge.code`."""
    prefix = code_key.removesuffix(".code")
    # This column says which component a run uses.
    name_key = "data.partition" if prefix == "data" else f"{prefix}.name"
    return bool((runs.groupby(name_key)[code_key].nunique() > 1).any())


def _differing_conditions(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the data, round count and precision settings that a table must show besides `keys`.

    `varying_keys` compares only runs of the same method, whereas this function compares different
    methods. For example, it finds `data.name` if one sweep has written FedAvg on MNIST to a folder,
    and another sweep has added SCAFFOLD on CIFAR-10.
    """
    swept = runs[runs["label"] == ""]  # without references
    # Cases differ by design, so a setting counts only if it varies within a case.
    case_keys = ["case"] if "case" in keys else []
    differing = _differing_data_keys(swept, case_keys, shown=keys)
    for name in ("rounds", "precision"):
        if name in runs.columns and _varies_within(swept, case_keys, name):
            differing.append(name)
    return [name for name in differing if name not in keys]


def _differing_data_keys(
    runs: pd.DataFrame, case_keys: list[str], shown: Sequence[str]
) -> list[str]:
    """Return enough data settings to tell apart the runs that have different data.

    Data settings often change together, such as a dataset's name and its hash. Only the first of
    them is returned, and settings that the table already has in `shown` come first.
    """
    data_keys = [
        name
        for name in runs.columns
        if name.startswith("data.") and not name.endswith((".code", ".eval_size"))
    ]

    def priority(name: str) -> tuple[bool, bool, bool]:
        """Return a sort key that prefers the settings with these properties, in this order."""
        is_shown = name in shown
        is_in_all_runs = not runs[name].isna().any()
        is_dataset_name = name == "data.name"
        return not is_shown, not is_in_all_runs, not is_dataset_name  # False sorts before True.

    differing: list[str] = []
    for name in sorted(data_keys, key=priority):
        if _varies_within(runs, [*case_keys, *differing], name):
            differing.append(name)
    return differing


def _varies_within(runs: pd.DataFrame, fixed: list[str], name: str) -> bool:
    """Return whether some runs agree in all columns `fixed`, but differ in the column `name`."""
    return _count_combinations(runs, [*fixed, name]) > _count_combinations(runs, fixed)


def _needs_evaluation_interval(runs: pd.DataFrame, keys: list[str]) -> bool:
    """Return whether the setting `eval_every` must be added to the table's `keys`.

    By default, the table reports a single final evaluation, and the interval is not shown. It
    matters if `summary_options` averages several evaluations, or looks for the first one that
    reaches a target. Runs with different intervals must then not share a row.
    """
    has_default_options = _options.get() == _DEFAULT_OPTIONS
    if has_default_options or "eval_every" not in runs or "eval_every" in keys:
        return False
    row_columns = list(dict.fromkeys(["label", "method", *keys]))
    intervals_per_row = runs.groupby(row_columns, dropna=False)["eval_every"].nunique()
    return bool(intervals_per_row.max() > 1)


def setting_keys(keys: Sequence[str]) -> list[str]:
    """Return the names of the swept settings, excluding "method"."""
    return [name for name in keys if name != "method"]


def select_rows(records: pd.DataFrame, where: Mapping[str, Any]) -> pd.DataFrame:
    """Return the result rows whose settings have the values given in `where`.

    A run that lacks one of the settings, such as a server run without a topology, is not excluded.

    Args:
        records: Any table that `fedscale.load` returns.
        where: Key → value or tuple of values.
    """
    for key, value in where.items():
        values = value if isinstance(value, tuple) else (value,)
        records = records[records[key].isin(values) | records[key].isna()]
    return records


def group_by_settings(
    records: pd.DataFrame, keys: Sequence[str]
) -> Iterator[tuple[tuple[Any, ...], pd.DataFrame]]:
    """Group result rows by the settings `keys`, and yield (values, rows) in sorted order.

    Runs that lack a setting appear in the group of each of its values. For example, a server
    baseline appears in the group of every topology.
    """
    combinations = records[list(keys)].drop_duplicates().sort_values(list(keys))
    for values in combinations.itertuples(index=False, name=None):
        where = dict(zip(keys, values, strict=True))
        if _needs_own_group(where, combinations):
            yield values, select_rows(records, where)


def _needs_own_group(combination: Mapping[str, Any], combinations: pd.DataFrame) -> bool:
    """Return whether `combination` is the only row of `combinations` that has its known values.

    Suppose that the topologies are "ring", "grid" and NaN, where NaN belongs to runs with a server.
    "ring" matches only itself and gets a group, and so does "grid". NaN has no known value, so it
    matches all three rows and gets no group. `select_rows` adds its runs to the other two groups.
    """
    known = {key: value for key, value in combination.items() if pd.notna(value)}
    is_match = (combinations[list(known)] == pd.Series(known)).all(axis=1)
    return bool(is_match.sum() == 1)


def final_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row of metrics per completed run, from its last or best evaluated round.

    Two columns are averaged over the whole run instead: the aggregation time `merge_seconds` (per
    round) and `bytes_sent` (per active client and round).

    Raises:
        ValueError: A completed run has no evaluated round.
    """
    done = rounds[rounds["status"] == "completed"]
    evaluated = done[scores.round_scores(done).notna()]  # Other rounds have NaN as their score.
    if missing := set(done["run_id"]) - set(evaluated["run_id"]):
        raise InvalidResultsError(
            "these runs are marked as completed but never evaluated: "
            f"{', '.join(sorted(missing))}; rerun with --fresh"
        )
    # Under early stopping, `until_best` drops the rounds after each run's best one.
    last = _finals.until_best(evaluated).groupby("run_id", sort=False).tail(1)
    costs = _finals.final_values(done, COSTS)  # These are means over all rounds, by run ID.
    return last.drop(columns=[*COSTS]).join(costs, on="run_id").reset_index(drop=True)


def summarize_runs(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row per completed run, with metrics averaged over its last evaluations.

    `summary_options` sets how many evaluations count; the default is one. The privacy budget
    spent and the simulated time are running totals, so they always keep their final values.
    """
    finals = final_rounds(rounds)
    if finals.empty:
        return finals
    # Replace the metrics of the last evaluation by their means over the last evaluations.
    names = _metric_columns(rounds)
    values = _finals.final_values(rounds, names, last=_options.get().last)
    return finals.drop(columns=names).join(values, on="run_id")


def _metric_columns(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the columns of `rounds` that hold metrics."""
    names = [name for score in scores.primary_metrics(rounds) for name in scores.columns_of(score)]
    # Leave out the columns that describe the run. For example, the column "precision" holds the
    # floating-point precision, even if the task's score has the same name.
    names = [name for name in names if name not in SCHEMAS["runs"].names]
    names += ["consensus_error", "prompt_spread", *extra_metrics(rounds)]
    # The objective is a column that the user has chosen to rank the runs in place of their score.
    # It is None if there is no such choice.
    if objective := _objective.current(rounds):
        names.append(objective.column)
    return [name for name in dict.fromkeys(names) if name in rounds]


def _costs_to_target(rounds: pd.DataFrame, target: float) -> pd.DataFrame:
    """Return the rounds and bytes that each completed run needed to reach `target`, by run ID.

    Runs that never reach it are omitted.
    """
    done = rounds[rounds["status"] == "completed"].sort_values("round", kind="stable")
    # `factor` converts a stored score to displayed units, such as 0.8 to 80 %.
    thresholds = {score.name: target / score.factor for score in scores.primary_metrics(done)}
    # `metric_names` gives the name of each row's score, which can differ between tasks.
    margin = scores.round_scores(done) - scores.metric_names(done).map(thresholds)
    cost_columns: dict[str, pd.Series | int] = {
        "target.rounds": done["round"],
        "target.bytes": _finals.running_total(done, "bytes_sent"),
        "target.reached": 1,  # `_statistics` counts the runs that have this value.
    }
    costs = done[["run_id"]].assign(**cost_columns)
    reached = costs[margin >= -1e-7]  # Scores may have been rounded to float32.
    first_reached = reached.drop_duplicates("run_id")  # The rows are sorted by round.
    return first_reached.set_index("run_id")


def sweep_table(
    rounds: pd.DataFrame,
    key: str | Sequence[str] = (),
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    until: float | None = None,
) -> pd.DataFrame:
    """Summarize a sweep over seeds, with one row per configuration or baseline (reference).

    Runs with different settings are never averaged: every setting that varies becomes a column.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The swept setting or settings; by default, all that vary.
        runs: `fedscale.load(folder, "runs")`, to also count runs that ended before storing a round.
        order: Values of the first key in display order; sorted by default.
        until: The `--until` precision in points; adds sequential intervals and a `verdict` column.

    Returns:
        A table with `name` (method or reference label), `reference`, the keys (null where they do
        not apply) and `runs` (completed seeds). The primary metric (such as `accuracy`), its local
        version (`accuracy_own`), `consensus_error`, `prompt_spread` and any extra metrics have
        their final mean and, in `*_std`, their sample standard deviation. `difference` is the
        paired difference from the baseline named in `attrs["compared"]`. `difference_ci` is the
        half-width of its t-interval, null with fewer than 3 seeds or identical differences. The
        intervals hold simultaneously with 95 % confidence, over `attrs["comparisons"]` comparisons.
        `merge_seconds` is per round and summed over workers, `bytes_sent` is per client and round,
        and one column per status counts the runs that did not complete. If the sweep has an
        objective, it is in `objective.value`, and determines the baseline and `difference`.

    Raises:
        ValueError: A key is unknown, or a completed run was never evaluated.
    """
    # `by_run` has one row per run, and `keys` names the settings that vary.
    by_run, keys = compared_runs(rounds, key, runs)
    config_keys = setting_keys(keys)  # These are the same keys without "method".
    objective = _objective.current(rounds)  # It is None if the runs are ranked by their score.
    all_runs = rounds if runs is None else runs
    primary_metrics = scores.primary_metrics(all_runs)
    if until is not None:
        # Add the columns `verdict`, such as "better", and `half_width`, from the sequential test.
        # `until` is in percentage points, whereas the scores are fractions.
        by_run = by_run.join(verdicts_by_run(by_run, config_keys, within=until / 100))
    # The more comparisons the table makes, the wider each interval must be for all to hold at once.
    num_comparisons = count_comparisons(by_run, config_keys)

    standard_columns = columns(primary_metrics)
    standard_metrics = _metrics_among(standard_columns)
    extra = [summary_column(name, rounds) for name in extra_metrics(rounds)]
    # `_objective.VALUE` is the name of the column that holds the objective.
    added_metrics = [*extra, _objective.VALUE] if objective else extra
    table = _statistics(by_run, keys, [*standard_metrics, *added_metrics], num_comparisons)
    if objective:
        # `compared_runs` has negated an objective that is minimized, for which `sign` is −1. The
        # table shows the original direction, so a loss of 0.3 against 0.5 has the difference −0.2.
        table["difference"] *= objective.sign
    table = _sort_rows(table, keys, order)
    optional = [name for name in ("verdict", *TO_TARGET) if name in table]
    shown = ["name", "reference", *keys, *standard_columns, *_with_std(added_metrics), *optional]
    table = table[shown].reset_index(drop=True)

    options = _options.get()
    # The code that prints or exports the table reads these attributes, mostly for the caption.
    table.attrs |= {
        "scores": [score.name for score in primary_metrics],
        "noted": extra,  # the columns of the additional metrics
        # This names the baseline of the differences, such as "the best method".
        "compared": describe_baseline(by_run, config_keys),
        "comparisons": num_comparisons,
        "ranked_by": objective,
        "unpaired": unpaired(by_run, config_keys),  # methods that share no seed with the baseline
        "last": options.last,
        "target": options.target,
        "split": scores.split_name(rounds),  # such as "test" or "validation"
        "sample": scores.client_sample_note(rounds),  # a note if only some clients were evaluated
        "round": _finals.reported_round(rounds, options.last),  # such as "final evaluation"
        "subset": _subsets.caption(all_runs),  # a note if only a part of the dataset was used
        "experiment": _experiment.phrases(all_runs),  # such as ["model mlp", "ring graph"]
    }
    return table


def _sort_rows(table: pd.DataFrame, keys: Sequence[str], order: Sequence[Any]) -> pd.DataFrame:
    """Sort by method and settings, with references last and the first key's values in `order`."""
    position = {value: index for index, value in enumerate(order)}

    def rank(column: pd.Series) -> pd.Series:
        """Return the values by which a column is sorted; values that `order` lacks come last."""
        if position and keys and column.name == keys[0]:
            return column.map(lambda value: position.get(value, len(position)))
        return column

    return table.sort_values(["reference", "name", *keys], kind="stable", key=rank)


def compared_runs(
    rounds: pd.DataFrame, key: str | Sequence[str] = (), runs: pd.DataFrame | None = None
) -> tuple[pd.DataFrame, list[str]]:
    """Return a table with one row per run, and the names of the settings that vary.

    Each row has the final metrics and the difference from the baseline run with the same seed.
    `score` and `difference` are higher for better runs, even if the objective is minimized.

    The arguments are those of `sweep_table`.
    """
    distinct_runs = (rounds if runs is None else runs).drop_duplicates("run_id")
    keys = _identifying_keys(distinct_runs, key)
    options = _options.get()
    extra = {name: summary_column(name, rounds) for name in extra_metrics(rounds)}
    finals = summarize_runs(rounds)
    by_run = _final_metrics(distinct_runs, finals, keys, extra)
    if objective := _objective.current(rounds):
        by_run = _with_objective_as_score(by_run, finals, objective)
    if options.target is not None:
        by_run = by_run.join(_costs_to_target(rounds, options.target), on="run_id")
    by_run["difference"] = differences(by_run, setting_keys(keys))
    return by_run, keys


def _with_objective_as_score(
    by_run: pd.DataFrame, finals: pd.DataFrame, objective: Any
) -> pd.DataFrame:
    """Return `by_run` with the objective's final values, which also replace the runs' scores.

    Comparisons assume that a higher score is better, so an objective that is minimized is negated.
    For example, a run with a loss of 0.3 gets 0.3 in `_objective.VALUE` and the score −0.3.
    """
    values = finals.set_index("run_id").reindex(columns=[objective.column]).astype(float)
    joined = by_run.join(values.set_axis([_objective.VALUE], axis=1), on="run_id")
    signed_values = objective.sign * joined[_objective.VALUE]  # `sign` is −1 or 1.
    joined["score"] = signed_values
    # The test of `--until` also reads the score of each run's worst client. An objective has only
    # one value per run, so that value serves for both.
    joined[WORST_CLIENT] = signed_values
    return joined


def _final_metrics(
    runs: pd.DataFrame, finals: pd.DataFrame, keys: Sequence[str], extra: Mapping[str, str]
) -> pd.DataFrame:
    """Return one row per run with its display name, settings, status and final metrics.

    `finals` comes from `summarize_runs`, and `extra` maps each additional metric to its column in
    the summary.
    """
    # The summary drops the suffix of the means over clients: accuracy_mean becomes accuracy.
    summary_names = {
        column: column.removesuffix("_mean")
        for score in scores.primary_metrics(runs)
        for column in (score.mean, f"{score.name}_own_mean")
    }
    finals = finals.set_index("run_id")
    metric_columns = [*summary_names, "consensus_error", "prompt_spread", *extra, *COSTS]
    values = finals.reindex(columns=metric_columns).rename(columns={**summary_names, **extra})
    values["score"] = scores.round_scores(finals)  # This is the mean over the clients.
    # The sequential test of `--until` needs the number N of test samples, which is not stored. A
    # single client's accuracy is a multiple of 1/N, so the test infers N from the worst client's.
    values[WORST_CLIENT] = scores.round_scores(finals, "min")

    run_columns = dict.fromkeys(["run_id", "label", "method", "status", "seed", *keys])
    by_run = runs[list(run_columns)].join(values, on="run_id")
    by_run["measure"] = scores.metric_names(runs)  # the name of the score, such as "accuracy"
    by_run["reference"] = by_run["label"] != ""
    by_run["name"] = run_names(by_run)
    _clear_fixed_settings_of_references(by_run, keys)
    for status in STATUSES:  # `_statistics` sums these columns to count the runs.
        by_run[status] = by_run["status"] == status
    return by_run


def _clear_fixed_settings_of_references(by_run: pd.DataFrame, keys: Sequence[str]) -> None:
    """Replace by NaN, in place, each setting that has the same value in all runs of a reference.

    A missing setting matches every value. For example, a reference with one learning rate then
    serves as the baseline at every learning rate of the sweep.
    """
    for name, reference_runs in by_run[by_run["reference"]].groupby("name"):
        for column in keys:
            if reference_runs[column].nunique(dropna=False) == 1:
                # `where` keeps the values of the other runs, and gives this reference's runs NaN.
                is_other_run = by_run["name"] != name
                by_run[column] = by_run[column].where(is_other_run)


def _statistics(
    by_run: pd.DataFrame, keys: Sequence[str], measures: list[str], num_comparisons: int
) -> pd.DataFrame:
    """Return each configuration's means, standard deviations and confidence interval.

    `by_run` comes from `compared_runs`, and `measures` names its metric columns.
    """
    grouped = by_run.groupby(["reference", "name", *keys], dropna=False)
    table = grouped[[*measures, *COSTS, "difference"]].mean()
    spread = grouped[measures].std(ddof=1)
    # pandas calls `half_width(differences, num_comparisons)`, which computes a t-interval.
    table["difference_ci"] = grouped["difference"].agg(half_width, num_comparisons).astype(float)
    if "target.reached" in by_run:
        # A run that misses the target has NaN in these columns, which `mean` and `count` skip.
        table[[*TO_TARGET]] = grouped[[*TO_TARGET]].mean()
        table["target.reached"] = grouped["target.reached"].count()
    if "verdict" in by_run:  # With `until`, sequential intervals replace the t-intervals.
        # All runs of a configuration have the same verdict and half-width.
        table["verdict"] = grouped["verdict"].first()
        widths = grouped["half_width"].first()
        table["difference_ci"] = widths.where((widths > 0) & (widths < np.inf))
    for name in measures:
        table[f"{name}_std"] = spread[name]
    status_counts = grouped[list(STATUSES)].sum()
    return table.join(status_counts).rename(columns={"completed": "runs"}).reset_index()


def completed_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the evaluated rounds of completed runs. Raise ValueError if there are none."""
    done = rounds[(rounds["status"] == "completed") & scores.round_scores(rounds).notna()]
    if done.empty:
        raise ValueError(_NOTHING_TO_DRAW)
    return done


def finished_rounds(rounds: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the per-round results of all runs that completed, diverged or failed.

    A run that ended before storing a round gets an empty row, because omitting it would favour
    methods that diverge.
    """
    empty_runs = runs[~runs["run_id"].isin(rounds["run_id"])]
    combined = pd.concat([rounds, empty_runs.reindex(columns=rounds.columns)], ignore_index=True)
    return combined[combined["status"].isin(["completed", "diverged", "failed"])]


def run_names(runs: pd.DataFrame) -> pd.Series:
    """Return each run's display name: its label if it is a labelled baseline, else its method.

    A label that several methods share becomes `label (method)`.
    """
    is_shared = runs.groupby("label")["method"].transform("nunique") > 1
    labels = runs["label"].where(~is_shared, with_method(runs))
    return labels.where(runs["label"] != "", runs["method"])


def with_method(records: pd.DataFrame) -> pd.Series:
    """Return "label (method)" for each result row, to tell apart baselines with the same label."""
    return records["label"] + " (" + records["method"] + ")"


def format_value(value: Any) -> str:
    """Format a setting for display, shortening numbers and hashes. Null becomes ""."""
    if value is None or value != value:  # Only NaN differs from itself.
        return ""
    shown = f"{value:.4g}" if isinstance(value, float | np.floating) else str(value)
    if HASH.fullmatch(shown):
        shown = shown[:8]
    return legends.name(shown)  # The user may have chosen another name for it.


def format_cell(value: Any) -> str:
    """Format a setting for a table cell, with a dash for runs that lack it."""
    return format_value(value) or "–"


def format_statuses(runs: pd.DataFrame) -> str:
    """Summarize run counts by status, as in "2 running, 6 completed"."""
    counts = runs["status"].value_counts()
    return ", ".join(f"{counts[name]} {name}" for name in STATUSES if name in counts)
