"""Find benchmarks, and combine a benchmark with the definition of a method.

A benchmark fixes the "conditions" of an experiment, which all methods must share, such as the data,
the model and the number of rounds. A method adds only its own components and hyperparameters.
Throughout, `values` holds the fields of the `RunConfig` being built. A slot, such as "merge", is a
field that holds a component, and `BASES` and `DEFAULTS` give each slot's base class and default.
The slot "regime" holds the communication protocol.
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
"""FedAvg's components, to which a benchmark's settings are applied."""
_LEARNING_RATES = ("local.lr", "local.prompt_lr")
"""A method's values of these suit the model of its own preset, so a benchmark replaces them."""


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
    # `SCALES` is keyed by family of methods, and the family "prompts" has every scale.
    if not benchmark._is_built_in and benchmark.name in (*names(), *SCALES["prompts"]):
        raise ConfigError(
            f"benchmark={benchmark.name}: a built-in benchmark or scale has this name, so their "
            "results would be confused; give your benchmark another name"
        )
    return benchmark


def choose(scale: str, benchmark: Any) -> Benchmark | None:
    """Return the benchmark that `benchmark` or `scale` names, or None for an ordinary scale."""
    if benchmark is None:
        return find(scale) if scale in names() else None
    chosen = find(benchmark)
    if scale not in ("offline", chosen.name):
        raise ConfigError(
            f"scale={scale}: the benchmark {chosen.name} has its own dataset and model; remove "
            "the scale or the benchmark"
        )
    return chosen


def _load(reference: str) -> Benchmark:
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
    """Return the settings of a run that define its experiment, with custom data by content."""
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
    check_methods(benchmark, name)
    values = _benchmark_values(benchmark, name, changes)
    _add_method(values, {"algorithm": algorithm} if algorithm else METHODS[name].parts, changes)
    if tuned := benchmark._starting_values(name):  # the benchmark's hyperparameters for the method
        # A custom class must be selected before its own settings can be applied.
        if algorithm and any(key.startswith("algorithm.") for key in tuned):
            tuned = {"algorithm.name": algorithm, **tuned}
        try:
            _apply(values, tuned)
        except ConfigError as error:
            raise ConfigError(
                f"benchmark={benchmark.name}: a starting value of {name} is invalid ({error}); "
                f"correct its hyperparameters, or delete {benchmark.file} if that is outdated"
            ) from None
    return values


