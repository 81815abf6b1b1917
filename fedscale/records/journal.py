"""The journal of a sweep's searches: what was asked and answered, as JSON beside the records."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.records import files

if TYPE_CHECKING:
    import optuna

NAME = "_search.json"


ANEW = f"remove {NAME} there to begin the search anew; its runs stay"


class OtherSearch(files.StoreError):
    """A journal with which a search cannot go on."""


def read(place: files.Place) -> list[dict[str, Any]]:
    """Return the searches of a sweep, that of the latest suggestion last.

    Returns:
        about: what decides a search's results; events: [kind, number of the point, value], kind is
        "ask" (value: the point), "tell" (its result), "report" ([round, value]) or "prune" (the
        last). Every point was asked for in order.

    Raises:
        OtherSearch: the journal is damaged.
        StoreError: it cannot be read.
    """
    content = files.read_bytes(place, NAME)
    if content is None:
        return []
    try:
        searches = json.loads(content)
        return [_checked(each) for each in (searches if isinstance(searches, list) else [searches])]
    except (ValueError, TypeError, KeyError) as error:
        raise OtherSearch(
            f"{files.shown(place)}/{NAME}: damaged ({files.one_line(error)}); {ANEW}"
        ) from None


def _checked(search: Mapping[str, Any]) -> dict[str, Any]:
    asked = 0
    for kind, number, value in search["events"]:
        if kind == "ask" and number == asked and isinstance(value, dict):
            asked += 1
        elif kind not in ("tell", "report", "prune", "fail") or number >= asked:
            raise ValueError(f"{kind} {number}")
        elif kind != "fail" and not math.isfinite(
            value[1] + int(value[0]) if kind == "report" else value
        ):
            raise ValueError(f"{kind} {number}: {value}")
    return {"about": dict(search["about"]), "events": search["events"]}


def write(place: files.Place, searches: Sequence[Mapping[str, Any]]) -> None:
    """Write the searches of a sweep, as `read` returns them.

    Raises:
        StoreError: they cannot be written.
    """
    files.write_bytes(place, NAME, json.dumps(searches).encode())


def study(place: files.Place) -> optuna.Study | None:
    """Return the latest search of which something has ended, to look at; None where there is none.

    Raises:
        StoreError: the journal cannot be read.
    """
    import optuna

    for search in reversed(read(place)):
        if ended := _ended(search):
            optuna.logging.set_verbosity(optuna.logging.ERROR)
            way = optuna.study.StudyDirection
            direction = way.MAXIMIZE if search["about"]["mode"] == "max" else way.MINIMIZE
            searched = optuna.create_study(direction=direction, study_name=files.shown(place))
            searched.add_trials(ended)
            return searched
    return None


def _ended(search: Mapping[str, Any]) -> list[optuna.trial.FrozenTrial]:
    from optuna.distributions import json_to_distribution
    from optuna.trial import TrialState, create_trial

    points, space = list[dict[str, Any]](), search["about"]["space"]
    axes = {key: json_to_distribution(json.dumps(axis)) for key, axis in space.items()}
    for kind, number, value in search["events"]:
        if kind == "ask":
            own = {key: axes[key] for key in value}
            points.append({"params": value, "distributions": own, "intermediate_values": {}})
        elif kind == "report":
            points[number]["intermediate_values"][value[0]] = value[1]
        elif kind == "fail":
            points[number]["state"] = TrialState.FAIL
        else:
            state = TrialState.PRUNED if kind == "prune" else TrialState.COMPLETE
            points[number] |= {"state": state, "value": value}
    return [create_trial(**point) for point in points if "state" in point]
