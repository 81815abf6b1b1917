"""Add or remove a run's optional components, such as privacy or the server optimizer.

Overriding a setting such as `server.lr` adds the component, and `server.name=none` removes it.

The argument `spare` decides what happens to an override that does not apply to the run. A single
run passes None, and gets a ConfigError. A sweep, which gives the same overrides to all of its
methods, passes a list, to which the override's key is appended.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from fedscale.config.settings import ConfigError
from fedscale.config.slots import BASES, DEFAULTS, is_switched_off
from fedscale.core.keys import OPTIONAL_SLOTS, selector_key
from fedscale.core.part import Part


def switch_optional_slots(
    values: Mapping[str, Any], overrides: Mapping[str, Any], spare: list[str] | None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Enable or disable optional components, such as the server optimizer, from the overrides.

    The name "none" disables a component, and overriding one of its settings enables it. Return
    copies of `values` and `overrides`; the latter lacks the keys of the slots that stay empty.
    """
    values = {**values}
    overrides = {**overrides}
    for slot in OPTIONAL_SLOTS:
        selector = selector_key(slot)
        keys = [key for key in overrides if key.partition(".")[0] == slot]
        # The user chooses a component as in `server.name=adam`, or as in `server="adam"`.
        choice = overrides.get(selector, overrides.get(slot, ""))
        is_empty = values.get(slot) is None
        if is_switched_off(slot, choice):
            values[slot] = None
            _discard_overrides(slot, keys, overrides, spare)
        elif keys and is_empty:
            if _should_fill_slot(slot, keys, is_sweep=spare is not None):
                values[slot] = DEFAULTS[slot]  # `build` then applies the overrides to it.
            else:
                _discard_overrides(slot, keys, overrides, spare)
    return values, overrides


def _discard_overrides(
    slot: str, keys: list[str], overrides: dict[str, Any], spare: list[str] | None
) -> None:
    """Delete the `keys` of a slot that stays empty from `overrides`.

    Any settings of the missing component would have no effect. They are appended to `spare` or, if
    that is None, raise a ConfigError.
    """
    selector = selector_key(slot)
    ignored = [key for key in keys if key not in (slot, selector)]
    if spare is not None:
        spare += ignored
    elif ignored:
        raise ConfigError(
            f"{ignored[0]}={overrides[ignored[0]]}: this setting has no effect with "
            f"{selector}=none, which disables that component; remove one of the two settings"
        )
    for key in keys:
        del overrides[key]


def _should_fill_slot(slot: str, keys: list[str], is_sweep: bool) -> bool:
    """Return whether overriding `keys` adds the default component to the empty `slot`.

    In a single run, any key does. In a sweep, a key must choose the slot's component or be a
    setting of the default one. For example, `server.tau` is meant for the sweep's methods with an
    adaptive server optimizer. It must not add the default one, SGD, to a method that has none.
    """
    if not is_sweep:
        return True
    default_settings = (f"{slot}.{name}" for name in type(DEFAULTS[slot]).model_fields)
    known = {slot, selector_key(slot), *default_settings}
    return any(key in known for key in keys)


def without_unsupported_additions(
    parts: Mapping[str, Any], base_values: Mapping[str, Any], overridden_slots: Collection[str]
) -> dict[str, Any]:
    """Return `parts` without the optional components that were added but cannot work in the run.

    For example, a sweep with `server.lr=0.1` adds a server optimizer to each of its methods, but a
    gossip method would be invalid with it. `base_values` are the run's fields without overrides.
    """
    supported = dict(parts)
    for slot in OPTIONAL_SLOTS:
        is_added = base_values.get(slot) is None and slot in overridden_slots
        if is_added and not _is_supported(slot, supported):
            del supported[slot]
    return supported


def _is_supported(slot: str, parts: Mapping[str, Part]) -> bool:
    """Return whether the components `parts` offer all that the base class of `slot` needs."""
    offered = {capability for part in parts.values() for capability in part.offers}
    return set(BASES[slot].needs) <= offered
