"""A sweep's tables for the HTML report, with the runs behind each row for the page's filters.

A table's `run_groups` are lists of run IDs, and its `row_groups` say which group each row shows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedscale.report.notes import subsets
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import ReportOptions
from fedscale.report.summary import worst_case
from fedscale.report.summary.layout import summary_table
from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.ranking import ranked
from fedscale.report.summary.shortening import ROWS, shorten
from fedscale.report.table import markup
from fedscale.report.table.typesetting import for_page
from fedscale.report.times_table import has_clock

PageTable = dict[str, object]


def comparison_table(summary: SweepSummary, name: str, notes: Sequence[str] = ()) -> PageTable:
    """Return the terminal's table, which has only the best rows of a large sweep."""
    shortened, title_suffix = shorten(summary, name, ROWS)
    return _of_summary(ranked(shortened), f"Comparison{title_suffix}", notes)


def whole_comparison_table(summary: SweepSummary, notes: Sequence[str]) -> PageTable | None:
    """Return the table with all rows, if `comparison_table` lacks some."""
    if len(summary.rows) <= ROWS:
        return None
    return _of_summary(ranked(summary), "Comparison", notes)


def worst_case_table(evidence: Evidence, options: ReportOptions) -> PageTable | None:
    """Return the table of each attack's most harmful strength, if several were tried."""
    summary = worst_case.table(evidence, options)
    return _of_summary(ranked(summary, "attack.name"), worst_case.TITLE) if summary else None


def time_table(evidence: Evidence, options: ReportOptions) -> PageTable | None:
    """Return the table of times to reach target scores, if a run simulated device speeds."""
    if not has_clock(evidence.runs):
        return None
    from fedscale.report.simulated_time import annotated_table  # It imports Matplotlib.

    return for_page(subsets.stated_in(annotated_table(evidence, options), evidence.runs))


def _of_summary(summary: SweepSummary, title: str, notes: Sequence[str] = ()) -> PageTable:
    table = summary_table(summary, title)
    sentences = [markup.plain(f"{note[0].upper()}{note[1:]}.") for note in notes]
    groups = [[run.run_id for run in summary.cells[row].runs] for row in summary.rows.index]
    page_table = for_page(replace(table, problems=[*table.problems, *sentences]))
    return page_table | {"run_groups": groups, "row_groups": [*range(len(groups))]}
