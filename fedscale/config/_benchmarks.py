"""Find benchmarks, and combine a benchmark with the definition of a method.

A benchmark fixes the "conditions" of an experiment, which all methods must share, such as the data,
the model and the number of rounds. A method adds only its own components and hyperparameters.

`starting_values` builds the fields of a `RunConfig` in a dict, which all its helpers call `values`.
It starts from FedAvg, and then applies the benchmark's settings, the method's components, and the
benchmark's hyperparameters for that method. The user's overrides, `changes`, are only consulted
here; the caller applies them afterwards.
"""

from __future__ import annotations

import difflib
import pkgutil
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from typing import Any

from fedscale import benchmarks
from fedscale.algorithms._runtime import declarations
from fedscale.algorithms._runtime.base import Algorithm
from fedscale.benchmarks._base import Benchmark, is_condition
from fedscale.config import loading
from fedscale.config._benchmark_methods import check_methods
from fedscale.config.run import RunConfig, check_key
from fedscale.config.settings import ConfigError, apply_overrides, combine, make_component
from fedscale.config.slots import BASES, DEFAULTS, requested_task, resolve_component
from fedscale.data.base import Dirichlet
from fedscale.heads.base import Trained
from fedscale.local.base import Train
from fedscale.local.optimizers import SGD
from fedscale.merge.mean import Mean
from fedscale.methods import METHODS, SCALES
from fedscale.models.base import CNN
from fedscale.part import Part
from fedscale.regimes.server import Server

_NEUTRAL: dict[str, Part] = {
    "data": Dirichlet(),
    "backbone": CNN(),
    "local": Train(epochs=1, batch_size=32),
    "optimizer": SGD(),
    "merge": Mean(),
    "regime": Server(),
    "head": Trained(),
}
"""FedAvg's components, to which a benchmark's settings are applied. The keys are slots: fields of
`RunConfig` that hold a component. The slot "regime" holds the communication protocol."""
_LEARNING_RATES = ("local.lr", "local.prompt_lr")
"""A method's own learning rates were chosen for another model, so a benchmark does not use them."""


@cache
def names() -> list[str]:
    """Return the names of the built-in benchmarks."""
    modules = (module.name for module in pkgutil.iter_modules(benchmarks.__path__))
    return sorted(name.replace("_", "-") for name in modules if not name.startswith("_"))


def successor(benchmark: Benchmark) -> Benchmark | None:
    """Return the next version of a built-in benchmark, or None if there is none."""
    name = f"{benchmark.name}-v2"
    return find(name) if name in names() else None


def find(benchmark: Any) -> Benchmark:
    """Return the benchmark for a built-in name, FILE.py:NAME, package.module:NAME or an object.

    Raises:
        ConfigError: There is no such benchmark.
    """
    if isinstance(benchmark, str) and benchmark in names():
        module = import_module(f"{benchmarks.__name__}.{benchmark.replace('-', '_')}")
        benchmark = module.BENCHMARK
    elif isinstance(benchmark, str) and ":" in benchmark:
        benchmark = _load(benchmark)
    if not isinstance(benchmark, Benchmark):
        matches = difflib.get_close_matches(str(benchmark).lower(), names(), n=1)
        did_you_mean = f"did you mean {matches[0]}? " if matches else ""
        raise ConfigError(
            f"benchmark={benchmark!s:.70}: unknown benchmark; {did_you_mean}use one of "
            f"{', '.join(names())}, or your own fs.Benchmark as FILE.py:NAME"
        )
    # A scale, such as "offline" or "paper", selects a method's preset data and model. Runs record
    # their benchmark's name in the same field as a scale, so the names must differ.
    if not benchmark._is_built_in and benchmark.name in (*names(), *_scale_names()):
        raise ConfigError(
            f"benchmark={benchmark.name}: a built-in benchmark or scale has this name, so their "
            "results would be confused; give your benchmark another name"
        )
    return benchmark


def _scale_names() -> list[str]:
    """Return the names of all scales."""
    # `SCALES` maps each family of methods to the scales that it supports. The family of the prompt
    # tuning methods supports every scale.
    return list(SCALES["prompts"])


