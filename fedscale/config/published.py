"""Tell from a run's settings whether it still has the update rule of its method."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from fedscale.config.methods import METHODS, Method

RULES = {
    "algorithm.name": "algorithm",
    "local.name": "update rule",
    "optimizer.name": "optimizer",
    "merge.name": "aggregation",
    "server.name": "server optimizer",
}
"""The settings that choose a method's update rule, each with its name in print."""
NONE = "none"

_OWN_OPTIMIZER = {
    "davg_adam": ("adam", "torch.optim:Adam"),
    "dfedavgm": ("sgd", "torch.optim:SGD"),
    "dfedsam_": ("sam",),
}
"""The optimizer defines the methods whose names start like this. Any other may use any."""


@cache
def _published(method: str) -> dict[str, tuple[str, ...]]:
    """Return the values that each of the `RULES` may have in a built-in method."""
    if method not in METHODS:
        return {}
    is_algorithm = has_own_algorithm(method)
    # An algorithm has the components of FedAvg or D-PSGD. Its own file would import PyTorch.
    parts = METHODS["fedavg" if is_algorithm else method].parts
    defaults = {"algorithm": method if is_algorithm else NONE, "local": "train", "server": NONE}
    names = defaults | {
        slot: parts[slot].display_name for slot in ("local", "merge", "server") if slot in parts
    }
    published: dict[str, tuple[str, ...]] = {f"{slot}.name": (names[slot],) for slot in names}
    published["algorithm.name"] += (method,)  # FedAvg also exists as an algorithm.
    for prefix, optimizers in _OWN_OPTIMIZER.items():
        if method.startswith(prefix):
            published["optimizer.name"] = optimizers
    return published


def has_own_algorithm(method: str) -> bool:
    """Return whether `algorithm.name` replaces a built-in method's code instead of adding to it."""
    return type(METHODS[method]) is not Method


def replaced_rules(method: str, settings: Mapping[str, object]) -> dict[str, str]:
    """Return those of the `RULES` in a run's `settings` that differ from the published method's.

    A setting is missing, or is no string, if the run has no such component.
    """
    published = _published(method)
    replaced = {}
    for key in RULES:
        value = settings.get(key)
        name = value if isinstance(value, str) else NONE
        # Only these two can be removed. Any other is absent because the method does not use it.
        is_unused = name == NONE and key not in ("algorithm.name", "server.name")
        if key in published and not is_unused and name not in published[key]:
            replaced[key] = name
    return replaced
