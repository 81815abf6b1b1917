"""Keep track of which nodes can take runs, from their checks and from how their runs end.

A label selector keeps runs off the bad nodes. It does not list the good ones, because the
autoscaler could then add none.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace

from fedscale.cluster import capacity
from fedscale.cluster.gpus import PROBE_TIMEOUT_S
from fedscale.cluster.node_check import NodeCheck
from fedscale.config import ConfigError
from fedscale.store.io import files
from fedscale.sweep.execution import outage
from fedscale.sweep.execution.probes import Probes

EXCLUSION_S = 900.0
"""Seconds for which a node is avoided after its runs have shown it to be at fault."""
MAX_FAULTS = 2
"""A node is avoided once this many of its failed runs in a row have succeeded elsewhere."""
ALONE_S = 10.0
"""A node is avoided once it has failed to save for this long while other nodes have saved."""


@dataclass
class _StorageTrouble:
    """A node's storage errors since it last saved a result."""

    since: float
    latest: float
    alone_since: float = math.inf


@dataclass
class _Health:
    name: str = "a new node"
    check_problem: str = ""
    run_problem: str = ""
    excluded_until: float = -math.inf
    failures: dict[str, str] = field(default_factory=dict)
    """The errors of the runs that have failed here since one last had a result, by run ID."""
    num_faults: int = 0
    """How many of those runs have succeeded elsewhere."""
    is_named: bool = False

    @property
    def problem(self) -> str:
        is_excluded = time.monotonic() < self.excluded_until
        return self.check_problem or (self.run_problem if is_excluded else "")


