"""Refuse early stopping for an algorithm whose hooks read the number of rounds.

Such a method may plan a last phase, like CCVR's calibration, which a stopped run would never reach.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from fedscale.algorithms.runtime.conditions import ConditionWatcher
from fedscale.algorithms.runtime.features import UnsupportedFeatureError


@contextmanager
def guarding_run_length(watcher: ConditionWatcher) -> Iterator[None]:
    """If the run may stop early, raise an error when a hook reads its length from `config`."""
    stopping = watcher.run.early_stopping
    config_class = type(watcher.config)
    is_guarded = "__getattribute__" in vars(config_class)
    if not (stopping and stopping.patience) or is_guarded:
        yield
        return

    def read(config: object, name: str) -> object:
        is_hooks_config = config is watcher.config or config is watcher.batch_config
        if is_hooks_config and name in ("rounds", "total_steps"):
            # A hook may pass `config` to fedscale, for example to get the round's graph.
            package = sys._getframe(1).f_globals.get("__package__") or ""
            if package == "fedscale.algorithms" or package.partition(".")[0] != "fedscale":
                raise UnsupportedFeatureError(stopping._length_conflict())
        return object.__getattribute__(config, name)

    config_class.__getattribute__ = read  # type: ignore[assignment]
    try:
        yield
    finally:
        del config_class.__getattribute__
