"""One-line titles that summarize the settings that a sweep's runs share.

An example is "fedavg · mnist (dirichlet 0.1) · 20 clients · 50 rounds · 3 seeds · local.lr=0.1".

`describe`, at the end of the file, builds the title from a result table of `fedscale.load`, in
which columns such as `local.lr` hold the settings. The functions before it find the settings that
the user has changed. A run on a benchmark has recorded them, and `_benchmark_text` lists them. For
other runs, `non_default_settings` finds them by a comparison with the methods' defaults.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import pandas as pd

from fedscale.config import BASES, ConfigError, preset
from fedscale.core.introspection.classes import is_builtin_class, subclasses
from fedscale.core.keys import LATER, selector_key
from fedscale.report.figures import legends
from fedscale.report.notes import privacy, subsets
from fedscale.report.notes.experiment import CYCLE_KEY
from fedscale.report.tables import format_value
from fedscale.report.values import scores
from fedscale.store import current

MAX_SETTINGS = 4
"""Maximum number of non-default settings listed in a title."""
_MAX_VALUES = 3
"""Maximum number of values of one setting that a title lists."""
_PARTITION_PARAMETERS = {
    "dirichlet": "data.alpha",
    "dirichlet_per_class": "data.alpha",
    "labels_per_client": "data.labels_per_client",
}
"""The setting whose value follows a partition's name, as in "dirichlet 0.1"."""
TUNED_KEYS = "tuned.keys"
"""The column with the keys of the tuned settings, separated by spaces. Titles omit these."""


def _has_benchmark_runs(runs: pd.DataFrame) -> bool:
    """Return whether any of the runs was trained on a benchmark."""
    # For a run on a benchmark, the column `overridden` lists the keys of the settings that the user
    # has changed, as in "local.lr rounds". For all other runs, it is null.
    return scores.has_values(runs, "overridden")


def non_default_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the non-default settings that all runs have in common, for use in a figure's title.

    Defaults come from each method's preset. If the user selected another component, such as another
    optimizer, the default values of that component are not reported as changes.
    """
    # A run's `scale` names the set of defaults that it started from: "offline", "paper",
    # "pretrained" or a benchmark. Stored results may lack this column.
    if "scale" not in runs.columns:
        return {}
    if _has_benchmark_runs(runs):  # `_benchmark_text` lists the changes of such runs.
        return {}
    settings = _common_settings(runs)
    # A slot is a kind of component, such as "optimizer", and `BASES` has each slot's base class. A
    # selector is the setting that chooses the slot's component, such as `optimizer.name`.
    all_selectors = map(selector_key, BASES)
    selectors = [key for key in all_selectors if key in runs.columns]
    # A setting is dropped if it is a default for any combination of method, scale and components.
    combinations = runs[["method", "scale", *selectors]].drop_duplicates().to_numpy()
    for method, scale, *components in combinations:
        try:
            preset_values = preset(method, scale).flat()  # the defaults, by dotted key
        except ConfigError:  # No preset has this name.
            return {}
        selected = dict(zip(selectors, components, strict=True))
        settings = _without_defaults(settings, preset_values, selected)
    return settings


def _without_defaults(
    settings: dict[str, Any], preset_values: dict[str, Any], selected: dict[str, Any]
) -> dict[str, Any]:
    """Remove the settings that have a default value, either of the preset or of their component.

    `selected` names the components that the runs use, as in {"optimizer.name": "adam"}. If the
    preset has SGD, then `optimizer.name` is a change, but the defaults that come with Adam are not.
    """
    changed = {}
    for key, value in settings.items():
        # Loading fills in the settings that a stored configuration lacks, with their
        # values in `LATER`. Such a value counts as the default if the preset lacks the setting.
        preset_default = preset_values.get(key, LATER.get(key))
        is_component_default = _comes_with_component(key, value, preset_values, selected)
        is_default = preset_default == value or is_component_default
        if not is_default:
            changed[key] = value
    return changed


def _comes_with_component(
    key: str, value: Any, preset_values: dict[str, Any], selected: dict[str, Any]
) -> bool:
    """Return whether a setting has a default value of a component that the user has chosen."""
    if key in selected:  # A key such as `optimizer.name` is the user's choice itself.
        return False
    slot, _, name = key.partition(".")
    differs_from_preset = any(
        preset_values.get(selector) != component
        for selector, component in selected.items()
        if selector.startswith(f"{slot}.")
    )
    return differs_from_preset and value in _defaults(slot, name)


def _common_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the components' settings that have a single value in all runs that have them."""
    # Titles omit the hashes of code and files, the sample size of intermediate evaluations,
    # and the name that `local.lr_schedule` already has.
    ignored = (".code", "sha256", "data.eval_size", "scheduler.name")
    keys = [name for name in runs.columns if "." in name and not name.endswith(ignored)]
    is_partly_present = _partly_present(runs, keys)
    common = {}
    for key in keys:
        if is_partly_present[key]:
            continue
        values = runs[key].dropna().unique()
        if len(values) == 1:
            common[key] = values[0]
    return common


