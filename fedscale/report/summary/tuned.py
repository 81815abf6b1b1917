"""Add to a summary the values that tuning chose."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean

from fedscale.report.summary.model import SweepSummary
from fedscale.store.searches.tuning import Selection


def with_tuning(summary: SweepSummary, selections: Mapping[str, Selection]) -> SweepSummary:
    """Add the `tuned.*` columns, given the selections of the runs that did not inherit theirs."""
    table = summary.rows.copy()
    rows = [cell.selections if cell.runs[0].run_id in selections else [] for cell in summary.cells]
    tuned_keys = [*dict.fromkeys(key for row in rows for search in row for key in search.chosen)]
    for key in tuned_keys:  # The searches of several repeats or folds have no single value.
        table[f"tuned.{key}"] = [row[0].chosen.get(key) if len(row) == 1 else None for row in rows]
    table["tuned.at_edge"] = [
        " ".join(dict.fromkeys(key for search in row for key in search.at_edge)) for row in rows
    ]
    table["tuned.trials"] = [len(row[0].best) if row else 0 for row in rows]
    table["tuned.validation"] = [*map(_validation_score, rows)]
    if summary.folds or any(selection.seeds for selection in selections.values()):
        table["tuned.searches"] = [*map(len, rows)]
    is_unimproved = [bool(row) and all(search.is_unimproved for search in row) for row in rows]
    return replace(
        summary,
        rows=table,
        tuned_keys=tuned_keys,
        tuning_metric=next(iter(selections.values())).metric,
        tuners=sorted({search.tuner for row in rows for search in row}),
        unimproved=[*table["name"][is_unimproved]],
    )


def _validation_score(searches: Sequence[Selection]) -> float | None:
    scores = [score for search in searches if (score := search.validation_score) is not None]
    return fmean(scores) if scores else None
