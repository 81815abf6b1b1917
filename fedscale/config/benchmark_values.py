"""Combine a benchmark with the definition of a method, which gives the fields of a `RunConfig`.

A benchmark fixes the "conditions" of an experiment, which all methods must share, such as the data,
the model and the number of rounds. A method adds only its own components and hyperparameters.

`starting_values` builds the fields in three steps, each of which returns a new dict. This is what
happens to FedProx's component `local` on a benchmark with `local.lr=0.1` and `local.epochs=2`:

1. `_fedavg_on_benchmark` applies the benchmark's settings: name=train lr=0.1 epochs=2.
2. `_with_built_in_method` or `_with_custom_method` adds the method: name=fedprox lr=0.1 epochs=2,
   with FedProx's default `mu`.
3. `_with_hyperparameters` replaces that `mu` if the benchmark states or has tuned another.

The user's overrides are only consulted here; the caller applies them afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.algorithms.runtime import declarations
from fedscale.algorithms.runtime.base import Algorithm
from fedscale.benchmarks.definition.base import Benchmark, is_condition
from fedscale.config.benchmark_methods import check_methods
from fedscale.config.benchmark_regime import with_regime
from fedscale.config.methods import METHODS
from fedscale.config.named_data import with_natural_clients
from fedscale.config.run import check_key
from fedscale.config.settings import ConfigError, apply_overrides, combine, make_component
from fedscale.config.slots import (
    BASES,
    DEFAULTS,
    requested_task,
    resolve_component,
    with_labels_for_task,
)
from fedscale.config.stated import stated_settings
from fedscale.core.part import Part
from fedscale.data.base import Dirichlet
from fedscale.heads.base import Trained
from fedscale.local.base import Train
from fedscale.local.optimizers import SGD
from fedscale.merge.mean import Mean
from fedscale.models.builtin.cnn import CNN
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
"""FedAvg's components, by slot. A slot is a field of `RunConfig` that holds a component, such as
"regime" for the communication protocol."""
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
    fedavg_fields = _fedavg_on_benchmark(benchmark, name, overrides)
    if algorithm:
        method_fields = _with_custom_method(fedavg_fields, algorithm, overrides)
    else:
        method_fields = _with_built_in_method(fedavg_fields, name, overrides)
    return _with_hyperparameters(method_fields, benchmark, name, algorithm)


# Step 1: the benchmark's settings


def _fedavg_on_benchmark(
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
    defaults = {**_FEDAVG_COMPONENTS, "method": name, "scale": benchmark.name, "overridden": ""}
    try:
        task = requested_task(settings)
        fields = _with_settings(with_labels_for_task(defaults, task), settings)
        stated = {name for key, value in settings.items() for name in stated_settings(key, value)}
        data_names = [name.removeprefix("data.") for name in stated if name.startswith("data.")]
        fields["data"] = with_natural_clients(fields["data"], data_names)
    except ConfigError as error:
        raise ConfigError(f"benchmark={benchmark.name}: {error}") from None
    if "graph" in fields and fields["regime"].server:
        raise ConfigError(
            f"benchmark={benchmark.name}: it has a graph, which a server does not use; add "
            "regime.name=gossip to its settings, or remove the graph"
        )
    return fields


def _with_settings(fields: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return `fields` with `settings` applied.

    A key is a slot ("merge"), whose component is replaced; a setting of a component ("local.lr");
    or a plain field ("rounds").
    """
    # `BASES` and `DEFAULTS` map each slot to its base class and to its default component.
    updated = dict(fields)
    settings_by_slot: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        if key in BASES:
            updated[key] = resolve_component(key, updated.get(key, DEFAULTS[key]), value, settings)
            continue
        check_key(key, value)
        if "." in key:
            slot, _, setting = key.partition(".")
            settings_by_slot.setdefault(slot, {})[setting] = value
        else:
            updated[key] = value
    # A component's settings are applied together, because one of them may select another class.
    for slot, slot_settings in settings_by_slot.items():
        component = updated.get(slot, DEFAULTS[slot])
        updated[slot] = apply_overrides(component, BASES[slot], slot_settings)
    return updated


# Step 2: the method
#
# A method is either a set of components (`_with_components`) or an `Algorithm` (`_with_preset`). An
# algorithm's class states what it needs from the rest of the run in two attributes, as in
# `protocol = "gossip"` and `preset = {"regime.mix_after": "batch"}`.


