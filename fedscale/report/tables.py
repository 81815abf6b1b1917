"""Summarize results over seeds, given the DataFrames that `fedscale.load` returns.

The table `rounds` has one row per run and round, and the table `runs` has one row per run. Their
dotted columns, such as `local.lr`, hold the settings, which the code also calls keys. A reference
is a baseline run that the sweep declares for comparison. Only references have a non-empty `label`.
A run's score is the primary metric of its task, such as accuracy.

The main function is `sweep_summary`, which works in three steps:

1. `summarize_runs` reduces each run to its final metrics.
2. `compared_runs` adds the settings that vary, and each run's difference from the baseline.
3. `summarize` averages over the seeds, and takes the intervals from the rows' cells.

The file ends with helpers for other reports, which select rounds, name runs and format values.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from fedscale.core.folds import FOLD
from fedscale.core.rounding import PRINTED_DIGITS
from fedscale.report.figures import legends
from fedscale.report.notes import experiment, subsets
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.summary import at_round
from fedscale.report.summary import cells as summary_cells
from fedscale.report.summary.column_names import (
    COSTS,
    TO_TARGET,
    columns,
    extra_metrics,
    is_breakdown,
    metrics_among,
    summary_column,
    with_std,
)
from fedscale.report.summary.model import SweepSummary
from fedscale.report.values import components, cross_validation, problems, scores
from fedscale.report.values.differences import (
    SEED_SCORE,
    TRIAL,
    comparisons,
    count_comparisons,
    describe_baseline,
    differences,
    unpaired,
)
from fedscale.report.values.finals import (
    completed_metrics,
    costs_to_target,
    final_values,
    reported_round,
    target_suffixes,
    until_best,
    values_at,
)
from fedscale.report.values.objective import VALUE, Objective, current
from fedscale.report.values.sequential import WORST_CLIENT, verdicts_by_run
from fedscale.report.values.varying import differing_conditions, varying_keys
from fedscale.store.io.files import StoreError
from fedscale.store.parquet.schemas import SCHEMAS, STATUSES
from fedscale.store.searches import trials


class InvalidResultsError(StoreError, ValueError):
    """The results are inconsistent, or lack a requested column."""


NOTHING_TO_DRAW = (
    "no run has completed, so there is nothing to draw; see the columns `status` and `reason` of "
    "the runs table"
)
HASH = re.compile("[0-9a-f]{64}")
"""A SHA-256 digest, such as that of a custom component's code."""


def sweep_summary(
    rounds: pd.DataFrame,
    key: str | Sequence[str] = (),
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    until: float | None = None,
    options: ReportOptions = DEFAULTS,
) -> SweepSummary:
    """Summarize a sweep over seeds, with one row per configuration or baseline (reference).

    Runs with different settings are never averaged: every setting that varies becomes a column.
    The exception is the fold of a cross-validation, unless `key` names it. Each seed then counts
    with its mean over the folds, which the column `data.fold` lists, and the intervals cover them.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The swept setting or settings; by default, all that vary.
        runs: `fedscale.load(folder, "runs")`, to also count runs that ended before storing a round.
        order: Values of the first key in display order; sorted by default.
        until: The `--until` precision in points; adds sequential intervals and a `verdict` column.
        options: How the runs are scored and ranked.

    Returns:
        A summary whose rows have `name` (method or reference label), `reference`, the keys (null
        where they do not apply) and `runs` (completed seeds). The primary metric (such as
        `accuracy`), its local version (`accuracy_own`), `consensus_error`, `prompt_spread` and any
        extra metrics have their final mean and, in `*_std`, their sample standard deviation.
        `difference` is the paired difference from the summary's `baseline`. `difference_ci` is the
        half-width of its t-interval, null with fewer than 3 seeds or identical nonzero differences.
        All intervals hold simultaneously with 95 % confidence. `merge_seconds` is per round and
        summed over workers, `bytes_sent` is per client and round, and one column per status counts
        the runs that did not complete. If the sweep has an objective, it is in `objective.value`,
        and determines the baseline and `difference`. A search adds `trial`.

    Raises:
        ValueError: A key is unknown, or a completed run was never evaluated.
    """
    all_runs = rounds if runs is None else runs
    by_run, keys = compared_runs(rounds, key, runs, options)
    return summarize(rounds, all_runs, by_run, keys, options, order=order, until=until)


