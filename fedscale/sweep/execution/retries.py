"""Repeat the attempts that have no result, so that proposers see only each run's last attempt."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from fedscale.config import RunConfig
from fedscale.engine.diagnosis import crashed_nodes
from fedscale.engine.worker_group import MAX_WORKER_LOSSES
from fedscale.sweep.execution import outage
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.execution.known_errors import KnownErrors
from fedscale.sweep.execution.nodes import Nodes
from fedscale.sweep.execution.outcomes import Outcome
from fedscale.sweep.execution.result import TrialResult

MAX_PLACEMENTS = 3
"""A run that fails this often, on different nodes if possible, is itself the cause."""
OTHER_NODES_S = 300.0
"""Seconds for which a run that has failed only where none has trained waits for other nodes."""
URGENT_STORAGE_RETRIES = 2
"""After more storage errors, a run waits behind the new runs, so that it cannot block them."""
MEMORY_PAUSE_S = 2.0
"""The pause after memory has not sufficed to start a process. It doubles with each death."""


@dataclass
class _OpenRun:
    """A run that has been proposed and has not ended, with what its attempts have shown."""

    config: RunConfig
    trial_id: str
    avoided: frozenset[str] = frozenset()
    will_retry: bool = False
    errors: dict[str, str] = field(default_factory=dict)
    """The error on each node on which it has failed."""
    num_placements: int = 0
    waits_until: float = math.inf
    """When its wait for other nodes ends, once that wait has begun."""
    exception: str = ""
    """The signature of the last failed attempt's exception, or "" after another kind of failure."""
    last_failure: TrialResult | None = None
    """The result of that attempt."""
    has_lost_process: bool = False
    has_overlapped: bool = False
    """Whether one of its attempts has run at the same time as another run."""
    runs_alone: bool = False
    deaths: list[str] = field(default_factory=list)
    """The node of each process that it has lost since it last saved results; "" if unknown."""
    storage_errors: list[str] = field(default_factory=list)
    """The node of each storage error since it last saved results."""
    first_storage_error: float = 0.0


def blamed(result: TrialResult) -> Sequence[str]:
    """Return the nodes on which a trial's error arose. One without a mark is the orchestrator's."""
    is_unknown = result["outcome"] is Outcome.MACHINE_ERROR
    return result["blamed"] or (result["nodes"] if is_unknown else result["nodes"][:1])


