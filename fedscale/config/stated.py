"""Tell the settings that a user has stated from those that a preset has filled in.

In `fs.preset("fedavg", **{"data.alpha": 1}).data`, the user states only `alpha`, although the
component also has the preset's dataset and number of clients. The difference matters when such a
component meets other settings in a sweep.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from fedscale.config.slots import BASES, is_plain_object
from fedscale.core.part import Part
from fedscale.data.partition import flower


def stated_settings(key: str, value: Any) -> dict[str, Any]:
    """Return the dotted settings that an override states, beginning with the one that it selects.

    For example, merge=OT(epsilon=0.1) states {"merge.name": "ot", "merge.epsilon": 0.1}.
    """
    if key not in BASES:
        return {key: value}
    if isinstance(value, Part):
        settings = _stated_in_component(value)
    elif not is_plain_object(key, value):  # The value is a dictionary of settings.
        settings = value
    elif is_dataset(key, value):
        settings = {"name": value}
    else:
        settings = {BASES[key].selector: value}
    return {f"{key}.{name}": setting for name, setting in settings.items()}


def _stated_in_component(component: Part) -> dict[str, Any]:
    names = component.model_fields_set.difference(component.derived, component._preset_settings)
    settings = {name: vars(component)[name] for name in sorted(names)}
    # A data component holds two choices. The user may have passed it only for its dataset.
    if "partition" in component._preset_settings and "name" in settings:
        return {"name": settings["name"], **settings}
    return {component.selector: component.display_name, **settings}


def is_dataset(key: str, value: Any) -> bool:
    """Return whether an override is a dataset in memory, as in data=DataFrame, and no partition."""
    if key != "data" or isinstance(value, str) or not is_plain_object(key, value):
        return False
    return not flower.lacks_dataset(value)


def stated_names(component: Part, overrides: Mapping[str, Any]) -> set[str]:
    """Return the settings of a slot that its current `component` or the `overrides` state."""
    names = _given_names(component) - component._preset_settings
    for key, value in overrides.items():
        if key.partition(".")[0] == component.slot:
            names |= {dotted.partition(".")[2] for dotted in stated_settings(key, value)}
    return names


def record_preset_settings(
    components: Iterable[Part], overrides: Mapping[str, Any], earlier: Iterable[Part] = ()
) -> None:
    """Record in a new run's `components` which of their settings come from a preset.

    These are the settings that neither the `overrides` nor the `earlier` components state, from
    which the run was derived.
    """
    stated = {name for key, value in overrides.items() for name in stated_settings(key, value)}
    for component in earlier:
        names = _given_names(component) - component._preset_settings
        stated |= {f"{component.slot}.{name}" for name in names}
    for component in components:
        component._set_preset_settings(
            name for name in _given_names(component) if f"{component.slot}.{name}" not in stated
        )


def _given_names(component: Part) -> set[str]:
    return {component.selector, *component.model_fields_set}
