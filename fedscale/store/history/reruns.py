"""Find the runs of one sweep that were repeated with other code, files or evaluation settings."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.core.keys import LAYOUT_KEYS, NOISE_SOURCE_KEYS, fill_added_settings, selector_key
from fedscale.core.nested import leaves
from fedscale.store.history import revisions
from fedscale.store.history.inputs import LOCATION_KEYS, VALIDATION_FILES
from fedscale.store.history.lineages import Lineages
from fedscale.store.history.versions import Version, is_code_hash
from fedscale.store.io import files
from fedscale.store.searches.trials import Trial

if TYPE_CHECKING:
    import pandas as pd

PREFERRED = "_code.json"
"""A JSON list of the code and evaluation settings that a sweep has used, the most recent last.

It mixes entries such as '{"merge": "3f2a"}' with entries such as "eval_every=5 eval_size=1000".
"""
REPETITION_KEYS = ("seed", "eval_every", *LAYOUT_KEYS, *NOISE_SOURCE_KEYS)
"""Keys that may differ between repetitions of the same configuration."""
_Versions = tuple[Version, ...]


@dataclass(frozen=True)
class _Run:
    """The properties of a run that decide whether another one replaces it."""

    id: str
    settings: str
    seed: int
    code: str
    versions: tuple[Version, ...]
    input_hashes: tuple[str, ...]
    corrections: tuple[str, ...]
    """The labels of the bug fixes in its built-in components, and the hash of its data split."""
    has_split_hash: bool
    age: int
    """0 if all of its custom code and its files are up to date in this sweep."""
    requests: tuple[Hashable, ...]
    """What the user asked for: its settings, also without default or tuned ones, and its search."""
    evaluation: str
    is_completed: bool
    start: str
    execution: Hashable
    """Its settings, seed, start and duration."""
    id_scheme: Hashable
    """The formats of its hashes."""

    def is_copy_of(self, other: _Run) -> bool:
        """Return whether a sweep has reused `other` under a run ID of another format."""
        return self.execution == other.execution and self.id_scheme != other.id_scheme


class Verdict(NamedTuple):
    """The runs of a sweep that still count."""

    kept: set[str]
    copied: set[str]
    """The replaced runs that are kept under another run ID."""


def read_preferred(folder: files.Place) -> list[str]:
    """Return the content of a sweep's file `PREFERRED`."""
    return list(json.loads(revisions.read(folder, PREFERRED) or "[]"))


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
    for key in NOISE_SOURCE_KEYS:
        settings.get("privacy", {}).pop(key.removeprefix("privacy."), None)
    return settings, code


def may_have_versions(runs: pd.DataFrame) -> bool:
    """Return whether runs with equal settings may differ in their code, data split or key."""
    hashes = runs.filter(["data.split_sha256", "privacy.sha256"])
    hashes_vary = (hashes.nunique(dropna=False) > 1).any()
    return bool(hashes_vary) or any(name.endswith(".code") for name in runs.columns)


def key_varies(runs: pd.DataFrame) -> bool:
    """Return whether the runs' noise comes from several privacy keys, or partly from the seed."""
    return bool((runs.filter(["privacy.sha256"]).nunique(dropna=False) > 1).any())


def evaluation_varies(rows: pd.DataFrame) -> bool:
    """Return whether the rows of a result table differ in their evaluation settings."""
    return bool((rows.filter(["eval_every", "data.eval_size"]).nunique() > 1).any())


