"""One-line titles that summarize the settings that a sweep's runs share.

An example is "fedavg · mnist (dirichlet 0.1) · 20 clients · 50 rounds · 3 seeds · local.lr=0.1".

The tables come from `fedscale.load`, and their dotted columns hold the settings. The part before
the dot is a slot, such as `optimizer`; `BASES` has each slot's base class, and its selector, such
as `optimizer.name`, chooses the component. `scale` names the set of defaults or the benchmark. On a
benchmark, `overridden` lists the changed settings. Only declared baselines have a `label`.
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
"""The column that names the settings chosen by tuning, whose values a title must not state."""


def non_default_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the non-default settings that all runs have in common, for use in a figure's title.

    Defaults come from each method's preset. If the user selected another component, such as another
    optimizer, the default values of that component are not reported as changes.
    """
    if "scale" not in runs.columns:  # Early releases did not store the scale.
        return {}
    if "overridden" in runs and runs["overridden"].notna().any():  # `_benchmark` lists them.
        return {}
    common = _common_settings(runs)
    all_selectors = (f"{slot}.{base.selector}" for slot, base in BASES.items())
    selectors = [key for key in all_selectors if key in runs.columns]
    # A setting is dropped if it is a default for any of these combinations.
    variants = runs[["method", "scale", *selectors]].drop_duplicates().to_numpy()
    for method, scale, *components in variants:
        try:
            defaults = preset(method, scale).flat()
        except ConfigError:  # The method is unknown to this release.
            return {}
        selected = zip(selectors, components, strict=True)
        changed_slots = [
            key.partition(".")[0] for key, component in selected if defaults.get(key) != component
        ]
        for key, value in list(common.items()):
            slot, _, name = key.partition(".")
            # With another optimizer, for example, `optimizer.name` is a change, but the defaults
            # that come with that optimizer are not.
            is_component_default = (
                slot in changed_slots and key not in selectors and value in _defaults(slot, name)
            )
            # `LATER` has the settings that later releases added, with the values that change
            # nothing.
            is_preset_default = defaults.get(key, LATER.get(key)) == value
            if is_preset_default or is_component_default:
                del common[key]
    return common


def _common_settings(runs: pd.DataFrame) -> dict[str, Any]:
    """Return the components' settings that have a single value in all runs that have them."""
    ignored = (".code", ".sha256", "data.eval_size")
    keys = [name for name in runs.columns if "." in name and not name.endswith(ignored)]
    # A setting that only some of a method's runs have was swept, even if it has a single value.
    is_present = runs[keys].notna()
    is_swept = is_present.groupby(runs["method"]).nunique().max() > 1  # both True and False occur
    values_of = {name: runs[name].dropna().unique() for name in keys if not is_swept[name]}
    return {name: values[0] for name, values in values_of.items() if len(values) == 1}


@cache
def _defaults(slot: str, name: str) -> list[Any]:
    """Return the default values that built-in components give to the setting `<slot>.<name>`.

    For `local.lr`, these are the default learning rates of all local training algorithms.
    """
    defaults = []
    pending = [BASES[slot]]
    while pending:
        component_class = pending.pop()
        pending += component_class.__subclasses__()
        if (
            component_class.__module__.startswith("fedscale.")
            and name in component_class.model_fields
        ):
            defaults.append(component_class.model_fields[name].default)
    return defaults


def _benchmark(records: pd.DataFrame, tuned: list[str]) -> str:
    """Return the name of the runs' benchmark with the settings that were changed, or ""."""
    if "overridden" not in records:
        return ""
    runs = records[records["overridden"].notna()]
    if runs.empty:
        return ""
    # A run's `overridden` is a text of keys, such as "local.lr rounds".
    keys = dict.fromkeys(" ".join(runs["overridden"].unique()).split())
    changes = []
    for key in keys:
        if key in tuned:
            continue
        overrides_key = runs["overridden"].str.split().map({key}.issubset)
        texts = _distinct_texts(runs.loc[overrides_key], key)
        if len(texts) > _MAX_VALUES:
            changes.append(key)
        elif texts or key.endswith(".name"):  # A component may have been removed.
            changes.append(f"{key}={','.join(texts) or 'none'}")
    title = f"benchmark {', '.join(runs['scale'].unique())}"
    if changes:
        title += f" changed by {', '.join(_shorten(changes, 'more settings'))}"
    return title


def _distinct_texts(records: pd.DataFrame, key: str) -> list[str]:
    """Return the formatted values of a setting, which the runs need not have."""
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
    swept = records[records["label"] == ""]
    if len(swept) == 0:
        swept = records
    tuned = " ".join(set(swept.get(TUNED_KEYS, ()))).split()
    swept = swept.drop(columns=[TUNED_KEYS, *tuned], errors="ignore")

    def values(key: str) -> str:
        """Return a setting's values as one text, which is "" if the runs lack the setting."""
        texts = _distinct_texts(swept, key)
        return ", ".join(texts) if len(texts) <= _MAX_VALUES else "several"

    parameter = _PARTITION_PARAMETERS.get(values("data.partition"), "")
    partition = f"{values('data.partition')} {values(parameter)}".strip()
    # These settings have their own parts of the title; `_subsets.title` gives the two sizes.
    mentioned = {"data.name", "data.partition", "data.clients", "rounds", parameter}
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
        _subsets.title(records),
        f"{values('data.clients')} clients",
        f"{values('rounds')} round{'s' if values('rounds') != '1' else ''}",
        f"{seeds} seed{'s' if seeds != 1 else ''}",
        "tuned" if tuned else "",
        *_shorten(others, "more settings changed"),
    ]
    # A part such as " clients" starts with a space if the runs lack its setting.
    return " · ".join(part for part in parts if part and not part.startswith(" "))
