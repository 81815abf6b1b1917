"""Hand the proposed runs to Ray Tune, one per Tune trial, and pass their results back."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from fedscale.config import RunConfig
from fedscale.sweep.execution.result import TrialResult
from fedscale.sweep.proposers.base import Proposer


class _Proposal(NamedTuple):
    proposer: Proposer
    run: RunConfig


class Dispatcher:
    """Takes runs from several proposers in turn, and remembers whose each running one is.

    Args:
        proposers: The sources of runs.
        prepare: Called with each run before it starts.
        on_pruned: Called with each run that the user has stopped and that counts as pruned, and
            with the reason.
    """

    def __init__(
        self,
        proposers: Sequence[Proposer],
        prepare: Callable[[RunConfig], None],
        on_pruned: Callable[[RunConfig, str], None] = lambda run, reason: None,
    ) -> None:
        self._on_pruned = on_pruned
        self._proposers = deque(proposers)
        self._prepare = prepare
        self._running: dict[str, _Proposal] = {}
        self._running_ids: set[str] = set()
        self._held: list[_Proposal] = []
        """Proposals that wait for an identical run, since both would write the same files."""

    @property
    def is_idle(self) -> bool:
        """Whether all started runs have ended."""
        return not self._running

    def start(self, trial_id: str) -> RunConfig | None:
        """Assign a run to a Tune trial. If there is none and `is_idle`, the stage is over."""
        proposal = self._release_held() or self._poll()
        if proposal is None and self.is_idle:
            # A search can end without a run, on invalid values, and so unblock an earlier one.
            proposal = self._poll()
        if proposal is None:
            return None
        self._prepare(proposal.run)
        self._running[trial_id] = proposal
        self._running_ids.add(proposal.run.run_id)
        return proposal.run

    def reassign(self, trial_id: str, new_trial_id: str) -> None:
        """Hand a run over to the Tune trial of its next attempt."""
        self._running[new_trial_id] = self._running.pop(trial_id)

    def _release_held(self) -> _Proposal | None:
        for index, proposal in enumerate(self._held):
            if proposal.run.run_id not in self._running_ids:
                return self._held.pop(index)
        return None

    def _poll(self) -> _Proposal | None:
        for _ in range(len(self._proposers)):
            proposer = self._proposers[0]
            self._proposers.rotate(-1)
            while (run := proposer.propose()) is not None:
                if run.run_id not in self._running_ids:
                    return _Proposal(proposer, run)
                self._held.append(_Proposal(proposer, run))
        return None

    def report(self, trial_id: str, step: int, value: float) -> tuple[RunConfig, str] | None:
        """Pass on a run's score at round `step`; to prune the run, return it and the reason."""
        if trial_id not in self._running:  # It belongs to a later stage of the same experiment.
            return None
        proposer, run = self._running[trial_id]
        reason = proposer.prune(run, step, value)
        return (run, reason) if reason else None

    def finish(self, trial_id: str, result: TrialResult | None) -> None:
        """Pass on the last result of a Tune trial, which is None after an error."""
        if trial_id not in self._running:  # Tune may report the end twice.
            return
        proposer, run = self._running.pop(trial_id)
        self._running_ids.remove(run.run_id)
        if result and result.get("status") == "stopped":
            if proposer.stop(run):
                self._on_pruned(run, result["reason"])
        elif result and result.get("done") and result["conclusive"]:
            proposer.finish(run, float(result["score"]))
        else:
            proposer.finish(run, None)