def _benchmark_values(
    benchmark: Benchmark, name: str, changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return FedAvg's fields with the benchmark's settings, labelled as the method `name`."""
    settings = dict(benchmark.settings)
    dataset = settings.get("data.name")
    user_replaces_dataset = changes.get("data.name", dataset) != dataset
    if benchmark._is_built_in and user_replaces_dataset:
        del settings["data.name"]  # Creating the component would download the dataset.
    # `overridden` lists the keys in which a run departs from its benchmark.
    values: dict[str, Any] = {**_NEUTRAL, "method": name, "scale": benchmark.name, "overridden": ""}
    try:
        if task := requested_task(settings):  # The task determines how labels are parsed.
            target_type = task._target_type
            # The two flags say whether the labels are regression targets or segmentation masks.
            values["data"] = values["data"].reading(
                target_type == "continuous", target_type == "masks"
            )
        _apply(values, settings)
    except ConfigError as error:
        raise ConfigError(f"benchmark={benchmark.name}: {error}") from None
    if "graph" in values and values["regime"].server:
        raise ConfigError(
            f"benchmark={benchmark.name}: it has a graph, which a server does not use; add "
            "regime.name=gossip to its settings, or remove the graph"
        )
    return values


def _apply(values: dict[str, Any], settings: Mapping[str, Any]) -> None:
    """Apply settings and components to the fields of a `RunConfig`, in place."""
    by_slot: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        slot, dot, name = key.partition(".")
        if slot in BASES and not dot:
            values[slot] = resolve_component(slot, values.get(slot, DEFAULTS[slot]), value)
            continue
        check_key(key, value)
        if dot:
            by_slot.setdefault(slot, {})[name] = value
        else:
            values[key] = value
    for slot, slot_settings in by_slot.items():
        values[slot] = apply_overrides(values.get(slot, DEFAULTS[slot]), BASES[slot], slot_settings)


def _belongs_to_method(key: str) -> bool:
    """Return whether a method keeps its value of the setting `key` on a benchmark."""
    return not is_condition(key) and key not in _LEARNING_RATES


def _add_method(
    values: dict[str, Any], parts: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Add the components that define a method, `parts`, to those of a benchmark, `values`."""
    name = values["method"]
    benchmark = values["scale"]
    if parts.get("rounds") == 1 and str(changes.get("rounds", values["rounds"])) != "1":
        raise ConfigError(
            f"method={name}: this method communicates only once, but the benchmark {benchmark} "
            f"has {values['rounds']} rounds; add rounds=1, or choose another method"
        )
    if algorithm := parts.get("algorithm"):
        _add_algorithm(values, algorithm, changes)
    else:
        _add_components(values, parts, changes)


def _add_algorithm(values: dict[str, Any], algorithm: Any, changes: Mapping[str, Any]) -> None:
    """Add the protocol and the `preset` that an `Algorithm` declares.

    A built-in `algorithm` is an instance. A custom one is a class, whose `preset` counts only if it
    also declares a protocol.
    """
    is_built_in = isinstance(algorithm, Algorithm)
    protocol = declarations.protocol(type(algorithm) if is_built_in else algorithm)  # "" for none
    # A preset has components by slot and single settings by dotted key.
    preset: dict[str, Any] = dict(algorithm.preset) if is_built_in or protocol else {}
    if is_built_in:
        values["algorithm"] = algorithm
    if regime_name := preset.get("regime.name", protocol):
        _set_protocol(values, resolve_component("regime", Server(), regime_name), changes)
    _add_components(values, preset, changes)
    _apply(
        values,
        {key: value for key, value in preset.items() if "." in key and _belongs_to_method(key)},
    )


def _add_components(
    values: dict[str, Any], parts: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Add the components among `parts`, without the settings that the benchmark decides."""
    for slot, part in parts.items():
        if not isinstance(part, Part) or is_condition(slot):
            continue
        own = {k: vars(part)[k] for k in part.model_fields_set if _belongs_to_method(f"{slot}.{k}")}
        differs_from_fedavg = bool(own) or type(part) is not type(_NEUTRAL.get(slot))
        if slot == "regime":
            _set_protocol(values, make_component(type(part), own), changes)
        elif differs_from_fedavg:
            # With `combine`, the method's component inherits the benchmark's shared settings.
            values[slot] = combine(values.get(slot), make_component(type(part), own))


def _set_protocol(values: dict[str, Any], needed: Any, changes: Mapping[str, Any]) -> None:
    """Give the benchmark's protocol the method's own settings, or refuse the method.

    Args:
        values: The fields of the `RunConfig`.
        needed: The method's protocol, whose `key` is its value of `regime.name`.
        changes: The user's overrides, whose protocol takes priority.
    """
    prescribed = values["regime"]
    user_choice = changes.get("regime.name", changes.get("regime"))
    # A benchmark's custom protocol (one with an `origin`) may stand in for plain server or gossip.
    plain_name = "server" if prescribed.server else "gossip"
    can_stand_in = prescribed.origin and needed.key == plain_name
    if type(needed) is type(prescribed):
        values["regime"] = combine(prescribed, needed)
    elif can_stand_in:
        own = needed.model_fields_set & type(prescribed).model_fields.keys()
        _apply(values, {f"regime.{name}": getattr(needed, name) for name in own})
    elif needed.key == "centralized":
        values["regime"] = needed
    elif user_choice == needed.key:
        values |= {"regime": needed, "overridden": "regime.name"}
    elif user_choice is None:  # Any other choice is applied later, with all overrides.
        raise ConfigError(
            f"method={values['method']}: this method uses {needed.as_setting}, but the benchmark "
            f"{values['scale']} has {prescribed.as_setting}; choose another method or benchmark, "
            "or set regime.name"
        )
