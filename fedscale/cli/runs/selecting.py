"""Find the sweeps and runs that the arguments of `fedscale runs` name."""

from __future__ import annotations

import difflib
import os
from collections.abc import Collection, Sequence

import pandas as pd

from fedscale.config import ConfigError
from fedscale.config.matching import matches
from fedscale.store.current import StoredSweep
from fedscale.store.history import variants
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import trials

Chosen = dict[StoredSweep, pd.DataFrame]
"""The selected rows of each sweep's `runs` table, for the sweeps that have any."""
_MIN_HASH_DIGITS = 4


def open_sweeps(folder: str) -> list[StoredSweep]:
    """Return the sweep in `folder`, or all sweeps if it is a results folder."""
    folder = files.absolute_path(folder)
    names = [] if reading.is_sweep(folder) else reading.sweeps(folder)
    # A link such as results/latest may lead to another of these sweeps.
    by_target: dict[str, str] = {}
    for place in sorted((files.join(folder, name) for name in names), key=os.path.islink):
        by_target.setdefault(os.path.realpath(place), place)
    return [StoredSweep(place) for place in by_target.values() or [folder]]


def table_of(sweep: StoredSweep) -> pd.DataFrame:
    """Return all runs of a sweep, with every column that a selector can name."""
    return trials.numbered(sweep.runs, sweep.trials).assign(sweep=sweep.name)


def select(
    sweeps: Sequence[StoredSweep],
    selectors: Sequence[str],
    planned_keys: Collection[str] = (),
    planned_ids: Collection[str] = (),
) -> Chosen:
    """Return the runs that meet every COLUMN=VALUE, and have one of the given IDs or hashes.

    The planned settings and runs are valid selectors, even if no stored run has them.
    """
    tables = {sweep: table_of(sweep) for sweep in sweeps}
    if names := {word for word in selectors if "=" not in word}:
        others = sorted(names.difference(planned_ids))
        run_ids = names.union(*(_named_runs(sweeps, name) for name in others))
        tables = {sweep: runs[runs["run_id"].isin(run_ids)] for sweep, runs in tables.items()}
    stored_columns = (column for runs in tables.values() for column in runs.columns)
    columns = sorted({"run_id", "status", *planned_keys, *stored_columns})
    for key, _, text in (word.partition("=") for word in selectors if "=" in word):
        if key not in columns:
            (closest,) = difflib.get_close_matches(key, columns, n=1, cutoff=0)
            raise ConfigError(f"{key}={text}: no run has this column; did you mean {closest}?")
        tables = {sweep: _matching_in(sweep, runs, key, text) for sweep, runs in tables.items()}
    return {sweep: runs for sweep, runs in tables.items() if len(runs)}


def among(runs: pd.DataFrame, selectors: Sequence[str]) -> pd.DataFrame:
    """Return the rows that meet every COLUMN=VALUE, and have one of the given IDs."""
    if run_ids := [word for word in selectors if "=" not in word]:
        runs = runs[runs["run_id"].isin(run_ids)]
    for key, _, text in (word.partition("=") for word in selectors if "=" in word):
        runs = _matching(runs, key, text)
    return runs


def require(sweeps: Sequence[StoredSweep], selectors: Sequence[str]) -> Chosen:
    """Return the selected runs, and raise ConfigError if there are none."""
    if chosen := select(sweeps, selectors):
        return chosen
    raise ConfigError(f"{' '.join(selectors)}: no run matches; see `fedscale runs list`")


def _named_runs(sweeps: Sequence[StoredSweep], name: str) -> set[str]:
    if any(name in sweep.versions for sweep in sweeps):
        return {name}
    run_ids = set()
    for sweep in sweeps:
        for run_id, versions in sweep.versions.items():
            shown = (sweep._shown_hashes.get(version, "") for version in versions)
            codes = [*shown, *(version.code for version in versions)]
            if any(code.startswith(name) for code in codes):
                run_ids.add(run_id)
    if not run_ids or len(name) < _MIN_HASH_DIGITS:
        raise ConfigError(
            f"{name}: no run has this ID or code hash; copy one from `fedscale runs list`, or "
            "select by a column, as in method=fedavg"
        )
    return run_ids


def _matching_in(sweep: StoredSweep, runs: pd.DataFrame, key: str, text: str) -> pd.DataFrame:
    """Match a value as it is stored, or as tables show it for all instances of one model."""
    matching = _matching(runs, key, text)
    if key != variants.KEY:
        return matching
    as_shown = _matching(variants.with_hashes(runs, sweep._shown_hashes), key, text)
    return runs[runs["run_id"].isin([*matching["run_id"], *as_shown["run_id"]])]


def _matching(runs: pd.DataFrame, key: str, text: str) -> pd.DataFrame:
    if key not in runs:
        return runs.iloc[:0]
    words = [text, *text.split(",")]
    present = runs[key].dropna().unique().tolist()
    wanted = [value for value in present if any(matches(value, word) for word in words)]
    if key == "method":  # Tables print FedAvg for fedavg.
        other_words = {word.lower() for word in words if word not in present}
        wanted += [value for value in present if value in other_words]
    return runs[runs[key].isin(wanted)]
