"""Build a run configuration from a method, a scale or benchmark, and overrides.

A scale, such as "offline" or "paper", is a preset of the dataset and model. `preset` starts from a
scale or a benchmark, adds the method's components and settings, and applies the user's overrides.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.algorithms.runtime.declarations import protocol
from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import benchmarks
from fedscale.config.benchmark_values import starting_values
from fedscale.config.custom_methods import custom_method, missing_class
from fedscale.config.methods import METHODS, SCALES, Method
from fedscale.config.run import BASES, RunConfig, build
from fedscale.config.settings import ConfigError, combine
from fedscale.config.slots import DEFAULTS
from fedscale.config.stated import record_preset_settings
from fedscale.core.keys import selector_key
from fedscale.core.part import Part
from fedscale.models.base import Frozen
from fedscale.models.full.custom import ModuleBackbone


def scales(method: str = "dfrost") -> tuple[str, ...]:
    """Return the names of a method's dataset and model presets, such as "offline" and "paper"."""
    # Related methods form a family and share its scales, `SCALES[family][scale]`.
    return tuple(SCALES[METHODS[method].family])


def check_method(method: str) -> None:
    """Reject an unknown method name, or a custom `Algorithm` that cannot be loaded.

    Raises:
        ConfigError: suggests the closest name.
    """
    # `custom_method` loads a custom `Algorithm`, and returns None for any other name.
    if custom_method(method) or method in METHODS:
        return
    if "," in method:
        raise ConfigError(
            f"method={method}: a run takes one method; to compare several, use fedscale sweep "
            f"{method}"
        )
    if method.endswith(".py"):
        raise ConfigError(f"method={method}: {missing_class(method)}")
    similar_names = difflib.get_close_matches(method, METHODS, n=1)
    plain = re.sub(r"[\W_]", "", method.lower())  # "D-FROST" becomes "dfrost".
    other_spellings = [name for name in METHODS if name.replace("_", "") == plain]
    matches = other_spellings or similar_names
    did_you_mean = f"did you mean {matches[0]}? " if matches else ""
    raise ConfigError(
        f"method={method}: unknown method; {did_you_mean}`fedscale methods` lists all "
        "available methods"
    )


def _check_scale(method: str, scale: str) -> None:
    if scale not in scales():  # The default method has every scale.
        raise ConfigError(
            f"scale={scale}: unknown scale (dataset and model preset); choose from "
            f"{', '.join(scales())}"
        )
    if scale not in scales(method):
        raise ConfigError(
            f"scale={scale}: {method} trains a full model from scratch and has no such preset; "
            f"choose from {', '.join(scales(method))}"
        )


def preset(
    method: str | Algorithm | type[Algorithm],
    scale: str = "offline",
    overrides: Mapping[str, Any] | None = None,
    spare: list[str] | None = None,
    *,
    benchmark: str | Benchmark | None = None,
    **more: Any,
) -> RunConfig:
    """Return the configuration of a method, with optional overrides.

    An override is a setting such as `"merge.epsilon"`, or a whole component such as
    `merge=Trimmed(trim=0.2)`. A new component inherits the preset's values for the settings that
    both share and that it does not set itself.

    Args:
        method: a name listed by `fedscale methods`, or an `Algorithm` as a class, an instance or
            FILE.py:Class. It then takes the name of its class, and the settings of `fedavg` or of
            its `protocol` and `preset`.
        scale: the dataset and model preset: "offline", "paper" or "pretrained".
        overrides: values by dotted key, or components by kind, such as "merge".
        spare: if given, overrides that do not apply to this method are appended to this list
            instead of raising an error.
        benchmark: replaces the scale with a name listed by `fedscale benchmarks`, a `Benchmark` or
            FILE.py:NAME. The method starts from the benchmark's tuned hyperparameters, if any.
        more: further overrides as keyword arguments.

    Raises:
        ConfigError: the method, scale or a key is unknown, or a value is invalid.

    Examples:
        >>> import fedscale as fs
        >>> config = fs.preset("dfrost", rounds=6, **{"merge.epsilon": 0.1})
        >>> config.rounds, config.merge.epsilon
        (6, 0.1)
    """
    user_overrides = {**(overrides or {}), **more}
    # `scale` may also be the name of a benchmark. The result is None for an ordinary scale.
    chosen_benchmark = benchmarks.choose(scale, benchmark)
    for key in ("method", "scale"):
        if key in user_overrides:
            raise ConfigError(
                f"{key}={user_overrides[key]}: the {key} is not a setting that can be overridden; "
                f"change it in its own argument, as in `fedscale run {method} --scale {scale}`"
            )

    # A custom `Algorithm` runs as FedAvg with one override that selects it. For a class MyMethod,
    # `custom_method` returns ("MyMethod", {"algorithm.name": MyMethod}). For the name of a built-in
    # method, it returns None.
    recorded_name, algorithm_overrides = custom_method(method) or (str(method), {})
    built_in_method = "fedavg" if algorithm_overrides else recorded_name
    all_overrides = {**algorithm_overrides, **user_overrides}
    check_method(built_in_method)
    custom_class = _selected_class(algorithm_overrides)
    # `protocol` returns the communication protocol that a class declares, such as "gossip", or "".
    # Such a class determines its own preset, so its declarations are validated first.
    if custom_class and protocol(custom_class):
        custom_class._check_class()

    if chosen_benchmark is None:
        _check_scale(built_in_method, scale)
        scale_preset = _scale_preset(_definition(built_in_method, custom_class), scale)
        run = _build_at_scale(scale_preset, recorded_name, scale, all_overrides, spare)
    else:
        fields = starting_values(chosen_benchmark, recorded_name, custom_class, all_overrides)
        run = build(fields, all_overrides, spare)
        # Whether a method tunes prompts is read from its usual backbone, not from the benchmark's.
        usual_backbone = SCALES[METHODS[built_in_method].family]["offline"]["backbone"]
        _check_prompts(run, usual_backbone)
    record_preset_settings(run.parts, all_overrides)
    return run


