"""Find the sweeps that a report is asked for."""

from __future__ import annotations

from collections.abc import Callable

from fedscale.store import activity
from fedscale.store.current import split_folder, why_empty
from fedscale.store.parquet import reading, store


def locate(place: str, sweep: str | None) -> tuple[str, str | None]:
    """Return the results folder and the sweep's name, if `place` is the folder of that sweep."""
    if store.is_sweep(place):
        results, name = split_folder(place)
        if sweep in (None, name):
            return results, name
    return place, sweep


def recorded_sweeps(results: str, sweep: str | None = None) -> list[str]:
    """Return all sweep names under `results`, or only `sweep`. Raise StoreError if none matches."""
    available = store.sweeps(results)
    names = available if sweep is None else [sweep.rstrip("/")]
    if names and {*names} <= {*available}:
        return names
    if not available and store.is_sweep(results):
        raise store.StoreError(
            f"{store.display_path(results)}: this is the folder of a single sweep, so pass its "
            "parent folder, which holds the results of all sweeps"
        )
    quoted_name = "" if sweep is None else f" {sweep!r}"
    raise store.StoreError(
        f"{store.display_path(results)}: no sweep{quoted_name} is recorded here, so check the "
        "results folder and the sweep's name; available sweeps: "
        f"{', '.join(available) or 'none'}"
    )


def with_valid_runs(results: str, names: list[str], tell: Callable[[str], None]) -> list[str]:
    """Skip the sweeps whose runs are all invalidated, and `tell` why, unless no other is left."""
    if len(names) < 2:
        return names
    notes = {name: why_empty(store.join(results, name)) for name in names}
    if all(notes.values()):
        return names  # Loading them raises the error.
    for note in filter(None, notes.values()):
        tell(note)
    return [name for name in names if not notes[name]]


def find_sweeps(results: str, sweep: str | None = None) -> list[str]:
    """Return all sweep names under `results`, or only `sweep`. Raise StoreError if none matches.

    A sweep whose runs are all invalidated is skipped with a note, unless no other is left.
    """
    return with_valid_runs(results, recorded_sweeps(results, sweep), tell=print)


def watched_sweeps(results: str, name: str | None) -> list[str]:
    """Return the sweeps to show, including those that have not stored a run yet."""
    started = activity.sweeps_without_runs(results)
    if name is not None:
        return [name.rstrip("/")] if name.rstrip("/") in started else recorded_sweeps(results, name)
    return sorted([*started, *reading.sweeps(results)]) if started else recorded_sweeps(results)
