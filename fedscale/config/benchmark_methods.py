"""Find misspelt methods in a benchmark, whose hyperparameters and ranges would be ignored."""

from __future__ import annotations

import difflib
import re
import warnings

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config.methods import METHODS
from fedscale.core.introspection.classes import is_builtin_class, subclasses
from fedscale.core.part import ConfigError


def check_methods(benchmark: Benchmark, method: str) -> None:
    """Refuse a run of `method` if the benchmark misspells its name, and warn of other unknown ones.

    An unknown name alone is no error, because it may be a class that this process has not loaded.
    """
    custom_names = [cls.__name__ for cls in subclasses(Algorithm) if not is_builtin_class(cls)]
    known = {*METHODS, *custom_names, method}
    # A baseline may be a method's name or a custom class, given as FILE.py:Class.
    baselines = [entry for entry in benchmark.baselines if isinstance(entry, str)]
    known |= {text.rpartition(":")[2] for text in baselines if ":" in text}
    # These arguments of the benchmark name methods; the first two are dicts by method.
    names_by_argument = {
        "hyperparameters": list(benchmark.hyperparameters),
        "ranges": list(benchmark._method_ranges),
        "baselines": [text for text in baselines if ":" not in text],
    }
    for argument, names in names_by_argument.items():
        for name in (str(name) for name in names if name not in known):
            meant = _closest(name, known)
            problem = f"benchmark={benchmark.name}: {argument} names the unknown method {name}"
            remedy = f"did you mean {meant}?" if meant else "`fedscale methods` lists the names"
            # A misspelt hyperparameter or range of this run's method would be ignored.
            affects_this_run = meant == method and argument != "baselines"
            if affects_this_run and not _may_be_other_class(name, meant):
                raise ConfigError(f"{problem}; {remedy}")
            warnings.warn(
                f"{problem}; {remedy} (if it is your own class, add it to the baselines)",
                stacklevel=1,
            )


def _may_be_other_class(name: str, meant: str) -> bool:
    """Return whether `name` may be a user's class that only resembles the method `meant`.

    For fedavg, FedAvgPlus may be such a class, whereas FedAvg and fedavq are misspellings.
    """
    looks_like_class = name.isidentifier() and not name.islower()
    return looks_like_class and _plain(name) != _plain(meant)


def _plain(name: str) -> str:
    """Return a name without case and punctuation, so that D-PSGD equals dpsgd."""
    return re.sub(r"[\W_]", "", name.lower())


def _closest(name: str, known: set[str]) -> str:
    """Return the known name that `name` most likely stands for, or ""."""
    # Of two names that differ only in case, the lowercase (built-in) one sorts last and is kept.
    by_plain = {_plain(other): other for other in sorted(known)}
    without_file = name.rpartition(":")[2]  # FILE.py:Class is known as Class.
    matches = difflib.get_close_matches(_plain(without_file), by_plain, n=1, cutoff=0.75)
    return by_plain[matches[0]] if matches else ""
