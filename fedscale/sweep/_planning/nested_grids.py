"""Read a nested dictionary of axes, as Ray Tune and Weights & Biases write it, as dotted keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config._known_keys import known_keys
from fedscale.config.settings import find_component_class


def with_dotted_keys(grid: Mapping[str, Any]) -> dict[str, Any]:
    """Turn {"optimizer": {"momentum": [0, 0.9]}} into {"optimizer.momentum": [0, 0.9]}.

    Raises:
        ConfigError: The grid has a setting in both forms.
    """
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
    return flat


def _parameters(grid: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove the level "parameters" of Weights & Biases."""
    return grid["parameters"] if grid.keys() == {"parameters"} else grid


def _holds_settings(slot: str, values: object) -> bool:
    """Return whether `values` maps settings to axes, rather than listing the slot's components."""
    if not isinstance(values, Mapping) or values.keys() <= {"grid_search", "values", "value"}:
        return False
    if slot not in BASES:  # A misspelled slot gets the advice for its dotted keys.
        return "." not in slot and slot not in known_keys(RunConfig)
    if all(f"{slot}.{name}" in known_keys(RunConfig) for name in values):
        return True
    # Like any iterable, a dictionary such as {"sgd": "SGD", "adam": "Adam"} lists its keys.
    names = [name for name in values if isinstance(name, str) and name.isidentifier()]
    try:
        for name in names:
            find_component_class(BASES[slot], name)
    except ConfigError:
        return True
    return False
