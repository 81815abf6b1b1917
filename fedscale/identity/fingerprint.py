"""The name of a part of a user's: a hash of all code and values that its class can reach."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import ModuleType

from fedscale.identity import modules
from fedscale.identity.walk import Walk, left
from fedscale.part import ConfigError, Part

log = logging.getLogger(__name__)

LENGTH, FORMER_LENGTH = 16, 12
"""Letters of a name; of those that covered only files, or what was plain."""


@dataclass(frozen=True)
class Identity:
    """What a part's class is, and which modules of a user's it needs.

    Attributes:
        code: its name.
        read: module → attributes that are read of it; "*" = all.
        late: modules that functions import when they are called, by name.
        homes: modules of the functions and classes.
        compiled: modules that are no Python.
        strange: who reads a value that only this process knows → what it is.
    """

    code: str
    read: Mapping[str, set[str]] = field(compare=False)
    late: Mapping[str, ModuleType] = field(compare=False)
    homes: frozenset[str] = field(compare=False)
    compiled: frozenset[str] = field(compare=False)
    strange: Mapping[str, str] = field(compare=False)


_planned: dict[type[Part], Identity] | None = None
"""What is known while nothing changes."""
_said: set[str] = set()


def identify(kind: type[Part]) -> Identity:
    """Return what a class is now: functions that it uses may have been defined anew."""
    if _planned is not None and kind in _planned:
        return _planned[kind]
    walk = Walk()
    code = walk.hash(kind)[:LENGTH]
    for reader, what in walk.strange.items():
        named = kind.origin.name if kind.origin else kind.__name__
        text = f"{kind.slot}.{kind.selector}={named}: {reader} is {what}"
        if text not in _said:
            _said.add(text)
            log.warning(
                "%s, which other processes cannot tell from others: they make the run again. Make "
                "it inside of the function that uses it",
                text,
            )
    identity = Identity(
        code=code,
        read=walk.read,
        late=walk.late,
        homes=frozenset(walk.homes),
        compiled=frozenset(walk.compiled),
        strange=walk.strange,
    )
    if _planned is not None:
        _planned[kind] = identity
    return identity


@contextmanager
def unchanged() -> Iterator[None]:
    """Look at every class once while inside, where nobody defines anything: a sweep is planned."""
    global _planned
    before, _planned = _planned, {} if _planned is None else _planned
    try:
        yield
    finally:
        _planned = before


@contextmanager
def running(parts: Iterable[Part]) -> Iterator[None]:
    """Let parts find what they import, and keep their names.

    They keep them whatever a run inside changes in globals: a counter, a memory.

    Raises:
        ConfigError: functions import two files of one name.
    """
    kinds = {type(part) for part in parts if part.origin and not part.origin.installed}
    before = {kind: _walked(kind) for kind in kinds}
    try:
        with unchanged(), modules.present(_late(before.values())):
            for kind in kinds:
                identify(kind)  # a search makes more runs when some have changed globals
            yield
    finally:
        for kind, then in before.items():
            for place, now in _walked(kind).seen.items():
                began = then.seen.get(place, now)
                if began != now:
                    known = left.setdefault(place, {})
                    known[now] = known.get(began, began)


def _walked(kind: type[Part]) -> Walk:
    walk = Walk()
    walk.hash(kind)
    return walk


def _late(walks: Iterable[Walk]) -> dict[str, ModuleType]:
    modules_by_name: dict[str, ModuleType] = {}
    for walk in walks:
        for name, module in walk.late.items():
            files = {
                str(getattr(m, "__file__", ""))
                for m in (modules_by_name.setdefault(name, module), module)
            }
            if len(files) > 1:
                raise ConfigError(
                    f"two files are called {name}: {' and '.join(sorted(files))}; import them at "
                    "the top of your files, not inside of functions, or rename one"
                )
    return modules_by_name
