"""Repeat the attempts that have no result, so that proposers see only each run's last attempt."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedscale.config import RunConfig
from fedscale.engine.worker_group import MAX_WORKER_LOSSES
from fedscale.sweep._execution import outage
from fedscale.sweep._execution.dispatcher import Dispatcher
from fedscale.sweep._execution.nodes import Nodes
from fedscale.sweep._execution.outcomes import Outcome

MAX_PLACEMENTS = 3
"""A run that fails this often, on different nodes if possible, is itself the cause."""
URGENT_STORAGE_RETRIES = 2
"""After more storage errors, a run waits behind the new runs, so that it cannot block them."""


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
    num_losses: int = 0
    storage_errors: list[str] = field(default_factory=list)
    """The node of each storage error since it last saved results."""
    first_storage_error: float = 0.0


class Retries:
    """Gives each attempt a Tune trial and the nodes to avoid, and decides which ones to repeat."""

    def __init__(self, dispatcher: Dispatcher, nodes: Nodes) -> None:
        self.dispatcher = dispatcher
        self.nodes = nodes
        self.stop_reason = ""
        """Why the whole sweep must stop, or ""."""
        self._started: dict[str, _OpenRun] = {}
        self._urgent = deque[_OpenRun]()
        self._deferred = deque[_OpenRun]()

    def start(self, trial_id: str) -> RunConfig | None:
        """Assign a repeated or a new run to a Tune trial, like `Dispatcher.start`."""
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
        return run.config

    def place(self, trial_id: str) -> list[str]:
        """Choose the nodes that a trial avoids when it starts or restarts."""
        run = self._started[trial_id]
        # A single storage error is not worth the start of a process on another node.
        run.avoided = self.nodes.to_avoid({*run.errors, *run.storage_errors[1:]})
        return sorted(run.avoided)

    def observe(self, trial_id: str, result: Mapping[str, Any]) -> bool:
        """Learn from a trial's latest result, and return whether its run will be tried again."""
        run = self._started[trial_id]
        node_ids = result["nodes"]  # The first node is the one that saves the results.
        if result["outcome"] is Outcome.RESULT:
            run.storage_errors.clear()
            self.nodes.note_save(node_ids[0])
            if result["done"]:
                self.nodes.note_result(node_ids, run.config.run_id, run.errors)
        elif self.nodes.excluded.intersection(node_ids):  # It was queued before the exclusion.
            run.will_retry = True
        elif result["outcome"] is Outcome.STORAGE_ERROR:
            run.will_retry = self._after_storage_error(run, node_ids[0], result["reason"])
        elif result["fatal"] is None:
            run.will_retry = self._after_failure(run, node_ids, result["reason"], result["outcome"])
        elif result["outcome"] is Outcome.MACHINE_ERROR:
            run.will_retry = self._after_unusable_gpu(node_ids, result["reason"])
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

    def _after_failure(
        self, run: _OpenRun, node_ids: Sequence[str], reason: str, outcome: Outcome
    ) -> bool:
        run.errors |= dict.fromkeys(node_ids, reason)
        run.num_placements += 1
        self.nodes.note_failure(node_ids, run.config.run_id, reason)
        has_other_nodes = self.nodes.has_room(self.nodes.excluded.union(run.errors))
        may_succeed = has_other_nodes or outcome is Outcome.SHORTAGE
        return may_succeed and run.num_placements < MAX_PLACEMENTS

    def _after_unusable_gpu(self, node_ids: Sequence[str], reason: str) -> bool:
        if not self.nodes.has_room(self.nodes.excluded.union(node_ids)):
            return False
        for node_id in node_ids:
            self.nodes.exclude(node_id, reason)
        return True

    def lose(self, trial_id: str) -> bool:
        """Note that a trial's process died before the trial began; return whether to retry."""
        run = self._started[trial_id]
        run.num_losses += 1
        run.will_retry = run.num_losses <= MAX_WORKER_LOSSES
        return run.will_retry

    def finish(self, trial_id: str, result: Mapping[str, Any] | None) -> None:
        """Queue the run of an ended trial again, or pass its last result to its proposer."""
        run = self._started.pop(trial_id, None)
        if run is None:  # Tune may report the end twice.
            return
        if not run.will_retry:
            self.dispatcher.finish(trial_id, result)
        elif len(run.storage_errors) > URGENT_STORAGE_RETRIES:
            self._deferred.append(run)
        else:
            self._urgent.append(run)

    @property
    def is_stuck(self) -> bool:
        """Whether all trials wait for nodes that no longer exist."""
        placements = {run.avoided for run in self._started.values()}
        return bool(placements) and not any(map(self.nodes.has_room, placements))

    def requeue(self) -> None:
        """Queue the runs of all trials again, after their Tune experiment has ended."""
        self._urgent.extend(self._started.values())
        self._started.clear()
