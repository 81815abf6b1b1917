"""One-line titles that summarize the settings that a sweep's runs share.

An example is "fedavg · mnist (dirichlet 0.1) · 20 clients · 50 rounds · 3 seeds · local.lr=0.1".

`describe` builds the title from a result table of `fedscale.load`, in which columns such as
`local.lr` hold the settings. On a benchmark, `_benchmark` lists the settings that the user changed.
For other runs, `non_default_settings` finds them by a comparison with the methods' defaults.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import pandas as pd

from fedscale.config import BASES, ConfigError, preset
from fedscale.records.keys import LATER
from fedscale.report import _subsets
from fedscale.report.tables import format_value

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


def non_default_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the non-default settings that all runs have in common, for use in a figure's title.

    Defaults come from each method's preset. If the user selected another component, such as another
    optimizer, the default values of that component are not reported as changes.
    """
    # A run's `scale` names the set of defaults that it started from. Early releases lack it.
    if "scale" not in runs.columns:
        return {}
    # Only runs on a benchmark have a value in `overridden`, and `_benchmark` lists their changes.
    if "overridden" in runs and runs["overridden"].notna().any():
        return {}
    settings = _common_settings(runs)
    # A slot is a kind of component, such as "optimizer", and `BASES` has each slot's base class. A
    # selector is the setting that chooses the slot's component, such as `optimizer.name`.
    all_selectors = (f"{slot}.{base.selector}" for slot, base in BASES.items())
    selectors = [key for key in all_selectors if key in runs.columns]
    # A setting is dropped if it is a default for any combination of method, scale and components.
    combinations = runs[["method", "scale", *selectors]].drop_duplicates().to_numpy()
    for method, scale, *components in combinations:
        try:
            preset_values = preset(method, scale).flat()  # the defaults, by dotted key
        except ConfigError:  # The method is unknown to this release.
            return {}
        selected = dict(zip(selectors, components, strict=True))
        settings = _without_defaults(settings, preset_values, selected)
    return settings


def _without_defaults(
    settings: dict[str, Any], preset_values: dict[str, Any], selected: dict[str, Any]
) -> dict[str, Any]:
    """Remove the settings that have the default value of the preset or of a replaced component.

    `selected` names the components that the runs use, as in {"optimizer.name": "adam"}. If the
    preset has SGD, then `optimizer.name` is a change, but the defaults that come with Adam are not.
    """
    replaced_slots = [
        selector.partition(".")[0]
        for selector, component in selected.items()
        if preset_values.get(selector) != component
    ]
    changed = {}
    for key, value in settings.items():
        slot, _, name = key.partition(".")
        is_of_replaced_component = slot in replaced_slots and key not in selected
        is_component_default = is_of_replaced_component and value in _defaults(slot, name)
        # When older results are loaded, the settings of later releases are filled in with the
        # values in `LATER`. Such a value is no change, even if the preset lacks the setting.
        is_preset_default = preset_values.get(key, LATER.get(key)) == value
        if not (is_preset_default or is_component_default):
            changed[key] = value
    return changed


def _common_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the components' settings that have a single value in all runs that have them."""
    # Titles omit the hashes of code and files, and the sample size of intermediate evaluations.
    ignored = (".code", ".sha256", "data.eval_size")
    keys = [name for name in runs.columns if "." in name and not name.endswith(ignored)]
    # A setting that only some of a method's runs have was swept, even if it has a single value.
    # For such a method, the setting's column in `is_present` has both True and False.
    is_present = runs[keys].notna()
    distinct_flags = is_present.groupby(runs["method"]).nunique()  # (methods, settings)
    is_swept = distinct_flags.max() > 1
    values_of = {name: runs[name].dropna().unique() for name in keys if not is_swept[name]}
    return {name: values[0] for name, values in values_of.items() if len(values) == 1}


