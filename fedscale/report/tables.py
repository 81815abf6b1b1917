"""Summarize results over seeds, given the DataFrames that `fedscale.load` returns.

A "reference" is a baseline run that the sweep declares for comparison. References have a non-empty
`label` column, and all other runs have an empty one.

`rounds` has one row per run and round, and `runs` has one per run. Their dotted columns, such as
`local.lr`, hold the settings; the part before the dot is a component's slot. A case is a named
scenario of the sweep. The objective is a column that ranks runs in place of the task's score.

`sweep_table` works in three steps: `summarize_runs` reduces each run to its final metrics,
`compared_runs` adds its difference from the baseline, and `_statistics` averages over the seeds.
The functions before them choose the table's columns, and those after them select rounds, name runs
and format values.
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
"""Columns of the per-run table whose names an additional metric cannot take."""
TO_TARGET = ("target.rounds", "target.bytes", "target.reached")


class _Options(NamedTuple):
    """The arguments of `summary_options`."""

    last: int = 1
    target: float | None = None


_DEFAULT_OPTIONS = _Options()
_options = ContextVar("summary", default=_DEFAULT_OPTIONS)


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
    return [
        "runs",
        *_with_std(score.name for score in tasks),
        "difference",
        "difference_ci",
        *_with_std(f"{score.name}_own" for score in tasks),
        *_with_std(["consensus_error", "prompt_spread"]),
        *COSTS,
        *(status for status in STATUSES if status != "completed"),
    ]


def _with_std(names: Iterable[str]) -> list[str]:
    """Return each column's name, followed by that of its standard deviation."""
    return [column for name in names for column in (name, f"{name}_std")]


