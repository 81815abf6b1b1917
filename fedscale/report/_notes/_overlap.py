"""Find the runs whose scores or tuned values rest on samples that occur in several splits."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

import pandas as pd

from fedscale.records import _current, files, store
from fedscale.records._trials import VALIDATION
from fedscale.records.tuning import Selection

_WARNING = re.compile(
    r"(test|validation|early-stopping) samples "
    r"(?:are among the|share their group with|have the [^;]+ of a|equal training samples)"
    r"|trained on this run's (validation) samples"
)
"""Matches the warnings of `data._overlap` and `engine._leakage`, and captures the scored split."""
_TEST = "Test samples overlap with training or validation data, so scores may be too high."
_VALIDATION = "Validation samples overlap with training data, which may bias model selection."


def overlapping_splits(
    runs: pd.DataFrame, selections: Mapping[str, Selection], folders: Mapping[str, files.Place]
) -> dict[str, str]:
    """Return a caveat for each run that has warned of an overlap, or whose trials have."""
    tuned = selections.keys() & folders.keys()
    trials: dict[str, str] = {}
    for root, name in {_current.split_folder(folders[run_id]) for run_id in tuned}:
        with suppress(store.StoreError):
            trials |= _caveats(_current.load(store.join(root, name + VALIDATION), "runs"))
    from_trials = {
        run_id: trials[trial]
        for run_id in tuned
        for trial in selections[run_id].trial_runs
        if trial in trials
    }
    return from_trials | _caveats(runs)


def _caveats(runs: pd.DataFrame) -> dict[str, str]:
    if "warnings" not in runs:
        return {}
    found = {}
    for run_id, warnings in zip(runs["run_id"], runs["warnings"], strict=True):
        if splits := {match[1] or match[2] for match in _WARNING.finditer(str(warnings))}:
            found[run_id] = _TEST if "test" in splits else _VALIDATION
    return found
