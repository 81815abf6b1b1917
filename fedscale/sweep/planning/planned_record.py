"""Describe a plan's runs for `fedscale watch`, `fedscale runs stop` and the reports."""

from __future__ import annotations

from fedscale.store.planned import Planned
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan


def describe(plan: Plan) -> Planned:
    """Return the record of a plan that has not yet skipped any run."""
    from fedscale.report.values.varying import varying_keys

    is_grid = not (plan.space or plan.request.tune)
    shared = plan.base.flat()
    keys: dict[str, object] = {}
    for run in counted(plan.every, "listing the runs"):
        settings = run.flat()
        keys |= settings
        shared = {key: value for key, value in shared.items() if settings.get(key) == value}
    runs = {}
    for run in counted(plan.every, "listing the runs"):
        own = {key: value for key, value in run.flat().items() if key not in shared}
        runs[run.run_id] = own | {"label": plan.labels.get(run.run_id, "")}
    planned = Planned([], [*keys, "label"], shared, runs)
    swept_keys = varying_keys(planned.to_frame())
    if plan.space or isinstance(plan, TuningPlan):
        swept_keys += [key for key in plan.sweep.axes if key in keys and key not in swept_keys]
    return Planned(swept_keys, planned.keys, shared if is_grid else {}, runs if is_grid else {})