class Nodes:
    """The health of a sweep's nodes, by Ray's node ID.

    Args:
        fits: Returns whether a run fits on the given nodes.
        tell: Prints a line.
    """

    def __init__(
        self, fits: Callable[[Sequence[capacity.Machine]], bool], tell: Callable[[str], None]
    ) -> None:
        self.fits = fits
        self.tell = tell
        self.excluded = frozenset[str]()
        """The nodes on which no run may be placed."""
        self._health = defaultdict[str, _Health](_Health)
        self._storage: dict[str, _StorageTrouble] = {}
        self._last_save = -math.inf
        self._proven: set[str] = set()
        self._named_differences: set[str] = set()
        self._probes: Probes | None = None
        self.refresh()

    @property
    def check(self) -> NodeCheck | None:
        """What a process must check before it trains; None without a cluster."""
        return self._probes.check if self._probes else None

    def admit(self, check: NodeCheck, is_autoscaled: bool = False) -> None:
        """Check the current nodes, and raise ConfigError if too few of them pass."""
        # If the first check leaves too few nodes, the store may have been down. Or else, the
        # imports inside functions may be optional, or needed only by the driver, and the workers
        # may all have other versions of the libraries than the driver has.
        lenient = replace(check, allows_other_libraries=True)
        relaxed = (replace(check, packages=()), lenient, replace(lenient, packages=()))
        for requirements in (check, check, *relaxed):
            files.check_writable(check.results)  # The driver waits here during an outage.
            self._probes = Probes(requirements, is_autoscaled)
            problems = self._probes.poll(self._worker_ids(), PROBE_TIMEOUT_S)
            unfit = [node_id for node_id, problem in problems.items() if problem]
            if not unfit or self.has_room(unfit):
                self._record_checks(problems)
                return
        name = self._health[unfit[0]].name
        others = f" ({len(unfit) - 1} more nodes failed their check)" if unfit[1:] else ""
        raise ConfigError(f"{name} cannot take runs: {problems[unfit[0]]}{others}")

    def refresh(self) -> None:
        """Notice new and lost nodes, finished checks and expired exclusions."""
        self._live = capacity.live_nodes()
        for node in self._live:
            self._health[node._id].name = f"node {node._name}"
        self._record_checks(self._probes.poll(self._worker_ids()) if self._probes else {})

    def _worker_ids(self) -> list[str]:
        return [node._id for node in self._live if node.cpus and node._id]

    def _record_checks(self, problems: dict[str, str]) -> None:
        for node_id, problem in problems.items():
            health = self._health[node_id]
            if problem and not health.check_problem:
                self.tell(f"{health.name} gets no runs: {problem}")
            elif health.check_problem and not problem:
                self.tell(f"{health.name} has passed its check and takes runs")
            health.check_problem = problem
            difference = self._probes.differences.get(node_id) if self._probes else ""
            if difference and not problem and difference not in self._named_differences:
                self._named_differences.add(difference)
                self.tell(f"warning: {health.name} has {difference}; its results may differ")
        self.excluded = frozenset(key for key, health in self._health.items() if health.problem)

    def names(self, node_ids: Collection[str]) -> str:
        """Return the nodes' host names and addresses, for a message."""
        return ", ".join(self._health[node_id].name for node_id in node_ids)

    def is_alive(self, node_id: str) -> bool:
        """Return whether a node was part of the cluster at the last `refresh`."""
        return any(node._id == node_id for node in self._live)

    @property
    def usable(self) -> list[capacity.Machine]:
        """The live nodes that are not excluded."""
        return [node for node in self._live if node._id not in self.excluded]

    def has_room(self, avoided: Collection[str]) -> bool:
        """Return whether a run fits on the live nodes that are not `avoided`."""
        return self.fits([node for node in self._live if node._id not in avoided])

    def are_unproven(self, node_ids: Collection[str]) -> bool:
        """Return whether runs have trained on other nodes, but never on these."""
        return bool(self._proven) and self._proven.isdisjoint(node_ids)

    def to_avoid(
        self, failed_on: Collection[str], unsaved_on: Collection[str] = ()
    ) -> frozenset[str]:
        """Return the nodes that a run avoids, given where it has failed or could not be saved."""
        tried = [*failed_on, *unsaved_on]
        if not tried:
            return self.excluded
        # Bad nodes fail fastest, so they are the most likely ones to be free.
        suspects = [key for key, health in self._health.items() if health.failures]
        # In an outage, no node can save, so the last choice ignores storage errors.
        for preference in ([*tried, *suspects, *self._storage], tried, failed_on):
            if self.has_room(avoided := self.excluded.union(preference)):
                return avoided
        return self.excluded

    def exclude(self, node_id: str, problem: str) -> None:
        """Avoid a node for `EXCLUSION_S`."""
        health = self._health[node_id]
        if node_id not in self.excluded:
            self.tell(f"{health.name} gets no runs for {EXCLUSION_S / 60:g} minutes: {problem}")
        health.run_problem = problem
        health.excluded_until = time.monotonic() + EXCLUSION_S
        self.excluded |= {node_id}

    def describe_excluded(self) -> str:
        """Name one excluded node and its problem, or return ""."""
        unfit = (health for health in self._health.values() if health.problem)
        return next((f"{health.name}: {health.problem}" for health in unfit), "")

    def note_failure(self, node_ids: Collection[str], run_id: str, reason: str) -> None:
        """Record a failed attempt, of which either the nodes or the run may be the cause."""
        for node_id in node_ids:
            self._health[node_id].failures[run_id] = reason

    def note_result(self, node_ids: Collection[str], run_id: str, errors: dict[str, str]) -> None:
        """Record a run's result, and blame the other nodes on which it had these `errors`."""
        for node_id in node_ids:
            self._health[node_id].failures.clear()
            self._health[node_id].num_faults = 0
        for node_id in errors.keys() - set(node_ids) - self.excluded:
            health = self._health[node_id]
            if run_id in health.failures:
                health.num_faults += 1
            if health.num_faults >= MAX_FAULTS:
                self.exclude(node_id, f"its runs succeed on other nodes: {errors[node_id]}")
            elif not health.is_named:
                self.tell(f"{health.name} failed a run that succeeded elsewhere: {errors[node_id]}")
            health.is_named = True

    def note_training(self, node_ids: Collection[str]) -> None:
        """Record that a run has trained further rounds on these nodes."""
        self._proven.update(node_ids)

    def note_save(self, node_id: str) -> None:
        """Record that a node has saved results."""
        self._storage.pop(node_id, None)
        self._last_save = time.monotonic()

    def note_storage_error(self, node_id: str, reason: str) -> None:
        """Record a storage error, and avoid the node if the others do not have that trouble."""
        now = time.monotonic()
        trouble = self._storage.get(node_id)
        if trouble is None or now - trouble.latest > outage.PATIENCE_S:  # It was idle meanwhile.
            self.tell(outage.waiting_message(self._health[node_id].name, reason))
            trouble = self._storage[node_id] = _StorageTrouble(since=now, latest=now)
        if self._last_save > trouble.latest:
            trouble.alone_since = min(trouble.alone_since, now)
            if now - trouble.alone_since > ALONE_S:
                self.exclude(node_id, f"only the other nodes can save results: {reason}")
        trouble.latest = now

    @property
    def has_lost_store(self) -> bool:
        """Whether no node is left that could save a run, and that has lasted too long."""
        cutoff = time.monotonic() - outage.PATIENCE_S
        failing = {
            key: trouble for key, trouble in self._storage.items() if trouble.latest > cutoff
        }
        if self._last_save > cutoff or self.has_room(self.excluded.union(failing)):
            return False
        return any(trouble.since < cutoff for trouble in failing.values())
