"""Print sweeps and runs with one line each, which suits grep and many thousand runs."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from weakref import WeakKeyDictionary

import pandas as pd
from rich.filesize import decimal

from fedscale.cli.runs import selecting
from fedscale.core.keys import RUNS
from fedscale.store import conflicts, housekeeping
from fedscale.store.current import COLUMN, CURRENT, StoredSweep
from fedscale.store.history.versions import SHORT_HASH
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import trials

_MAX_SETTINGS = 4
"""The number of varying settings that a list of runs shows."""
_known_sizes: WeakKeyDictionary[StoredSweep, Counter[str]] = WeakKeyDictionary()


def echo(text: str) -> None:
    """Print stored text without the control characters that a terminal would act on."""
    print(re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "", text))


def print_folder(folder: str, selectors: Sequence[str]) -> None:
    """Print the sweeps of a results folder, or else the selected runs."""
    sweeps = selecting.open_sweeps(folder)
    if not selectors and not reading.is_sweep(folder):
        rows = [_describe_sweep(sweep) for sweep in sweeps]
        _print_columns({title: [row[title] for row in rows] for title in rows[0]})
        chosen = {sweep: sweep.runs for sweep in sweeps}
    else:
        chosen = selecting.select(sweeps, selectors)
        print_runs(chosen)
    if not chosen:
        print("no run matches")
    for sweep, runs in chosen.items():
        run_ids = runs["run_id"].tolist()
        notes = [*sweep.stale_notes(run_ids), *conflicts.notes(sweep, run_ids)]
        notes += conflicts.left_out(sweep, sweep.overwritten)
        notes += conflicts.left_out(sweep, sweep.invalidated.keys() & run_ids)
        notes += dict.fromkeys(conflicts.namesakes(runs).values())
        for note in [*notes, *conflicts.losses(sweep, _checkpoint_sizes(sweep))]:
            echo(note)


def _checkpoint_sizes(sweep: StoredSweep) -> Counter[str]:
    if sweep not in _known_sizes:
        _known_sizes[sweep] = housekeeping.checkpoint_sizes(sweep.folder)
    return _known_sizes[sweep]


def _describe_sweep(sweep: StoredSweep) -> dict[str, str]:
    runs = sweep.runs
    counts = Counter(_statuses(sweep, runs).where(runs[COLUMN] == CURRENT, runs[COLUMN]).tolist())
    return {
        "sweep": sweep.name,
        "state": "running" if housekeeping.is_running(sweep) else "idle",
        "last start (UTC)": _minute(runs["start"].fillna("").max()),
        "size": decimal(housekeeping.folder_size(sweep.folder)),
        "checkpoints": decimal(_checkpoint_sizes(sweep).total()),
        "runs": ", ".join(f"{count} {status}" for status, count in sorted(counts.items())),
    }


def print_runs(chosen: selecting.Chosen) -> int:
    """Print a table of each sweep's chosen runs, and return the bytes of their checkpoints."""
    total_bytes = 0
    for sweep, runs in chosen.items():
        run_ids = runs["run_id"].tolist()
        sizes = _checkpoint_sizes(sweep)
        total_bytes += sum(sizes[run_id] for run_id in run_ids)
        size_texts = {size: decimal(size) for size in set(sizes.values())}
        code_texts = {
            versions: " ".join(version.code[:SHORT_HASH] for version in versions)
            for versions in set(sweep.versions.values())
        }
        columns = {
            "run_id": run_ids,
            "status": _statuses(sweep, runs).tolist(),
            COLUMN: runs[COLUMN].tolist(),
            "code": [code_texts[sweep.versions[run_id]] or "–" for run_id in run_ids],
            "start (UTC)": list(map(_minute, runs["start"].fillna("").tolist())),
            "checkpoint": [size_texts.get(sizes[run_id], "–") for run_id in run_ids],
        }
        for key in [*runs.filter([trials.COLUMN]), *_varying_settings(sweep.runs)]:
            values = runs[key].astype(object).where(runs[key].notna(), "–")
            columns[str(key)] = list(map(str, values.tolist()))
        echo(f"{files.display_path(sweep.folder)}:")
        _print_columns(columns)
    return total_bytes


def _statuses(sweep: StoredSweep, runs: pd.DataFrame) -> pd.Series:
    """Return the runs' statuses, with "unfinished" for those of an interrupted sweep."""
    if sweep.name == RUNS or housekeeping.is_running(sweep):
        return runs["status"]
    return runs["status"].replace("running", "unfinished")


def _varying_settings(runs: pd.DataFrame) -> list[str]:
    """Return the first settings that are needed, besides method and seed, to tell runs apart."""
    groups = runs.groupby(["method", "seed"]).ngroup()
    settings = [key for key in runs.columns if "." in key and not key.endswith((".code", "sha256"))]
    shown: list[str] = []
    for key in runs.filter(["case", "data.name", "rounds", *settings]).columns.unique():
        if len(shown) == _MAX_SETTINGS or (runs[key] == runs[key].iloc[0]).all():
            continue
        refined = runs.groupby([groups, key], dropna=False).ngroup()
        if refined.max() > groups.max():
            shown.append(key)
            groups = refined
    return shown


def _minute(time: str) -> str:
    return time[: len("2026-01-31T12:00")].replace("T", " ")


def _print_columns(columns: Mapping[str, Sequence[str]]) -> None:
    titled = [[title, *cells] for title, cells in columns.items()]
    template = "  ".join(f"%-{max(map(len, cells))}s" for cells in titled)
    echo("\n".join((template % row).rstrip() for row in zip(*titled, strict=True)))