def judge(
    runs: pd.DataFrame,
    versions: Mapping[str, tuple[Version, ...]],
    lineages: Lineages,
    preferred: Sequence[str],
    trials: Mapping[str, Trial],
    tuned_keys: Mapping[str, Collection[str]],
    requested: Mapping[str, str],
) -> Verdict:
    """Decide which of the `runs` a rerun has replaced.

    `_replaced_by_versions` decides between different `versions`. Among runs that differ only in
    their evaluation settings or privacy key, a completed one is kept: the one that a command asked
    for last, or else the latest. `requested` has the time of that command by run ID.

    A search finds other values for other code. `trials` therefore has the search of each run ID,
    and `tuned_keys` has the settings that tuning chose for each run.
    """
    ranks = defaultdict(lambda: -1, {version: rank for rank, version in enumerate(preferred)})
    described = list(_describe(runs, versions, lineages, trials, tuned_keys))
    described.sort(key=lambda run: (-run.age, ranks[run.code], run.has_split_hash, run.start))
    corrections = {(run.settings, run.input_hashes): run.corrections for run in described}
    corrected = [
        run for run in described if run.corrections == corrections[run.settings, run.input_hashes]
    ]
    replaced = _replaced_by_versions(corrected, lineages)
    kept = [run for run in corrected if run.id not in replaced]
    kept.sort(key=lambda run: (requested.get(run.id, run.start), run.start))
    kept.sort(key=lambda run: (run.is_completed, ranks[run.evaluation]))
    by_seed = {}
    for run in kept:
        hashes = tuple(version.code for version in run.versions)
        by_seed[run.settings, run.code, hashes, run.seed] = run
    distinct = sorted(by_seed.values(), key=lambda run: ranks[run.code])
    latest = {run.execution: run for run in distinct}
    copied = {run.id for run in described if latest.get(run.execution, run).is_copy_of(run)}
    return Verdict({run.id for run in distinct} - copied, copied)


class _Difference(Enum):
    """How a run's versions follow those of an earlier run."""

    CODE = auto()
    FILES = auto()
    MORE_SOURCES = auto()


def _difference(lineages: Lineages, new: _Versions, old: _Versions) -> _Difference | None:
    """Return the most far-reaching change, or None unless `new` is later than `old`."""
    by_slot = {version.slot: version for version in new}
    changed = [
        each for each in old if not lineages.is_same_model(by_slot.get(each.slot, each), each)
    ]
    edited = [each for each in changed if not lineages.extends(by_slot[each.slot], each)]
    if not (changed and all(lineages.follows(by_slot[each.slot], each) for each in edited)):
        return None
    if not edited:
        return _Difference.MORE_SOURCES
    return _Difference.FILES if all(each.is_input for each in edited) else _Difference.CODE


def _replaced_by_versions(runs: Sequence[_Run], lineages: Lineages) -> set[str]:
    """Return the IDs of the runs whose request was repeated with later versions.

    Later code replaces all seeds, so that no mean covers two versions. Later files do so only if a
    seed was repeated, since a loop may write one file per seed. If the source of a warm start has
    only gained runs, each completed repetition replaces its own seed. A variant of a
    component is replaced by the same variant, or once the later code has run as many variants.
    """
    repeats: dict[Hashable, dict[_Versions, None]] = defaultdict(dict)
    seeds: dict[tuple[Hashable, _Versions], set[int]] = defaultdict(set)
    completed = set()
    by_seed: dict[tuple[Hashable, int], set[Version]] = defaultdict(set)
    for run in reversed(runs):  # The latest versions come first, and mostly decide at once.
        for request in run.requests:
            seeds[request, run.versions].add(run.seed)
            by_seed[request, run.seed].update(run.versions)
            if run.is_completed:
                completed.add((request, run.versions, run.seed))
            if request == run.settings or not run.age:
                repeats[request][run.versions] = None
    difference_of = cache(partial(_difference, lineages))
    has_successor = cache(lineages.has_successor)

    @cache
    def count_variants(request: Hashable, versions: _Versions, version: Version) -> int:
        peers = (by_seed[request, seed] for seed in seeds[request, versions])
        return max(_count_variants(lineages, version, others) for others in peers)

    def has_fewer_variants(request: Hashable, new: _Versions, old: _Versions) -> bool:
        by_slot = {version.slot: version for version in new}
        for version in filter(lineages.age, old):
            successor = by_slot.get(version.slot, version)
            arguments = lineages.arguments(version)
            if arguments and arguments == lineages.arguments(successor):
                continue
            if count_variants(request, new, successor) < count_variants(request, old, version):
                return True
        return False

    def replaces(request: Hashable, versions: _Versions, run: _Run) -> bool:
        difference = difference_of(versions, run.versions)
        if not difference:
            return False
        if has_fewer_variants(request, versions, run.versions):
            return False
        repeats_a_seed = not seeds[request, versions].isdisjoint(seeds[request, run.versions])
        if not repeats_a_seed:
            return bool(run.age) and difference is _Difference.CODE
        if difference is _Difference.MORE_SOURCES:
            return (request, versions, run.seed) in completed
        return True

    def is_replaced(run: _Run) -> bool:
        return any(replaces(each, other, run) for each in run.requests for other in repeats[each])

    return {run.id for run in runs if any(map(has_successor, run.versions)) and is_replaced(run)}


