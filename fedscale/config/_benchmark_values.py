"""Combine a benchmark with the definition of a method, which gives the fields of a `RunConfig`.

A benchmark fixes the "conditions" of an experiment, which all methods must share, such as the data,
the model and the number of rounds. A method adds only its own components and hyperparameters.

`starting_values` builds the fields in a dict, which all its helpers call `values` and change in
place. It starts from FedAvg, and then applies the benchmark's settings, the method's components,
and the benchmark's hyperparameters for that method. The user's overrides are only consulted here;
the caller applies them afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.algorithms._runtime import declarations
from fedscale.algorithms._runtime.base import Algorithm
from fedscale.benchmarks._base import Benchmark, is_condition
from fedscale.config._benchmark_methods import check_methods
from fedscale.config.run import check_key
from fedscale.config.settings import ConfigError, apply_overrides, combine, make_component
from fedscale.config.slots import BASES, DEFAULTS, requested_task, resolve_component
from fedscale.data.base import Dirichlet
from fedscale.heads.base import Trained
from fedscale.local.base import Train
from fedscale.local.optimizers import SGD
from fedscale.merge.mean import Mean
from fedscale.methods import METHODS
from fedscale.models.base import CNN
from fedscale.part import Part
from fedscale.regimes.server import Server

_FEDAVG_COMPONENTS: dict[str, Part] = {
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


def starting_values(
    benchmark: Benchmark, name: str, algorithm: type[Algorithm] | None, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of the `RunConfig` of a method on a benchmark, before any overrides.

    The method contributes its own components and hyperparameters, but no setting of the experiment.

    Args:
        benchmark: The benchmark.
        name: The method's name.
        algorithm: The class of a custom method, or None for a built-in method.
        overrides: The user's overrides, which may replace the dataset or the protocol.

    Raises:
        ConfigError: The benchmark is invalid, or the method cannot run on it.
    """
    check_methods(benchmark, name)  # This reports misspelt method names in the benchmark.
    values = _benchmark_values(benchmark, name, overrides)
    if algorithm:
        _add_custom_algorithm(values, algorithm, overrides)
    else:
        # A built-in method's `parts` map fields of `RunConfig` to its components or values.
        parts = METHODS[name].parts
        _check_one_shot_rounds(values, parts, overrides)
        _add_built_in_method(values, parts, overrides)
    _add_hyperparameters(values, benchmark, name, algorithm)
    return values