def choose(scale: str, benchmark: Any) -> Benchmark | None:
    """Return the benchmark that `benchmark` or `scale` names, or None for an ordinary scale."""
    if benchmark is None:
        return find(scale) if scale in names() else None
    chosen = find(benchmark)
    if scale not in ("offline", chosen.name):  # "offline" is the default, so it is no conflict.
        raise ConfigError(
            f"scale={scale}: the benchmark {chosen.name} has its own dataset and model; remove "
            "the scale or the benchmark"
        )
    return chosen


def _load(reference: str) -> Benchmark:
    """Import the benchmark that FILE.py:NAME or package.module:NAME refers to."""
    location, _, name = reference.rpartition(":")
    members = vars(loading.load_module(location))
    found = {key: value for key, value in members.items() if isinstance(value, Benchmark)}
    if name not in found:
        raise ConfigError(
            f"benchmark={reference}: {location} assigns no fs.Benchmark to {name}; "
            + (f"use {' or '.join(found)}" if found else f"define {name} = fs.Benchmark(…)")
        )
    return found[name]


def conditions(run: RunConfig) -> dict[str, Any]:
    """Return the settings of a run that define its experiment.

    As in run IDs, custom data is identified by the hash of its content instead of by its path.
    """
    # `is_condition` is true for a key such as "rounds" or "data.clients", and false for a method's
    # hyperparameter such as "local.lr". `content` returns the settings that the run ID hashes.
    return {key: value for key, value in run.content().items() if is_condition(key)}


