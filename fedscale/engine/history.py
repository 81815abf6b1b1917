"""A run's history: the facts that every checkpoint stores, so that a resumed run still knows them.

Among other things, it records whether local training has followed the run's training settings. For
example, a run may set a weight decay, while the algorithm's own code builds an optimizer without
one. Settings that an algorithm can overlook in this way are called conditions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict, cast

from fedscale.algorithms.runtime.effort import Effort, ignored_conditions
from fedscale.config import RunConfig
from fedscale.config.early_stopping import Best
from fedscale.store.checkpoints.checkpoint import Checkpoint
from fedscale.store.history import provenance


class HistoryUpdate(TypedDict, total=False):
    """The entries that a history gains during the run, each only where it applies."""

    last_round: int
    """The final round, if the run ends before its planned end."""
    best: Best
    """The best round of early stopping so far."""
    logged_epsilon: float
    """The largest `privacy_epsilon` that the user's code has logged."""
    ends_shorter_run: bool
    """Whether the checkpoint is the final one of a shorter run, which this run continues."""
    extension_obstacle: str
    """What custom code has done that keeps a longer run from continuing this one, or ""."""

    # A later warm start reads these two.
    trained_samples: dict[str, Any]
    """The files with the hashes of the training samples, as `_trained_samples.write` lists them."""
    evaluates_other_models: bool
    """Whether the scores belong to other models than the saved ones."""

    # These have the meaning of the attributes of `Effort`, for all training so far.
    applied: list[str]
    violated: list[str]
    used_rates: Sequence[float]
    scheduled_rates: Sequence[float]
    has_trained: bool

    # A resumed run compares these two with its own.
    precision: str
    versions: str
    """The versions of the libraries that have saved the checkpoint."""


class History(HistoryUpdate):
    """What a run knows about its past. A checkpoint stores it as JSON."""

    start: str
    seconds: float
    notes: list[str]
    """The warnings that are repeated whenever the run resumes."""
    dense: str
    """Why a custom component needs all clients at once and not in small groups, or ""."""


def new_history(dense_reason: str) -> History:
    """Return the history of a run that has not yet trained."""
    return History(start=provenance.now(), seconds=0.0, notes=[], dense=dense_reason)


def saved_history(saved: Checkpoint) -> History:
    """Return the history in a checkpoint. It may lack the optional entries."""
    history = cast(History, dict(saved.past))
    if "best" in history:
        history["best"] = Best(*history["best"])  # JSON has made it a list.
    return history


def record_effort(history: History, effort: Effort) -> None:
    """Store in `history` which conditions the run's training so far, `effort`, has followed."""
    history["applied"] = sorted(effort.applied)
    history["violated"] = sorted(effort.violated)
    history["used_rates"] = effort.used_rates
    history["scheduled_rates"] = effort.scheduled_rates
    history["has_trained"] = history.get("has_trained", False) or effort.samples != 0


def recorded_effort(history: History) -> Effort:
    """Return what `record_effort` has stored, also before the run was resumed."""
    return Effort(
        applied=set(history.get("applied", ())),
        violated=set(history.get("violated", ())),
        used_rates=tuple(history.get("used_rates", ())),
        scheduled_rates=tuple(history.get("scheduled_rates", ())),
    )


def list_ignored_conditions(run: RunConfig, history: History) -> str | None:
    """Return the conditions that training has not applied so far, or None if that is unknown."""
    if "applied" not in history:
        return None
    return ",".join(ignored_conditions(run, recorded_effort(history)))