def _selected_class(algorithm_overrides: Mapping[str, Any]) -> type[Algorithm] | None:
    """Return the class in {"algorithm.name": class} or {"algorithm": instance}; None for {}."""
    if not algorithm_overrides:
        return None
    return algorithm_overrides.get("algorithm.name") or type(algorithm_overrides["algorithm"])


def _definition(built_in_method: str, custom_class: type[Algorithm] | None) -> Method:
    """Return a custom class's definition if it declares a protocol, or else the built-in one."""
    if custom_class and protocol(custom_class):
        return Method._from_algorithm(custom_class)
    return METHODS[built_in_method]


class _ScalePreset(NamedTuple):
    """A method's defaults at one scale."""

    fields: dict[str, Any]
    """Fields of `RunConfig`, such as "rounds". Those that hold a component are called slots."""
    dotted_settings: dict[str, Any]
    """Single settings of components, such as "merge.epsilon"."""


def _scale_preset(definition: Method, scale: str) -> _ScalePreset:
    """Merge the family's scale, the method, and the method's settings for this scale."""
    layers = (SCALES[definition.family][scale], definition.parts, definition.at.get(scale, {}))
    fields: dict[str, Any] = {"backbone": DEFAULTS["backbone"]}
    dotted_settings: dict[str, Any] = {}
    for layer in layers:  # Later layers win.
        for key, value in layer.items():
            is_slot = key in BASES
            if is_slot:  # A component inherits the shared settings of the one that it replaces.
                fields[key] = combine(fields.get(key), value)
            elif "." in key:
                dotted_settings[key] = value
            else:
                fields[key] = value
    return _ScalePreset(fields, dotted_settings)


def _build_at_scale(
    scale_preset: _ScalePreset,
    recorded_name: str,
    scale: str,
    overrides: Mapping[str, Any],
    spare: list[str] | None,
) -> RunConfig:
    """Apply the user's overrides to a preset, and return the validated configuration."""
    # `build` takes dotted settings only as overrides, so the preset's are placed before the user's.
    preset_settings = {
        key: value
        for key, value in scale_preset.dotted_settings.items()
        if _still_applies(key, scale_preset, overrides)
    }
    fields = {**scale_preset.fields, "method": recorded_name, "scale": scale}
    record_preset_settings([fields[slot] for slot in BASES if slot in fields], {})
    run = build(fields, {**preset_settings, **overrides}, spare)
    _check_prompts(run, fields["backbone"])
    return run


def _check_prompts(run: RunConfig, preset_backbone: Part) -> None:
    """Reject a model without prompts in a prompt tuning method, unless it states what to train."""
    states_what_to_train = "train" in run.backbone.model_fields_set  # as in `backbone.train=all`
    # The presets of prompt tuning methods are those with a frozen vision transformer.
    is_prompt_tuning = isinstance(preset_backbone, Frozen)
    if is_prompt_tuning and run.prompts is None and not states_what_to_train:
        modes = ""
        if isinstance(run.backbone, ModuleBackbone):
            modes = ", or backbone.train=all, head or lora"
        raise ConfigError(
            f"{run.backbone.as_setting}: this model takes no prompts, but {run.method} is a "
            f"prompt tuning method; use a built-in or timm vision transformer{modes}"
        )


def _still_applies(key: str, scale_preset: _ScalePreset, overrides: Mapping[str, Any]) -> bool:
    """Return whether a preset's setting, such as `merge.epsilon`, survives the user's overrides.

    The setting is dropped if the overrides select another component than the one it was meant for.
    """
    fields, dotted_settings = scale_preset
    slot, _, name = key.partition(".")
    selector = selector_key(slot)  # the key that chooses the class, as `merge.name`

    # The user may pass a whole component, as in `merge=Trimmed()`. The setting then applies only if
    # that object has the preset's class and does not set it itself.
    replacement = overrides.get(slot)
    if isinstance(replacement, Part):
        if selector in dotted_settings:  # The preset names its class, so `fields` lacks it.
            return False
        has_preset_class = type(replacement) is type(fields.get(slot))
        return has_preset_class and name not in replacement.model_fields_set

    # The user may also choose by name, as in `merge.name=median`. The setting then applies only if
    # that is the name of the preset's own component.
    preset_choice = dotted_settings.get(selector, fields.get(slot, DEFAULTS[slot]).display_name)
    if slot in overrides:  # The whole slot is replaced by something other than a component object.
        return False
    is_same_choice: bool = overrides.get(selector, preset_choice) == preset_choice
    return is_same_choice