def _with_built_in_method(
    fields: Mapping[str, Any], name: str, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return `fields` with the components or the algorithm of the built-in method `name`."""
    definition = METHODS[name].parts  # its components and values, by field of `RunConfig`
    is_one_shot = definition.get("rounds") == 1
    # An override from the command line is still a string, so the rounds are compared as text.
    if is_one_shot and str(overrides.get("rounds", fields["rounds"])) != "1":
        benchmark_name = fields["scale"]
        raise ConfigError(
            f"method={fields['method']}: this method communicates only once, but the benchmark "
            f"{benchmark_name} has {fields['rounds']} rounds; add rounds=1, or choose another "
            "method"
        )
    algorithm: Any = definition.get("algorithm")
    if not algorithm:
        return _with_components(fields, definition, overrides)
    return _with_preset({**fields, "algorithm": algorithm}, type(algorithm), overrides)


def _with_custom_method(
    fields: Mapping[str, Any], algorithm: type[Algorithm], overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return `fields` with the preset of a user's class, which one of the overrides selects."""
    if not declarations.protocol(algorithm):
        return dict(fields)  # Without a protocol, a preset is ignored, as it is outside benchmarks.
    return _with_preset(fields, algorithm, overrides)


def _with_preset(
    fields: Mapping[str, Any], algorithm: type[Algorithm], overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return `fields` with the protocol, components and settings that an algorithm declares."""
    preset = dict(algorithm.preset)
    regime_name = preset.get("regime.name", declarations.protocol(algorithm))  # "" for none
    dotted_settings = {
        key: value for key, value in preset.items() if "." in key and _belongs_to_method(key)
    }
    # The declarations apply from the least to the most specific, and each refines the one before.
    # For example, the name "gossip" selects the protocol, a `Gossip` object in the preset adds its
    # settings, and a dotted key changes one of them.
    if regime_name:
        named_regime = resolve_component("regime", Server(), regime_name)
        fields = with_regime(fields, named_regime, overrides)
    fields = _with_components(fields, preset, overrides)
    return _with_settings(fields, dotted_settings)


def _with_components(
    fields: Mapping[str, Any], definition: Mapping[str, Any], overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return `fields` with the components in a method's `definition`, ignoring other entries."""
    updated = dict(fields)
    for slot, component in definition.items():
        # A whole slot, such as "data" or "backbone", can be a condition that the benchmark decides.
        if not isinstance(component, Part) or is_condition(slot):
            continue
        cls = type(component)
        method_settings = _method_settings(slot, component)
        has_fedavg_class = cls is type(_FEDAVG_COMPONENTS.get(slot))
        if slot == "regime":
            updated = with_regime(updated, make_component(cls, method_settings), overrides)
        elif method_settings or not has_fedavg_class:  # Otherwise, the benchmark's component stays.
            # `combine` carries over the old component's settings, such as `local.lr`.
            updated[slot] = combine(updated.get(slot), make_component(cls, method_settings))
    return updated


def _method_settings(slot: str, component: Part) -> dict[str, Any]:
    """Return the explicit settings of a method's component that it keeps on a benchmark."""
    return {
        name: vars(component)[name]
        for name in component.model_fields_set
        if _belongs_to_method(f"{slot}.{name}")
    }


def _belongs_to_method(key: str) -> bool:
    """Return whether a method keeps its value of the setting `key` on a benchmark."""
    return not is_condition(key) and key not in _LEARNING_RATES


# Step 3: the method's hyperparameters


def _with_hyperparameters(
    fields: Mapping[str, Any], benchmark: Benchmark, name: str, algorithm: type[Algorithm] | None
) -> dict[str, Any]:
    """Return `fields` with the benchmark's stated or tuned hyperparameters of the method `name`."""
    hyperparameters = benchmark._hyperparameters_of(name)  # for example, {"local.mu": 0.1}
    # A setting such as "algorithm.mu" exists only once the custom class is selected, so in that
    # case the selection cannot wait for the overrides.
    if algorithm and any(key.startswith("algorithm.") for key in hyperparameters):
        hyperparameters = {"algorithm.name": algorithm, **hyperparameters}
    try:
        return _with_settings(fields, hyperparameters)
    except ConfigError as error:
        raise ConfigError(
            f"benchmark={benchmark.name}: a starting value of {name} is invalid ({error}); "
            f"correct its hyperparameters, or delete {benchmark.file} if that is outdated"
        ) from None
