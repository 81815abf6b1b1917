"""Decide which settings are left out when a run's settings are hashed into its ID.

A run keeps its ID, and therefore its stored results, on other hardware, after its files have moved,
and when settings are added.
"""

from __future__ import annotations

from collections.abc import Mapping

from fedscale.config.settings import Leaf
from fedscale.core.keys import ALWAYS_OMITTED, LAYOUT_KEYS, is_neutral_addition
from fedscale.core.keys import LATER as NEUTRAL_VALUES
from fedscale.core.part import RunSettings


def keys_outside_run_id(run: RunSettings, settings: Mapping[str, Leaf]) -> list[str]:
    """Return the keys that are left out when the run's `settings` are hashed."""
    # `LAYOUT_KEYS` are the labels, such as `case`, and hardware settings, such as `workers`.
    omitted = [*LAYOUT_KEYS, *_file_location_keys(run, settings)]
    omitted.append("privacy.randomness")  # Its only effect is on `privacy.sha256`.
    if run.data.read_options.exact_labels:  # The data's hash already tells if classes are merged.
        omitted.append("data.exact_labels")
    if run.data._merges_labels:
        omitted.append("data.merge_labels")
    # An added setting is omitted at its neutral value, so that adding it changes no ID. For
    # example, a run with `fast_paths=True` is hashed without that key.
    for key, neutral_value in NEUTRAL_VALUES.items():
        if settings.get(key) == neutral_value and _may_omit(run, key):
            omitted.append(key)
    return omitted


def _file_location_keys(run: RunSettings, settings: Mapping[str, Leaf]) -> list[str]:
    """Return the keys that only say where a file is, so that moving it keeps the run ID.

    A setting named `sha256` identifies such a file by a hash of its contents instead.
    """
    keys = []
    if settings.get("backbone.sha256"):
        keys.append("backbone.weights")
    if settings["data.sha256"]:
        keys.append("data.name")
    else:  # The name identifies this dataset, so its empty hash is left out instead.
        keys.append("data.sha256")
    # `derived` lists a component's computed settings. It has "sha256" if a file is read.
    for slot in ("devices", "graph"):
        component = getattr(run, slot)
        if component and "sha256" in component.derived:
            keys.append(f"{component.slot}.file")
    return [*keys, "warm_start.path", "warm_start.run"]


def _may_omit(run: RunSettings, key: str) -> bool:
    """Return whether an added setting with its neutral value may be left out of this run's ID.

    It may be, unless it belongs to a custom component whose author has declared a field of the same
    name, such as a user's attack with its own `first_round`. That field is always hashed.
    """
    slot, _, name = key.partition(".")
    is_top_level = not name
    if is_top_level:
        return True
    if key in ALWAYS_OMITTED:  # These are omitted even for custom components.
        return True
    component = getattr(run, slot)
    if not component.origin:  # The component is built in.
        return True
    # A custom class may omit the setting only if it inherits the field from a built-in class.
    return is_neutral_addition(component, name)
