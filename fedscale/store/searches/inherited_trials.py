"""Add a race's last trial, which has the values of its baseline's winner, to the race's search.

The sampler has not suggested that trial, so it is in the race's log but not in the journal.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from statistics import fmean
from typing import Any

from fedscale.store.history import revisions
from fedscale.store.searches.trials import RACE_LOG
from fedscale.store.searches.tuning import Selection

_Search = dict[str, Any]


def completed_searches(
    place: str, searches: Sequence[_Search], selections: Sequence[Selection]
) -> Iterator[_Search]:
    """Yield the `searches` of one journal, with each trial that a selection may have inherited.

    The log keeps the inherited values of all commands. The runs of a trial show which is whose.
    """
    log = _read_log(place)
    scores = log.get("scores", {})
    numbers = log.get("trials", {})
    heirs = [selection for selection in selections if selection.inherited_from]
    for selection, search, values in product(heirs, searches, log.get("inherited", [])):
        about = search["about"]
        number = len(selection.best) - 1
        own_runs = [run_id for run_id in selection.trial_runs if numbers.get(run_id) == number]
        run_ids = list(dict.fromkeys(own_runs))[: len(about["seeds"])]  # The race's seeds follow.
        is_scored = run_ids and scores.keys() >= set(run_ids)
        if not is_scored or values.keys() != about["space"].keys():
            continue
        events = [event for event in search["events"] if event[1] < number]
        if sum(kind == "ask" for kind, _, _ in events) != number:
            continue
        by_seed = [scores[run_id] for run_id in run_ids]
        end = ["fail", number, None] if None in by_seed else ["tell", number, fmean(by_seed)]
        yield {"about": about, "events": [*events, ["ask", number, values], end]}


def _read_log(place: str) -> Mapping[str, Any]:
    try:
        return dict(json.loads(revisions.read(place, RACE_LOG) or "{}"))
    except ValueError, TypeError:  # The suggested trials can still be shown.
        return {}