@cache
def _defaults(slot: str, name: str) -> list[Any]:
    """Return the default values that built-in components give to the setting `<slot>.<name>`.

    For `local.lr`, these are the default learning rates of all local training algorithms.
    """
    defaults = []
    pending = [BASES[slot]]  # The loop visits this base class and all classes derived from it.
    while pending:
        component_class = pending.pop()
        pending += component_class.__subclasses__()
        is_built_in = component_class.__module__.startswith("fedscale.")
        if is_built_in and name in component_class.model_fields:
            defaults.append(component_class.model_fields[name].default)
    return defaults


def _benchmark(records: pd.DataFrame, tuned: list[str]) -> str:
    """Return a text such as "benchmark NAME changed by local.lr=0.1", or "" without a benchmark.

    The settings whose keys are in `tuned` are not listed as changes.
    """
    # On a benchmark, a run's `overridden` lists the changed keys, as in "local.lr rounds", and its
    # `scale` is the benchmark's name. For other runs, `overridden` is null.
    if "overridden" not in records:
        return ""
    runs = records[records["overridden"].notna()]
    if runs.empty:
        return ""
    distinct_keys = dict.fromkeys(" ".join(runs["overridden"].unique()).split())
    texts = [_change_text(runs, key) for key in distinct_keys if key not in tuned]
    changes = [text for text in texts if text]
    title = f"benchmark {', '.join(runs['scale'].unique())}"
    if changes:
        title += f" changed by {', '.join(_shorten(changes, 'more settings'))}"
    return title


def _change_text(runs: pd.DataFrame, key: str) -> str:
    """Describe a changed setting of a benchmark, as in "local.lr=0.1,0.2"; "" if no run has it."""
    overrides_key = runs["overridden"].str.split().map(lambda keys: key in keys)
    texts = _distinct_texts(runs.loc[overrides_key], key)
    if len(texts) > _MAX_VALUES:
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


def describe(records: pd.DataFrame) -> str:
    """Return a figure title naming the runs' method, data, clients, rounds and changed settings."""
    # The title describes the sweep's own runs, and its baselines only if there is nothing else.
    # Only the baselines have a label.
    swept = records[records["label"] == ""]
    if len(swept) == 0:
        swept = records
    tuned_texts = set(swept.get(TUNED_KEYS, ()))  # such as {"local.lr server.lr"}
    tuned = " ".join(tuned_texts).split()
    swept = swept.drop(columns=[TUNED_KEYS, *tuned], errors="ignore")

    def values(key: str) -> str:
        """Return a setting's values as one text, which is "" if the runs lack the setting."""
        texts = _distinct_texts(swept, key)
        return ", ".join(texts) if len(texts) <= _MAX_VALUES else "several"

    parameter_key = _PARTITION_PARAMETERS.get(values("data.partition"), "")
    partition = f"{values('data.partition')} {values(parameter_key)}".strip()
    # These settings have their own parts of the title, so they are not repeated among `others`.
    mentioned = {"data.name", "data.partition", "data.clients", "rounds", parameter_key}
    mentioned |= {"data.train_size", "data.test_size"}
    seeds = swept["seed"].nunique()
    num_methods = swept["method"].nunique()
    others = [
        f"{key}={format_value(value)}"
        for key, value in non_default_settings(swept).items()
        if key not in mentioned
    ]
    parts = [
        _benchmark(swept, tuned),
        values("method") if num_methods <= _MAX_VALUES else f"{num_methods} methods",
        f"{values('data.name')} ({partition})" if partition else values("data.name"),
        _subsets.title(records),  # the sample counts, if the runs use only a part of the dataset
        f"{values('data.clients')} clients",
        f"{values('rounds')} round{'s' if values('rounds') != '1' else ''}",
        f"{seeds} seed{'s' if seeds != 1 else ''}",
        "tuned" if tuned else "",
        *_shorten(others, "more settings changed"),
    ]
    # If the runs lack a setting, its value is "", so that "20 clients" becomes " clients". Parts
    # that start with a space are therefore left out, like the empty ones.
    return " · ".join(part for part in parts if part and not part.startswith(" "))