def _benchmark_values(
    benchmark: Benchmark, name: str, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return FedAvg's fields with the benchmark's settings, labelled as the method `name`."""
    settings = dict(benchmark.settings)
    dataset = settings.get("data.name")
    user_replaces_dataset = overrides.get("data.name", dataset) != dataset
    if benchmark._is_built_in and user_replaces_dataset:
        del settings["data.name"]  # Applying it would download a dataset that the run does not use.
    # A run stores the name of its benchmark in the field "scale". The field "overridden" will list
    # the keys in which the run departs from that benchmark.
    values: dict[str, Any] = {
        **_FEDAVG_COMPONENTS,
        "method": name,
        "scale": benchmark.name,
        "overridden": "",
    }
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


def _add_custom_algorithm(
    values: dict[str, Any], algorithm: type[Algorithm], overrides: Mapping[str, Any]
) -> None:
    """Add the protocol and the preset of a user's class, if it declares a protocol.

    A class without a protocol runs with the benchmark's components as they are. Its preset is not
    applied, here or outside benchmarks. The class itself is not added in either case, because the
    caller of `starting_values` selects it later.
    """
    if protocol := declarations.protocol(algorithm):
        _add_preset(values, dict(algorithm.preset), protocol, overrides)


def _check_one_shot_rounds(
    values: dict[str, Any], parts: Mapping[str, Any], overrides: Mapping[str, Any]
) -> None:
    """Raise ConfigError if a method that communicates only once would run for several rounds."""
    name = values["method"]
    benchmark_name = values["scale"]
    is_one_shot = parts.get("rounds") == 1
    # An override from the command line is still a string, so the rounds are compared as text.
    if is_one_shot and str(overrides.get("rounds", values["rounds"])) != "1":
        raise ConfigError(
            f"method={name}: this method communicates only once, but the benchmark "
            f"{benchmark_name} has {values['rounds']} rounds; add rounds=1, or choose another "
            "method"
        )


def _add_built_in_method(
    values: dict[str, Any], parts: Mapping[str, Any], overrides: Mapping[str, Any]
) -> None:
    """Add a built-in method, which is either a set of components or one `Algorithm` instance."""
    algorithm = parts.get("algorithm")
    if not algorithm:
        _add_components(values, parts, overrides)
        return
    # An algorithm's class states what it needs from the rest of the run in two attributes, as in
    # `protocol = "gossip"` and `preset = {"regime.mix_after": "batch"}`.
    protocol = declarations.protocol(type(algorithm))  # It is "" if the class declares none.
    values["algorithm"] = algorithm
    _add_preset(values, dict(algorithm.preset), protocol, overrides)


def _add_preset(
    values: dict[str, Any], preset: Mapping[str, Any], protocol: str, overrides: Mapping[str, Any]
) -> None:
    """Add the defaults that an `Algorithm` declares for the rest of the run.

    Args:
        values: The fields of the `RunConfig`.
        preset: The algorithm's components by slot, and its single settings by dotted key.
        protocol: The name of its communication protocol, such as "gossip", or "" for none.
        overrides: The user's overrides.
    """
    # 1. Select the protocol by its name. A name in the preset takes priority over `protocol`.
    if regime_name := preset.get("regime.name", protocol):
        # `resolve_component` builds the protocol of this name as a replacement for a plain server.
        _set_protocol(values, resolve_component("regime", Server(), regime_name), overrides)
    # 2. Add the preset's component objects. If one of them is a protocol, it is reconciled with the
    # result of step 1, to which it normally just adds its settings.
    _add_components(values, preset, overrides)
    # 3. Apply the preset's dotted keys, except for those that the benchmark decides.
    single_settings = {
        key: value for key, value in preset.items() if "." in key and _belongs_to_method(key)
    }
    _apply(values, single_settings)


def _add_components(
    values: dict[str, Any], parts: Mapping[str, Any], overrides: Mapping[str, Any]
) -> None:
    """Add the components among `parts`, without the settings that the benchmark decides."""
    for slot, part in parts.items():
        # A whole slot, such as "data" or "backbone", can be a condition that the benchmark decides.
        if not isinstance(part, Part) or is_condition(slot):
            continue
        method_settings = _method_settings(slot, part)
        differs_from_fedavg = bool(method_settings) or type(part) is not type(
            _FEDAVG_COMPONENTS.get(slot)
        )
        # `make_component(cls, settings)` instantiates a component class with only these settings.
        if slot == "regime":
            _set_protocol(values, make_component(type(part), method_settings), overrides)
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


def _belongs_to_method(key: str) -> bool:
    """Return whether a method keeps its value of the setting `key` on a benchmark."""
    return not is_condition(key) and key not in _LEARNING_RATES


def _set_protocol(
    values: dict[str, Any], method_protocol: Any, overrides: Mapping[str, Any]
) -> None:
    """Reconcile the communication protocol that a method needs with that of the benchmark.

    Args:
        values: The fields of the `RunConfig`.
        method_protocol: The method's protocol, whose `key` is its value of `regime.name`.
        overrides: The user's overrides, whose protocol takes priority.

    Raises:
        ConfigError: The protocols differ, and the user has not chosen one.
    """
    benchmark_protocol = values["regime"]
    if type(method_protocol) is type(benchmark_protocol):  # The method only adds its settings.
        values["regime"] = combine(benchmark_protocol, method_protocol)
    elif _is_custom_variant(benchmark_protocol, method_protocol):
        _apply_common_settings(values, method_protocol)
    elif method_protocol.key == "centralized":  # It is allowed on every benchmark.
        values["regime"] = method_protocol
    else:  # For example, the method needs gossip, but the benchmark has a server.
        _resolve_protocol_conflict(values, method_protocol, overrides)


def _is_custom_variant(benchmark_protocol: Any, method_protocol: Any) -> bool:
    """Return whether a benchmark's protocol is a user's variant of the method's plain one.

    For example, a user's protocol with a server can run a method that needs `regime.name=server`.
    """
    plain_name = "server" if benchmark_protocol.server else "gossip"
    is_custom = bool(benchmark_protocol.origin)  # Only a user's class has an origin.
    return is_custom and method_protocol.key == plain_name


def _apply_common_settings(values: dict[str, Any], method_protocol: Any) -> None:
    """Keep the benchmark's protocol, and give it the method's values of the settings in both."""
    benchmark_protocol = values["regime"]
    common = method_protocol.model_fields_set & type(benchmark_protocol).model_fields.keys()
    _apply(values, {f"regime.{setting}": getattr(method_protocol, setting) for setting in common})


def _resolve_protocol_conflict(
    values: dict[str, Any], method_protocol: Any, overrides: Mapping[str, Any]
) -> None:
    """Require the user to choose a protocol, because the method and the benchmark disagree."""
    user_choice = overrides.get("regime.name", overrides.get("regime"))
    if user_choice is None:
        benchmark_protocol = values["regime"]
        benchmark_name = values["scale"]
        raise ConfigError(
            f"method={values['method']}: this method uses {method_protocol.as_setting}, but the "
            f"benchmark {benchmark_name} has {benchmark_protocol.as_setting}; choose another "
            "method or benchmark, or set regime.name"
        )
    # If the user has chosen the method's protocol, it is installed here, so that it keeps the
    # method's settings. Any other choice is applied later, with the user's other overrides.
    if user_choice == method_protocol.key:
        values |= {"regime": method_protocol, "overridden": "regime.name"}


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
