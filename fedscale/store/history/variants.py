"""Group the runs of a sweep that have the same settings but different hashes of custom code."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedscale.store.history import reruns
from fedscale.store.history.lineages import Lineages
from fedscale.store.history.versions import Version

if TYPE_CHECKING:
    import pandas as pd

KEY = "backbone.code"
"""The setting in which instances of one model differ."""
_Versions = Mapping[str, tuple[Version, ...]]
"""The custom components of each run, by run ID."""


class _Run(NamedTuple):
    id: str
    settings: Hashable
    case: str
    seed: int
    is_completed: bool


def _describe(runs: pd.DataFrame) -> Iterator[_Run]:
    for run_id, text, label, status in runs[["run_id", "config", "label", "status"]].to_numpy():
        config = json.loads(text)
        settings = json.dumps(reruns.split_config(config)[0], sort_keys=True)
        case = config.get("case", "")
        yield _Run(run_id, (settings, label), case, config["seed"], status == "completed")


@dataclass
class _Model:
    """The instances that tables average. The first one lends its hash to the others."""

    first: Version
    results: set[Hashable]
    """The configurations and seeds with which they have completed."""
    cases: set[str]
    """The cases of the first instance's runs."""


def shown_hashes(runs: pd.DataFrame, versions: _Versions, lineages: Lineages) -> dict[Version, str]:
    """Return the hash to show for each further instance of a model with other random weights.

    A model has one result for each seed. An instance that repeats a seed therefore starts another
    model, which also keeps apart the weights that only seem to be random. An instance that could
    belong to several models joins none of them, unless its case tells which.
    """
    in_use = {version for run_id in runs["run_id"] for version in versions[run_id]}
    instances = lineages.instances(in_use)
    if len(instances) < 2:
        return {}
    results: dict[Version, set[Hashable]] = defaultdict(set)
    cases: dict[Version, set[str]] = defaultdict(set)
    for run in _describe(runs):
        for version in versions[run.id] if run.is_completed else ():
            cases[version].add(run.case)
            other_code = tuple(other.code for other in versions[run.id] if other != version)
            results[version].add((run.settings, other_code, run.seed))

    models: list[_Model] = []
    shown = {}
    for version in instances:
        lacking = (model for model in models if model.results.isdisjoint(results[version]))
        matches = [model for model in lacking if lineages.is_same_model(model.first, version)]
        matches = [model for model in matches if model.cases == cases[version]] or matches
        if not matches:
            models.append(_Model(version, results[version], cases[version]))
        elif len(matches) == 1:
            shown[version] = matches[0].first.code
            matches[0].results |= results[version]
    return shown


def with_hashes(rows: pd.DataFrame, shown: Mapping[Version, str]) -> pd.DataFrame:
    """Write the result of `shown_hashes` into a result table, so that its seeds are pooled."""
    if not shown or KEY not in rows:
        return rows
    by_code = {version.code: code for version, code in shown.items()}
    rows = rows.copy()
    if "config" in rows:
        pairs = zip(rows["config"], rows[KEY], strict=True)
        texts = [text.replace(old, by_code[old]) if old in by_code else text for text, old in pairs]
        rows["config"] = texts
    rows[KEY] = rows[KEY].replace(by_code)
    return rows


class Variants(NamedTuple):
    """Runs that only the hash of one component tells apart."""

    example: Version
    hashes: Mapping[str, str]
    """The hash that tables show, by run ID."""


def find(runs: pd.DataFrame, versions: _Versions, shown: Mapping[Version, str]) -> list[Variants]:
    """Return the groups of `runs` that tables must keep apart by their hashes."""
    in_use = {version for run_id in runs["run_id"] for version in versions[run_id]}
    if len({(version.slot, version.class_name) for version in in_use}) == len(in_use):
        return []
    hashes: dict[Hashable, dict[str, str]] = defaultdict(dict)
    examples: dict[Hashable, Version] = {}
    for run in _describe(runs):
        for version in versions[run.id]:
            key = (run.settings, run.case, version.slot)
            hashes[key][run.id] = shown.get(version, version.code)
            examples[key] = version
    groups = (Variants(examples[key], by_run) for key, by_run in hashes.items())
    return [group for group in groups if len(set(group.hashes.values())) > 1]
