"""Find the runs of one sweep that were repeated with other code or evaluation settings."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

from fedscale.records import _versions, files
from fedscale.records._nested import leaves
from fedscale.records._trials import Trial
from fedscale.records._versions import Lineages, Version
from fedscale.records.keys import LAYOUT_KEYS, fill_added_settings, selector_key

if TYPE_CHECKING:
    import pandas as pd

PREFERRED = "_code.json"
"""A JSON list of the code and evaluation settings that a sweep has used, the most recent last.

It mixes entries such as '{"merge": "3f2a"}' with entries such as "eval_every=5 eval_size=1000".
"""
REPETITION_KEYS = ("seed", "eval_every", *LAYOUT_KEYS)
"""Keys that may differ between repetitions of the same configuration."""
_FILE_SETTINGS = {"data": "name", "backbone": "weights", "devices": "file", "graph": "file"}
"""The setting of each slot that only locates a file, if the slot also stores the file's hash."""


@dataclass(frozen=True)
class _Run:
    """The properties of a run that decide whether another one replaces it."""

    id: str
    settings: str
    seed: int
    code: str
    corrections: tuple[str, ...]
    """The labels of the bug fixes in its built-in components, and the hash of its data split."""
    has_split_hash: bool
    age: int
    """0 if all of its custom code is up to date in this sweep."""
    requests: tuple[Hashable, ...]
    """What the user asked for: its settings apart from default and tuned ones, and its search."""
    evaluation: str
    is_completed: bool
    start: str


def read_preferred(folder: files.Place) -> list[str]:
    """Return the content of a sweep's file `PREFERRED`."""
    return list(json.loads(files.read_bytes(folder, PREFERRED) or "[]"))


def evaluation_version(config: Mapping[str, Any]) -> str:
    """Return, as text, how often and on how many samples a configuration evaluates."""
    samples = config.get("data", {}).get("eval_size")
    return f"eval_every={config.get('eval_every')} eval_size={samples}"


def split_config(config: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the settings that a rerun repeats, and the code hashes by slot."""
    settings = {}
    code = {}
    for key, value in fill_added_settings(config).items():
        if isinstance(value, dict):
            settings[key] = dict(value)
            code[key] = settings[key].pop("code", "")
        elif key not in REPETITION_KEYS:
            settings[key] = value
    settings.get("data", {}).pop("eval_size", None)
    return settings, code


def may_have_versions(runs: pd.DataFrame) -> bool:
    """Return whether runs with equal settings may differ in their code or their data split."""
    splits_vary = (runs.filter(["data.split_sha256"]).nunique(dropna=False) > 1).any()
    return bool(splits_vary) or any(name.endswith(".code") for name in runs.columns)


def evaluation_varies(rows: pd.DataFrame) -> bool:
    """Return whether the rows of a result table differ in their evaluation settings."""
    return bool((rows.filter(["eval_every", "data.eval_size"]).nunique() > 1).any())


def not_replaced(
    runs: pd.DataFrame,
    lineages: Lineages,
    preferred: Sequence[str],
    trials: Mapping[str, Trial],
    tuned_keys: Mapping[str, Collection[str]],
) -> set[str]:
    """Return the IDs of the `runs` that no rerun has replaced.

    Later code replaces all seeds of a configuration, so that no mean covers two versions. Among
    runs that differ only in their evaluation settings, a completed one is kept: the one that a
    sweep asked for last, or else the latest.

    A search finds other values for other code. `trials` therefore has the search of each run ID,
    and `tuned_keys` has the settings that tuning chose for each method.
    """
    ranks = defaultdict(lambda: -1, {version: rank for rank, version in enumerate(preferred)})
    described = list(_describe(runs, lineages, trials, tuned_keys))
    described.sort(key=lambda run: (-run.age, ranks[run.code], run.has_split_hash, run.start))
    latest = {run.settings: run for run in described}
    repeated = {request for run in described if not run.age for request in run.requests}

    def has_latest_code(run: _Run) -> bool:
        if run.corrections != latest[run.settings].corrections:
            return False
        if not run.age:
            return True
        return run.code == latest[run.settings].code and repeated.isdisjoint(run.requests)

    kept = list(filter(has_latest_code, described))
    kept.sort(key=lambda run: (run.is_completed, ranks[run.evaluation], run.start))
    return set({(run.settings, run.code, run.seed): run.id for run in kept}.values())


def _describe(
    runs: pd.DataFrame,
    lineages: Lineages,
    trials: Mapping[str, Trial],
    tuned_keys: Mapping[str, Collection[str]],
) -> Iterator[_Run]:
    age_of = cache(lineages.age)
    rows = runs[["run_id", "config", "status", "start"]].fillna("").to_numpy()
    for (run_id, text, status, start), versions in zip(rows, _versions.of_runs(runs), strict=True):
        config = json.loads(text)
        settings, code = split_config(config)
        for slot, name in _FILE_SETTINGS.items():
            if settings.get(slot, {}).get("sha256"):
                settings[slot].pop(name, None)
        split_hash = settings.get("data", {}).pop("split_sha256", "")
        components = tuple(map(lineages.latest, versions))
        for component in components:
            set_name(settings, component)

        requests: list[Hashable] = []
        if versions:
            tuned = tuned_keys.get(config["method"], ())
            requests.append(_chosen_by_user(settings, versions, lineages, tuned))
        if run_id in trials:  # With other code, the same search suggests other values.
            requests.append((trials[run_id].search, components))
        labels = [label for label in code.values() if not _versions.is_code_hash(label)]
        yield _Run(
            id=run_id,
            settings=json.dumps(settings, sort_keys=True),
            seed=config["seed"],
            code=json.dumps(code, sort_keys=True),
            corrections=(*sorted(labels), split_hash),
            has_split_hash=bool(split_hash),
            age=sum(map(age_of, versions)),
            requests=tuple(requests),
            evaluation=evaluation_version(config),
            is_completed=status == "completed",
            start=start,
        )


def set_name(config: dict[str, Any], version: Version) -> None:
    """Write the name of `version` into a nested configuration."""
    slot, _, selector = selector_key(version.slot).partition(".")
    config[slot][selector] = version.name


def _chosen_by_user(
    settings: Mapping[str, Any],
    versions: Sequence[Version],
    lineages: Lineages,
    tuned_keys: Collection[str],
) -> str:
    """Return JSON that stays the same if an edit adds a setting, or changes a default or winner."""
    chosen = {key: value for key, value in leaves(settings) if key not in tuned_keys}
    for version in versions:
        for name, default in lineages.defaults(version).items():
            if chosen.get(f"{version.slot}.{name}") == default:
                chosen.pop(f"{version.slot}.{name}", None)  # A tuned one is already gone.
    return json.dumps(chosen, sort_keys=True)
