"""Find a stored run's changed settings, and write the command that repeats the run.

Unlike `rerun`, this module has only the stored settings. It neither loads the run's code nor reads
its data, so it cannot check the command. The command's `--run-id` does that when it is run.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

from fedscale.config import benchmarks
from fedscale.config.methods import METHODS
from fedscale.config.presets import preset, scales
from fedscale.config.settings import ConfigError, choices
from fedscale.config.slots import BASES
from fedscale.core.keys import LAYOUT_KEYS, OPTIONAL_SLOTS, selector_key
from fedscale.core.part import Part
from fedscale.data.custom.metadata import ARRAYS_PREFIX
from fedscale.store.history.versions import is_code_hash

Settings = Mapping[str, Any]
_FOLLOWERS = {
    "data.name": (
        "data.partition",
        "data.train_size",
        "data.test_size",
        "regime.participation",
        "graph.degree",
        "task.name",
    ),
    "data.partition": ("regime.participation", "graph.degree"),
    "data.folds": ("task.pooled_variance",),
    "backbone.name": ("local.drop_tiny_batch", "prompts.start"),
    "head.name": ("prompts.start",),
    "merge.name": ("merge.tau",),
    "regime.name": ("merge.tau",),
    "early_stopping.name": ("early_stopping.tie_break",),
    "privacy.name": ("privacy.calibration",),
}
"""The settings whose defaults can follow another one. If that has changed, they must be stated."""
_SIZES = ("data.train_size", "data.test_size")


class CustomComponent(NamedTuple):
    """What the results have recorded about one version of a custom component."""

    reference: str
    """The FILE.py:Name or module:Name that loads it, or "" if none does."""
    defaults: Settings


Customs = Mapping[str, CustomComponent]
"""The custom components by the hash of their code."""


def changed_settings(settings: Settings, customs: Customs) -> dict[str, Any]:
    """Return the default of each setting that a run has changed, or None if it has no default."""
    changed = {}
    for initial in _presets(settings):
        for key, value in settings.items():
            default = _default(key, settings, initial, customs)
            if value != default and _is_chosen(key, settings):
                changed[key] = default
        for slot in OPTIONAL_SLOTS:
            selector = selector_key(slot)
            if selector in initial and selector not in settings:
                changed[selector] = initial[selector]
    return changed


def command(
    run_id: str, settings: Settings, changed: Settings, customs: Customs, threads: int
) -> str:
    """Return `fedscale run` for a stored run, or "" if a shell cannot name its data or code."""
    references = _references(settings, customs)
    if not all(references.values()) or settings["data.name"].startswith(ARRAYS_PREFIX):
        return ""
    keys = {*changed}
    for leader in _FOLLOWERS.keys() & changed.keys():
        keys.update(key for key in _FOLLOWERS[leader] if key in settings)
    if "data.name" in changed:  # Another dataset is used whole by default.
        keys.difference_update(key for key in _SIZES if not settings.get(key))
    if settings.get("privacy.noise") == settings.get("privacy.epsilon") == 0:
        keys.add("privacy.noise")  # A run without noise must say so.
    # The name "none" removes an optional component that the preset has.
    overrides = {key: settings.get(key, "none") for key in sorted(keys)} | references
    method = settings["method"]
    if method not in METHODS:
        method = overrides.pop("algorithm.name", method)
    if threads:  # Rounding depends on their number.
        overrides["cpus_per_worker"] = threads

    words = [f"{key}={_as_typed(value)}" for key, value in overrides.items()]
    scale = _known_scale(settings)
    if scale != "offline":
        words += ["--scale" if scale in scales() else "--benchmark", scale]
    return shlex.join(["fedscale", "run", method, *words, "--run-id", run_id])


def _as_typed(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _references(settings: Settings, customs: Customs) -> dict[str, str]:
    """Return the value that selects each custom component of a run, by its key."""
    references = {}
    for slot in BASES:
        code = settings.get(f"{slot}.code", "")
        if is_code_hash(code):
            references[selector_key(slot)] = customs[code].reference if code in customs else ""
    return references


def _known_scale(settings: Settings) -> str:
    """Return the run's scale or benchmark. A custom benchmark counts as changes of the default."""
    scale = str(settings.get("scale"))
    return scale if scale in (*scales(), *benchmarks.names()) else "offline"


def _presets(settings: Settings) -> list[Settings]:
    """Return the presets from which a run may have started."""
    methods = [settings.get("method", "")]
    if methods[0] not in METHODS:
        # Only a custom method's code says whether it starts from the preset for gossip.
        methods = ["fedavg", "dpsgd"] if "graph.name" in settings else ["fedavg"]
    return [_flat_preset(method, _known_scale(settings)) for method in methods]


@cache
def _flat_preset(method: str, scale: str) -> Settings:
    try:
        return preset(method, scale).flat()
    except ConfigError:  # The preset is valid only with the run's overrides.
        return {}


def _default(key: str, settings: Settings, initial: Settings, customs: Customs) -> Any:
    """Return a setting's value in the preset `initial`, or else its component's own default."""
    slot, _, name = key.partition(".")
    if key in initial or slot not in BASES:
        return initial.get(key)
    if custom := customs.get(settings.get(f"{slot}.code", "")):
        return custom.defaults.get(name)
    field = _built_in_class(slot, settings).model_fields.get(name)
    return None if field is None or field.is_required() else field.default


def _is_chosen(key: str, settings: Settings) -> bool:
    """Return whether users set a setting, and it affects the result."""
    slot, _, name = key.partition(".")
    if slot not in BASES:
        return key not in ("method", *LAYOUT_KEYS)
    return name not in ("code", "sha256", *_built_in_class(slot, settings).derived)


def _built_in_class(slot: str, settings: Settings) -> type[Part]:
    """Return the class of a run's component, or the slot's base class if it has no fixed name."""
    base = BASES[slot]
    return choices(base).get(settings.get(selector_key(slot), ""), base)
