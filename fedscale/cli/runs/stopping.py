"""`fedscale runs stop`: ask some runs of a running sweep to stop, while the others continue."""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.cli.runs import listing, selecting
from fedscale.config import ConfigError
from fedscale.core.keys import RUNS
from fedscale.store import stop_requests
from fedscale.store.current import COLUMN, StoredSweep, split_folder
from fedscale.store.io import files, lock
from fedscale.store.parquet import frames, reading, replacements
from fedscale.store.searches.trials import VALIDATION


def stop(folder: str, selectors: Sequence[str]) -> None:
    """Stop the selected runs. If only settings select them, also stop those that start later."""
    with replacements.shown():
        sweeps = _running_sweeps(folder)
        selected = selecting.select(sweeps, selectors)
    unfinished = {sweep: runs[runs["status"] == "running"] for sweep, runs in selected.items()}
    unfinished = {sweep: runs for sweep, runs in unfinished.items() if len(runs)}
    settings = _settings(sweeps, selectors)
    if not unfinished and not settings:
        raise ConfigError(
            f"{' '.join(selectors)}: no running run matches; see `fedscale watch {folder}`"
        )
    for sweep in sweeps:
        run_ids = unfinished[sweep]["run_id"].tolist() if sweep in unfinished else []
        if run_ids or settings:
            stop_requests.add(sweep.folder, stop_requests.StopRequest(run_ids, settings))

    listing.print_runs(unfinished)
    count = sum(map(len, unfinished.values()))
    later = f", and any that starts later with {' '.join(selectors)}" if settings else ""
    print(f"stopping {count} {'run' if count == 1 else 'runs'}{later}")
    print("repeat the sweep's command to resume stopped runs; a search counts them as pruned")


def _running_sweeps(folder: str) -> list[StoredSweep]:
    """Return the sweeps in `folder` that are training. While one tunes, those are its trials."""
    root, name = split_folder(files.join(files.absolute_path(folder)))
    trials = files.join(root, name + VALIDATION)
    is_bucket = root.partition("?")[0].endswith(":")  # It has no neighbours.
    is_tuning = not is_bucket and reading.is_sweep(trials) and lock.is_locked(trials)
    sweeps = [StoredSweep(trials)] if is_tuning else selecting.open_sweeps(folder)
    running = [sweep for sweep in sweeps if sweep.name != RUNS and lock.is_locked(sweep.folder)]
    if not running:
        raise ConfigError(
            f"{files.display_path(folder)}: no sweep is running there; name the folder of a "
            "running sweep, or stop a single run with Ctrl-C"
        )
    return running


def _settings(sweeps: Sequence[StoredSweep], selectors: Sequence[str]) -> list[tuple[str, str]]:
    """Return the selectors as (key, values) if all of them are settings, and otherwise none."""
    keys = {"method", "seed"}.union(*(frames.setting_names(sweep.runs) for sweep in sweeps))
    keys.discard(COLUMN)
    parts = [word.partition("=") for word in selectors]
    are_settings = all(equals and key in keys for key, equals, _ in parts)
    return [(key, text) for key, _, text in parts] if are_settings else []
