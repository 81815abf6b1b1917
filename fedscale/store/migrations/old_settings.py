"""Setting keys of older releases, as they appear in stored results.

The "first release" is commit a9610d0. A slot, such as "merge", is the first part of a dotted key.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from fedscale.core.nested import leaves

RENAMED = {
    "prompts.limit": "merge.limit",
    "local.optimizer": "optimizer.name",
    "local.momentum": "optimizer.momentum",
    "local.rho": "optimizer.rho",
    "local.carry": "optimizer.carry",
    "graph.participation": "regime.participation",
    "regime.steps_per_instance": "local.steps",
    "head.restat": "regime.restat",
    "server.epochs": "merge.epochs",
    "server.lr": "merge.lr",
    "server.generator_steps": "merge.generator_steps",
    "server.generator_width": "merge.generator_width",
    "server.student_steps": "merge.student_steps",
}
"""Old key → current key. The values are unchanged."""

OLD_SELECTORS = {"server.name": ("merge.name", "none"), "local.devices": ("optimizer.name", "same")}
"""Old keys that selected a component: old key → (current key, neutral value).

The neutral value has no effect, and any other value replaces that of the current key. For example,
`server.name=dense` becomes `merge.name=dense`, but `server.name=none` leaves `merge.name` as it is.
"""

REUSED = ("server.name", "server.lr")
"""Keys that configured server-side distillation in the first release, and now configure the server
optimizer. Unlike the other old keys, they are thus also valid in a current configuration."""
DISTILLATION = ("dense", "coboosting")
"""The values of the old `server.name` that selected server-side distillation."""

METHODS = {"fedavg": "fedavg_oneshot"}
"""The current name of each method of the first release whose old name now means another method."""


def parse_config(text: str) -> dict[str, Any]:
    """Parse a stored configuration, or return an empty dictionary if it is not a JSON object."""
    try:
        result = json.loads(text)
    except TypeError, ValueError:
        return {}
    return result if isinstance(result, dict) else {}


def is_first_release(tree: Mapping[str, Any]) -> bool:
    """Return whether a nested dict of settings has the format of fedscale's first release."""
    # Only the settings inside a slot count, as in {"local": {"momentum": 0.9}}.
    slots = {key: value for key, value in tree.items() if isinstance(value, Mapping)}
    settings = dict(leaves(slots))
    # The `REUSED` keys exist in both formats, so only a value of `server.name` tells them apart.
    retired_keys = (RENAMED | OLD_SELECTORS).keys() - REUSED
    has_retired_key = not retired_keys.isdisjoint(settings)
    return has_retired_key or settings.get("server.name") in DISTILLATION


def translate_keys(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with old keys replaced by current ones."""
    result = {RENAMED.get(key, key): v for key, v in settings.items() if key not in OLD_SELECTORS}
    for key, (new_key, neutral) in OLD_SELECTORS.items():
        if settings.get(key, neutral) != neutral:
            result[new_key] = settings[key]
    return result


def current_key(key: str) -> str:
    """Return the current name of a renamed setting key; return any other key unchanged."""
    if key in RENAMED:
        return RENAMED[key]
    if key in OLD_SELECTORS:
        new_key, _ = OLD_SELECTORS[key]
        return new_key
    return key
