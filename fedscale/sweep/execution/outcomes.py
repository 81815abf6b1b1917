"""Decide what the end of an attempt to train a run means, for every kind of sweep."""

from __future__ import annotations

from enum import Enum, auto

RESULT_STATUSES = ("completed", "diverged", "pruned")
"""The statuses that describe a run's settings, and not the circumstances of an attempt."""


class Outcome(Enum):
    """How an attempt has ended. Only a `RESULT` is never tried again by the same command."""

    RESULT = auto()
    """The run has completed or diverged, was stopped by the user, or has saved further rounds."""
    STORAGE_ERROR = auto()
    """The store or a disk has failed. The run is retried with back-off."""
    MACHINE_ERROR = auto()
    """Nodes keep being lost, or a GPU is unusable. The run is retried on other nodes."""
    SHORTAGE = auto()
    """Memory or a connection was lacking, which the run's settings may also cause. This counts as
    an `EXCEPTION`, except that the same node retries with back-off if there is no other."""
    EXCEPTION = auto()
    """Code has raised an exception. If it does so on other nodes too, the run ranks last."""
    CRASH = auto()
    """Processes keep dying on nodes that live. This counts as an `EXCEPTION`."""
    HANG = auto()
    """The run has exceeded the user's limit on silence. This counts as an `EXCEPTION`."""

    @property
    def is_scored(self) -> bool:
        """Whether a search may learn from a run whose last attempt has ended in this way."""
        return self not in (Outcome.STORAGE_ERROR, Outcome.MACHINE_ERROR)


def classify(error: Exception) -> Outcome:
    """Return the outcome of an attempt that has raised `error`."""
    from fedscale.cluster.gpus import UnusableGpuError
    from fedscale.engine.client_actors import WorkerLostError
    from fedscale.engine.diagnosis import diagnose
    from fedscale.engine.errors import DivergedError

    if isinstance(error, DivergedError):
        return Outcome.RESULT
    diagnosis = diagnose(error)
    if isinstance(error, WorkerLostError) and diagnosis.node_ids:
        return Outcome.CRASH
    if isinstance(error, WorkerLostError | UnusableGpuError):
        return Outcome.MACHINE_ERROR
    if diagnosis.is_storage_error:
        return Outcome.STORAGE_ERROR
    return Outcome.SHORTAGE if diagnosis.is_shortage else Outcome.EXCEPTION
