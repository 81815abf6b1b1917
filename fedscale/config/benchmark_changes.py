"""List the settings in which the user's overrides make a run depart from its benchmark.

`RunConfig.overridden` stores the result, such as "rounds data.clients".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic.fields import FieldInfo

from fedscale.config.settings import iter_settings
from fedscale.config.slots import BASES, with_defaults
from fedscale.core.keys import LAYOUT_KEYS, selector_key
from fedscale.core.part import Part


def overridden_keys(
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    overrides: Mapping[str, Any],
    run_fields: Mapping[str, FieldInfo],
) -> str:
    """Return the keys, separated by spaces, in which a run differs from its benchmark.

    `before` and `after` are the run's fields without and with the `overrides`. The keys that
    `before` already lists as overridden are kept. `run_fields` has the declarations of the
    fields, and thus the defaults of those that `before` lacks.
    """
    keys = before["overridden"].split()
    old_parts = with_defaults(before)
    keys += _changed_run_settings(before, after, overrides, run_fields)
    for slot in BASES:
        old = old_parts.get(slot)
        new = after.get(slot)
        if type(old) is not type(new):
            # Replacing a component changes the benchmark, unless the new one is the method that is
            # being tested. If a user tests the class `MyMethod`, the run's `method` is "MyMethod".
            is_tested_method = type(new).__name__ == before["method"]
            if not is_tested_method:
                keys.append(selector_key(slot))
        if new is not None and new is not old:
            keys += _changed_component_settings(slot, old, new, overrides)
    return " ".join(dict.fromkeys(keys))


def _changed_run_settings(
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    overrides: Mapping[str, Any],
    run_fields: Mapping[str, FieldInfo],
) -> list[str]:
    """Return the top-level settings, such as `rounds`, to which the overrides give a new value.

    The seed, the labels and the hardware settings (`LAYOUT_KEYS`) do not change a benchmark.
    """
    changed = []
    for key in overrides:
        is_top_level_setting = key in after and key not in BASES
        if not is_top_level_setting or key in ("seed", *LAYOUT_KEYS):
            continue
        old_value = before.get(key, run_fields[key].default)
        # The values are compared as text, because an override may still be a string like "true".
        if str(old_value).lower() != str(after[key]).lower():
            changed.append(key)
    return changed


def _changed_component_settings(
    slot: str, old: Part | None, new: Part, overrides: Mapping[str, Any]
) -> list[str]:
    """Return the dotted keys of the settings that the user gave `new` and that differ in `old`."""
    # The user gives a setting either by its dotted key, or as an argument of a whole component, as
    # in merge=OT(epsilon=0.1). Pydantic records such arguments in `model_fields_set`.
    arguments = new.model_fields_set if slot in overrides else ()
    changed = []
    for name, value in iter_settings(new):
        # If the old component lacks the setting, the value is compared with its default instead.
        default = getattr(type(new).model_fields.get(name), "default", None)
        is_given = name in arguments or f"{slot}.{name}" in overrides
        if is_given and getattr(old, name, default) != value:
            changed.append(f"{slot}.{name}")
    return changed