def summarize(
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    by_run: pd.DataFrame,
    keys: Sequence[str],
    options: ReportOptions,
    *,
    order: Sequence[Any] = (),
    until: float | None = None,
    evidence: Evidence | None = None,
) -> SweepSummary:
    """Average the result of `compared_runs` over seeds; see `sweep_summary`."""
    keys_without_method = setting_keys(keys)
    objective = current(rounds, options)  # It is None if the runs are ranked by their score.
    primary_metrics = scores.primary_metrics(runs)
    if until is not None:
        # `until` is in percentage points, whereas the scores are fractions.
        by_run = by_run.join(verdicts_by_run(by_run, keys_without_method, within=until / 100))

    standard_columns = columns(primary_metrics)
    standard_metrics = metrics_among(standard_columns)
    extra_columns = [summary_column(name, rounds) for name in extra_metrics(rounds)]
    # `VALUE` is the name of the column that holds the objective.
    added_metrics = [*extra_columns, VALUE] if objective else extra_columns
    configurations = by_run.groupby(["reference", "name", *keys], dropna=False).ngroup()
    by_run = by_run.assign(**{summary_cells.ROW: configurations})
    folds = cross_validation.of_table(by_run)
    table = _statistics(by_run, keys, [*standard_metrics, *added_metrics], folds)
    at_columns: list[str] = []
    for number in options.at:
        at_statistics = at_round.statistics(by_run, f"at.{number}", folds)
        table = table.join(at_statistics, on=summary_cells.ROW)
        at_columns += at_statistics.columns.tolist()
    table = sort_rows(table, keys, order)
    by_run[summary_cells.ROW] = pd.Index(table[summary_cells.ROW]).get_indexer(
        pd.Index(configurations)
    )
    compared = comparisons(by_run, keys_without_method)
    # The more comparisons the table makes, the wider each interval must be for all to hold at once.
    num_comparisons = count_comparisons(by_run, compared, keys_without_method)
    groups = summary_cells.groups(compared)
    cells = summary_cells.scores(
        by_run, groups, evidence, objective, num_comparisons, is_adaptive=until is not None
    )
    # The cells negate an objective that is minimized. The table shows the original direction, so a
    # loss of 0.3 against 0.5 has the difference −0.2.
    sign = objective.sign if objective else 1
    table["difference"] = [sign * cell.difference.mean or 0.0 for cell in cells]
    table["difference_ci"] = [cell.difference.half_width for cell in cells]
    lacks_baseline = any(group.baseline is None for group in groups)
    optional_columns = [*table.filter(["verdict"]), *_target_columns(by_run)]
    if folds:
        optional_columns.append(FOLD)
    is_search = scores.has_values(runs, trials.COLUMN)
    if is_search:
        table[trials.COLUMN] = by_run.groupby(summary_cells.ROW)[TRIAL].min().astype("Int64").array
        optional_columns.append(trials.COLUMN)
    column_order = [
        "name",
        "reference",
        *keys,
        *standard_columns,
        *with_std(added_metrics),
        *at_columns,
        *optional_columns,
    ]
    return SweepSummary(
        rows=table[column_order].reset_index(drop=True),
        scores=[score.name for score in primary_metrics],
        cells=cells,
        groups=groups,
        extra_metrics=extra_columns,
        objective=objective,
        baseline=describe_baseline(by_run, keys_without_method),
        comparisons=num_comparisons,
        unpaired=unpaired(compared, keys_without_method),
        lacks_reference=lacks_baseline and bool(by_run["reference"].any()),
        last=options.last,
        target=options.target,
        at=options.at,
        split=scores.split_name(runs),
        splits=_splits_by_row(by_run, runs),
        reported_round=reported_round(rounds, options.last),
        client_sample=scores.client_sample_note(rounds),
        subset=subsets.caption(runs),
        experiment=experiment.phrases(runs, rounds=rounds),
        folds=[*folds.values()],
        is_search=is_search,
    )


def _splits_by_row(by_run: pd.DataFrame, runs: pd.DataFrame) -> list[str]:
    """Return the split on which each row was evaluated, in the order of the rows' numbers."""
    distinct_runs = runs.drop_duplicates("run_id")
    by_id = dict(zip(distinct_runs["run_id"], scores.split_names(distinct_runs), strict=True))
    first_runs = by_run.drop_duplicates(summary_cells.ROW).sort_values(summary_cells.ROW)
    return [by_id[run_id] for run_id in first_runs["run_id"]]


def _target_columns(table: pd.DataFrame) -> list[str]:
    return [name for name in table.columns if name.startswith(TO_TARGET)]


