"""Find the runs in a sweep's table, which its notes and its best score describe."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.searches.trials import VALIDATION
from fedscale.store.snapshot import consistently

if TYPE_CHECKING:
    import pandas as pd

    from fedscale.sweep.planning.plan import Plan


def run_ids(plan: Plan) -> set[str]:
    """Return the IDs of the planned runs, and of the earlier ones that the table shows too.

    A command prints the table of its whole folder, whereas `Sweep.table` has only the planned runs.
    Validation runs have no table.
    """
    has_table = plan.request.typed and not plan.sweep.name.endswith(VALIDATION)
    if has_table and plan._reports_other_runs:
        with suppress(files.StoreError):  # The folder is new, or the summary reports its damage.
            return plan.run_ids | set(current.load(plan.folder, "runs")["run_id"])
    return plan.run_ids


def best_score(plan: Plan) -> float | None:
    """Return the best final score among the table's completed runs at the plan's scale, if any."""
    from fedscale.report.values import final_table

    if not (plan.metric and plan.done):
        return None
    wanted = {"run_id": run_ids(plan), "scale": plan.base.scale}

    def read(sweep: current.StoredSweep) -> pd.DataFrame:
        runs = sweep.select("runs", wanted, replaced=True)
        return final_table.values(sweep, runs[~runs["run_id"].isin(list(sweep.invalidated))])

    try:
        finals = consistently(plan.folder, read)
    except files.StoreError:
        return None
    scores: list[float] = finals[plan.metric].dropna().tolist() if plan.metric in finals else []
    choose = max if plan.mode == "max" else min
    return choose(filter(math.isfinite, scores), default=None)
