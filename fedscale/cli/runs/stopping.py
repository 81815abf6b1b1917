"""`fedscale runs stop`: ask some runs of a running sweep to stop, while the others continue."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from fedscale.cli.runs import listing, selecting
from fedscale.config import ConfigError
from fedscale.core.keys import RUNS
from fedscale.store import planned, stop_requests
from fedscale.store.current import COLUMN, StoredSweep, split_folder
from fedscale.store.io import files, lock
from fedscale.store.parquet import frames, reading, replacements
from fedscale.store.searches.trials import VALIDATION


def stop(folder: str, selectors: Sequence[str]) -> None:
    """Stop the selected runs, including those that have not started yet."""
    plans = {place: planned.read(place) for place in _running_folders(folder)}
    planned_keys = {key for plan in plans.values() for key in plan.keys}
    planned_ids = {run_id for plan in plans.values() for run_id in plan.runs}
    with replacements.shown():
        sweeps = {place: StoredSweep(place) for place in plans if reading.is_sweep(place)}
        selected = selecting.select([*sweeps.values()], selectors, planned_keys, planned_ids)
    unfinished = {sweep: runs[runs["status"] == "running"] for sweep, runs in selected.items()}
    unfinished = {sweep: runs for sweep, runs in unfinished.items() if len(runs)}
    waiting = {
        place: _waiting_runs(plan, sweeps.get(place), selectors) for place, plan in plans.items()
    }
    stored_keys = (frames.setting_names(sweep.runs) for sweep in sweeps.values())
    settings = _settings(planned_keys.union(*stored_keys), selectors)
    num_waiting = sum(map(len, waiting.values()))
    if not (unfinished or num_waiting or settings):
        raise ConfigError(
            f"{' '.join(selectors)}: no running run matches; see `fedscale watch {folder}`"
        )
    for place, run_ids in waiting.items():
        if (sweep := sweeps.get(place)) and sweep in unfinished:
            run_ids.extend(unfinished[sweep]["run_id"])
        if run_ids or settings:
            stop_requests.add(place, stop_requests.StopRequest(run_ids, settings))

    listing.print_runs(unfinished)
    count = sum(map(len, unfinished.values()))
    line = f"stopping {count} {'run' if count == 1 else 'runs'}"
    if num_waiting:
        line += f" and {num_waiting} not yet started"
    elif settings:
        line += f", and any that starts later with {' '.join(selectors)}"
    print(line)
    print("repeat the sweep's command to resume stopped runs; a search counts them as pruned")


def _running_folders(folder: str) -> list[str]:
    """Return the running sweeps in `folder`. While one tunes, those are its trials."""
    path = files.join(files.absolute_path(folder))
    if lock.is_locked(path):
        running = [path]
    else:
        names = [name for name in files.subfolders(path) if name[0] not in "._" and name != RUNS]
        places = (files.join(path, name) for name in names)
        running = [place for place in places if lock.is_locked(place)]
    if not running:
        raise ConfigError(
            f"{files.display_path(folder)}: no sweep is running there; name the folder of a "
            "running sweep, or stop a single run with Ctrl-C"
        )
    return list(dict.fromkeys(stage for place in running for stage in _stages(place)))


def _stages(folder: str) -> list[str]:
    """Return the folders of a running sweep that its next runs may belong to."""
    root, name = split_folder(folder)
    if root.partition("?")[0].endswith(":"):  # A bucket has no neighbours.
        return [folder]
    trials = files.join(root, name + VALIDATION)
    if lock.is_locked(trials):
        return [trials]
    return [folder, trials] if planned.read(trials).keys else [folder]


def _waiting_runs(
    plan: planned.Planned, sweep: StoredSweep | None, selectors: Sequence[str]
) -> list[str]:
    """Return the IDs of the selected runs that are planned, and neither training nor finished."""
    runs = plan.to_frame()
    if sweep:
        stored = sweep.runs[sweep.runs["status"].isin(["running", "completed", "diverged"])]
        has_begun = set(stored["run_id"]) - sweep._stored.run_index.outdated
        runs = runs[~runs["run_id"].isin(has_begun)]
    return selecting.among(runs, selectors)["run_id"].tolist()


def _settings(keys: Collection[str], selectors: Sequence[str]) -> list[tuple[str, str]]:
    """Return the selectors as (key, values) if all of them are settings, and otherwise none."""
    settings = {"method", "seed", *keys} - {COLUMN, "label"}
    parts = [word.partition("=") for word in selectors]
    are_settings = all(equals and key in settings for key, equals, _ in parts)
    return [(key, text) for key, _, text in parts] if are_settings else []
