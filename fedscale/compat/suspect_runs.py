"""Warn when a sweep reuses results that a bug in a release before 0.4.0 may have affected.

These bugs depend on what a model or custom component computes, or on the order of runs, which a
configuration does not reveal. The runs therefore keep their IDs, and the user decides whether to
repeat them.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from fedscale.compat.members import is_builtin_class
from fedscale.config.run import RunConfig
from fedscale.models.factories import Called
from fedscale.models.named import Published
from fedscale.part import has_custom_hook, overrides_hook
from fedscale.records.provenance import started_before_0_4


def reuse_warnings(planned: Collection[RunConfig], stored: Any) -> list[str]:
    """Return a one-line warning if a sweep may reuse wrong results, and otherwise [].

    `stored` is the sweep's `runs` table. A stored run counts if it has the same components as a
    planned run, because searches and longer runs also reuse results with other run IDs.
    """
    origins = stored.reindex(columns=["versions", "warnings"]).to_numpy()
    old = stored.loc[[started_before_0_4(*origin) for origin in origins]]
    affected, causes = set[str](), set[str]()
    has_promptless_runs = old.reindex(columns=["prompts.count"]).eq(0).any(axis=None)
    for run in planned if len(old) else ():
        if conditions := _wrong_if(run, has_promptless_runs):
            components = _component_settings(run)
            alike = old.reindex(columns=[*components]).eq([*components.values()]).all(axis=1)
            if run_ids := {*old.loc[alike | old["run_id"].eq(run.run_id), "run_id"]}:
                affected |= run_ids
                causes.update(conditions)
    if not affected:
        return []
    return [
        f"warning: {len(affected)} stored run(s) predate fedscale 0.4.0 and are wrong if "
        f"{', or if '.join(sorted(causes))}; in that case, rerun with --fresh instead of reusing "
        "them (see docs/upgrading.md)"
    ]


def _component_settings(run: RunConfig) -> dict[str, Any]:
    """Return the settings that identify a run's method, model and custom code."""
    names = ("method", "backbone.name", "local.name")
    return {k: v for k, v in run.flat().items() if k in names or (k.endswith(".code") and v)}


def _wrong_if(run: RunConfig, has_promptless_runs: bool) -> list[str]:
    """Describe the conditions under which releases before 0.4.0 got this run's results wrong."""
    custom_model = run.backbone.origin and not isinstance(run.backbone, Published)
    may_train_batch_norm = run.backbone.origin and not run.backbone.frozen
    local_layers = any(has_custom_hook(part, "not_sent") for part in run.parts)
    personalized = local_layers or (run.local and overrides_hook(run.local, "deploy"))
    custom_regression = not is_builtin_class(type(run.task)) and run.task.takes != "classes"
    thresholded = custom_regression and isinstance(run.metric, Called)
    caches_features = run.backbone.origin and not getattr(run.backbone, "predicts_tokens", False)
    may_lose_prompts = has_promptless_runs and caches_features and run.prompts and run.prompts.held
    conditions = {
        "they followed a run without prompts on the same worker": may_lose_prompts,
        "the model applies dropout in eval mode": custom_model,
        "the personalized model has BatchNorm layers": may_train_batch_norm and personalized,
        "not_sent() returns layer names such as 'bn'": local_layers,
        "the metric evaluates several regression outputs": thresholded,
    }
    return [text for text, is_possible in conditions.items() if is_possible]
