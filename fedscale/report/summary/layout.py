"""Lay out a sweep's summary as a `TextTable`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pandas as pd

from fedscale.report.notes.footnotes import paper_wording
from fedscale.report.summary import columns as summary_columns
from fedscale.report.summary import note_columns, table_caption
from fedscale.report.summary.model import SweepSummary
from fedscale.report.table.model import Cell, TextTable
from fedscale.store.searches import caveats, trials

WIDE = 110
"""Minimum terminal width for showing the cost columns."""
NARROW = 80
"""Minimum terminal width for showing the consensus error."""


def summary_table(summary: SweepSummary, title: str = "", width: int = 140) -> TextTable:
    """Return the table of a summary, without the secondary columns if `width` is small."""
    data = with_remarks(summary.rows, summary.stored_remarks)
    summary = _without_intervals_of_trials(summary)
    trial_columns = summary_columns.trial_columns(summary)
    name_cells, footnotes = note_columns.name_cells(
        summary.rows, summary.is_effort_measured, summary.is_search
    )
    columns = [
        summary_columns.Column("method", name_cells),
        *trial_columns,
        *summary_columns.value_columns(
            summary, with_consensus=width >= NARROW, with_costs=width >= WIDE
        ),
    ]
    left_aligned = [0]
    if not_completed := summary_columns.status_column(summary.rows):
        left_aligned.append(len(columns))
        columns.append(not_completed)
    num_stubs = 1 + len(trial_columns) + len(summary.swept_keys) + bool(summary.mixed_splits)
    rows = zip(*(column.cells for column in columns), strict=True)
    num_swept = int((~summary.rows["reference"]).sum())
    return TextTable(
        stubs=[column.heading for column in columns[:num_stubs]],
        headings=[(column.heading,) for column in columns[num_stubs:]],
        rows=[[Cell(cell) if isinstance(cell, str) else cell for cell in row] for row in rows],
        caption=table_caption.caption(summary),
        notes=footnotes,
        title=title,
        caveats=table_caption.caveats(summary),
        problems=table_caption.problems(summary),
        legend=table_caption.legend(summary),
        paper_wording={**summary.paper_wording, **paper_wording(footnotes)},
        rules_after=[num_swept - 1],  # The references follow.
        left_aligned=left_aligned,
        optional=summary_columns.SECONDARY_HEADINGS,
        data=data,
    ).literal()


def _without_intervals_of_trials(summary: SweepSummary) -> SweepSummary:
    """A search proposes its trials by their scores on the same seeds, which no interval covers."""
    if trials.COLUMN not in summary.rows or not summary.is_search:
        return summary
    intervals = summary.rows["difference_ci"].where(summary.rows[trials.COLUMN].isna())
    return replace(summary, rows=summary.rows.assign(difference_ci=intervals))


def with_remarks(rows: pd.DataFrame, remarks: Sequence[str]) -> pd.DataFrame:
    """Return the rows of a CSV file, with a column for any remarks on stored baselines."""
    return rows.assign(**{caveats.COLUMN: " ".join(remarks)}) if remarks else rows
