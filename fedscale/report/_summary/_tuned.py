"""Add to a summary the values that tuning chose, and the intervals over repeated searches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import pandas as pd

from fedscale.records.tuning import Selection
from fedscale.report import differences, tables
from fedscale.report._results import _intervals
from fedscale.report._summary._model import SweepSummary
from fedscale.report._summary._note_columns import run_ids_by_row


def with_tuning(
    summary: SweepSummary,
    by_run: pd.DataFrame,
    keys: Sequence[str],
    selections: Mapping[str, Selection],
) -> SweepSummary:
    """Return the summary with the `tuned.*` columns, given each tuned run's selection."""
    table = summary.rows.copy()
    run_ids = run_ids_by_row(table, by_run, keys)
    rows = [_distinct_searches(ids, selections) for ids in run_ids]
    tuned_keys = [*dict.fromkeys(key for row in rows for search in row for key in search.chosen)]
    for key in tuned_keys:  # Repeated searches have no single value.
        table[f"tuned.{key}"] = [row[0].chosen.get(key) if len(row) == 1 else None for row in rows]
    table["tuned.at_edge"] = [
        " ".join(dict.fromkeys(key for search in row for key in search.at_edge)) for row in rows
    ]
    table["tuned.trials"] = [len(row[0].best) if row else 0 for row in rows]
    table["tuned.validation"] = [*map(_validation_score, rows)]
    if any(selection.seeds for selection in selections.values()):
        table["tuned.searches"] = [*map(len, rows)]
        intervals = _repeated_intervals(by_run, keys, selections, summary.comparisons)
        sign = summary.objective.sign if summary.objective else 1
        table["difference"] = [sign * intervals[ids[0]].mean for ids in run_ids]
        table["difference_ci"] = [intervals[ids[0]].half_width for ids in run_ids]
    is_unimproved = [bool(row) and all(search.is_unimproved for search in row) for row in rows]
    return replace(
        summary,
        rows=table,
        tuned_keys=tuned_keys,
        tuning_metric=next(iter(selections.values())).metric,
        tuners=sorted({search.tuner for row in rows for search in row}),
        unimproved=[*table["name"][is_unimproved]],
    )


def _distinct_searches(
    run_ids: Iterable[str], selections: Mapping[str, Selection]
) -> list[Selection]:
    found = (selections[run_id] for run_id in run_ids if run_id in selections)
    return [*{selection.repeat: selection for selection in found}.values()]


def _validation_score(searches: Sequence[Selection]) -> float | None:
    scores = [score for search in searches if (score := search.validation_score) is not None]
    return fmean(scores) if scores else None


def _repeated_intervals(
    by_run: pd.DataFrame, keys: Sequence[str], selections: Mapping[str, Selection], count: int
) -> dict[str, _intervals.Interval]:
    """Return the interval of each run's configuration, by run ID."""

    def searches(runs: pd.DataFrame) -> _intervals.Searches:
        pairs = zip(runs["seed"], runs["run_id"], strict=True)
        by_seed = {seed: selections[run_id] for seed, run_id in pairs if run_id in selections}
        return _intervals.searches_of(by_seed)

    intervals: dict[str, _intervals.Interval] = {}
    for group, baseline in differences.comparisons(by_run, tables.setting_keys(keys)):
        for _, runs in group.groupby(["reference", "name", *keys], dropna=False):
            by_seed = runs.set_index("seed")["difference"]
            interval = _intervals.interval(by_seed, [*searches(runs), *searches(baseline)], count)
            intervals |= dict.fromkeys(runs["run_id"], interval)
    return intervals