def _partly_present(runs: pd.DataFrame, keys: list[str]) -> pd.Series:
    """Return, for each key, whether some runs of a method have that setting and others lack it.

    Such a setting was swept, even if it has a single value. For example, if a sweep runs FedAvg
    with and without an attack, then only half of these runs have the attack's settings.
    """
    is_present = runs[keys].notna()  # (runs, keys)
    by_method = is_present.groupby(runs["method"])
    is_mixed = by_method.any() & ~by_method.all()  # (methods, keys)
    return is_mixed.any()


@cache
def _defaults(slot: str, name: str) -> list[Any]:
    """Return the default values that built-in components give to the setting `<slot>.<name>`.

    For `local.lr`, these are the default learning rates of all local training algorithms.
    """
    defaults = []
    base = BASES[slot]
    for component_class in (base, *subclasses(base)):
        if is_builtin_class(component_class) and name in component_class.model_fields:
            defaults.append(component_class.model_fields[name].default)
    return defaults


def _benchmark_text(records: pd.DataFrame, tuned_keys: list[str]) -> str:
    """Return a text such as "benchmark NAME changed by local.lr=0.1", or "" without a benchmark.

    The settings in `tuned_keys` are not listed as changes.
    """
    if not _has_benchmark_runs(records):
        return ""
    runs = records[records["overridden"].notna()]  # the runs on a benchmark
    # For example, the values "local.lr rounds" and "rounds" give the keys `local.lr` and `rounds`.
    distinct_keys = dict.fromkeys(" ".join(runs["overridden"].unique()).split())
    texts = [_change_text(runs, key) for key in distinct_keys if key not in tuned_keys]
    changes = [text for text in texts if text]
    # These runs took their defaults from the benchmark, so their `scale` is its name.
    title = f"benchmark {', '.join(runs['scale'].unique())}"
    if changes:
        title += f" changed by {', '.join(_shorten(changes, 'more settings'))}"
    return title


def _change_text(runs: pd.DataFrame, key: str) -> str:
    """Describe a changed setting of a benchmark, as in "local.lr=0.1,0.2"; "" if no run has it."""
    overrides_key = runs["overridden"].str.split().map(lambda keys: key in keys)
    texts = _distinct_texts(runs.loc[overrides_key], key)
    if len(texts) > _MAX_VALUES:  # There are too many values to list.
        return key
    # A key such as `privacy.name` has no value if the user has switched that component off.
    if texts or key.endswith(".name"):
        return f"{key}={','.join(texts) or 'none'}"
    return ""


def _distinct_texts(records: pd.DataFrame, key: str) -> list[str]:
    """Return the distinct values of a setting as texts, or [] if the runs lack the setting."""
    if key not in records:
        return []
    return [format_value(value) for value in records[key].dropna().unique()]


