"""Choose which of the searches in a journal is to be resumed.

The journal is the JSON file in which a sweep logs the events of its Optuna searches. It may hold
several searches, and only one with the same settings can be resumed.

A search begins with a number of random trials, its "startup", after which the sampler uses the
scores. That number is stored among the settings, but does not identify the search.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from fedscale.core.containers.mappings import without
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.store.searches.journal import SearchJournalError
from fedscale.sweep.search.suggestions import Point

DEFAULT_STARTUP = 10
"""Optuna's number of random start-up trials; assumed for journals that do not store one."""


_SavedSearch = dict[str, Any]
"""One search in the journal, which is the dict {"about": its settings, "events": its log}.

Each event is a list [kind, trial number, value], such as ["ask", 0, {"local.lr": 0.1}] for the
suggestion of the first trial, or ["tell", 0, 0.85] for its final score.
"""


class Choice(NamedTuple):
    """The searches of a journal, divided by what happens to them."""

    current: _SavedSearch
    """The search that continues. It has no events if it is new."""
    others: list[_SavedSearch]
    """The searches that stay in the journal as they are."""
    replaced_points: list[Point]
    """The hyperparameter values of the saved trials that `fresh` discards."""


def choose(
    folder: files.Place, settings: dict[str, Any], startup: int, *, fresh: bool, exact_startup: bool
) -> Choice:
    """Read a folder's journal, and find or create the search that has the given `settings`.

    Args:
        folder, settings: The journal's folder, and the settings in their stored form.
        startup: The number of random trials of a new search.
        fresh: Replace the saved searches with these settings by a new one.
        exact_startup: Insist on `startup`, instead of keeping the number of a saved search.
    """
    searches = _read_journal(folder, fresh)
    matching = [search for search in searches if _identity(search) == settings]
    others = [search for search in searches if _identity(search) != settings]
    if fresh or not matching:
        return Choice(_new_search(settings, startup), others, _suggested_points(matching))
    if exact_startup:
        by_startup = {_startup(search): search for search in matching}
        current = by_startup.pop(startup, None) or _derived_search(matching, startup)
        return Choice(current, [*others, *by_startup.values()], replaced_points=[])
    return Choice(matching[-1], others, replaced_points=[])


def without_search(searches: Sequence[_SavedSearch], about: dict[str, Any]) -> list[_SavedSearch]:
    """Return the saved searches from which the one with the settings `about` takes no trials."""
    return [search for search in searches if _identity(search) != _identity({"about": about})]


def _read_journal(folder: files.Place, fresh: bool) -> list[_SavedSearch]:
    """Return all saved searches. With `fresh`, a damaged journal counts as empty."""
    try:
        return journal.read(folder)
    except SearchJournalError:
        if fresh:
            return []
        raise


def _identity(search: _SavedSearch) -> dict[str, Any]:
    """Return the settings by which a saved search is recognized when resuming.

    These are all of its settings except "startup", the number of random start-up trials. Several
    saved searches may therefore have the same identity.
    """
    return without(search["about"], "startup")


def _new_search(settings: dict[str, Any], startup: int) -> _SavedSearch:
    """Return a search that has no events yet, and will begin with `startup` random trials."""
    if startup == DEFAULT_STARTUP:  # The journal omits the default number.
        return {"about": settings, "events": []}
    return {"about": {**settings, "startup": startup}, "events": []}


def _derived_search(matching: Sequence[_SavedSearch], startup: int) -> _SavedSearch:
    """Derive a search with `startup` random trials from saved ones that have other numbers.

    The `matching` searches differ only in their number of random trials. A random trial depends on
    the seed but not on earlier scores, so all of these searches begin with the same trials. For
    example, a new search with 8 random trials takes over the first 5 trials of a saved search with
    5 random trials. It cannot take over the sixth, which was chosen from the scores.
    """
    source = max(reversed(matching), key=_startup)  # It has the most random trials to offer.
    num_shared = min(startup, _startup(source))
    events = source["events"]
    shared_events = [[kind, number, value] for kind, number, value in events if number < num_shared]
    return {"about": {**matching[-1]["about"], "startup": startup}, "events": shared_events}


def _startup(search: _SavedSearch) -> int:
    """Return a saved search's number of random start-up trials."""
    return int(search["about"].get("startup", DEFAULT_STARTUP))


def _suggested_points(searches: Sequence[_SavedSearch]) -> list[Point]:
    """Return the hyperparameter values of all trials that the saved searches have suggested."""
    events = [event for search in searches for event in search["events"]]
    return [point for kind, _, point in events if kind == "ask"]
