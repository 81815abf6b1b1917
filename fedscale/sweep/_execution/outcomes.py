"""Decide what the end of an attempt to train a run means, for every kind of sweep."""

from __future__ import annotations

import errno
import re
from enum import Enum, auto

RESULT_STATUSES = ("completed", "diverged", "pruned")
"""The statuses that describe a run's settings, and not the circumstances of an attempt."""

_TRANSIENT_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ENFILE)
_SHORTAGE = re.compile(
    r"MemoryError|out of memory|allocate memory|Too many open files|Connection\w*Error|TimeoutError"
)


class Outcome(Enum):
    """How an attempt has ended. A repeated command tries all but a `RESULT` again."""

    RESULT = auto()
    """The run has completed or diverged, or has saved further rounds."""
    STORAGE_ERROR = auto()
    """The store or a disk has failed. The run is retried with back-off."""
    MACHINE_ERROR = auto()
    """Processes keep dying, or a GPU is unusable. The run is retried on other nodes."""
    SHORTAGE = auto()
    """Memory or a connection was lacking, which the run's settings may also cause. This counts as
    an `EXCEPTION`, except that the same node retries with back-off if there is no other."""
    EXCEPTION = auto()
    """Code has raised an exception. If it does so on other nodes too, the run ranks last."""

    @property
    def is_scored(self) -> bool:
        """Whether a search may learn from a run whose last attempt has ended in this way."""
        return self in (Outcome.RESULT, Outcome.SHORTAGE, Outcome.EXCEPTION)


def classify(error: Exception) -> Outcome:
    """Return the outcome of an attempt that has raised `error`."""
    from fedscale.engine.errors import DivergedError
    from fedscale.engine.pools import WorkerLostError
    from fedscale.placement._gpus import UnusableGpuError
    from fedscale.records.files import StoreError

    if isinstance(error, DivergedError):
        return Outcome.RESULT
    if isinstance(error, WorkerLostError | UnusableGpuError):
        return Outcome.MACHINE_ERROR
    # An `OSError` in a worker arrives only as a part of another error's message.
    number = re.search(r"\[Errno (\d+)\]", str(error))
    if isinstance(error, StoreError) or (number and int(number[1]) in _TRANSIENT_ERRNOS):
        return Outcome.STORAGE_ERROR
    if _SHORTAGE.search(f"{type(error).__name__}: {error}"):
        return Outcome.SHORTAGE
    return Outcome.EXCEPTION
