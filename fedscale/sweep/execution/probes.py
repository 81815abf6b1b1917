"""Run the `NodeCheck` on each node of a cluster, including those that join later."""

from __future__ import annotations

import math
import time
from collections.abc import Collection
from typing import Any

import ray

from fedscale.cluster.node_check import NodeCheck

RECHECK_S = 60.0
"""Seconds after which a node that has failed the check is checked again."""
AUTOSCALED_GROWTH = 4
"""The factor by which that pause grows under an autoscaler. Each check resets the node's idle time,
so regular checks would keep a useless node from being removed."""


class Probes:
    """Checks each node in the background until it passes."""

    def __init__(self, check: NodeCheck, is_autoscaled: bool = False) -> None:
        self.differences: dict[str, str] = {}
        """The versions in which each checked node differs from the driver, or ""."""
        self._growth = AUTOSCALED_GROWTH if is_autoscaled else 1
        self._pauses: dict[str, float] = {}
        self.check = check
        self._pending: dict[Any, str] = {}
        self._due: dict[str, float] = {}

    def poll(self, node_ids: Collection[str], timeout_s: float = 0) -> dict[str, str]:
        """Start the checks that are due, and return the new answers: a problem or "" by node."""
        for node_id in node_ids:
            if time.monotonic() >= self._due.get(node_id, -math.inf):
                self._due[node_id] = math.inf
                self._pending[self.check.submit(node_id)] = node_id
        if not self._pending:
            return {}
        answers, _ = ray.wait([*self._pending], num_returns=len(self._pending), timeout=timeout_s)
        problems = {}
        for answer in answers:
            node_id = self._pending.pop(answer)
            problem, self.differences[node_id] = _answer(answer)
            if problem is not None:
                problems[node_id] = problem
            if problem != "":
                pause = self._pauses.get(node_id, RECHECK_S)
                self._due[node_id] = time.monotonic() + pause
                self._pauses[node_id] = pause * self._growth
        return problems


def _answer(answer: Any) -> tuple[str | None, str]:
    """Return a check's problem, or None if its node was lost, and the differing versions."""
    try:
        problem, differences = ray.get(answer)
    except ray.exceptions.RayTaskError as error:
        cause = str(error).strip().splitlines()[-1]
        return f"it cannot run the driver's fedscale ({cause}); install the same version", ""
    except ray.exceptions.RayError:
        return None, ""
    return problem, differences
