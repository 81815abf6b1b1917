"""Shorten a long summary table to its best rows and its references."""

from __future__ import annotations

from dataclasses import replace

from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.ranking import best_first

ROWS = 60
"""Maximum number of swept configurations displayed. The CSV file has all of them."""


def shorten(summary: SweepSummary, sweep: str, limit: int) -> tuple[SweepSummary, str]:
    """Return the best `limit` rows and the references, and a title suffix that says so."""
    rows = summary.rows
    if len(rows) <= limit:
        return summary, ""
    best = best_first(summary)[:limit]
    references = rows.index[rows["reference"]]
    note = f"; the best {limit} of {len(rows):,} rows (see {sweep}.csv for all)"
    return replace(summary, rows=rows.loc[best.union(references)]), note
