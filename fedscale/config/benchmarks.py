"""Find benchmarks by name, and list the conditions that they fix.

The "conditions" of an experiment are the settings that all methods must share, such as the data,
the model and the number of rounds.
"""

from __future__ import annotations

import difflib
import pkgutil
from functools import cache
from importlib import import_module
from typing import Any

from fedscale import benchmarks
from fedscale.benchmarks.definition.base import Benchmark, is_condition
from fedscale.config import loading
from fedscale.config.methods import SCALES
from fedscale.config.run import RunConfig
from fedscale.config.settings import ConfigError


@cache
def names() -> list[str]:
    """Return the names of the built-in benchmarks."""
    modules = pkgutil.iter_modules(benchmarks.__path__)
    return sorted(module.name.replace("_", "-") for module in modules if not module.ispkg)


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
    if not benchmark._is_built_in:
        _check_custom_name(benchmark.name)
    return benchmark


def _check_custom_name(name: str) -> None:
    """Refuse a name that a built-in benchmark or a scale has."""
    # A scale, such as "offline" or "paper", selects a method's preset data and model. Runs record
    # their benchmark's name in the same field as a scale, so the names must differ.
    if name not in (*names(), *_scale_names()):
        return
    message = (
        f"benchmark={name}: a built-in benchmark or scale has this name, so their results would "
        "be confused; give your benchmark another name"
    )
    raise ConfigError(message)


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


def conditions(run: RunConfig) -> dict[str, Any]:
    """Return the settings of a run that define its experiment.

    As in run IDs, custom data is identified by the hash of its content instead of by its path.
    """
    # `is_condition` is true for a key such as "rounds" or "data.clients", and false for a method's
    # hyperparameter such as "local.lr". `content` returns the settings that the run ID hashes.
    return {key: value for key, value in run.content().items() if is_condition(key)}