def extra_metrics(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the additional, non-standard metric columns in per-round results.

    Metric components, tasks and custom components can record such columns.
    """
    known = {*SCHEMAS["rounds"].names, *SCHEMAS["runs"].names, *RunConfig.model_fields}
    known -= BASES.keys()  # Slots have dotted columns, so a metric may share a slot's name.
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


def varying_keys(records: pd.DataFrame) -> list[str]:
    """Infer from a sweep's results which settings were swept, and return their names.

    A setting counts if it differs between runs of the same method and scenario (`case`). Seeds and
    worker counts never count. A setting that some runs merely lack counts only if nothing else
    distinguishes those runs. A custom component's code hash counts if the code changed.

    Args:
        records: Any table that `fedscale.load` returns.
    """
    runs = records.drop_duplicates("run_id")
    keys = [name for name in runs.columns if "." in name or name in TOP_LEVEL_KEYS]
    group_columns = [name for name in ("label", "method", "case") if name in runs.columns]
    counts = runs.groupby(group_columns, dropna=False)[keys].nunique()
    code_keys = [name for name in keys if name.endswith(".code")]
    varying = [name for name in keys if (counts[name] > 1).any() and name not in code_keys]
    varying += [name for name in code_keys if _code_varies(runs, name)]

    def count_distinct(names: Sequence[str]) -> int:
        return len(runs[[*group_columns, "seed", *names]].drop_duplicates())

    # `nunique` ignores missing values. Add the settings that some runs merely lack, until all runs
    # can be told apart.
    for name in keys:
        if count_distinct(varying) == len(runs):
            break
        if count_distinct([*varying, name]) > count_distinct(varying):
            varying.append(name)
    return ["case", *varying] if _named_cases(records) else varying


def _differing_conditions(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Find differences in experimental setup that a summary table must show besides `keys`.

    Return the names of the data, round count and precision settings that differ between methods, as
    can happen when two sweeps write to the same folder. Redundant data settings are omitted.
    """
    swept = runs[runs["label"] == ""]  # without references
    case = ["case"] if "case" in keys else []
    data_keys = [
        name
        for name in runs.columns
        if name.startswith("data.") and not name.endswith((".code", ".eval_size"))
    ]
    # Prefer settings that the table already shows, then those of all runs, then the dataset's name.
    data_keys.sort(
        key=lambda name: (name not in keys, swept[name].isna().any(), name != "data.name")
    )

    def count_distinct(names: Sequence[str]) -> int:
        compared = [*case, *names]
        return len(swept[compared].drop_duplicates()) if compared else 1

    differing: list[str] = []
    for name in data_keys:  # A setting is redundant unless it tells further runs apart.
        if count_distinct([*differing, name]) > count_distinct(differing):
            differing.append(name)
    for name in ("rounds", "precision"):
        if name in runs.columns and count_distinct([name]) > count_distinct([]):
            differing.append(name)
    return [name for name in differing if name not in keys]


def _code_varies(runs: pd.DataFrame, code: str) -> bool:
    """Return whether one component has several hashes in a column such as `merge.code`."""
    slot = code.removesuffix(".code")
    selector = f"{slot}.partition" if slot == "data" else f"{slot}.name"
    return bool((runs.groupby(selector)[code].nunique() > 1).any())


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
        known = {key: value for key, value in where.items() if pd.notna(value)}
        # Every combination matches itself. One that lacks settings may match others too, and then
        # its runs appear in their groups instead of in one of its own.
        matches = (combinations[list(known)] == pd.Series(known)).all(axis=1)
        if matches.sum() == 1:
            yield values, select_rows(records, where)


def _named_cases(records: pd.DataFrame) -> bool:
    return "case" in records.columns and bool((records["case"].fillna("") != "").any())


def final_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row of metrics per completed run, from its last or best evaluated round.

    Two columns are averaged over the whole run instead: the aggregation time `merge_seconds` (per
    round) and `bytes_sent` (per active client and round).

    Raises:
        ValueError: A completed run has no evaluated round.
    """
    done = rounds[rounds["status"] == "completed"]
    evaluated = done[scores.round_scores(done).notna()]
    if missing := set(done["run_id"]) - set(evaluated["run_id"]):
        raise InvalidResultsError(
            "these runs are marked as completed but never evaluated: "
            f"{', '.join(sorted(missing))}; rerun with --fresh"
        )
    # Under early stopping, `until_best` drops the rounds after each run's best one.
    last = _finals.until_best(evaluated).groupby("run_id", sort=False).tail(1)
    costs = _finals.final_values(done, COSTS)
    return last.drop(columns=[*COSTS]).join(costs, on="run_id").reset_index(drop=True)


def summarize_runs(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row per completed run, with metrics averaged over its last evaluations.

    `summary_options` sets how many evaluations count; the default is one. The privacy budget
    spent and the simulated time are running totals, so they always keep their final values.
    """
    finals = final_rounds(rounds)
    if finals.empty:
        return finals
    names = _metric_columns(rounds)
    values = _finals.final_values(rounds, names, last=_options.get().last)
    return finals.drop(columns=names).join(values, on="run_id")


def _metric_columns(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the columns of `rounds` that hold metrics, including the objective."""
    names = [name for score in scores.primary_metrics(rounds) for name in scores.columns_of(score)]
    # A score may be named like a column that describes the run, such as "precision".
    names = [name for name in names if name not in SCHEMAS["runs"].names]
    names += ["consensus_error", "prompt_spread", *extra_metrics(rounds)]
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
    margin = scores.round_scores(done) - scores.metric_names(done).map(thresholds)
    sent = _finals.running_total(done, "bytes_sent")
    # In the order of `TO_TARGET`: the round, the bytes so far, and 1 to count the run as reached.
    values: list[pd.Series | int] = [done["round"], sent, 1]
    costs = done[["run_id"]].assign(**dict(zip(TO_TARGET, values, strict=True)))
    reached = costs[margin >= -1e-7]  # Scores may have been rounded to float32.
    return reached.drop_duplicates("run_id").set_index("run_id")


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
    by_run, keys = compared_runs(rounds, key, runs)
    config_keys = setting_keys(keys)
    objective = _objective.current(rounds)
    all_runs = rounds if runs is None else runs
    primary_metrics = scores.primary_metrics(all_runs)
    if until is not None:
        by_run = by_run.join(verdicts_by_run(by_run, config_keys, within=until / 100))
    num_comparisons = count_comparisons(by_run, config_keys)

    standard_columns = columns(primary_metrics)
    # Of these columns, the metrics are those that come with a standard deviation.
    standard_metrics = [name for name in standard_columns if f"{name}_std" in standard_columns]
    extra = [summary_column(name, rounds) for name in extra_metrics(rounds)]
    added_metrics = [*extra, _objective.VALUE] if objective else extra
    table = _statistics(by_run, keys, [*standard_metrics, *added_metrics], num_comparisons)
    if objective:  # `sign` is −1 for a minimized objective, whose difference was negated so far.
        table["difference"] *= objective.sign
    table = _sort_rows(table, keys, order)
    optional = [name for name in ("verdict", *TO_TARGET) if name in table]
    shown = ["name", "reference", *keys, *standard_columns, *_with_std(added_metrics), *optional]
    table = table[shown].reset_index(drop=True)

    options = _options.get()
    table.attrs |= {
        "scores": [score.name for score in primary_metrics],
        # The additional metrics, which the task does not define.
        "noted": extra,
        "compared": describe_baseline(by_run, config_keys),
        "comparisons": num_comparisons,
        "ranked_by": objective,
        "unpaired": unpaired(by_run, config_keys),
        "last": options.last,
        "target": options.target,
        "split": scores.split_name(rounds),
        "sample": scores.client_sample_note(rounds),
        "round": _finals.reported_round(rounds, options.last),
        "subset": _subsets.caption(all_runs),
        "experiment": _experiment.phrases(all_runs),
    }
    return table


def _sort_rows(table: pd.DataFrame, keys: Sequence[str], order: Sequence[Any]) -> pd.DataFrame:
    """Sort by method and settings, with references last and the first key's values in `order`."""
    position = {value: index for index, value in enumerate(order)}

    def rank(column: pd.Series) -> pd.Series:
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
    by_run = (rounds if runs is None else runs).drop_duplicates("run_id")
    keys = _identifying_keys(by_run, key)
    options = _options.get()
    extra = {name: summary_column(name, rounds) for name in extra_metrics(rounds)}
    finals = summarize_runs(rounds)
    by_run = _final_metrics(by_run, finals, keys, extra)
    if objective := _objective.current(rounds):
        values = finals.set_index("run_id").reindex(columns=[objective.column]).astype(float)
        by_run = by_run.join(values.set_axis([_objective.VALUE], axis=1), on="run_id")
        # An objective has no per-client values, so it also stands in for the worst client's score.
        by_run["score"] = by_run[WORST_CLIENT] = objective.sign * by_run[_objective.VALUE]
    if options.target is not None:
        by_run = by_run.join(_costs_to_target(rounds, options.target), on="run_id")
    by_run["difference"] = differences(by_run, setting_keys(keys))
    return by_run, keys


def _identifying_keys(runs: pd.DataFrame, key: str | Sequence[str]) -> list[str]:
    """Return the requested `key` or keys, and all others that tell the table's rows apart."""
    keys = list(dict.fromkeys([*_checked_keys(runs, key), *varying_keys(runs)]))
    keys += _differing_conditions(runs, keys)
    # The evaluation interval affects only means over several evaluations, and costs to a target.
    interval_matters = _options.get() != _DEFAULT_OPTIONS
    if interval_matters and "eval_every" in runs and "eval_every" not in keys:
        configurations = runs.groupby([*dict.fromkeys(["label", "method", *keys])], dropna=False)
        if configurations["eval_every"].nunique().max() > 1:
            keys.append("eval_every")
    return keys


def setting_keys(keys: Sequence[str]) -> list[str]:
    """Return the names of the swept settings, excluding "method"."""
    return [name for name in keys if name != "method"]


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
    values["score"] = scores.round_scores(finals)
    values[WORST_CLIENT] = scores.round_scores(finals, "min")
    run_columns = dict.fromkeys(["run_id", "label", "method", "status", "seed", *keys])
    by_run = runs[list(run_columns)].join(values, on="run_id")
    by_run["measure"] = scores.metric_names(runs)
    by_run["reference"] = by_run["label"] != ""
    by_run["name"] = run_names(by_run)
    # A setting in which a reference does not vary is left empty, so that it matches every value.
    for name, group in by_run[by_run["reference"]].groupby("name"):
        for column in keys:
            if group[column].nunique(dropna=False) == 1:
                is_other_run = by_run["name"] != name
                by_run[column] = by_run[column].where(is_other_run)
    for status in STATUSES:  # `_statistics` sums these columns to count the runs.
        by_run[status] = by_run["status"] == status
    return by_run


def _statistics(
    by_run: pd.DataFrame, keys: Sequence[str], measures: list[str], num_comparisons: int
) -> pd.DataFrame:
    """Return each configuration's means, standard deviations and confidence interval."""
    grouped = by_run.groupby(["reference", "name", *keys], dropna=False)
    table = grouped[[*measures, *COSTS, "difference"]].mean()
    spread = grouped[measures].std(ddof=1)
    table["difference_ci"] = grouped["difference"].agg(half_width, num_comparisons).astype(float)
    if "target.reached" in by_run:
        table[[*TO_TARGET]] = grouped[[*TO_TARGET]].mean()
        table["target.reached"] = grouped["target.reached"].count()
    if "verdict" in by_run:  # With `until`, sequential intervals replace the t-intervals.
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
    several = runs.groupby("label")["method"].transform("nunique") > 1
    labels = runs["label"].where(~several, with_method(runs))
    return labels.where(runs["label"] != "", runs["method"])


def with_method(records: pd.DataFrame) -> pd.Series:
    """Return "label (method)" for each result row, to tell apart baselines with the same label."""
    return records["label"] + " (" + records["method"] + ")"


def _checked_keys(records: pd.DataFrame, key: str | Sequence[str]) -> list[str]:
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
