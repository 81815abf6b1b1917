"""The interface between the code that chooses runs and the code that trains them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from fedscale.config import RunConfig


class Work(NamedTuple):
    """A number of runs, and the rounds that they train together."""

    runs: int
    rounds: int


class Proposer(ABC):
    """Chooses the next runs from the results so far. It trains nothing and knows nothing of Ray."""

    @abstractmethod
    def propose(self) -> RunConfig | None:
        """Return a run that can start now, or None if it needs more results or has finished."""

    @abstractmethod
    def finish(self, run: RunConfig, score: float | None) -> None:
        """Receive the final score of a proposed run.

        The score is NaN, or the sweep's penalty, if the run has failed or diverged. It is None if
        the run says nothing about its hyperparameters, because it was stopped or lost its node.
        """

    def stop(self, run: RunConfig) -> bool:
        """Receive, instead of `finish`, a run that the user has stopped.

        Return whether it counts as pruned. Otherwise, a repeated command resumes it.
        """
        self.finish(run, None)
        return False

    @abstractmethod
    def remaining(self) -> Work:
        """Estimate the work that has not been proposed yet."""

    def prune(self, run: RunConfig, round: int, score: float) -> str:
        """Receive a run's score after `round`, and return a reason to stop the run, or ""."""
        return ""
