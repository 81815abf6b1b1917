"""Fingerprint a custom component: hash all code and values reachable from its class.

The fingerprint is part of the run ID, so results are reused only while the code is unchanged.
`identify` computes it for a component class, which is a subclass of `Part`. `pin_fingerprints`
keeps it the same during and after a run, even if the run modifies variables that were hashed.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FunctionType, ModuleType

from fedscale.core.part import ConfigError, Part
from fedscale.identity import modules
from fedscale.identity.graph import hashes_before_runs
from fedscale.identity.translation import translated
from fedscale.identity.walk import Walk

log = logging.getLogger(__name__)

LENGTH = 16
"""Hexadecimal digits of a fingerprint."""


@dataclass(frozen=True)
class Identity:
    """The hash (fingerprint) of a custom class's code, and the user's modules that it depends on.

    Attributes:
        code: the fingerprint.
        read: the attributes used from each module, where "*" means all.
        late: modules imported inside functions, by name.
        homes: modules that define the reachable functions and classes.
        compiled: compiled extension modules.
        strange: descriptions of values that cannot be hashed, by the variable that holds them.
        packages: installed or missing modules that are imported inside functions.
    """

    code: str
    read: Mapping[str, set[str]] = field(compare=False)
    late: Mapping[str, ModuleType] = field(compare=False)
    homes: frozenset[str] = field(compare=False)
    compiled: frozenset[str] = field(compare=False)
    strange: Mapping[str, str] = field(compare=False)
    packages: frozenset[str] = field(default=frozenset(), compare=False)


_cache: dict[type[Part], Identity] | None = None
"""Fingerprints cached inside `cache_fingerprints`, and None outside it."""
_warned: set[str] = set()
"""The warnings about unhashable values that this process has already logged."""


def identify(kind: type[Part]) -> Identity:
    """Return a hash of a custom class's code, along with the user modules that it depends on.

    The hash changes if a function that the class uses is redefined.
    """
    if _cache is not None and kind in _cache:
        return _cache[kind]
    # A `Walk` visits and hashes everything that is reachable from the class. Afterwards, its
    # attributes hold what it has found, under the same names as in `Identity`.
    walk = Walk()
    code = translated(kind, walk.hash(kind)[:LENGTH])
    _warn_of_unhashable_values(kind, walk.strange)
    identity = Identity(
        code=code,
        read=walk.read,
        late=walk.late,
        homes=frozenset(walk.homes),
        compiled=frozenset(walk.compiled),
        strange=walk.strange,
        packages=frozenset(walk.packages),
    )
    if _cache is not None:
        _cache[kind] = identity
    return identity


def _warn_of_unhashable_values(kind: type[Part], descriptions: Mapping[str, str]) -> None:
    """Warn once about each unhashable value, given its description by the variable's name."""
    for variable, description in descriptions.items():
        # The warning starts with the setting that selects the class, as in merge.name=file.py:Rule.
        # A custom class has an `origin`, which says from where it was loaded.
        class_name = kind.origin.name if kind.origin else kind.__name__
        text = f"{kind.slot}.{kind.selector}={class_name}: in {variable}, {description}"
        if text not in _warned:
            _warned.add(text)
            log.warning(
                "%s, so this run cannot be reused or resumed later; create "
                "the value inside the function that uses it",
                text,
            )


@contextmanager
def cache_fingerprints() -> Iterator[None]:
    """Cache the code hash of each custom class for the duration of the `with` block.

    This avoids hashing the same class again for every run while a sweep is planned.
    """
    global _cache
    before = _cache
    if _cache is None:  # a nested block shares the outer block's cache
        _cache = {}
    try:
        yield
    finally:
        _cache = before


@contextmanager
def pin_fingerprints(parts: Iterable[Part]) -> Iterator[None]:
    """Make custom components importable and keep their code hashes fixed during a run.

    Globals that the run itself modifies, such as a counter or a cache, do not change the run ID.

    Raises:
        ConfigError: functions import two different files with the same module name.
    """
    # Only custom components have an `origin`, and those of installed packages are not hashed.
    kinds = {type(part) for part in parts if part.origin and not part.origin.installed}
    # Each class is walked before and after the run, to find the variables that the run changes.
    initial_walks = {kind: walked(kind) for kind in kinds}
    reached = [node.value for walk in initial_walks.values() for node in walk.nodes]
    functions = [value for value in reached if isinstance(value, FunctionType)]
    try:
        # `register_modules` puts modules into `sys.modules`, where imports in functions find them.
        with (
            cache_fingerprints(),
            modules.register_modules(_late_imports(initial_walks.values())),
            modules.computed_imports(functions),
        ):
            # Fill the cache before the run can change any variable. A hyperparameter search may
            # plan further runs inside this block, and these must get the same fingerprints.
            for kind in kinds:
                identify(kind)
            yield
    finally:
        for kind, initial_walk in initial_walks.items():
            _record_changed_variables(initial_walk, final_walk=walked(kind))


def _record_changed_variables(initial_walk: Walk, final_walk: Walk) -> None:
    """Record the variables that a run has changed, so that later fingerprints ignore the changes.

    `Walk.seen` maps each variable to the hash of its value. If a run changes that hash from A to B,
    this function sets `hashes_before_runs[variable][B] = A`. A later walk that finds the hash B for
    this variable then uses A instead.
    """
    for variable, final_hash in final_walk.seen.items():
        initial_hash = initial_walk.seen.get(variable, final_hash)
        if initial_hash != final_hash:
            original_hashes = hashes_before_runs.setdefault(variable, {})
            # If the next run changes the hash from B to C, then C must also map to A.
            original_hashes[final_hash] = original_hashes.get(initial_hash, initial_hash)


def walked(kind: type) -> Walk:
    """Return a finished walk of a class, whose attributes describe what it has found."""
    walk = Walk()
    walk.hash(kind)
    return walk


def _late_imports(walks: Iterable[Walk]) -> dict[str, ModuleType]:
    """Return the user modules that are imported inside functions, whose names must be unique."""
    modules_by_name: dict[str, ModuleType] = {}
    for walk in walks:
        for name, module in walk.late.items():
            first = modules_by_name.setdefault(name, module)
            files = {str(getattr(first, "__file__", "")), str(getattr(module, "__file__", ""))}
            if len(files) > 1:
                raise ConfigError(
                    f"two modules are named {name}: {' and '.join(sorted(files))}; import them at "
                    "the top of your files, not inside functions, or rename one"
                )
    return modules_by_name
