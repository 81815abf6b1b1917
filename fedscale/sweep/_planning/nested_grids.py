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
    for key, values in grid.items():
        entries = {key: values}
        if key in BASES and _holds_settings(key, values):
            settings = values.get("parameters", values)  # Weights & Biases nests under this key.
            entries = {f"{key}.{name}": axis for name, axis in settings.items()}
        if repeated := entries.keys() & flat.keys():
            raise ConfigError(
                f"{min(repeated)}: the grid has this setting both nested and as a dotted key; "
                "remove one of the two"
            )
        flat |= entries
    return flat


def _holds_settings(slot: str, values: object) -> bool:
    """Return whether `values` maps settings to axes, rather than listing the slot's components."""
    if not isinstance(values, Mapping) or values.keys() <= {"grid_search", "values", "value"}:
        return False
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
