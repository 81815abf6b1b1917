"""Send a cluster the data that a search has chosen, whose files only the driver may have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import RunConfig
from fedscale.engine.problems import load_problem, problem_key
from fedscale.engine.shared_arrays import put_problems

MAX_KEPT = 4
"""The number of recent problems that stay in Ray's object store after their runs have ended."""


class SearchedProblems:
    """Loads the problems other than the `known` ones, which all trials have from the start."""

    def __init__(self, known: Mapping[tuple[Any, ...], Any], num_nodes: int) -> None:
        self._known = known
        self._num_nodes = num_nodes
        self._references: dict[tuple[Any, ...], Any] = {}

    def reference(self, run: RunConfig) -> Any:
        """Return Ray's reference to a run's problem, or None if its trial needs none."""
        # On one machine, the trials load their data themselves, in parallel.
        if self._num_nodes == 1 or (key := problem_key(run)) in self._known:
            return None
        if key not in self._references:
            try:
                problem = load_problem(run)
            except Exception:  # The trial fails too, and reports it.
                return None
            if len(self._references) == MAX_KEPT:
                del self._references[next(iter(self._references))]
            earlier = [*self._known.values(), *self._references.values()]
            (self._references[key],) = put_problems([problem], self._num_nodes, earlier)
        return self._references[key]