def _count_variants(lineages: Lineages, version: Version, others: Collection[Version]) -> int:
    """Return the number of distinct models among `version` and its variants in `others`."""
    models = [version]
    for other in sorted(others):
        is_variant = lineages.is_variant(version, other)
        if is_variant and not any(lineages.is_same_model(model, other) for model in models):
            models.append(other)
    return len(models)


def _describe(
    runs: pd.DataFrame,
    versions_by_id: Mapping[str, tuple[Version, ...]],
    lineages: Lineages,
    trials: Mapping[str, Trial],
    tuned_keys: Mapping[str, Collection[str]],
) -> Iterator[_Run]:
    age_of = cache(lineages.age)
    latest_of = cache(lineages.latest)
    defaults_of = cache(lineages.defaults)
    is_edited = any(map(lineages.has_successor, set[Version]().union(*versions_by_id.values())))
    rows = runs[["run_id", "config", "status", "start"]].fillna("").to_numpy()
    for (run_id, text, status, start), seconds in zip(rows, runs["seconds"].tolist(), strict=True):
        config = json.loads(text)
        settings, code = split_config(config)
        versions = versions_by_id[run_id]
        latest = tuple(map(latest_of, versions))
        _unify(settings, latest)
        split_hash = settings.get("data", {}).pop("split_sha256", "")
        settings_text = json.dumps(settings, sort_keys=True)

        requests: list[Hashable] = [settings_text]
        if versions and is_edited:
            defaults = {version.slot: defaults_of(version) for version in versions}
            for omitted in {frozenset[str](), frozenset(tuned_keys.get(run_id, ()))}:
                requests.append(_chosen_by_user(settings, defaults, omitted))
        if run_id in trials:  # With other code or data, the same search suggests other values.
            search = trials[run_id].search
            for version, newest in zip(versions, latest, strict=True):
                search = search.replace(version.code, newest.code)
            requests.append((search, latest))
        labels = [label for label in code.values() if not is_code_hash(label)]
        inputs = [each for each in versions if each.is_input]
        yield _Run(
            id=run_id,
            settings=settings_text,
            seed=config["seed"],
            code=json.dumps(code, sort_keys=True),
            versions=versions,
            input_hashes=tuple(each.code for each in inputs if each.slot != VALIDATION_FILES),
            corrections=(*sorted(labels), split_hash),
            has_split_hash=bool(split_hash),
            age=sum(map(age_of, versions)),
            requests=tuple(requests),
            evaluation=evaluation_version(config),
            is_completed=status == "completed",
            start=start,
            execution=(settings_text, config["seed"], start, seconds) if seconds > 0 else run_id,
            id_scheme=(*(len(version.code) for version in versions), split_hash),
        )


def _unify(settings: dict[str, Any], latest: Sequence[Version]) -> None:
    """Make nested settings equal for all versions and locations of their components and files."""
    for version in latest:
        if version.is_input:
            slot, _, name = version.slot.partition(".")
            settings.setdefault(slot, {})[name] = version.code
        else:
            set_name(settings, version)
    for hash_key, location_key in LOCATION_KEYS.items():
        slot, _, name = hash_key.partition(".")
        if settings.get(slot, {}).get(name):
            settings[slot].pop(location_key.partition(".")[2], None)


def name_key(version: Version) -> str:
    """Return the setting that names a version's component or file."""
    return LOCATION_KEYS.get(version.slot) or selector_key(version.slot)


def set_name(config: dict[str, Any], version: Version) -> None:
    """Write the name of `version` into a nested configuration."""
    slot, _, selector = name_key(version).partition(".")
    config[slot][selector] = version.location


def _chosen_by_user(
    settings: Mapping[str, Any],
    defaults_by_slot: Mapping[str, Mapping[str, object]],
    tuned_keys: Collection[str],
) -> str:
    """Return JSON that stays the same if an edit adds a setting, or changes a default or winner."""
    chosen = {key: value for key, value in leaves(settings) if key not in tuned_keys}
    for slot, defaults in defaults_by_slot.items():
        for name, default in defaults.items():
            key = f"{slot.partition('.')[0]}.{name}"
            if chosen.get(key) == default:
                chosen.pop(key, None)  # A tuned one is already gone.
    return json.dumps(chosen, sort_keys=True)