def compared_runs(
    rounds: pd.DataFrame,
    key: str | Sequence[str],
    runs: pd.DataFrame | None,
    options: ReportOptions,
) -> tuple[pd.DataFrame, list[str]]:
    """Return a table with one row per run, and the names of the settings that vary.

    Each row has the final metrics and the difference from the baseline run with the same seed.
    `score` and `difference` are higher for better runs, even if the objective is minimized. The
    fold of a cross-validation is among the settings only if `key` names it.

    The arguments are those of `sweep_summary`.
    """
    distinct_runs = (rounds if runs is None else runs).drop_duplicates("run_id")
    keys = shown_keys(distinct_runs, key, options)
    names_fold = FOLD in _checked_keys(distinct_runs, key)
    averages_folds = not names_fold and cross_validation.are_swept(distinct_runs)
    if averages_folds:
        keys.remove(FOLD)
    extra_columns = {name: summary_column(name, rounds) for name in extra_metrics(rounds)}
    finals = summarize_runs(rounds, options)
    by_run = _one_row_per_run(distinct_runs, finals, keys, extra_columns)
    if objective := current(rounds, options):
        by_run = _with_objective_as_score(by_run, finals, objective)
    for target, suffix in target_suffixes(options.target).items():
        costs = costs_to_target(rounds, target)
        by_run = by_run.join(costs.add_suffix(suffix), on="run_id")
    for number in options.at:
        ranked = rounds.get(objective.column) if objective else scores.round_scores(rounds)
        values = values_at(rounds.assign(ranked=ranked), "ranked", number)
        by_run = by_run.join(values.rename(f"at.{number}"), on="run_id")
    if averages_folds:
        by_run = _with_seed_scores(by_run.assign(**cross_validation.columns(distinct_runs)), keys)
    by_run["difference"] = differences(by_run, setting_keys(keys))
    return by_run, keys


