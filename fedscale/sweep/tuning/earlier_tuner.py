"""Keep the tuner `tpe` where it has tuned the results that a sweep continues or is compared with.

The race is the default, but it would discard a stored search, and give the new rows of a table more
validation runs than the others had.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace

from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import journal, trials, tuning
from fedscale.sweep.planning.request import Request
from fedscale.sweep.planning.spec import SweepSpec


def keep(sweep: SweepSpec, request: Request) -> tuple[Request, list[str]]:
    """Return the request with the tuner of the stored results, and a note if that is `tpe`."""
    if request._stated_tuner or request.tune_batch or request._chosen_tuner == "tpe":
        return request, []
    if _tuners_of_baselines(request) == {"tpe"}:
        note = (
            "the tuner is tpe, as for the benchmark's stored baselines; for the race, give the "
            "benchmark tuner='race' and store them again"
        )
        return replace(request, tuner="tpe"), [note]
    if not request.fresh and _tuners_of_results(sweep, request) == {"tpe"}:
        option = "--tuner race" if request.typed else "tuner='race'"
        note = (
            f"the tuner is tpe, as for this sweep's stored searches; {option} tunes the listed "
            "methods again with the race"
        )
        return replace(request, tuner="tpe"), [note]
    return request, []


def _tuners_of_baselines(request: Request) -> set[str]:
    stored = None
    with suppress(files.StoreError):  # Storing the baselines again replaces a damaged file.
        stored = request.benchmark._stored() if request.benchmark else None
    selections = stored.selections.values() if stored else ()
    return {selection.get("tuner", "tpe") for selection in selections}


def _tuners_of_results(sweep: SweepSpec, request: Request) -> set[str]:
    """Return the tuners of the stored searches, preferring those of the sweep's own methods."""
    searches: list[tuple[str, str]] = []
    with suppress(files.StoreError):  # The sweep reports an unreadable store or a damaged log.
        searches += _stored_searches(request.results, [sweep.name])
        if not (searches or request.train):  # The command collects the parts of a job array.
            searches += _stored_searches(request.results, _tuned_sweeps(request.results))
    own_tuners = {tuner for method, tuner in searches if method in sweep.methods}
    return own_tuners or {tuner for _, tuner in searches}


def _tuned_sweeps(results: str) -> list[str]:
    names = reading.sweeps(results)
    suffix = trials.VALIDATION
    return [name.removesuffix(suffix) for name in names if name.endswith(suffix)]


def _stored_searches(results: str, names: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the method and the tuner of each begun or finished search of the named sweeps."""
    for name in names:
        folder = files.join(results, name)
        for place in trials.tuning_places(folder + trials.VALIDATION):
            for search in journal.read(place):
                about = search["about"]
                yield about.get("method", ""), about.get("tuner", "tpe")
        for selection in tuning.read(folder):
            yield selection.content["method"], selection.tuner
