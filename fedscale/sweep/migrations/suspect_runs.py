"""Warn when a sweep reuses results that a bug in an older release may have affected.

These bugs depend on what a model, file or custom component contains, or on the order of runs, which
a configuration does not reveal. The runs therefore keep their IDs, and the user decides whether to
repeat them. `reuse_warnings` applies the table of these bugs, `CORRECTIONS`, to a sweep's runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np

from fedscale.config.run import RunConfig
from fedscale.core.part import ConfigError
from fedscale.engine import problems
from fedscale.store.history.provenance import started_before
from fedscale.sweep.estimates import downloads
from fedscale.sweep.migrations.corrections import CORRECTIONS, freezes_custom_body

_ARCHIVED_RELEASES = ("0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0")
"""The releases whose upgrade steps are in docs/development/upgrading-older.md."""
_LISTED_RUNS = 3
"""A warning names at most this many run IDs as examples."""
_LISTED_CAUSES = 2
"""A warning names at most this many causes, so that it can be read; the manual has all of them."""


def reuse_warnings(planned: Collection[RunConfig], stored: Any) -> list[str]:
    """Return a short warning for each release that corrected results which a sweep may reuse.

    `stored` is the sweep's `runs` table. A stored run counts if it has the same components as a
    planned run, because searches and longer runs also reuse results with other run IDs.

    Raises:
        ConfigError: the sweep would reuse a run that is known to be wrong.
    """
    # A run's package versions and warnings show which release started it.
    provenances = stored.reindex(columns=["versions", "warnings"]).to_numpy()
    warnings = []
    for release in sorted({correction.release for correction in CORRECTIONS}):
        is_old = [started_before(release, *provenance) for provenance in provenances]
        older_runs = stored.loc[is_old]
        affected = set(_affected_runs(release, planned, older_runs))  # Pairs of (run ID, cause)
        if not affected:
            continue
        run_ids = sorted({run_id for run_id, _ in affected})
        if release == "0.12.0":
            _refuse_frozen_classifiers([run for run in planned if run.run_id in run_ids])
        causes = {cause for _, cause in affected}
        ordered_causes = [
            correction.cause for correction in CORRECTIONS if correction.cause in causes
        ]
        warnings.append(_format_warning(release, run_ids, ordered_causes))
    return warnings


def _refuse_frozen_classifiers(reused: Sequence[RunConfig]) -> None:
    """Raise a ConfigError if a reused run of the user's model has left a classifier untrained."""
    by_model = {
        (run.code("backbone"), run.backbone.model_dump_json()): run
        for run in reused
        if freezes_custom_body(run)
    }
    for run in by_model.values():
        if downloads.pending([run]):  # A preview must not download, and the warning remains.
            continue
        try:
            learner = run.backbone.learner(run, problems.load_problem(run), "float32", "cpu")
        except ValueError:  # Stored results remain usable where the model cannot be built.
            continue
        network = getattr(learner, "network", None)  # A subclass's own learner may have none.
        if network and (untrained := network._other_classifiers):
            raise ConfigError(
                f"{run.backbone.as_setting}: the stored run {run.run_id} is wrong, because an "
                f"earlier release did not train the classifier {', '.join(untrained)}; repeat the "
                "sweep with --fresh"
            )


def _affected_runs(
    release: str, planned: Collection[RunConfig], older_runs: Any
) -> Iterator[tuple[str, str]]:
    """Yield (run ID, cause) for the stored runs that a correction in `release` may affect.

    `older_runs` is a DataFrame with one row for each stored run from before that release.
    """
    if older_runs.empty:
        return
    corrections = [correction for correction in CORRECTIONS if correction.release == release]
    # Two conditions concern only the stored runs, so they are evaluated before the loop. Each gives
    # one bool per stored run, or a single bool for all of them.
    is_susceptible = {
        correction: correction.may_affect_stored(older_runs) for correction in corrections
    }
    relevant = [correction for correction in corrections if np.any(is_susceptible[correction])]
    has_setting = {
        correction: _has_setting(older_runs, correction.required_setting) for correction in relevant
    }
    for run in planned:
        applicable = [correction for correction in relevant if correction.may_affect(run)]
        if not applicable:
            continue
        # The following masks have one entry per stored run.
        has_same_components = _has_same_components(older_runs, run)
        is_same_run = older_runs["run_id"].eq(run.run_id)
        for correction in applicable:
            # The sweep may reuse the planned run itself, or a similar one, such as a shorter run.
            # A similar run counts only if it has the setting that the bug needs.
            is_similar_run = has_same_components & has_setting[correction]
            is_affected = (is_same_run | is_similar_run) & is_susceptible[correction]
            for run_id in older_runs.loc[is_affected, "run_id"]:
                yield run_id, correction.cause


def _has_setting(stored: Any, key: str) -> Any:
    """Return which stored runs have the setting `key` switched on; all of them if `key` is ""."""
    if not key:
        return True
    values = stored.reindex(columns=[key])[key].astype(object)
    return values.notna() & ~values.isin([0, ""])


def _has_same_components(stored: Any, run: RunConfig) -> Any:
    """Return which stored runs have the same method, model and custom code as a planned run."""
    components = _component_settings(run)
    stored_components = stored.reindex(columns=list(components))
    return stored_components.eq(list(components.values())).all(axis=1)


def _component_settings(run: RunConfig) -> dict[str, Any]:
    """Return the settings that identify a run's method, model and custom code."""
    # A setting such as `merge.code` is the hash of a custom component's code.
    names = ("method", "backbone.name", "local.name")
    return {
        key: value
        for key, value in run.flat().items()
        if key in names or (key.endswith(".code") and value)
    }


def _format_warning(release: str, run_ids: Sequence[str], causes: Sequence[str]) -> str:
    """Return two sentences: which runs may be wrong and why, and what the user can do."""
    names = ", ".join(run_ids[:_LISTED_RUNS])
    if len(run_ids) > _LISTED_RUNS:
        names += ", ..."
    conditions = ", or if ".join(causes[:_LISTED_CAUSES])
    if len(causes) > _LISTED_CAUSES:
        conditions += f", or in {len(causes) - _LISTED_CAUSES} other case(s)"
    page = "upgrading-older.md" if release in _ARCHIVED_RELEASES else "upgrading.md"
    return (
        f"warning: {len(run_ids)} stored run(s) predate fedscale {release} ({names}) and are wrong "
        f"if {conditions}. Check docs/development/{page}, and rerun them with --fresh "
        "if a case applies."
    )


def print_warnings(plan: Any, console: Any) -> None:
    """Print the `reuse_warnings` for the runs of a plan."""
    if plan.request.fresh:  # With `--fresh`, no stored run is reused.
        return
    planned_runs = plan.every
    stored_runs = plan.recorded()  # This reads the sweep's `runs` table.
    for line in reuse_warnings(planned_runs, stored_runs):
        console.print(line, highlight=False)
