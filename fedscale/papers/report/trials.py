"""Find the rows of a reduced scale that still need their validation trials."""

from __future__ import annotations

from fedscale.papers import tuned
from fedscale.papers.declaration import Paper
from fedscale.papers.report.experiments import Cell, Experiments


def tuned_cell(experiments: Experiments, row: str) -> Cell:
    """Return the cell in which a row is tuned, which lies in the headline claim's column."""
    paper = experiments.paper
    return experiments.cell(paper.items[0], (row, *paper.headline_claim.positions[0][1:]))


def untuned_rows(paper: Paper, scale: str) -> list[str]:
    """Return the rows whose values have not been chosen with the settings that are now declared."""
    if scale not in paper.scales:
        return []
    experiments = Experiments(paper, scale)
    tuned_ids = {search["run_id"] for search in tuned.searches(paper).values()}
    rows = [tuning.rows[0] for tuning in paper.scales[scale].tunings]
    return [
        row for row in rows if tuned_ids.isdisjoint(tuned_cell(experiments, row).run_ids.values())
    ]
