"""Save a hyperparameter search's suggestions and results as JSON, so that it can resume."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.store.history import revisions
from fedscale.store.io import files

if TYPE_CHECKING:
    import optuna

NAME = "_search.json"
STOPPED = "stopped"
"""The value of the "fail" event of a trial that the user has stopped, which counts as pruned."""


RESTART_HINT = f"remove {NAME} to restart the search; its completed runs are kept"


class SearchJournalError(files.StoreError):
    """A hyperparameter search cannot be resumed from its saved log of trials."""


def read(place: files.Place) -> list[dict[str, Any]]:
    """Read the logs of a sweep's hyperparameter searches, with the most recently active last.

    Each search has `about`, the settings that determine its results, and `events`, a list of
    `[kind, trial number, value]`. The kinds and their values are "ask" (the suggested settings),
    "tell" (the result), "report" (`[round, value]`), "prune" (the last value) and "fail" (null
    or `STOPPED`). Trials are numbered in the order of their "ask" events. If `about` lists two
    "objectives", each as `[column, mode]`, a result is a list of two values.

    Raises:
        SearchJournalError: The journal is damaged.
        StoreError: The journal cannot be read.
    """
    content = revisions.read(place, NAME, _prevails)
    if content is None:
        return []
    try:
        stored = json.loads(content)
        searches = stored if isinstance(stored, list) else [stored]  # A single search may be bare.
        return [_validate(search) for search in searches]
    except (ValueError, TypeError, KeyError) as error:
        raise SearchJournalError(
            f"{files.display_path(place)}/{NAME}: the log of the hyperparameter search is damaged "
            f"({files.one_line(error)}); {RESTART_HINT}"
        ) from None


def _prevails(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Of two copies of one search, prefer the one that got further."""
    return first["about"] == second["about"] and len(first["events"]) >= len(second["events"])


def _validate(search: Mapping[str, Any]) -> dict[str, Any]:
    """Return one search's `about` and `events`; raise a ValueError if an event is invalid."""
    asked = 0  # the number of trials suggested so far
    for kind, number, value in search["events"]:
        if kind == "ask" and number == asked and isinstance(value, dict):
            asked += 1
            continue
        # Every other event must report on a trial that has already been suggested.
        if kind not in ("tell", "report", "prune", "fail") or number >= asked:
            raise ValueError(
                f"the hyperparameter search log has an unknown or out-of-order event {kind!r} for "
                f"trial {number}, so the search cannot be resumed"
            )
        if kind == "fail":  # It has no score.
            continue
        # A report is [round, value]; the sum checks both numbers at once.
        checked_number = value[1] + int(value[0]) if kind == "report" else value
        if kind == "tell" and "objectives" in search["about"]:
            first, second = value
            checked_number = first + second
        if not math.isfinite(checked_number):
            raise ValueError(
                f"the {kind!r} event of trial {number} has the non-finite value {value}; "
                "scores in the hyperparameter search log must be finite"
            )
    return {"about": dict(search["about"]), "events": search["events"]}


def write(place: files.Place, searches: Sequence[Mapping[str, Any]]) -> None:
    """Save the log of a sweep's hyperparameter searches as JSON in the folder `place`.

    Each search holds its settings (`about`) and its trials' suggestions and results (`events`).
    """
    revisions.write_draft(place, NAME, json.dumps(searches).encode())


def load_study(place: files.Place) -> optuna.Study | None:
    """Load a sweep's latest hyperparameter search as an in-memory Optuna study.

    Searches without a finished trial are skipped. Return None if no search remains.
    """
    for search in reversed(read(place)):
        if trials := finished_trials(search):
            restored = empty_study(place, search)
            restored.add_trials(trials)
            return restored
    return None


def empty_study(place: files.Place, search: Mapping[str, Any]) -> optuna.Study:
    """Return a study without trials, for the search that a journal describes."""
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    objectives = dict(search["about"].get("objectives", ()))
    modes = objectives.values() or [search["about"]["mode"]]
    study = optuna.create_study(
        directions=["maximize" if mode == "max" else "minimize" for mode in modes],
        study_name=files.display_path(place),
    )
    if objectives:
        study.set_user_attr("objectives", list(objectives))
    return study


def finished_trials(search: Mapping[str, Any]) -> list[optuna.trial.FrozenTrial]:
    """Replay a search's events, and return the trials that completed, failed or were pruned."""
    from optuna.trial import TrialState, create_trial

    # Each trial is a dictionary of arguments for `create_trial`; it gets a "state" when it ends.
    trials = list[dict[str, Any]]()
    axes = {key: _tried_range(search, key) for key in search["about"]["space"]}
    for kind, number, value in search["events"]:
        if kind == "ask":
            distributions = {key: axes[key] for key in value}
            trials.append(
                {"params": value, "distributions": distributions, "intermediate_values": {}}
            )
        elif kind == "report":
            # A report is [round, value].
            trials[number]["intermediate_values"][value[0]] = value[1]
        elif kind == "fail":
            trials[number]["state"] = TrialState.PRUNED if value == STOPPED else TrialState.FAIL
        else:
            state = TrialState.PRUNED if kind == "prune" else TrialState.COMPLETE
            values = value if isinstance(value, list) else [value]
            trials[number] |= {"state": state, "values": values}
    return [
        create_trial(**trial, user_attrs={"trial": number})
        for number, trial in enumerate(trials, start=1)
        if "state" in trial
    ]


def _tried_range(search: Mapping[str, Any], key: str) -> optuna.distributions.BaseDistribution:
    """Return a setting's range, extended to the values of all trials, as Optuna requires.

    A race leaves the saved range if it widens it, or if that range bounds the effective rate.
    """
    from optuna.distributions import FloatDistribution, json_to_distribution

    saved = json_to_distribution(json.dumps(search["about"]["space"][key]))
    if not isinstance(saved, FloatDistribution) or saved.step:
        return saved
    points = [point for kind, _, point in search["events"] if kind == "ask"]
    values = [saved.low, saved.high, *(point[key] for point in points if key in point)]
    return FloatDistribution(min(values), max(values), log=saved.log)