def _shorten(settings: list[str], count_label: str) -> list[str]:
    """Shorten a list to `MAX_SETTINGS` texts that end with a count, such as "5 more settings"."""
    if len(settings) <= MAX_SETTINGS:
        return settings
    kept = settings[: MAX_SETTINGS - 1]
    return [*kept, f"{len(settings) - len(kept)} {count_label}"]


def _has_value(part: str) -> bool:
    """Return whether a part of a title begins with a value, and so is worth showing.

    A setting that the runs lack has the text "". Its part is then either empty or starts with a
    space, as " clients" does in place of "20 clients".
    """
    return bool(part) and not part.startswith(" ")


def _stale_text(records: pd.DataFrame) -> str:
    """Name the methods that have runs of since edited code, or return ""."""
    if current.COLUMN not in records:
        return ""
    methods = _distinct_texts(records[records[current.COLUMN] == current.STALE], "method")
    return f"includes earlier code of {', '.join(methods)}" if methods else ""


def describe(records: pd.DataFrame) -> str:
    """Return a figure title naming the runs' method, data, clients, rounds and changed settings."""
    # The title describes the sweep's own runs, and its baselines only if there is nothing else.
    # A baseline has its display name in the column `label`, and all other runs have "".
    swept = records[records["label"] == ""]
    if len(swept) == 0:
        swept = records
    tuned_texts = set(swept.get(TUNED_KEYS, ()))  # such as {"local.lr server.lr"}
    tuned_keys = " ".join(tuned_texts).split()
    swept = swept.drop(columns=[TUNED_KEYS, *tuned_keys], errors="ignore")

    def values_text(key: str) -> str:
        """Return a setting's values as one text, which is "" if the runs lack the setting."""
        texts = _distinct_texts(swept, key)
        if key == "method":
            texts = [*map(legends.printed, sorted(texts, key=legends.position))]
        return ", ".join(texts) if len(texts) <= _MAX_VALUES else "several"

    partitions = [
        f"{name} {values_text(_PARTITION_PARAMETERS.get(name, ''))}".strip()
        for name in _distinct_texts(swept, "data.partition")
    ]
    partition = ", ".join(partitions) if len(partitions) <= _MAX_VALUES else "several"
    # These settings have their own parts of the title, so they are not listed as other changes.
    mentioned_keys = {"data.name", "data.partition", "data.clients", "rounds"}
    mentioned_keys |= {*_PARTITION_PARAMETERS.values()}
    mentioned_keys |= {"data.train_size", "data.test_size"}
    dataset = re.sub(r"\barrays:[0-9a-f]{12}", "data in memory", values_text("data.name"))
    has_cycles = swept.reindex(columns=[CYCLE_KEY])[CYCLE_KEY].notna()
    periods = ["cycle" if flag else "round" for flag in sorted(has_cycles.unique())]
    plural = "s" if values_text("rounds") != "1" else ""
    # Centralized training keeps the partition, which defines the clients' local test scores.
    pooled = ", pooled" if values_text("regime.name") == "centralized" else ""
    num_seeds = swept["seed"].nunique()
    num_methods = swept["method"].nunique()
    other_changes = [
        f"{key}={format_value(value)}"
        for key, value in non_default_settings(swept).items()
        if key not in mentioned_keys
    ]
    parts = [
        _benchmark_text(swept, tuned_keys),
        values_text("method") if num_methods <= _MAX_VALUES else f"{num_methods} methods",
        f"{dataset} ({partition})" if partition else dataset,
        subsets.title(records),  # the sample counts, if the runs use only a part of the dataset
        f"{values_text('data.clients')} clients{pooled}",
        f"{values_text('rounds')} {' or '.join(period + plural for period in periods)}",
        f"{num_seeds} seed{'s' if num_seeds != 1 else ''}",
        "tuned" if tuned_keys else "",
        privacy.with_level("privacy", records),
        _stale_text(records),
        *_shorten(other_changes, "more settings changed"),
    ]
    return " · ".join(part for part in parts if _has_value(part))
