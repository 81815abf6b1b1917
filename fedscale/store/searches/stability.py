"""Recognize unstable training from a run's own training losses."""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import median
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pandas as pd

SPIKE_FACTOR = 10
"""A loss this many times the run's usual loss is a spike."""


def has_spike(losses: Iterable[float]) -> bool:
    """Return whether a run's training losses, in the order of its rounds, have a spike.

    The usual loss is that of the first round, or the median if that is higher, since the first
    cohort may have been easy. NaN stands for a round without training.
    """
    measured = [loss for loss in losses if not math.isnan(loss)]
    if not measured:
        return False
    if not all(map(math.isfinite, measured)):
        return True
    initial = abs(measured[0])
    # The limit keeps a loss that has exploded and stayed high from counting as usual.
    typical = min(abs(median(measured)), SPIKE_FACTOR * initial)
    usual = max(initial, typical)
    return usual > 0 and max(measured) > SPIKE_FACTOR * usual


def unstable_run_ids(rounds: pd.DataFrame) -> set[str]:
    """Return the IDs of the runs in a `rounds` table whose training loss has a spike."""
    if "loss" not in rounds:
        return set()
    in_order = rounds[["run_id", "round", "loss"]].sort_values("round")
    by_run = in_order.groupby("run_id", observed=True)["loss"]
    return {str(run_id) for run_id, losses in by_run if has_spike(losses.astype(float))}
