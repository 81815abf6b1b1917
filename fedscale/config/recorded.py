"""Configurations read back from records.

Records are data: they name the user's parts that a run had, and reading them never runs code. Who
wants such a run back gives its parts again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from fedscale.compat.decorators import backward_compatible
from fedscale.config.run import RunConfig
from fedscale.config.settings import ConfigError, choices, make, one_line
from fedscale.config.slots import BASES, DEFAULTS, given
from fedscale.identity.fingerprint import FORMER_LENGTH
from fedscale.identity.source_hash import source_hash
from fedscale.part import CORRECTED, Part
from fedscale.records.keys import LATER, filled


@backward_compatible("clusters.part")
def part(slot: str, written: Any, own: Any = None) -> Part:
    """Return a part with the settings that were written.

    Args:
        slot: which it fills.
        written: its name and settings.
        own: what `preset` would take for it, where it is from outside of the package.

    Raises:
        ConfigError: it is, and `own` lacks; or it is not; or a setting is not allowed.
    """
    base = BASES[slot]
    if not isinstance(written, Mapping):
        raise ConfigError(f"{slot}={written}: no settings of a part")
    name = str(written.get(base.selector))
    key, kind = f"{slot}.{base.selector}={name}", None
    code = str(written.get("code") or "")
    if not code or code.startswith(CORRECTED):  # else it is a user's, whatever its name
        kind = choices(base).get(name) or base.class_for(name)
    if own is not None:
        if kind is not None:
            raise ConfigError(f"{slot}={own}: the run has none of your own, but {key}")
        kind = type(given(slot, DEFAULTS[slot], own))
    if kind is None:
        raise ConfigError(f"{key}: records hold its name, not its code; give it again: {slot}=…")
    inapplicable = [
        key
        for key, value in written.items()
        if key not in kind.model_fields and LATER.get(f"{slot}.{key}") == value
    ]
    left = (base.selector, "code", *inapplicable)
    found: Part = make(kind, {key: value for key, value in written.items() if key not in left})
    return found


@backward_compatible("calls.from_json")
def from_json(text: str, **own: Any) -> RunConfig:
    """Read back what `RunConfig.json_text` wrote.

    Args:
        text: the JSON.
        own: the run's parts from outside of the package: slot → what `preset` takes.

    Raises:
        ConfigError: the text is not a valid configuration, or as `part`.
    """
    try:
        tree = json.loads(text)
        if not isinstance(tree, dict):
            raise ConfigError("no configuration")
        tree = filled(tree) if isinstance(tree.get("data"), dict) else tree
        if strange := sorted(own.keys() - (tree.keys() & BASES.keys())):
            raise ConfigError(f"{strange[0]}={own[strange[0]]}: the run has no such part")
        parts = {slot: part(slot, tree[slot], own.get(slot)) for slot in BASES if slot in tree}
        return RunConfig(**{**tree, **parts})
    except ValidationError as error:
        raise ConfigError(one_line(error)) from None
    except ValueError as error:
        raise ConfigError(str(error)) from None


def changed_components(config: RunConfig, stored: str) -> list[str]:
    """Return the slots whose code differs from the code with which a run was stored.

    Args:
        config: the configuration, rebuilt with the current code.
        stored: the run's `config` column (JSON), from this or an older release.
    """
    tree, settings, slots = json.loads(stored), config.flat(), []
    for component in config.parts:
        old_code = tree.get(component.slot, {}).get("code", "")
        code = settings.get(f"{component.slot}.code", "")
        if config.code(component.slot) and len(old_code) == FORMER_LENGTH:
            code = source_hash(type(component)).code
        if code != old_code:
            slots.append(component.slot)
    return slots
