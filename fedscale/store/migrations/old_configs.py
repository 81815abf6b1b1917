"""Translate the JSON configurations that earlier releases stored to the current settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from fedscale.core.containers.mappings import without
from fedscale.core.nested import leaves
from fedscale.store.migrations import old_clustering, old_settings


class PresetArguments(NamedTuple):
    """The first arguments of `preset`, which must skip the overrides that the method lacks."""

    method: str
    scale: str
    overrides: dict[str, Any]


def as_preset(text: str) -> PresetArguments | None:
    """Return the arguments for a configuration of the first release, and None for any other."""
    tree = old_settings.parse_config(text)
    return _first_release_preset(tree) if old_settings.is_first_release(tree) else None


def _first_release_preset(tree: Mapping[str, Any]) -> PresetArguments:
    """Return the arguments that give the equivalent of the first release's nested settings."""
    flat = dict(leaves(tree))
    kept = without(flat, "method", "scale", "cpus_per_worker", "backbone.sha256")
    # Current presets may evaluate on a subset of the test set, decay the learning rate, or limit
    # the number of local steps. These values turn all three off, unless the old settings use them.
    overrides = {"data.eval_size": 0, "local.decay": 1.0, "local.steps": 0}
    overrides |= old_settings.translate_keys(kept)
    if not overrides.keys().isdisjoint(old_clustering.REMOVED_KEYS):
        old = {name: overrides.pop(f"regime.{name}") for name in old_clustering.OLD_SETTINGS}
        current = old_clustering.to_current_settings(old) or old
        overrides |= {f"regime.{name}": value for name, value in current.items()}
    method = str(flat.get("method", "dfrost"))
    scale = str(flat.get("scale", "paper"))
    return PresetArguments(old_settings.METHODS.get(method, method), scale, overrides)


def current_settings(slot: str, stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a stored component's settings under their current names.

    Invalid values are left in place, so that validation reports them.
    """
    if slot != "regime" or not stored.keys() >= {*old_clustering.OLD_SETTINGS}:
        return stored
    clustering = old_clustering.to_current_settings(stored)
    return without(stored, *old_clustering.OLD_SETTINGS) | clustering if clustering else stored
