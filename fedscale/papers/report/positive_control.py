"""Decide whether reduced experiments on prompt tuning could have confirmed a paper's claim.

If training the prompts gains nothing, a comparison of methods that train them says nothing either.
"""

from __future__ import annotations

from collections.abc import Mapping

from fedscale.papers import tuned
from fedscale.papers.declaration import FROZEN_ROW, Claim, Item
from fedscale.papers.report.experiments import Cell, Experiments
from fedscale.papers.report.intervals import Evidence, Mean
from fedscale.papers.report.results import Results
from fedscale.report.values.differences import MIN_SEEDS


def objection(results: Results, item: Item, claim: Claim) -> str:
    """Return why the runs cannot test a claim, or "" if they can or need no control."""
    experiments = results.experiments
    columns = experiments.control_cells(item, claim)
    if not columns:
        return ""
    compared_rows = {*columns[0], *(position[0] for position in claim.positions)}
    if reason := _design_objection(experiments, compared_rows):
        return reason
    for cells in columns:
        if reason := _column_objection(results, cells):
            return reason
    return ""


def _design_objection(experiments: Experiments, compared_rows: set[str]) -> str:
    scale = experiments.reduction
    if scale is None:
        return ""
    searches = tuned.searches(experiments.paper)
    for tuning in scale.tunings:
        if compared_rows.isdisjoint(tuning.rows):
            continue
        row = tuning.rows[0]
        if replaced := sorted(tuning.start.keys() & experiments.overrides.keys() & {*tuned.RATES}):
            return f"the command replaces the tuned {replaced[0]}"
        if row not in searches:
            return f"{row} has no tuned rate"
        if not tuned.is_bracketed(searches[row]):
            return f"the best rates of {row} reach the end of the searched range"
    return scale.objection


def _column_objection(results: Results, cells: Mapping[str, Cell]) -> str:
    # A cell with a failed run is left out, because its other seeds would look too good.
    scores = {
        row: results.counted(cell) for row, cell in cells.items() if not results.failure(cell)
    }
    frozen = scores.pop(FROZEN_ROW, {})
    gains = [
        Mean.of(trained[seed] - frozen[seed] for seed in trained if seed in frozen)
        for trained in scores.values()
    ]
    if all(gain.seeds < MIN_SEEDS for gain in gains):
        table = results.experiments.paper.items[0].name
        return f"{table} needs {MIN_SEEDS} complete seeds with frozen and with trained prompts"
    if Evidence([gains]).largest().low <= 0:
        return "no trained row beats frozen prompts"
    return ""
