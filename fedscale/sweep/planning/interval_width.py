"""Warn in advance if a grid has too few seeds for the number of its comparisons."""

from __future__ import annotations

from itertools import count

import pandas as pd

from fedscale.report.tables import varying_keys
from fedscale.report.values import differences
from fedscale.sweep.planning.plan import Plan

WIDE = 8.0
"""The half-width, in standard errors, above which the preview warns."""
USEFUL = 5.5
"""The half-width that the suggested number of seeds reaches."""
MAX_CONFIGURATIONS = 1000
"""Nobody reads a larger table row by row, and grouping its rows would delay the preview."""


def notes(plan: Plan) -> list[str]:
    """Return a warning if the table's intervals will be too wide to decide much."""
    request = plan.request
    if any(run.data._fold.folds for run in (plan.base, *plan.every)):
        return []  # More seeds cannot narrow the part of an interval that is due to the folds.
    num_seeds = len(request.seeds)
    has_other_intervals = plan.space or request.until is not None or request.tune_repeats > 1
    is_too_large = len(plan.grid) > MAX_CONFIGURATIONS * num_seeds
    if has_other_intervals or is_too_large or num_seeds < differences.MIN_SEEDS:
        return []
    comparisons = _count_comparisons(plan)
    width = differences.critical_value(num_seeds, comparisons)
    if width <= WIDE:
        return []
    widths = ((seeds, differences.critical_value(seeds, comparisons)) for seeds in count(num_seeds))
    enough, narrower = next(pair for pair in widths if pair[1] <= USEFUL)
    option = f"--seeds 0-{enough - 1}" if request.typed else f"seeds={enough}"
    return [
        f"warning: with {num_seeds} seeds and {comparisons:,} comparisons, the table's intervals "
        f"are ±{width:.1f} standard errors wide; {option} gives ±{narrower:.1f}, and fewer values "
        "help too"
    ]


def _count_comparisons(plan: Plan) -> int:
    """Count the comparisons as the table will, which does not depend on the scores."""
    rows = [
        {
            **run.flat(),
            "run_id": run.run_id,
            "label": label,
            "name": label or run.method,
            "reference": bool(label),
            "measure": run.task.main_measure.mean,
            "score": 0.0,
        }
        for run, label in plan.grid
        if run.seed == plan.request.seeds[0]
    ]
    runs = pd.DataFrame(rows)
    keys = varying_keys(runs)
    return differences.count_comparisons(runs, differences.comparisons(runs, keys), keys)
