"""Compare planned runs with saved ones, and explain why runs are reused or repeated.

A run ID covers the settings, the seed and the hashes of custom code, so a run is repeated when that
code changes. The argument `runs` always comes from the sweep's saved `runs` table, which has one
row per run and one column per setting.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from fedscale.config import RunConfig
from fedscale.config.recording import custom_components
from fedscale.core.keys import selector_key
from fedscale.core.part import Part
from fedscale.store.history import provenance
from fedscale.store.history.preferred import RerunKey
from fedscale.store.history.reruns import REPETITION_KEYS
from fedscale.store.history.versions import is_code_hash
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.sweep.output.counting import counted

if TYPE_CHECKING:
    import pandas as pd

type Grid = Sequence[tuple[RunConfig, str]]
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
    # `own_parts` holds a configuration's custom components, whose code the user has written.
    custom_configs = [config for config, _ in grid if config.own_parts]
    if not custom_configs or runs.empty:
        return []
    # The hashes of another Python version differ even for unedited code.
    versions = runs.reindex(columns=["versions"])["versions"].astype(object).fillna("{}")
    comparable = runs[[not provenance.has_other_python(text) for text in versions]]
    return [
        f"{name} has changed since {count} of these runs were saved; they will be rerun"
        for name, count in _count_reruns(custom_configs, comparable).items()
    ]


def _rerun_key(config_text: str) -> RerunKey:
    """Split a configuration into settings, seed and code, however its classes were referred to."""
    config = json.loads(config_text)
    for slot, component in config.items():
        if isinstance(component, dict) and is_code_hash(component.get("code")):
            selector = selector_key(slot).partition(".")[2]
            component[selector] = component[selector].rpartition(":")[2]
    return RerunKey.of(json.dumps(config))


def _saved_code_hashes(
    runs: pd.DataFrame, excluded_ids: set[str]
) -> dict[tuple[str, int], list[dict[str, str]]]:
    """Group the saved runs by (settings, seed), and return the code hashes of each of them.

    One run's hashes are a dict by slot, which is the place of a component in the configuration. An
    example is {"merge": "3fa9…", "local": ""}, where only the `merge` component is custom.
    """
    versions: dict[tuple[str, int], list[dict[str, str]]] = {}
    for config_text in runs.loc[~runs["run_id"].isin(excluded_ids), "config"]:
        saved = _rerun_key(config_text)
        versions.setdefault((saved.settings, saved.seed), []).append(json.loads(saved.code))
    return versions


def _count_reruns(custom_configs: Sequence[RunConfig], runs: pd.DataFrame) -> Counter[str]:
    """Count the planned runs that were saved with the same settings and seed, but other code.

    The keys are the names of the changed components.
    """
    saved_versions = _saved_code_hashes(
        runs, excluded_ids={config.run_id for config in custom_configs}
    )
    reruns = Counter[str]()
    for config in counted(custom_configs, "comparing custom code"):
        planned = _rerun_key(config.json_text())
        hash_by_slot = json.loads(planned.code)
        earlier_versions = saved_versions.get((planned.settings, planned.seed), [])
        is_new_or_unchanged = not earlier_versions or hash_by_slot in earlier_versions
        if is_new_or_unchanged:
            continue
        for component in config.own_parts:
            saved_hashes = {version.get(component.slot, "") for version in earlier_versions}
            planned_hash = hash_by_slot[component.slot]
            # A hash of another length has another format, and so reveals no change.
            is_comparable = any(len(digest) == len(planned_hash) for digest in saved_hashes)
            if is_code_hash(planned_hash) and is_comparable and planned_hash not in saved_hashes:
                reruns[_describe_component(component)] += 1
    return reruns


def _describe_component(component: Part) -> str:
    """Return a changed component's name, with a hint if it is a model object."""
    # A component that wraps the user's function, class or model holds it as the first item of the
    # tuple `source`. Other components lack that attribute, or leave it empty.
    wrapped = next(iter(getattr(component, "source", ())), None)
    if hasattr(wrapped, "state_dict"):
        # A model's hash covers its initial weights, which differ on every start without a seed.
        return f"{component.display_name} (or its weights: see torch.manual_seed)"
    return component.display_name


def describe_other_settings(
    configs: Sequence[RunConfig], axes: Collection[str], runs: pd.DataFrame
) -> list[str]:
    """Return a warning if the results folder holds earlier runs with different fixed settings.

    For example, saved runs with `local.lr=1` would appear in the tables of one with `local.lr=0.1`.

    Args:
        configs: The planned runs.
        axes: The keys or components that the sweep varies.
        runs: The saved `runs` table.
    """
    if runs.empty:
        return []
    planned_values: dict[str, set[object]] = {}  # by key, such as "local.lr"
    for config in counted(configs, "comparing with saved runs"):
        for key, value in config.flat().items():
            planned_values.setdefault(key, set()).add(value)
    has_planned_method = runs["method"].isin(planned_values["method"])
    # Two kinds of columns are not compared. Repetitions of a configuration may differ in the
    # `REPETITION_KEYS`, such as the seed. The table's built-in columns record what happened rather
    # than what was requested; for example, `precision` is the dtype that a run actually used.
    skipped_columns = [*REPETITION_KEYS, *SCHEMAS["runs"].names]
    custom = custom_components(configs)
    other_settings = []
    for key in runs.columns.intersection(list(planned_values)).difference(skipped_columns):
        is_varied = len(planned_values[key]) > 1 or key in axes or key.partition(".")[0] in axes
        is_hash = key.endswith((".code", ".sha256"))
        if is_varied or is_hash:
            continue
        # A data setting is compared with all saved runs. Any other setting is compared only with
        # the saved runs of the planned methods.
        must_agree_across_methods = key.startswith("data.") and key != "data.eval_size"
        is_compared_row = has_planned_method | must_agree_across_methods
        saved_values = runs.loc[is_compared_row, key].dropna()
        other_values = saved_values[~saved_values.isin(planned_values[key])].unique()
        # "rule.py:Rule" and "rule:Rule" are two spellings of one class.
        class_names = {part.class_name for part in custom if key == selector_key(part.slot)}
        for value in other_values:
            if str(value).rpartition(":")[2] not in class_names:
                other_settings.append(f"{key}={value}")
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
    """Return messages about saved runs that used package versions other than the current ones.

    The messages follow a line that counts the reused runs, to which "of them" refers.
    """
    # `changed_versions` gives a text such as "numpy 1.26.4, torch 2.3.0", or "" if none differs.
    counts = Counter(map(provenance.changed_versions, runs["versions"]))
    return [
        f"{count} of them were computed with {versions}"
        for versions, count in counts.items()
        if versions
    ]
