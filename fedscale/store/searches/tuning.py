"""Save and load the hyperparameters that `--tune` selected, as JSON in the sweep's folder.

A sweep is tuned separately for each method and condition: a named case together with one value of
each grid axis. A reference is a baseline run with its own label.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, TypedDict

from fedscale.core.credentials import without_credentials
from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.store.searches.baseline_check import BaselineCheck

NAME = "_tuning.json"
_IGNORED_KEYS = {"seed", "eval_every", "data.eval_size", "data.split_sha256", "privacy.sha256"}


class DamagedSelectionsError(files.StoreError):
    """The file of tuned hyperparameters was read, but its content is invalid."""


class Finalist(TypedDict):
    """A trial's result in a race."""

    trial: int
    score: float | None
    """The mean validation score over all seeds; None if a run has failed or diverged."""
    stable: bool
    """Whether all of its runs have completed without a spike in the training loss."""


@dataclass(frozen=True)
class Selection:
    """The best hyperparameters by validation score for one method and one sweep configuration."""

    name: str
    """The method, or the label of a reference."""
    condition: str
    """The case and grid values, as text."""
    chosen: dict[str, Any]
    at_edge: list[str]
    """The chosen keys whose values lie at an edge of their range towards which the scores rise."""
    metric: str
    best: list[float | None]
    """The best validation score after each trial; None until a trial has succeeded."""
    defaults: dict[str, Any]
    """The untuned values of all settings that the selection changed."""
    content: dict[str, Any]
    """The winner's `RunConfig.content()`, which gives its run ID at any seed."""
    ranges: dict[str, str] = field(default_factory=dict)
    """The search range of each tuned key, as text; empty if it was not stored."""
    trial_runs: list[str] = field(default_factory=list)
    """The IDs of the validation runs; empty if they were not stored."""
    tuner: str = "tpe"
    """The protocol of the search, "tpe" or "race"."""
    trial: int | None = None
    """The number of the winning trial, from 0; None if it was not stored."""
    finalists: list[Finalist] = field(default_factory=list)
    """The trials that a race has run with further seeds."""
    inherited_from: str = ""
    """The baseline whose winner the search has also tried."""
    repeat: int = 0
    """The number of this search, from 0, among the independent searches of one configuration."""
    seeds: list[int] = field(default_factory=list)
    """The test seeds of this repeat. Without repeats, it is empty, which stands for all seeds."""
    unvaried: list[str] = field(default_factory=list)
    """The chosen keys that had one value in all trials."""
    failed_trials: int = 0
    """The number of trials in which a run raised an exception. Divergence does not count."""
    baseline_check: BaselineCheck | None = None
    """None unless the baseline's winner has other values, and both have run with equal ones."""

    @property
    def validation_score(self) -> float | None:
        """The winner's validation score; after a race, its mean over the race's seeds."""
        for finalist in self.finalists:
            if finalist["trial"] == self.trial:
                return finalist["score"]
        return self.best[-1] if self.best else None

    @property
    def is_unimproved(self) -> bool:
        """Whether further trials ran, but none beat the first, which has the starting values."""
        if self.finalists:
            return len(self.best) > 1 and self.trial == 0
        return len(self.best) > 1 and self.best[0] is not None and self.best[0] == self.best[-1]

    @property
    def _is_plain_method(self) -> bool:
        """Whether this is a method's own search, and not that of a control or a reference."""
        return bool(self.name == self.content["method"])


def unimproved_note(names: Iterable[str]) -> list[str]:
    """Return the sentence that flags the methods whose searches are unimproved, if any are."""
    listed = ", ".join(dict.fromkeys(names))
    return (
        [f"No trial beat the starting values of {listed}, so better ones may exist."]
        if listed
        else []
    )


def write(folder: files.Place, selections: Sequence[Selection]) -> None:
    """Save the hyperparameters that tuning selected for a sweep, replacing earlier ones."""
    text = without_credentials(json.dumps(list(map(asdict, selections))))
    revisions.write(folder, NAME, text.encode())


def read(folder: files.Place) -> list[Selection]:
    """Return the hyperparameters that tuning selected for a sweep, or [] if it was not tuned.

    Raises:
        StoreError: The file is damaged.
    """
    try:
        content = revisions.read(folder, NAME, _prevails)
        return [Selection(**fields) for fields in json.loads(content or "[]")]
    except (ValueError, TypeError) as error:
        raise DamagedSelectionsError(
            f"{files.display_path(folder)}/{NAME}: the file of tuned hyperparameters is damaged "
            f"({files.one_line(error)}); repeat the sweep's command to rebuild it"
        ) from None


def _prevails(first_fields: dict[str, Any], second_fields: dict[str, Any]) -> bool:
    """Of two copies' searches with the same code, prefer the one with more trials."""
    first = Selection(**first_fields)
    second = Selection(**second_fields)
    code_keys = [key for key in first.content if key.endswith(".code")]
    has_same_code = all(first.content[key] == second.content.get(key) for key in code_keys)
    return has_same_code and replaces(first, second) and len(first.best) >= len(second.best)


def replaces(new: Selection, old: Selection) -> bool:
    """Return whether two searches tuned the same method under the same fixed settings.

    An edit of a custom component changes its hash and may add or remove settings, so neither tells
    two searches apart.
    """
    if new.content["method"] != old.content["method"]:
        return False
    if new.name != old.name:  # A reference may have been given another label.
        return new.content == old.content
    shared_keys = new.content.keys() & old.content.keys()
    tuned_keys = {*new.chosen, *new.defaults, *old.chosen, *old.defaults}
    for key in (new.content.keys() | old.content.keys()) - tuned_keys - _IGNORED_KEYS:
        code_key = f"{key.partition('.')[0]}.code"
        was_edited = code_key in shared_keys and new.content[code_key] != old.content[code_key]
        if was_edited and (key == code_key or key not in shared_keys):
            continue
        if new.content.get(key) != old.content.get(key):
            return False
    return True
