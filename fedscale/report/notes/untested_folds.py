"""Find the runs of a cross-validation that has not tested all of its folds."""

from __future__ import annotations

import pandas as pd

from fedscale.core.folds import FOLD
from fedscale.report.values import cross_validation, problems


def untested_folds(runs: pd.DataFrame) -> dict[str, str]:
    """Return a caveat with the remedy for each such run, by run ID."""
    all_settings = problems.dataset_settings(runs)
    cross_validations = cross_validation.tested_folds(all_settings)
    if not cross_validations:
        return {}
    found = {}
    for run_id, settings in zip(runs["run_id"], all_settings, strict=True):
        folds = cross_validations.get(cross_validation.dataset_of(settings))
        if folds and len(folds.tested) < folds.total:
            found[run_id] = (
                f"Tested on only {len(folds.tested)} of {folds.total} folds; for a "
                f"cross-validation, sweep {FOLD}=0-{folds.total - 1}."
            )
    return found
