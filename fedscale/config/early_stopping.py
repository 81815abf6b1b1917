"""The settings of early stopping, and the rule that chooses the best round."""

from __future__ import annotations

import math
from typing import Annotated, ClassVar, Literal, NamedTuple

from pydantic import Field

from fedscale.core.part import NotNegative, Part, RunSettings
from fedscale.tasks import measures
from fedscale.tasks.measures import BEST_ROUND, VALIDATION_VALUE

_GENERATED = ("rouge_l", "exact_match")
"""The metrics of generated answers, which exist only for the test set."""
_TIE_TOLERANCE = 1e-6
"""Equal scores can differ by this share after their means over clients are rounded."""


class Best(NamedTuple):
    """The best round so far, its validation value, and the number of evaluations since then."""

    round: int = 0
    value: float = math.nan
    waited: int = 0
    loss: float = math.nan
    """The round's validation loss, which is read only with `tie_break=loss`."""


class EarlyStopping(Part):
    """Choose the best round on validation data, and stop when no later round improves on it."""

    # The prefix of these settings, this class's name in `early_stopping.name`, and the result
    # columns that it adds.
    slot: ClassVar[str] = "early_stopping"
    key: ClassVar[str] = "validation"
    columns: ClassVar[tuple[str, ...]] = (VALIDATION_VALUE, BEST_ROUND)

    patience: Annotated[int, Field(ge=0, le=99_999)] = 5
    """Stop after this many evaluations without improvement. 0 trains for all rounds."""
    min_delta: NotNegative = 0.0
    """An improvement must exceed this amount; 0.01 is one point of accuracy."""
    monitor: str = "score"
    """`score` (the primary metric), `loss`, or a metric's name, such as `accuracy` or `rmse`."""
    tie_break: Literal["loss", "earliest"] = "loss"
    """Of rounds with the same value, prefer the one with the lower validation loss, or the
    earliest. The default is `earliest` if the loss itself is monitored."""
    fraction: Annotated[float, Field(gt=0, lt=1)] = 0.1
    """Share of each client's training samples that is held out for validation."""

    def check(self, run: RunSettings) -> None:
        """Reject runs in which the chosen round would be undefined or misleading."""
        metric_columns = run.metric.columns if run.metric else ()
        task_metrics = [name for name in run.task.measures.split() if name not in _GENERATED]
        known = dict.fromkeys(["score", "loss", *task_metrics, *metric_columns])
        if self.monitor not in known:
            raise ValueError(
                f"early_stopping.monitor={self.monitor}: the run does not measure this on "
                f"validation data; use {' or '.join(known)}"
            )
        if self._direction(run) is None:
            raise ValueError(
                f"early_stopping.monitor={self.monitor}: it is unknown whether higher or lower "
                "values are better; set greater_is_better on the metric"
            )
        conflicts = {
            "a run with rounds=0 has no round to choose": not run.rounds,
            "the privacy budget would not cover a round that is chosen on the clients' "
            "validation samples": run.privacy,
            "a round before attack.first_round could be chosen, which would hide the attack": (
                run.attack and run.attack.first_round > 1
            ),
        }
        for cause, holds in conflicts.items():
            if holds:
                raise ValueError(f"early_stopping: {cause}; remove the early_stopping settings")
        if self.patience and run._depends_on_length:
            raise ValueError(self._length_conflict())

    def _length_conflict(self) -> str:
        """Return the message that refuses a method which depends on the number of rounds."""
        return (
            f"early_stopping.patience={self.patience}: this method depends on the number of "
            "rounds, so stopping could skip its last phase; set early_stopping.patience=0 to "
            "choose the best of all rounds"
        )

    def _metric(self, run: RunSettings) -> str:
        """Return the monitored metric as evaluations name it, where the primary one is "score"."""
        is_custom = run.metric and self.monitor in run.metric.columns
        is_primary = self.monitor == run.task.measures.split()[0] and not is_custom
        return "score" if is_primary else self.monitor

    def _direction(self, run: RunSettings) -> measures.Direction | None:
        """Return whether the monitored value is maximized or minimized, or None if unknown."""
        if self._metric(run) == "score":
            return "max"
        return measures.direction(self.monitor, filter(None, (run.metric, run.task)))

    def _updated(self, run: RunSettings, best: Best, round: int, value: float, loss: float) -> Best:
        """Return the best round after `round` has reached the validation `value` and `loss`.

        Until a value is defined, the latest round counts as best.
        """
        gain = value - best.value if self._direction(run) == "max" else best.value - value
        is_tie = math.isclose(value, best.value, rel_tol=_TIE_TOLERANCE)
        wins_tie = self.tie_break == "loss" and is_tie and best.loss - loss > self.min_delta
        if math.isnan(best.value) or gain > self.min_delta or wins_tie:
            return Best(round, value, loss=loss)
        return best._replace(waited=best.waited + 1)

    def _stops(self, best: Best) -> bool:
        """Return whether the patience has run out."""
        return 0 < self.patience <= best.waited