def starting_values(
    benchmark: Benchmark, name: str, algorithm: type[Algorithm] | None, changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of the `RunConfig` of a method on a benchmark, before any overrides.

    The method contributes its own components and hyperparameters, but no setting of the experiment.

    Args:
        benchmark: The benchmark.
        name: The method's name.
        algorithm: The class of a custom method, or None for a built-in method.
        changes: The user's overrides, which may replace the dataset or the protocol.

    Raises:
        ConfigError: The benchmark is invalid, or the method cannot run on it.
    """
    check_methods(benchmark, name)  # This reports misspelt method names in the benchmark.
    values = _benchmark_values(benchmark, name, changes)
    if algorithm:
        _add_custom_algorithm(values, algorithm, changes)
    else:
        # A built-in method's `parts` map fields of `RunConfig` to its components or values.
        parts = METHODS[name].parts
        _check_one_shot_rounds(values, parts, changes)
        _add_built_in_method(values, parts, changes)
    _add_hyperparameters(values, benchmark, name, algorithm)
    return values


def _add_hyperparameters(
    values: dict[str, Any], benchmark: Benchmark, name: str, algorithm: type[Algorithm] | None
) -> None:
    """Apply the hyperparameters that the benchmark states, or has tuned, for the method `name`."""
    hyperparameters = benchmark._starting_values(name)  # for example, {"local.mu": 0.1}
    if not hyperparameters:
        return
    # A setting such as "algorithm.mu" exists only once the custom class is selected. The key
    # "algorithm.name" selects it, and accepts the class itself in place of a name.
    if algorithm and any(key.startswith("algorithm.") for key in hyperparameters):
        hyperparameters = {"algorithm.name": algorithm, **hyperparameters}
    try:
        _apply(values, hyperparameters)
    except ConfigError as error:
        raise ConfigError(
            f"benchmark={benchmark.name}: a starting value of {name} is invalid ({error}); "
            f"correct its hyperparameters, or delete {benchmark.file} if that is outdated"
        ) from None


def _benchmark_values(
    benchmark: Benchmark, name: str, changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return FedAvg's fields with the benchmark's settings, labelled as the method `name`."""
    settings = dict(benchmark.settings)
    dataset = settings.get("data.name")
    user_replaces_dataset = changes.get("data.name", dataset) != dataset
    if benchmark._is_built_in and user_replaces_dataset:
        del settings["data.name"]  # Applying it would download a dataset that the run does not use.
    # A run stores the name of its benchmark in the field "scale". The field "overridden" will list
    # the keys in which the run departs from that benchmark.
    values: dict[str, Any] = {**_NEUTRAL, "method": name, "scale": benchmark.name, "overridden": ""}
    try:
        _read_labels_for_task(values, settings)
        _apply(values, settings)
    except ConfigError as error:
        raise ConfigError(f"benchmark={benchmark.name}: {error}") from None
    if "graph" in values and values["regime"].server:
        raise ConfigError(
            f"benchmark={benchmark.name}: it has a graph, which a server does not use; add "
            "regime.name=gossip to its settings, or remove the graph"
        )
    return values


def _read_labels_for_task(values: dict[str, Any], settings: Mapping[str, Any]) -> None:
    """Make the data component parse its labels for the task that `settings` select, if any."""
    if task := requested_task(settings):
        target_type = task._target_type
        # `reading` returns a copy of the data component. With `amounts`, it reads integer labels as
        # regression targets. With `masks`, it reads a folder of segmentation masks as the labels.
        values["data"] = values["data"].reading(
            amounts=target_type == "continuous", masks=target_type == "masks"
        )


def _apply(values: dict[str, Any], settings: Mapping[str, Any]) -> None:
    """Apply settings and components to the fields of a `RunConfig`, in place.

    A key is a slot ("merge"), whose component is replaced; a setting of a component ("local.lr");
    or a plain field ("rounds").
    """
    # `BASES` and `DEFAULTS` map each slot to its base class and to its default component.
    settings_by_slot: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        if key in BASES:
            # `resolve_component` builds the component that a value such as "mean" selects.
            values[key] = resolve_component(key, values.get(key, DEFAULTS[key]), value)
            continue
        check_key(key, value)
        if "." in key:
            slot, _, setting = key.partition(".")
            settings_by_slot.setdefault(slot, {})[setting] = value
        else:
            values[key] = value
    # A component's settings are applied together, because one of them may select another class.
    # `apply_overrides` returns a copy of the slot's current component with these settings.
    for slot, slot_settings in settings_by_slot.items():
        values[slot] = apply_overrides(values.get(slot, DEFAULTS[slot]), BASES[slot], slot_settings)


def _belongs_to_method(key: str) -> bool:
    """Return whether a method keeps its value of the setting `key` on a benchmark."""
    return not is_condition(key) and key not in _LEARNING_RATES


def _check_one_shot_rounds(
    values: dict[str, Any], parts: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Raise ConfigError if a method that communicates only once would run for several rounds."""
    name = values["method"]
    benchmark_name = values["scale"]
    is_one_shot = parts.get("rounds") == 1
    # An override from the command line is still a string, so the rounds are compared as text.
    if is_one_shot and str(changes.get("rounds", values["rounds"])) != "1":
        raise ConfigError(
            f"method={name}: this method communicates only once, but the benchmark "
            f"{benchmark_name} has {values['rounds']} rounds; add rounds=1, or choose another "
            "method"
        )


def _add_built_in_method(
    values: dict[str, Any], parts: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Add a built-in method, which is either a set of components or one `Algorithm` instance."""
    algorithm = parts.get("algorithm")
    if not algorithm:
        _add_components(values, parts, changes)
        return
    # An algorithm's class states what it needs from the rest of the run in two attributes, as in
    # `protocol = "gossip"` and `preset = {"regime.mix_after": "batch"}`.
    protocol = declarations.protocol(type(algorithm))  # It is "" if the class declares none.
    values["algorithm"] = algorithm
    _add_preset(values, dict(algorithm.preset), protocol, changes)


def _add_custom_algorithm(
    values: dict[str, Any], algorithm: type[Algorithm], changes: Mapping[str, Any]
) -> None:
    """Add the protocol and the preset of a user's class, if it declares a protocol.

    A class without a protocol runs with the benchmark's components as they are. Its preset is not
    applied, here or outside benchmarks. The class itself is not added in either case, because the
    caller of `starting_values` selects it later.
    """
    if protocol := declarations.protocol(algorithm):
        _add_preset(values, dict(algorithm.preset), protocol, changes)


def _add_preset(
    values: dict[str, Any], preset: Mapping[str, Any], protocol: str, changes: Mapping[str, Any]
) -> None:
    """Add the defaults that an `Algorithm` declares for the rest of the run.

    Args:
        values: The fields of the `RunConfig`.
        preset: The algorithm's components by slot, and its single settings by dotted key.
        protocol: The name of its communication protocol, such as "gossip", or "" for none.
        changes: The user's overrides.
    """
    # 1. Select the protocol by its name. A name in the preset takes priority over `protocol`.
    if regime_name := preset.get("regime.name", protocol):
        # `resolve_component` builds the protocol of this name as a replacement for a plain server.
        _set_protocol(values, resolve_component("regime", Server(), regime_name), changes)
    # 2. Add the preset's component objects. If one of them is a protocol, it is reconciled with the
    # result of step 1, to which it normally just adds its settings.
    _add_components(values, preset, changes)
    # 3. Apply the preset's dotted keys, except for those that the benchmark decides.
    single_settings = {
        key: value for key, value in preset.items() if "." in key and _belongs_to_method(key)
    }
    _apply(values, single_settings)


def _add_components(
    values: dict[str, Any], parts: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Add the components among `parts`, without the settings that the benchmark decides."""
    for slot, part in parts.items():
        # A whole slot, such as "data" or "backbone", can be a condition that the benchmark decides.
        if not isinstance(part, Part) or is_condition(slot):
            continue
        method_settings = _method_settings(slot, part)
        differs_from_fedavg = bool(method_settings) or type(part) is not type(_NEUTRAL.get(slot))
        # `make_component(cls, settings)` instantiates a component class with only these settings.
        if slot == "regime":
            _set_protocol(values, make_component(type(part), method_settings), changes)
        elif differs_from_fedavg:  # Otherwise, the benchmark's component stays as it is.
            # `combine(old, new)` returns `new`, completed with the settings of `old` that it has
            # too. For example, FedProx keeps its `local.mu` and gets the benchmark's `local.lr`.
            values[slot] = combine(values.get(slot), make_component(type(part), method_settings))


def _method_settings(slot: str, part: Part) -> dict[str, Any]:
    """Return the settings of a method's component that the method keeps on a benchmark."""
    # A component is a pydantic model, whose `model_fields_set` names its explicit settings.
    return {
        setting: vars(part)[setting]
        for setting in part.model_fields_set
        if _belongs_to_method(f"{slot}.{setting}")
    }


def _set_protocol(values: dict[str, Any], needed: Any, changes: Mapping[str, Any]) -> None:
    """Reconcile the communication protocol that a method needs with that of the benchmark.

    Args:
        values: The fields of the `RunConfig`.
        needed: The method's protocol, whose `key` is its value of `regime.name`.
        changes: The user's overrides, whose protocol takes priority.

    Raises:
        ConfigError: The protocols differ, and the user has not chosen one.
    """
    prescribed = values["regime"]
    if type(needed) is type(prescribed):  # The two agree, so the method only adds its settings.
        values["regime"] = combine(prescribed, needed)
    elif _is_custom_variant(prescribed, needed):
        _apply_common_settings(values, needed)
    elif needed.key == "centralized":  # Centralized training is allowed on every benchmark.
        values["regime"] = needed
    else:  # For example, the method needs gossip, but the benchmark has a server.
        _resolve_protocol_conflict(values, needed, changes)


def _apply_common_settings(values: dict[str, Any], needed: Any) -> None:
    """Keep the benchmark's protocol, and give it those settings of `needed` that it has too."""
    prescribed = values["regime"]
    common = needed.model_fields_set & type(prescribed).model_fields.keys()
    _apply(values, {f"regime.{setting}": getattr(needed, setting) for setting in common})


def _is_custom_variant(prescribed: Any, needed: Any) -> bool:
    """Return whether a benchmark's protocol is a user's variant of the plain one that is needed.

    For example, a user's protocol with a server can run a method that needs `regime.name=server`.
    """
    plain_name = "server" if prescribed.server else "gossip"
    is_custom = bool(prescribed.origin)  # Only a user's class records the file that it came from.
    return is_custom and needed.key == plain_name


def _resolve_protocol_conflict(
    values: dict[str, Any], needed: Any, changes: Mapping[str, Any]
) -> None:
    """Require the user to choose a protocol, because the method and the benchmark disagree."""
    user_choice = changes.get("regime.name", changes.get("regime"))
    if user_choice is None:
        prescribed = values["regime"]
        benchmark_name = values["scale"]
        raise ConfigError(
            f"method={values['method']}: this method uses {needed.as_setting}, but the benchmark "
            f"{benchmark_name} has {prescribed.as_setting}; choose another method or benchmark, "
            "or set regime.name"
        )
    # If the user has chosen the method's protocol, it is installed here, so that it keeps the
    # method's settings. Any other choice is applied later, with the user's other overrides.
    if user_choice == needed.key:
        values |= {"regime": needed, "overridden": "regime.name"}
