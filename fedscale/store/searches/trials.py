"""Match a sweep's runs with the trials in the journals of its hyperparameter searches."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedscale.core.keys import ALWAYS_CONNECTED, LATER, OPTIONAL_SLOTS, SCHEDULE_KEY, selector_key
from fedscale.core.nested import leaves
from fedscale.store.history import revisions
from fedscale.store.history.commands import COMMANDS
from fedscale.store.history.versions import is_code_hash
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.store.searches.dominance import non_dominated

if TYPE_CHECKING:
    import optuna
    import pandas as pd

COLUMN = "trial"
VALIDATION = "-validation"
"""The suffix of the folder that holds a tuned sweep's trials."""
RACE_LOG = "_race.json"
"""The file beside a journal whose entry "trials" numbers the further runs of a race."""
_SEARCH_OPTIONS = (
    "metric",
    "mode",
    "seed",
    "seeds",
    "space",
    "startup",
    "prune",
    "chosen",
    "objectives",
    "widens",
)
_EMPTY_SLOTS = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
_BOOLEANS = {"true": True, "yes": True, "false": False, "no": False}
_Settings = Mapping[str, Any]


@dataclass(frozen=True)
class Trial:
    """The trial of a search that a run belongs to."""

    number: int
    """It counts from 1, as in a sweep's messages."""
    search: str
    """The search's fixed settings as JSON, without those that an edit of custom code can change."""
    has_lost: bool
    """Whether the trial has ended, and the journal does not show it as the winner."""


def find(folder: files.Place, runs: pd.DataFrame) -> dict[str, Trial]:
    """Return the trial of each run by run ID.

    A run of several searches counts for the latest one, preferring those that it has not lost.
    """
    searches = list(_searches(folder))
    if not searches:
        return {}
    index = _RunIndex(runs[runs["label"] == ""])
    trials: dict[str, Trial] = {}
    for search in searches:
        about = search["about"]
        seeds = about.get("seeds", [])
        points = [point for kind, _, point in search["events"] if kind == "ask"]
        contenders = _contenders(search)
        found: dict[str, Trial] = {}
        for number, point in enumerate(points):
            fixed = _fixed_settings(about, point)
            trial = Trial(number + 1, _without_custom_settings(fixed), number not in contenders)
            found |= dict.fromkeys(index.matching(point, fixed, seeds), trial)
        for run_id, number in search["race_trials"].items():
            fixed = _fixed_settings(about, about["space"])
            found.setdefault(
                run_id, Trial(number + 1, _without_custom_settings(fixed), has_lost=True)
            )
        for run_id, trial in found.items():
            if run_id not in trials or trials[run_id].has_lost or not trial.has_lost:
                trials[run_id] = trial
    return trials


def ended_trials(
    search: _Settings, runs: pd.DataFrame | None, omitted: Collection[str] = ()
) -> list[optuna.trial.FrozenTrial]:
    """Return a search's trials, each with the IDs of its stored runs in the attribute "run_ids".

    A trial with one of the `omitted` runs is left out.
    """
    about = search["about"]
    index = None if runs is None else _RunIndex(runs[runs["label"] == ""])
    trials = journal.finished_trials(search)
    for trial in trials:
        fixed = _fixed_settings(about, trial.params)
        run_ids = index.matching(trial.params, fixed, about.get("seeds", [])) if index else ()
        trial.set_user_attr("run_ids", sorted(run_ids))
    omitted_ids = set(omitted)
    return [trial for trial in trials if omitted_ids.isdisjoint(trial.user_attrs["run_ids"])]


def empty_study(folder: files.Place, search: _Settings) -> optuna.Study:
    """Return a study with a search's name and directions, to which its trials can be added."""
    return journal.empty_study(folder, search)


def numbered(runs: pd.DataFrame, trials: Mapping[str, Trial]) -> pd.DataFrame:
    """Add the column `trial` to the `runs` table of a search; it is null for other runs."""
    if not trials:
        return runs
    numbers = {run_id: trial.number for run_id, trial in trials.items()}
    return runs.assign(**{COLUMN: runs["run_id"].map(numbers).astype("Int64")})


def without_trial_folders(root: files.Place, names: Sequence[str]) -> list[str]:
    """Return the sweeps that do not hold the trials of `--tune`, or all if there are no others."""

    def holds_trials(name: str) -> bool:
        folder = files.join(root, name)
        has_usual_name = name.endswith(VALIDATION) and name.removesuffix(VALIDATION) in names
        # If only the Parquet files were copied, the name is all that is left to go by.
        return has_searches(folder) or (has_usual_name and not COMMANDS.paths(folder))

    return [name for name in names if not holds_trials(name)] or list(names)


def has_searches(folder: files.Place) -> bool:
    """Return whether a sweep's folder has journals of `--tune`."""
    return bool(tuning_places(folder))


