"""Shorten a long summary table to its best rows and its references."""

from __future__ import annotations

from dataclasses import replace

from fedscale.report._summary._model import SweepSummary
from fedscale.report._summary._ranking import best_first

ROWS = 60
"""Maximum number of swept configurations displayed. The CSV file has all of them."""


def shorten(summary: SweepSummary, sweep: str) -> tuple[SweepSummary, str]:
    rows = summary.rows
    if len(rows) <= ROWS:
        return summary, ""
    best = best_first(summary)[:ROWS]
    references = rows.index[rows["reference"]]
    note = f"; the best {ROWS} of {len(rows):,} rows (see {sweep}.csv for all)"
    return replace(summary, rows=rows.loc[best.union(references)]), note
