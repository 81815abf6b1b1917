"""`--store --only`: keep the stored baselines that are not trained again, if they are current.

`fedscale benchmarks NAME --store` tunes and tests a benchmark's baseline methods, and stores their
results as `Baselines`, with one row per method. With `--only`, it trains some of them and reuses
the other rows. A row is current if the sweep that `plan` describes would repeat exactly its runs.

`stored.selections` holds each method's tuning result, and `request.tune` is the number of trials.
Controls are extra rows, such as the first method with momentum.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError
from fedscale.store.searches.baselines import Baselines
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.leaderboards import stored_images
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan


def load(benchmark: Benchmark, plan: Plan, trained: Collection[str]) -> Baselines:
    """Return the stored baselines, after checking those of the methods that are not `trained`.

    `plan` is the sweep that would train all baselines.

    Raises:
        ConfigError: That sweep would not give the stored results of the other methods.
    """
    stored = benchmark._stored(with_runs=True)
    if stored is None:
        raise ConfigError(
            f"--only: the benchmark {benchmark.name} has no stored baselines to keep; remove --only"
        )
    if conflict := next(_conflicts(plan, stored, trained), None):
        raise ConfigError(f"--only: {conflict}, or remove --only")
    return stored


def _conflicts(plan: Plan, stored: Baselines, trained: Collection[str]) -> Iterator[str]:
    """Yield the reasons why stored baselines cannot be kept, with remedies."""
    methods = plan.sweep.methods
    request = plan.request
    if lost := ", ".join(name for name in stored.methods if name not in methods):
        yield (
            f"the stored results of {lost} would be lost, because the baselines do not include "
            "them; list all methods in --methods"
        )
    if request.tune != stored.trials or list(request.seeds) != stored.seeds:
        seeds = ",".join(map(str, stored.seeds))
        yield (
            "the stored baselines have other trials or seeds; use "
            f"--tune {stored.trials} --seeds {seeds}"
        )
    if (plan.metric, plan.mode) != (stored.metric, stored.mode):
        yield f"the stored baselines have the objective {stored.metric}:{stored.mode}; restore it"
    available = {*stored.scores, *trained}
    if missing := ", ".join(name for name in methods if name not in available):
        yield f"no results of {missing} are stored; add them to --only"
    if stale := ", ".join(name for name in changed(plan, stored) if name not in trained):
        yield (
            f"the benchmark, the method or its search has changed since the results of {stale} "
            "were stored; add them to --only"
        )
    elif difference := stored_images.difference(plan, stored):
        yield f"{difference}; restore the earlier files"


def changed(plan: Plan, stored: Baselines) -> list[str]:
    """Return the methods for which `plan` would train other runs than the stored ones."""
    if plan.request.tune:
        selections = {name: Selection(**fields) for name, fields in stored.selections.items()}
        searches = TuningPlan.of(plan).searches
        current = {search.point.method for search in searches if search._reproduces(selections)}
    else:
        current = {run["method"] for run in stored.runs if run["run_id"] in plan.run_ids}
    return [name for name in plan.sweep.methods if name not in current]


def merge(stored: Baselines, new: Baselines, methods: Sequence[str]) -> Baselines:
    """Return `new` with the stored results of the other `methods`, in the order of `methods`.

    The controls and the margin derive from the first method, so they are kept only with it.
    """
    reused = [name for name in methods if name not in new.scores]
    merged = new.joined(stored.rows(reused)).rows(methods)
    first_method = methods[0]
    # The stored controls are valid only if the same method is still first and was not retrained.
    if first_method in reused and first_method == stored.methods[0]:
        with_controls = merged.joined(stored.rows(stored.controls))
        return replace(
            with_controls,
            notes=stored.notes,
            repeated_scores=stored.repeated_scores,
            margin=stored.margin,
        )
    return merged
