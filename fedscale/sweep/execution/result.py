"""What a trial reports to the driver after each evaluation, and when its run fails."""

from __future__ import annotations

from typing import Any, Literal, TypedDict

from fedscale.sweep.execution.outcomes import Outcome

Status = Literal["running", "completed", "diverged", "failed", "stopped"]


class _AddedByTune(TypedDict, total=False):
    config: dict[str, Any]
    """The trial's configuration."""


class TrialResult(_AddedByTune):
    """The state of a trial's run.

    Ray Tune annotates this as a plain `dict`, so methods that override Tune's need `type: ignore`.
    """

    run_id: str
    title: str
    """The run's name in progress lines."""
    status: Status
    done: bool
    """True makes Tune end the trial."""
    reached: int
    """The last saved round. After an error or a stop, it is the run's total, for the display."""
    rounds_done: int
    """The increase of `reached` since the trial's previous result."""

    metric: str
    """The column that the scores come from, such as "accuracy_mean"."""
    score: float
    """The run's most recent score, or the sweep's penalty if it has failed or diverged."""
    conclusive: bool
    """False after a failure that says nothing about the hyperparameters, such as a full disk."""

    outcome: Outcome
    reason: str
    """Why the run has ended early, or ""."""
    signature: str
    """Equal for the same error in different runs, rounds and clients."""
    nodes: list[str]
    """The node that saves the results, followed at the run's end by the workers' other nodes."""
    blamed: list[str]
    """The nodes on which the error arose, if they are known."""
    lacked_memory: bool
    """Whether the run has failed because its processes were killed for lack of memory."""
    fatal: Exception | None
    """An error that stops the whole sweep, unless the run is tried again."""
