"""Notice when code reads the number of rounds from a run's configuration.

An algorithm that does so may plan a last phase, like CCVR's calibration. A run that stops early
would never reach that phase, and a longer run cannot continue from it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING

from fedscale.algorithms.runtime.features import UnsupportedFeatureError

if TYPE_CHECKING:
    from fedscale.algorithms.runtime.conditions import ConditionWatcher

Listener = Callable[[object, str, FrameType], None]
"""Receives the configuration, the name of the attribute, and the frame that reads it."""

_REVEALING = frozenset({"rounds", "total_steps", "run_id", "__dict__"})
"""The attributes that reveal the length. Copying, printing and dumping all read `__dict__`."""
_listeners: list[Listener] = []
_lock = threading.Lock()


def _get_attribute(config: object, name: str) -> object:
    if name in _REVEALING:
        for listener in tuple(_listeners):
            listener(config, name, sys._getframe(1))
    return object.__getattribute__(config, name)


@contextmanager
def observing_run_length(config_class: type, listener: Listener) -> Iterator[None]:
    """Call `listener` whenever the length of any configuration is read in the `with` block."""
    with _lock:
        if not _listeners:
            config_class.__getattribute__ = _get_attribute  # type: ignore[assignment]
        _listeners.append(listener)
    try:
        yield
    finally:
        with _lock:
            _listeners.remove(listener)
            if not _listeners:
                del config_class.__getattribute__


@contextmanager
def guarding_run_length(watcher: ConditionWatcher) -> Iterator[None]:
    """If the run may stop early, raise an error when a hook reads its length from `config`."""
    stopping = watcher.run.early_stopping
    if not (stopping and stopping.patience):
        yield
        return

    def refuse(config: object, name: str, reader: FrameType) -> None:
        is_hooks_config = config is watcher.config or config is watcher.batch_config
        if is_hooks_config and name in ("rounds", "total_steps"):
            # A hook may pass `config` to fedscale, for example to get the round's graph.
            package = reader.f_globals.get("__package__") or ""
            if package == "fedscale.algorithms" or package.partition(".")[0] != "fedscale":
                raise UnsupportedFeatureError(stopping._length_conflict())

    with observing_run_length(type(watcher.config), refuse):
        yield
