"""The caveats and row keys of tables whose results have several versions of code or data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress

import pandas as pd

from fedscale.store.conflicts import diverged, namesakes, omissions, variants
from fedscale.store.current import COLUMN, StoredSweep
from fedscale.store.io import files


def conflicts(runs: pd.DataFrame, folders: Mapping[str, files.Place]) -> dict[str, str]:
    """Find the runs whose name also stands for another version, or for runs that are left out."""
    if COLUMN not in runs:
        return {}
    found = namesakes(runs)
    for folder in set(folders.values()):
        with suppress(files.StoreError):  # A table may show only stored baselines.
            sweep = StoredSweep(folder)
            found = variants(sweep) | found | diverged(sweep)
            for run_id, text in omissions(sweep).items():
                found[run_id] = f"{found[run_id]} {text}" if run_id in found else text
    return found


def diverged_keys(
    folders: Iterable[files.Place], settings_of_runs: Iterable[Mapping[str, object]]
) -> list[str]:
    """Return the settings that keep the variants and diverged versions among some runs apart."""
    shown: dict[str, set[object]] = defaultdict(set)
    for settings in settings_of_runs:
        for key in settings:
            if key.endswith((".code", "sha256")):
                shown[key].add(settings[key])
    if all(len(hashes) < 2 for hashes in shown.values()):
        return []
    keys = set()
    for folder in folders:
        sweep = StoredSweep(folder)
        for version, by_run in sweep.variants:
            if len(shown[version.hash_key].intersection(by_run.values())) > 1:
                keys.add(version.hash_key)
        for version, rivals in sweep.rivals.items():
            hashes = shown[version.hash_key]
            if version.code in hashes and hashes.intersection(rivals):
                keys.add(version.hash_key)
    return sorted(keys)
