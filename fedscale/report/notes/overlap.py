"""Find the runs that have warned of a leak, or of something else that distorts their scores."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import pandas as pd

from fedscale.store import current, warning_kinds
from fedscale.store.io import files
from fedscale.store.migrations.old_warnings import kinds_of_run
from fedscale.store.parquet import store
from fedscale.store.searches.trials import VALIDATION
from fedscale.store.searches.tuning import Selection

_CAVEATS = {
    warning_kinds.TEST_OVERLAP: (
        "Test samples overlap with training or validation data, so scores may be too high."
    ),
    warning_kinds.VALIDATION_OVERLAP: (
        "Validation samples overlap with training data, which may bias model selection."
    ),
    warning_kinds.UNKNOWN_OVERLAP: (
        "It is unknown whether the warm start's model was trained on the test data."
    ),
    warning_kinds.LABEL_LEAK: "One feature determines the label, so scores may be too high.",
    warning_kinds.ONE_TEST_CLASS: "The test set has a single class, so scores may be too high.",
    warning_kinds.TARGET_SCALE: (
        "The warm start's scale does not fit the targets, so scores may be too low."
    ),
    warning_kinds.UNSCORED_SITES: (
        "A metric has no value for the model's predictions at some sites, so its local means "
        "are missing or too good."
    ),
    warning_kinds.UNCOVERED_START: (
        "ε does not cover the training of the warm start's model, which may have used the same "
        "samples."
    ),
}


def overlapping_splits(
    runs: pd.DataFrame, selections: Mapping[str, Selection], folders: Mapping[str, files.Place]
) -> dict[str, str]:
    """Return a caveat for each run that has a warning with a kind, or whose trials have one."""
    tuned = selections.keys() & folders.keys()
    trials: dict[str, str] = {}
    for root, name in {current.split_folder(folders[run_id]) for run_id in tuned}:
        with suppress(store.StoreError):
            trials |= _caveats(current.load(store.join(root, name + VALIDATION), "runs"))
    from_trials = {
        run_id: trials[trial]
        for run_id in tuned
        for trial in selections[run_id].trial_runs
        if trial in trials
    }
    return from_trials | _caveats(runs)


def _caveats(runs: pd.DataFrame) -> dict[str, str]:
    found = {}
    stored = runs.reindex(columns=["run_id", warning_kinds.COLUMN, "warnings"])
    for run_id, listed_kinds, warnings in stored.itertuples(index=False):
        kinds = kinds_of_run(listed_kinds, warnings)
        if warning_kinds.TEST_OVERLAP in kinds:  # Its caveat covers the weaker findings.
            kinds -= {warning_kinds.VALIDATION_OVERLAP, warning_kinds.UNKNOWN_OVERLAP}
        if sentences := [text for kind, text in _CAVEATS.items() if kind in kinds]:
            found[run_id] = " ".join(sentences)
    return found
