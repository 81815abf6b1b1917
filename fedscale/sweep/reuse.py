"""Compare planned runs with saved ones, and explain why runs are reused or repeated.

A run ID covers the settings, the seed and the hashes of custom code, so a run is repeated when that
code changes. `RerunKey` separates these three parts. A configuration's `own_parts` are its custom
components, and a `slot` is the place of a component, such as "merge". `counted` iterates over
its first argument and reports the progress.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, TypeAlias

from fedscale.config import RunConfig
from fedscale.identity.fingerprint import SOURCE_HASH_LENGTH
from fedscale.part import Part
from fedscale.records import provenance
from fedscale.records.loading import REPETITION_KEYS, RerunKey
from fedscale.records.schemas import SCHEMAS
from fedscale.sweep._counting import counted

if TYPE_CHECKING:
    import pandas as pd

Grid: TypeAlias = Sequence[tuple[RunConfig, str]]
"""The planned runs, as (configuration, label) pairs."""
_LISTED_SETTINGS = 3
"""A warning names at most this many settings, so that it stays short."""


def find_relabelled_runs(grid: Grid, runs: pd.DataFrame) -> dict[str, tuple[str, str]]:
    """Find saved runs whose scenario name (`case`) or baseline label this sweep changes.

    Return a mapping from run ID to the new (case, label) pair.

    Args:
        grid: The planned runs.
        runs: The saved `runs` table.
    """
    # Records without any case lack the column, or have nulls in it.
    named = runs.reindex(columns=["run_id", "case", "label"]).astype(object).fillna("")
    saved_names = {run_id: (case, label) for run_id, case, label in named.itertuples(index=False)}
    planned = {config.run_id: (config.case, label) for config, label in grid}
    return {
        run_id: planned[run_id]
        for run_id in planned.keys() & saved_names
        if planned[run_id] != saved_names[run_id]
    }


def describe_code_changes(grid: Grid, runs: pd.DataFrame) -> list[str]:
    """Return a message for each custom component whose code changed since its runs were saved."""
    custom = [config for config, _ in grid if config.own_parts]
    if not custom or runs.empty:
        return []
    messages = []
    for (name, has_old_hash), count in _count_reruns(custom, runs).items():
        if has_old_hash:
            cause = (
                f"{count} of these runs were saved by a fedscale version that hashed only part of "
                f"{name}'s code"
            )
        else:
            cause = f"{name} has changed since {count} of these runs were saved"
        messages.append(f"{cause}; they will be rerun")
    return messages


def _count_reruns(custom: Sequence[RunConfig], runs: pd.DataFrame) -> Counter[tuple[str, bool]]:
    """Count the planned runs that were saved with the same settings and seed, but other code.

    The keys are (changed component, whether its saved hashes have an older format).
    """
    # (settings, seed) → the code hashes of each such saved run, as a dict from slot to hash
    saved_codes: dict[tuple[str, int], list[dict[str, str]]] = {}
    planned_ids = {config.run_id for config in custom}
    for config_text in runs.loc[~runs["run_id"].isin(planned_ids), "config"]:
        saved = RerunKey.of(config_text)
        saved_codes.setdefault((saved.settings, saved.seed), []).append(json.loads(saved.code))

    reruns = Counter[tuple[str, bool]]()
    for config in counted(custom, "comparing custom code"):
        planned = RerunKey.of(config.json_text())
        code = json.loads(planned.code)
        earlier_codes = saved_codes.get((planned.settings, planned.seed), [])
        if not earlier_codes or code in earlier_codes:
            continue
        for part in config.own_parts:
            saved_hashes = {earlier.get(part.slot, "") for earlier in earlier_codes}
            if code[part.slot] not in saved_hashes:
                has_old_hash = all(len(digest) == SOURCE_HASH_LENGTH for digest in saved_hashes)
                reruns[_describe_component(part), has_old_hash] += 1
    return reruns


def _describe_component(part: Part) -> str:
    """Return a changed component's name, with a hint if it is a model object."""
    # A component that wraps the user's object holds it as the first item of `source`.
    source = next(iter(getattr(part, "source", ())), None)
    if hasattr(source, "state_dict"):
        # Without a seed, a model object gets new initial weights on every start.
        return f"{part.display_name} (or its weights: see torch.manual_seed)"
    return part.display_name


def describe_other_settings(
    configs: Sequence[RunConfig], axes: Collection[str], runs: pd.DataFrame
) -> list[str]:
    """Return a warning if the results folder holds earlier runs with different fixed settings.

    For example, saved runs with `rounds=10` would appear in the tables of a sweep with `rounds=20`.

    Args:
        configs: The planned runs.
        axes: The keys or components that the sweep varies.
        runs: The saved `runs` table.
    """
    if runs.empty:
        return []
    planned: dict[str, set[object]] = {}  # the planned values of each setting, such as "local.lr"
    for config in counted(configs, "comparing with saved runs"):
        for key, value in config.flat().items():
            planned.setdefault(key, set()).add(value)
    has_planned_method = runs["method"].isin(planned["method"])
    # Repetitions of a configuration may differ in `REPETITION_KEYS`, such as the seed. The schema's
    # columns describe what happened: `precision` is the dtype that was used, not the requested one.
    skipped_columns = [*REPETITION_KEYS, *SCHEMAS["runs"].names]
    other_settings = []
    for key in runs.columns.intersection(list(planned)).difference(skipped_columns):
        is_varied = len(planned[key]) > 1 or key in axes or key.partition(".")[0] in axes
        is_hash = key.endswith((".code", ".sha256"))
        if is_varied or is_hash:
            continue
        # Data settings must agree across methods; other settings only within a method.
        must_agree_across_methods = key.startswith("data.") and key != "data.eval_size"
        saved_values = runs.loc[has_planned_method | must_agree_across_methods, key].dropna()
        other_values = saved_values[~saved_values.isin(planned[key])].unique()
        other_settings += [f"{key}={value}" for value in other_values]
    if not other_settings:
        return []
    listed = ", ".join(other_settings[:_LISTED_SETTINGS])
    if len(other_settings) > _LISTED_SETTINGS:
        listed += f" and {len(other_settings) - _LISTED_SETTINGS} more"
    return [
        f"runs with {listed} are saved in the same folder and will appear in its tables; use "
        "another sweep name to keep them separate"
    ]


def describe_other_versions(runs: pd.DataFrame) -> list[str]:
    """Return messages about saved runs that used package versions other than the current ones."""
    counts = Counter(map(provenance.changed_versions, runs["versions"]))
    return [
        f"{count} of them were computed with {versions}"
        for versions, count in counts.items()
        if versions
    ]
