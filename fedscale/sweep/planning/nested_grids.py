"""Read a nested dictionary of axes, as Ray Tune and Weights & Biases write it, as dotted keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config.known_keys import known_keys
from fedscale.config.overrides import COMMON_KEY_NAMES
from fedscale.config.run import check_key
from fedscale.config.settings import find_component_class, suggest_keys
from fedscale.config.slots import is_switched_off
from fedscale.core.keys import selector_key
from fedscale.core.part import Part
from fedscale.sweep.axes import label
from fedscale.sweep.planning import foreign_axes


def with_dotted_keys(grid: Mapping[str, Any]) -> dict[str, Any]:
    """Turn {"optimizer": {"momentum": [0, 0.9]}} into {"optimizer.momentum": [0, 0.9]}.

    Raises:
        ConfigError: A key is unknown or given in both forms, or a value would be lost.
    """
    if "parameters" in grid and len(grid) > 1:
        raise ConfigError(
            'grid: "parameters" has other keys beside it; of the configuration of a W&B sweep, '
            'pass only config["parameters"], and give the number of trials as search=20'
        )
    flat: dict[str, Any] = {}
    for key, values in _parameters(grid).items():
        entries = {key: values}
        if _holds_settings(key, values):
            entries = {f"{key}.{name}": axis for name, axis in _parameters(values).items()}
        if repeated := entries.keys() & flat.keys():
            raise ConfigError(
                f"{min(repeated)}: the grid has this setting both nested and as a dotted key; "
                "remove one of the two"
            )
        flat |= entries
    for key, values in flat.items():
        _check_key(key)
        _check_lists_only_keys(key, values)
    return flat


def _parameters(grid: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove the level "parameters" of Weights & Biases."""
    return grid["parameters"] if grid.keys() == {"parameters"} else grid


def _holds_settings(slot: str, values: object) -> bool:
    """Return whether `values` maps settings to axes, rather than listing the slot's components."""
    if not isinstance(values, Mapping) or not values or foreign_axes.is_list(values):
        return False
    if slot not in BASES:  # A misspelled slot gets the advice for its dotted keys.
        is_setting = "." in slot or slot in known_keys(RunConfig) or foreign_axes.is_axis(values)
        return not is_setting
    if all(f"{slot}.{name}" in known_keys(RunConfig) for name in values):
        return True
    # Like any iterable, a dictionary such as {"sgd": "SGD", "adam": "Adam"} lists its keys.
    names = [name for name in values if isinstance(name, str) and name.isidentifier()]
    return not all(_names_component(slot, name) for name in names)


def _names_component(slot: str, name: str) -> bool:
    if is_switched_off(slot, name):
        return True
    try:
        find_component_class(BASES[slot], name)
    except ConfigError:
        return False
    return True


def _check_key(key: str) -> None:
    """Refuse a key that no run can have, before its axis gives any other cause for a refusal."""
    if key in BASES:
        return
    try:
        check_key(key)
    except ConfigError:
        meant = COMMON_KEY_NAMES.get(key)
        advice = f"did you mean {meant}?" if meant else suggest_keys(key, known_keys(RunConfig))
        raise ConfigError(f"{key}: unknown key; {advice}") from None


def _listed_values(values: object) -> Mapping[Any, Any]:
    """Return `values` if it is a dictionary whose keys are the values of an axis, or else {}."""
    return values if isinstance(values, Mapping) and not foreign_axes.is_axis(values) else {}


def _check_lists_only_keys(key: str, values: object) -> None:
    """Refuse a dictionary whose values are settings, because an axis takes only its keys."""
    listed = _listed_values(values)
    for name, value in listed.items():
        if _has_settings(key.partition(".")[0], name, value):
            raise ConfigError(
                f"{key}={name}: the grid would lose the values under this name; write "
                f"{{{key!r}: {list(listed)}}}, and give each of their settings its own dotted key"
            )


def _has_settings(slot: str, name: object, value: object) -> bool:
    """Return whether the `value` under a `name` sets anything, unlike a label or a plot style."""
    if isinstance(value, Part):
        return bool(label(value) != name)
    if not isinstance(value, Mapping):
        return False
    if any(isinstance(setting, list) for setting in value.values()):  # These are meant as axes.
        return True
    keys = {key for setting in value for key in (setting, f"{slot}.{setting}")}
    keys.discard(selector_key(slot))  # A style may have a "name".
    return not keys.isdisjoint(known_keys(RunConfig))


def notes(grid: Mapping[str, Any]) -> list[str]:
    """Return a note for each dictionary that lists an axis and holds more than labels."""
    return [
        f"{key}: the grid takes only the keys of this dictionary, and ignores their values"
        for key, values in with_dotted_keys(grid).items()
        if not all(map(_is_label, _listed_values(values).values()))
    ]


def _is_label(value: object) -> bool:
    is_empty = value is None or (isinstance(value, Mapping) and not value)
    return is_empty or isinstance(value, str)