def _with_seed_scores(by_run: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Add the column `SEED_SCORE`, by which the best configuration is chosen."""
    configuration = ["reference", "name", *keys]
    by_seed = cross_validation.seed_means(
        by_run, configuration, ["score"], cross_validation.of_table(by_run)
    )
    first_runs = by_run.assign(**{SEED_SCORE: by_seed["score"]})
    seeds = first_runs.groupby([*configuration, "seed"], dropna=False)
    return by_run.assign(**{SEED_SCORE: seeds[SEED_SCORE].transform("first")})


def shown_keys(runs: pd.DataFrame, key: str | Sequence[str], options: ReportOptions) -> list[str]:
    """Return the settings that the summary shows, so that no row mixes different configurations.

    They come from four sources:

    1. The caller has requested them as `key`.
    2. They differ between runs of one method, as a swept learning rate does.
    3. They are experimental conditions that differ between methods, such as the dataset.
    4. The evaluation interval `eval_every` is shown if it affects the reported values.
    """
    requested = _checked_keys(runs, key)
    swept = varying_keys(runs)
    keys = list(dict.fromkeys([*requested, *swept]))
    keys += differing_conditions(runs, keys)
    if not options.uses_only_final_evaluation and _mixes_evaluation_intervals(runs, keys):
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


def _mixes_evaluation_intervals(runs: pd.DataFrame, keys: list[str]) -> bool:
    """Return whether runs that differ in `eval_every` would share a row of a table with `keys`."""
    if "eval_every" not in runs or "eval_every" in keys:
        return False
    row_columns = list(dict.fromkeys(["label", "method", *keys]))
    intervals_per_row = runs.groupby(row_columns, dropna=False)["eval_every"].nunique()
    return bool(intervals_per_row.max() > 1)


def setting_keys(keys: Sequence[str]) -> list[str]:
    """Return the names of the swept settings, excluding "method"."""
    return [name for name in keys if name != "method"]


def summarize_runs(rounds: pd.DataFrame, options: ReportOptions) -> pd.DataFrame:
    """Return one row per completed run, with metrics averaged over its last evaluations.

    `options.last` sets how many evaluations count; the default is one. The privacy budget
    spent and the simulated time are running totals, so they always keep their final values.
    """
    finals = final_rounds(rounds)
    if finals.empty:
        return finals
    # Replace the metrics of the last evaluation by their means over the last evaluations.
    names = _metric_columns(rounds, options)
    values = final_values(rounds, names, last=options.last)
    return finals.drop(columns=names).join(values, on="run_id")


def final_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row of metrics per completed run, from its last or best evaluated round.

    Two columns are averaged over the whole run instead: the aggregation time `merge_seconds` (per
    round) and `bytes_sent` (per active client and round).

    Raises:
        ValueError: A completed run has no evaluated round.
    """
    rounds = rounds.reset_index(drop=True)
    completed = completed_metrics(rounds, COSTS)
    # A round without an evaluation has NaN as its score.
    evaluated = completed[scores.round_scores(completed).notna()]
    if unevaluated_ids := {*completed["run_id"].unique()} - {*evaluated["run_id"].unique()}:
        raise InvalidResultsError(
            "these runs are marked as completed but never evaluated: "
            f"{', '.join(sorted(unevaluated_ids))}; rerun with --fresh"
        )
    # Under early stopping, `until_best` drops the rounds after each run's best one.
    last_evaluations = until_best(evaluated).groupby("run_id", sort=False).tail(1)
    last_rounds = rounds.loc[last_evaluations.index]
    costs = final_values(completed, COSTS)  # These are means over all rounds, by run ID.
    return last_rounds.drop(columns=[*COSTS]).join(costs, on="run_id").reset_index(drop=True)


def _metric_columns(rounds: pd.DataFrame, options: ReportOptions) -> list[str]:
    """Return the names of the columns of `rounds` that hold metrics."""
    names = [name for score in scores.primary_metrics(rounds) for name in scores.columns_of(score)]
    # Leave out the columns that describe the run. For example, the column "precision" holds the
    # floating-point precision, even if the task's score has the same name.
    names = [name for name in names if name not in SCHEMAS["runs"].names]
    names += ["consensus_error", "prompt_spread", *extra_metrics(rounds)]
    names += [name for name in rounds.columns if is_breakdown(name, rounds)]
    # The objective is a column that the user has chosen to rank the runs in place of their score.
    # It is None if there is no such choice.
    if objective := current(rounds, options):
        names.append(objective.column)
    return [name for name in dict.fromkeys(names) if name in rounds]


def _one_row_per_run(
    runs: pd.DataFrame, finals: pd.DataFrame, keys: Sequence[str], extra_columns: Mapping[str, str]
) -> pd.DataFrame:
    """Return one row per run with its display name, settings, status and final metrics.

    `finals` comes from `summarize_runs`, and `extra_columns` maps each additional metric to its
    column in the summary.
    """
    # The summary drops the suffix of the means over clients: accuracy_mean becomes accuracy.
    summary_names = {
        column: column.removesuffix("_mean")
        for score in scores.primary_metrics(runs)
        for column in (score.mean, f"{score.name}_own_mean")
    }
    finals = finals.set_index("run_id")
    metric_columns = [*summary_names, "consensus_error", "prompt_spread", *extra_columns, *COSTS]
    values = finals.reindex(columns=metric_columns).rename(
        columns={**summary_names, **extra_columns}
    )
    values["score"] = scores.round_scores(finals)  # This is the mean over the clients.
    # The sequential test of `--until` needs the number N of test samples, which is not stored. A
    # single client's accuracy is a multiple of 1/N, so the test infers N from the worst client's.
    values[WORST_CLIENT] = scores.round_scores(finals, "min")

    run_columns = dict.fromkeys(["run_id", "label", "method", "status", "seed", *keys])
    by_run = runs[list(run_columns)].join(values, on="run_id")
    by_run["measure"] = scores.metric_names(runs)  # the name of the score, such as "accuracy"
    by_run = by_run.assign(**problems.columns(runs))
    if trials.COLUMN in runs:
        by_run[TRIAL] = runs[trials.COLUMN]
    by_run["reference"] = by_run["label"] != ""
    by_run["name"] = run_names(by_run)
    by_run = _without_fixed_settings_of_references(by_run, keys)
    for status in STATUSES:  # `_statistics` sums these columns to count the runs.
        by_run[status] = by_run["status"] == status
    return by_run


def _without_fixed_settings_of_references(
    by_run: pd.DataFrame, keys: Sequence[str]
) -> pd.DataFrame:
    """Return `by_run` with NaN for each setting that is the same in all runs of a reference.

    A missing setting matches every value. For example, a reference with one learning rate then
    serves as the baseline at every learning rate of the sweep.
    """
    cleared = by_run.copy()
    for name, reference_runs in by_run[by_run["reference"]].groupby("name"):
        for column in keys:
            if reference_runs[column].nunique(dropna=False) == 1:
                # `where` keeps the values of the other runs, and gives this reference's runs NaN.
                is_other_run = cleared["name"] != name
                cleared[column] = cleared[column].where(is_other_run)
    return cleared


def _with_objective_as_score(
    by_run: pd.DataFrame, finals: pd.DataFrame, objective: Objective
) -> pd.DataFrame:
    """Return `by_run` with the objective's final values, which also replace the runs' scores.

    Comparisons assume that a higher score is better, so an objective that is minimized is negated.
    For example, a run with a loss of 0.3 gets 0.3 in `VALUE` and the score −0.3.
    """
    values = finals.set_index("run_id").reindex(columns=[objective.column]).astype(float)
    joined = by_run.join(values.set_axis([VALUE], axis=1), on="run_id")
    signed_values = objective.sign * joined[VALUE]  # `sign` is −1 or 1.
    joined["score"] = signed_values
    # The test of `--until` also reads the score of each run's worst client. An objective has only
    # one value per run, so that value serves for both.
    joined[WORST_CLIENT] = signed_values
    return joined


def _statistics(
    by_run: pd.DataFrame,
    keys: Sequence[str],
    metrics: list[str],
    folds: cross_validation.FoldsByDataset,
) -> pd.DataFrame:
    """Return each row's settings, run counts, and the means and deviations of its `metrics`."""
    targets = _target_columns(by_run)
    must_be_defined = [*COSTS, *targets]
    averaged = [*dict.fromkeys([*metrics, *must_be_defined])]
    by_seed = cross_validation.seed_means(
        by_run, [summary_cells.ROW], averaged, folds, must_be_defined
    )
    seeds = by_seed.groupby(summary_cells.ROW)
    table = seeds[[*metrics, *COSTS]].mean().join(seeds[metrics].std(ddof=1).add_suffix("_std"))
    counts = seeds["completed"].sum().to_frame("runs")
    for name in targets:
        # A run that misses the target has NaN in these columns, which `mean` and `count` skip.
        if name.startswith("target.reached"):
            counts[name] = seeds[name].count()
        else:
            table[name] = seeds[name].mean()

    runs = by_run.groupby(["reference", "name", *keys], dropna=False)
    rows = runs[[status for status in STATUSES if status != "completed"]].sum()
    for name in by_run.filter(
        [summary_cells.ROW, "verdict"]
    ).columns:  # A row's runs agree in these.
        rows[name] = runs[name].first()
    if folds:
        rows[FOLD] = runs[problems.AVERAGED_FOLD].agg(_fold_list).to_numpy()
    rows = rows.reset_index()
    counts = counts.reindex(rows[summary_cells.ROW], fill_value=0)
    return rows.join(counts, on=summary_cells.ROW).join(table, on=summary_cells.ROW)


def _fold_list(folds: pd.Series) -> str:
    return ",".join(f"{fold:.0f}" for fold in sorted(folds.dropna().unique()))


def sort_rows(table: pd.DataFrame, keys: Sequence[str], order: Sequence[Any]) -> pd.DataFrame:
    """Sort by method and settings, with references last and the first key's values in `order`."""
    position = {value: index for index, value in enumerate(order)}

    def rank(column: pd.Series) -> pd.Series:
        """Return the values by which a column is sorted; values that `order` lacks come last."""
        if position and keys and column.name == keys[0]:
            return column.map(lambda value: position.get(value, len(position)))
        return column

    return table.sort_values(["reference", "name", *keys], kind="stable", key=rank)


# The remaining functions select, name and format results for other reports.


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


def completed_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the evaluated rounds of completed runs. Raise ValueError if there are none."""
    completed = rounds[(rounds["status"] == "completed") & scores.round_scores(rounds).notna()]
    if completed.empty:
        raise ValueError(NOTHING_TO_DRAW)
    return completed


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
    shown = f"{value:.{PRINTED_DIGITS}g}" if isinstance(value, float | np.floating) else str(value)
    if HASH.fullmatch(shown):
        shown = shown[:8]
    return legends.name(shown)  # The user may have chosen another name for it.


def method_title(name: object) -> str:
    """Return the printed name of a method or reference, such as "FedAvg"."""
    return legends.printed(format_value(name))


def format_cell(value: Any) -> str:
    """Format a setting for a table cell, with a dash for runs that lack it."""
    return format_value(value) or "–"


def setting_cell(key: str, value: Any) -> str:
    """Like `format_cell`, given a run's value of `key`. A component that it lacks is "none"."""
    return format_cell(components.shown_value(key, value))


def format_statuses(runs: pd.DataFrame) -> str:
    """Summarize run counts by status, as in "2 running, 6 completed"."""
    counts = runs["status"].value_counts()
    return ", ".join(f"{counts[name]} {name}" for name in STATUSES if name in counts)