class Retries:
    """Gives each attempt a Tune trial and the nodes to avoid, and decides which ones to repeat.

    `is_local` says that all runs share the memory of one machine.
    """

    def __init__(self, dispatcher: Dispatcher, nodes: Nodes, is_local: bool = False) -> None:
        self._is_local = is_local
        self.dispatcher = dispatcher
        self.nodes = nodes
        self.stop_reason = ""
        """Why the whole sweep must stop, or ""."""
        self.errors = KnownErrors(nodes)
        self._started: dict[str, _OpenRun] = {}
        self._urgent = deque[_OpenRun]()
        self._deferred = deque[_OpenRun]()
        self._paused_until = -math.inf

    def start(self, trial_id: str) -> RunConfig | None:
        """Assign a repeated or a new run to a Tune trial, like `Dispatcher.start`."""
        if self._waits_for_memory():
            return None
        if not self._urgent and (config := self.dispatcher.start(trial_id)) is not None:
            run = _OpenRun(config, trial_id)
        elif queue := self._urgent or self._deferred:
            run = queue.popleft()
            self.dispatcher.reassign(run.trial_id, trial_id)
            run.trial_id = trial_id
            run.will_retry = False
        else:
            return None
        self._started[trial_id] = run
        if self._is_local and len(self._started) > 1:
            for started in self._started.values():
                started.has_overlapped = True
        return run.config

    def _waits_for_memory(self) -> bool:
        """Return whether no trial may start, during a pause or because a run needs the machine."""
        if time.monotonic() < self._paused_until:
            return True
        has_lone_run = any(run.runs_alone for run in (*self._started.values(), *self._urgent))
        return has_lone_run and bool(self._started)

    def place(self, trial_id: str) -> list[str]:
        """Choose the nodes that a trial avoids."""
        run = self._started[trial_id]
        run.avoided = self._to_avoid(run)
        return sorted(run.avoided)

    def _to_avoid(self, run: _OpenRun) -> frozenset[str]:
        if self._wait_for_other_nodes(run):
            return self.nodes.excluded.union(run.errors)
        # A single storage error is not worth the start of a process on another node.
        return self.nodes.to_avoid(run.errors, unsaved_on=run.storage_errors[1:])

    def _has_other_nodes(self, run: _OpenRun) -> bool:
        return self.nodes.has_room(self.nodes.excluded.union(run.errors))

    def _wait_for_other_nodes(self, run: _OpenRun) -> bool:
        """Begin or continue a run's wait if only unproven nodes are left, and say whether it lasts.

        Otherwise, a bad node would decide a search while the good ones restart.
        """
        if not run.errors or not self.nodes.are_unproven(run.errors) or self._has_other_nodes(run):
            return False
        if run.waits_until == math.inf:
            run.waits_until = time.monotonic() + OTHER_NODES_S
            self.errors.show(
                "waiting for other nodes",
                f"no run has trained on {self.nodes.names(run.errors)}, so runs that fail there "
                f"wait up to {OTHER_NODES_S / 60:g} minutes for other nodes",
            )
        return time.monotonic() < run.waits_until

    @property
    def started_runs(self) -> list[RunConfig]:
        """The runs that have a trial, starting with the oldest."""
        return [run.config for run in self._started.values()]

    def has_lost_process(self, trial_id: str) -> bool:
        """Return whether the process of an earlier attempt has died."""
        return self._started[trial_id].has_lost_process

    def known_result(self, trial_id: str) -> TrialResult | None:
        """Return the last attempt's result if its exception has since proved to be a bug."""
        run = self._started[trial_id]
        return run.last_failure if self._has_bug(run) else None

    def _has_bug(self, run: _OpenRun) -> bool:
        return bool(run.exception) and self.errors.is_bug(run.exception, run.config.method)

    def observe(self, trial_id: str, result: TrialResult) -> bool:
        """Learn from a trial's latest result, and return whether its run will be tried again."""
        run = self._started[trial_id]
        node_ids = result["nodes"]  # The first node is the one that saves the results.
        run.deaths.clear()
        if result["outcome"] is Outcome.RESULT:
            run.storage_errors.clear()
            run.waits_until = math.inf
            self.nodes.note_save(node_ids[0])
            if result["rounds_done"]:
                self.nodes.note_training(node_ids)
            if result["done"]:
                self.nodes.note_result(node_ids, run.config.run_id, run.errors)
                self.errors.note_result(run.config.method, node_ids, run.exception)
        elif self.nodes.excluded.intersection(node_ids):  # It was queued before the exclusion.
            run.will_retry = True
            run.exception = ""
        elif result["outcome"] is Outcome.STORAGE_ERROR:
            run.will_retry = self._after_storage_error(run, blamed(result)[0], result["reason"])
        elif result["fatal"] is None:
            run.will_retry = self._after_failure(run, result)
        elif result["outcome"] is Outcome.MACHINE_ERROR:
            run.will_retry = self._after_unusable_gpu(blamed(result), result["reason"])
        return run.will_retry

    def _after_storage_error(self, run: _OpenRun, node_id: str, reason: str) -> bool:
        if not run.storage_errors:
            run.first_storage_error = time.monotonic()
        run.storage_errors.append(node_id)
        self.nodes.note_storage_error(node_id, reason)
        if self.nodes.has_lost_store:
            minutes = outage.PATIENCE_S / 60
            self.stop_reason = f"no results could be saved for {minutes:g} minutes: {reason}"
            return False
        # A run may have spent most of that time in the queue, so its attempts are counted too.
        is_overdue = time.monotonic() - run.first_storage_error > outage.PATIENCE_S
        return not is_overdue or len(run.storage_errors) <= MAX_WORKER_LOSSES

    def _after_failure(self, run: _OpenRun, result: TrialResult) -> bool:
        node_ids = blamed(result)
        run.errors |= dict.fromkeys(node_ids, result["reason"])
        run.num_placements += 1
        run.last_failure = result.copy()
        run.last_failure.pop("config", None)  # The next trial has a configuration of its own.
        previous_exception = run.exception
        run.exception = result["signature"] if result["outcome"] is Outcome.EXCEPTION else ""
        if run.exception:
            self.errors.note_exception(run.exception, node_ids, previous_exception)
        self.nodes.note_failure(node_ids, run.config.run_id, result["reason"])
        if run.num_placements >= MAX_PLACEMENTS or self._has_bug(run):
            return False
        lacks_memory = result["outcome"] is Outcome.CRASH and result["lacked_memory"]
        if lacks_memory and run.has_overlapped and not run.runs_alone:
            # Ray's memory monitor also kills the runs beside the one that fills the memory.
            run.runs_alone = True
            return True
        may_succeed = self._has_other_nodes(run) or result["outcome"] is Outcome.SHORTAGE
        return may_succeed or self._wait_for_other_nodes(run)

    def _after_unusable_gpu(self, node_ids: Sequence[str], reason: str) -> bool:
        if not self.nodes.has_room(self.nodes.excluded.union(node_ids)):
            return False
        for node_id in node_ids:
            self.nodes.exclude(node_id, reason)
        return True

    def lose(self, trial_id: str, node_id: str, lacked_memory: bool = False) -> bool:
        """Note a process's death on a node ("" if unknown); return whether to retry."""
        run = self._started[trial_id]
        run.has_lost_process = True
        run.last_failure = None
        run.deaths.append(node_id)
        run.will_retry = len(run.deaths) <= MAX_WORKER_LOSSES
        # The node is unknown if the process died before it trained. Without a pause, a shortage of
        # a few seconds would then use up the run's attempts.
        if run.will_retry and self._is_local and not node_id and lacked_memory:
            pause = MEMORY_PAUSE_S * 2 ** (len(run.deaths) - 1)
            self._paused_until = time.monotonic() + pause
        return run.will_retry

    def crashed_nodes(self, trial_id: str) -> Sequence[str]:
        """Return the living nodes on which a run has kept killing its process."""
        return crashed_nodes([{node_id} for node_id in self._started[trial_id].deaths])

    def finish(self, trial_id: str, result: TrialResult | None) -> None:
        """Queue the run of an ended trial again, or pass its last result to its proposer."""
        run = self._started.pop(trial_id, None)
        if run is None:  # Tune may report the end twice.
            return
        if not run.will_retry:
            self.dispatcher.finish(trial_id, result or run.last_failure)
        elif len(run.storage_errors) > URGENT_STORAGE_RETRIES:
            self._deferred.append(run)
        else:
            self._urgent.append(run)

    @property
    def is_stuck(self) -> bool:
        """Whether all trials wait for nodes that no longer exist, although one could use others."""
        runs = self._started.values()
        if any(map(self.nodes.has_room, {run.avoided for run in runs})):
            return False
        return any(self.nodes.has_room(self._to_avoid(run)) for run in runs)

    def requeue(self) -> None:
        """Queue the runs of all trials again, after their Tune experiment has ended."""
        self._urgent.extend(self._started.values())
        self._started.clear()