def commit_journals(folder: files.Place) -> None:
    """Protect the logs of a sweep's searches from being overwritten by another copy's logs."""
    for place in [folder, *tuning_places(folder)]:
        revisions.commit(place, journal.NAME)
        revisions.commit(place, RACE_LOG)


def tuning_places(folder: files.Place) -> list[str]:
    """Return the folders with the journals of `--tune`."""
    tuning_folder = files.join(folder, "_searches")
    return [files.join(tuning_folder, name) for name in files.subfolders(tuning_folder)]


def _searches(folder: files.Place) -> Iterator[_Settings]:
    """Yield the sweep's own searches, and those of `--tune`, which have a subfolder each."""
    for place in [folder, *tuning_places(folder)]:
        with suppress(journal.SearchJournalError, ValueError):  # The results stay readable.
            for search in journal.read(place):
                race = json.loads(revisions.read(place, RACE_LOG) or "{}")
                yield {**search, "race_trials": race.get("trials", {})}


def _contenders(search: _Settings) -> set[int]:
    """Return the unfinished trials and the best ones. A race's winner is not in its journal."""
    events = search["events"]
    scores = {number: score for kind, number, score in events if kind == "tell"}
    choose = min if search["about"].get("mode") == "min" else max
    asked = {number for kind, number, _ in events if kind == "ask"}
    ended = {number for kind, number, _ in events if kind in ("tell", "prune", "fail")}
    contenders = asked - ended
    if objectives := search["about"].get("objectives"):
        contenders.update(non_dominated(scores, [mode for _, mode in objectives]))
    elif scores and not search["race_trials"]:
        contenders.add(choose(sorted(scores), key=scores.__getitem__))
    return contenders


def _fixed_settings(about: _Settings, point: _Settings) -> dict[str, Any]:
    """Return the settings that a trial's runs take from the search's base configuration."""
    # A search over methods stores the settings of all but the first as "METHOD: KEY".
    prefix = f"{point.get('method')}: "
    of_method = {key.removeprefix(prefix): about[key] for key in about if key.startswith(prefix)}
    base = {**LATER, **_EMPTY_SLOTS, **(of_method or about)}

    varying = {*_SEARCH_OPTIONS, *point, "compile"}
    if any(key.startswith("regime.tau") for key in point):  # Longer cycles mean fewer of them.
        varying.add("rounds")
    if base.get("graph.name") in ALWAYS_CONNECTED:
        varying.add("graph.connect")
    fixed = {}
    for key, value in base.items():
        slot = key.partition(".")[0]
        is_replaced = bool({slot, f"{slot}.name", selector_key(slot)} & point.keys())
        is_custom_name = key == selector_key(slot) and is_code_hash(base.get(f"{slot}.code"))
        is_custom_name |= key == SCHEDULE_KEY and is_code_hash(base.get("scheduler.code"))
        if not (key in varying or ": " in key or is_replaced or is_custom_name):
            fixed[key] = value
    return fixed


def _without_custom_settings(fixed: _Settings) -> str:
    code_keys = [key for key in fixed if key.endswith(".code") and is_code_hash(fixed[key])]
    prefixes = tuple(key.removesuffix("code") for key in code_keys if key != "data.code")
    kept = {key: fixed[key] for key in fixed if not key.startswith((*prefixes, "data.code"))}
    return json.dumps(kept, sort_keys=True)


class _RunIndex:
    """Looks runs up by the values of their searched settings."""

    def __init__(self, runs: pd.DataFrame) -> None:
        self._settings = {
            run_id: _EMPTY_SLOTS | dict(leaves(json.loads(config)))
            for run_id, config in zip(runs["run_id"], runs["config"], strict=True)
        }
        self._by_key: dict[str, dict[object, set[str]]] = {}

    def matching(self, point: _Settings, fixed: _Settings, seeds: list[int]) -> Iterator[str]:
        """Yield the IDs of the runs of one trial."""
        candidates = [self._with_value(key, value) for key, value in point.items()]
        for run_id in set.intersection(*candidates) if candidates else self._settings:
            settings = self._settings[run_id]
            agrees = all(settings.get(key, value) == value for key, value in fixed.items())
            if agrees and settings["seed"] in seeds:
                yield run_id

    def _with_value(self, key: str, value: object) -> set[str]:
        if key not in self._by_key:
            self._by_key[key] = defaultdict(set)
            for run_id, settings in self._settings.items():
                stored = settings.get(key, settings.get(selector_key(key)))
                self._by_key[key][stored].add(run_id)
        return self._by_key[key][value] or self._by_key[key][_parsed(value)]


def _parsed(value: object) -> object:
    """Return the number or Boolean in a choice from the command line, which is stored as text."""
    text = str(value).lower()
    with suppress(ValueError):
        return float(text)
    return _BOOLEANS.get(text, value)
