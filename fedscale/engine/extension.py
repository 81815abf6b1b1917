"""Observe whether custom code keeps a longer run from continuing this run's checkpoint.

It does so if it reads the number of rounds, or if it keeps state that a checkpoint lacks. A read
counts whenever custom code is on the call stack, because any function that it calls may pass the
value on. A wrong alarm only makes the longer run start from round 1.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from fedscale.algorithms.runtime.attribute_watcher import AttributeWatcher
from fedscale.algorithms.runtime.run_length import observing_run_length
from fedscale.config import RunConfig
from fedscale.core.part import Part
from fedscale.identity import fingerprint

READS_ROUNDS = "reads the number of rounds"
KEEPS_STATE = "changes variables that checkpoints do not save"
UNOBSERVED = "may depend on rounds"

_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_LIBRARIES = ("numpy", "pydantic", "ray", "torch")
"""The packages whose frames may lie between two of the engine's."""


def observed_parts(run: RunConfig) -> list[Part]:
    """Return the custom components that run only under a `CustomCodeWatcher`.

    Models and datasets are also built before the run starts.
    """
    return [part for part in run.own_parts if part.slot not in ("backbone", "data")]


class CustomCodeWatcher:
    """Watches a run's custom components in one process."""

    def __init__(self, run: RunConfig) -> None:
        self._parts = observed_parts(run)
        self.is_active = bool(self._parts)
        self.has_read_rounds = False
        self._attribute_watchers = [AttributeWatcher(part) for part in self._parts]
        self._initial_variables = self._hash_variables()

    def call[Result](self, function: Callable[..., Result], *args: Any) -> Result:
        """Return `function(*args)`, and note whether custom code reads the number of rounds."""
        if not self.is_active or self.has_read_rounds:
            return function(*args)
        with observing_run_length(RunConfig, self._note_read):
            return function(*args)

    def _note_read(self, config: object, name: str, reader: FrameType) -> None:
        if self.has_read_rounds or _is_engines_own_read(reader):
            return
        frame: FrameType | None = reader
        while frame is not None and frame.f_code is not CustomCodeWatcher.call.__code__:
            self.has_read_rounds |= _is_custom(frame.f_code.co_filename)
            frame = frame.f_back

    def obstacle(self, is_final: bool) -> str:
        """Return what the custom code has done, or "". Variables are compared only at the end."""
        if self.has_read_rounds:
            return READS_ROUNDS
        if not is_final:
            return ""
        variables = self._hash_variables()
        if variables is None:
            return UNOBSERVED
        has_changed_attributes = any(watcher.changed() for watcher in self._attribute_watchers)
        return KEEPS_STATE if has_changed_attributes or variables != self._initial_variables else ""

    def _hash_variables(self) -> list[object] | None:
        """Return the hashes of the global variables that the components use, if that works."""
        try:
            return [fingerprint.walked(type(part)).seen for part in self._parts]
        except Exception:  # A cluster's node may lack files that the driver has.
            return None


def _is_engines_own_read(reader: FrameType) -> bool:
    """Return whether a read has the same effect as with built-in methods, whoever has caused it.

    An example is the schedule behind `client.lr`, which a sweep judges by its settings.
    """
    if reader.f_code.co_name == "training_rounds" and reader.f_back is not None:
        files = (reader.f_code.co_filename, reader.f_back.f_code.co_filename)
        return not any(map(_is_custom, files))
    return reader.f_code.co_filename.startswith(os.path.join(_PACKAGE, "engine", ""))


@cache
def _is_custom(filename: str) -> bool:
    """Return whether a file may hold a method's code, as the built-in algorithms' files do."""
    if filename.startswith(_PACKAGE + os.sep):
        return os.path.dirname(filename) == os.path.join(_PACKAGE, "algorithms")
    libraries = [sys.modules[name] for name in _LIBRARIES if name in sys.modules]
    folders = tuple(os.path.join(library.__path__[0], "") for library in libraries)
    is_in_python = filename.startswith((sysconfig.get_path("stdlib") + os.sep, "<frozen "))
    is_standard = is_in_python and "-packages" not in filename
    return not (is_standard or filename.startswith(folders))


_watchers: WeakKeyDictionary[object, CustomCodeWatcher] = WeakKeyDictionary()
"""The watcher of each worker's current run."""


def watch_worker(worker: object, run: RunConfig) -> None:
    """Begin to watch the run that a worker is about to set up."""
    _watchers[worker] = CustomCodeWatcher(run)


def call_watched[Result](worker: object, function: Callable[..., Result], *args: Any) -> Result:
    """Return `function(*args)`, which does some of a worker's work."""
    watcher = _watchers.get(worker)
    return watcher.call(function, *args) if watcher else function(*args)


def obstacle_on(worker: object, is_final: bool) -> str:
    """Return `CustomCodeWatcher.obstacle` for a worker's run."""
    watcher = _watchers.get(worker)
    return watcher.obstacle(is_final) if watcher else UNOBSERVED
