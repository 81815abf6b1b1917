"""How a run with parts of a user's reaches other processes: with all modules that they need.

The user's code travels by value, so the other machine needs none of the files. Modules that
functions import when they are called lie ready there under their names.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
import weakref
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import ModuleType
from typing import Any

from fedscale.identity import modules
from fedscale.identity.fingerprint import Identity, identify
from fedscale.identity.walk import PROCESS
from fedscale.part import ConfigError, Part

_KEPT = {"__doc__", "__file__", "__name__", "__package__", "__path__"}
_here: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
"""Ticket → the object in this process that has it."""


def packed(value: Any, ticket: str, identities: Sequence[Identity]) -> tuple[Any, ...]:
    """Return what pickle is to keep of a value with parts of a user's.

    Args:
        value: has `__getstate__` and `__setstate__`.
        ticket: tells it from all others, wherever it goes.
        identities: of the parts.
    """
    _here[ticket] = value
    late = {name: module for each in identities for name, module in each.late.items()}
    content = _dumped((late, type(value), value.__getstate__()), identities)
    return opened, (ticket, PROCESS, list(map(os.path.abspath, sys.path)), content)


def opened(ticket: str, process: str, folders: Sequence[str], content: bytes) -> Any:
    """Return the value of `packed`: the same object where it is known already."""
    if ticket in _here:
        return _here[ticket]
    # On the same machine the files are there, for what is compiled or found by a computed name.
    sys.path += [each for each in folders if each not in sys.path and os.path.isdir(each)]
    late, kind, state = pickle.loads(content)
    if process != PROCESS:
        sys.modules.update(late)
    value = kind.__new__(kind)
    value.__setstate__(state)
    _here[ticket] = value
    return value


def check(parts: Sequence[Part], far: bool) -> None:
    """Make sure that parts of a user's can be sent to other processes.

    Args:
        parts: of a run.
        far: whether the processes may be on other machines.

    Raises:
        ConfigError: one cannot; says why.
    """
    for part in parts:  # without any there is not a second for Ray
        if part.origin is None or part.origin.installed:
            continue
        identity, key = identify(type(part)), part.as_setting
        if far and identity.compiled:
            raise ConfigError(
                f"{key}: cannot be sent to workers: {min(identity.compiled)} is compiled; install "
                "it on all machines"
            )
        try:
            _dumped((identity.late, part), [identity])
        except Exception as error:
            text = (str(error) or repr(error)).splitlines()[0]
            for reader, what in identity.strange.items():
                text = f"{reader} is {what}"
            raise ConfigError(f"{key}: cannot be sent to workers: {text}") from None


def _dumped(value: Any, identities: Sequence[Identity]) -> bytes:
    from ray import cloudpickle

    read: dict[str, set[str]] = {}
    for each in identities:
        for name, attributes in each.read.items():
            read[name] = read.get(name, set()) | attributes
        for name in each.homes:
            module = sys.modules.get(name)
            if module and name != "__main__" and not modules.installed(vars(module)):
                cloudpickle.register_pickle_by_value(module)
    stream = io.BytesIO()
    _packer()(stream, read).dump(value)
    return stream.getvalue()


@lru_cache(maxsize=1)
def _packer() -> Any:
    from ray import cloudpickle

    class Packer(cloudpickle.Pickler):
        """Packs of a user's modules what is read of them; they may refer to each other."""

        def __init__(self, stream: io.BytesIO, read: Mapping[str, set[str]]) -> None:
            super().__init__(stream)
            self.read = read

        def reducer_override(self, value: Any) -> Any:
            is_users = isinstance(value, ModuleType) and not modules.installed(vars(value))
            if not is_users or modules.compiled(value):
                return super().reducer_override(value)
            names = self.read.get(value.__name__, {"*"})
            names = set(vars(value)) if "*" in names else names
            state = {
                name: each
                for name, each in vars(value).items()
                if name in _KEPT or (name in names and not name.startswith("__"))
            }
            return ModuleType, (value.__name__,), state, None, None, _fill

    return Packer


def _fill(module: ModuleType, names: Mapping[str, Any]) -> None:
    vars(module).update(names)
