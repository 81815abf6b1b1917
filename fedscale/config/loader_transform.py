"""Make the mixing `collate_fn` of a user's training loaders the run's `batch_transform`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config.settings import ConfigError
from fedscale.config.slots import DEFAULTS, is_plain_object, resolve_component
from fedscale.data.custom import loading

_SLOT = "batch_transform"


def with_loader_transform(
    values: Mapping[str, Any], overrides: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return `values` with the transform of the data that `overrides` select, if that has one.

    Like a preset's component, the transform gives way to an override of `batch_transform`.
    """
    data = overrides.get("data")
    is_dataset = data is not None and not isinstance(data, str) and is_plain_object("data", data)
    selected = data if is_dataset else overrides.get("data.name")
    try:
        collate_fn = loading.mixing_function_of(selected)
    except loading.BadDataError as error:
        raise ConfigError(f"data: {error}") from None
    if collate_fn is None:
        return values
    return {**values, _SLOT: resolve_component(_SLOT, DEFAULTS[_SLOT], collate_fn)}
