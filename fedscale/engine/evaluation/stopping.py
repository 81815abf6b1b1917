"""Decide whether a warm start competes in early stopping, and warn about doubtful choices."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from fedscale.config import RunConfig
from fedscale.config.early_stopping import Best
from fedscale.data.partition.client_splits import ClientPartition
from fedscale.data.partition.partitioning import Partition
from fedscale.engine.rows import COLUMNS

START_EXCLUDED = "early_stopping: the starting model cannot be the best round, because {}"
_COSTS = (
    *("bytes_sent", "bytes_prompts", "bytes_downloaded", "gradient_steps", "gradient_samples"),
    *("trained_weights", "active_clients"),
)
_TOLERATED_EXCESS = 1.5
"""The factor by which rounding may enlarge the validation set without a warning."""


def reason_to_exclude_start(run: RunConfig) -> str:
    """Return why the model of a warm start must not compete for the best round, or ""."""
    if run.attack:
        return "choosing it would hide the attack"
    if run.head.from_statistics:
        return "the classifier is computed only in the first round"
    return ""


def start_row(run: RunConfig) -> dict[str, Any]:
    """Return the row of round 0 in the `rounds` table, before its evaluation."""
    costs = [*_COSTS, "sim_seconds"] if run.devices else _COSTS
    return {**dict.fromkeys(COLUMNS), **dict.fromkeys(costs, 0), "round": 0, "phase": "start"}


def split_warnings(run: RunConfig, partition: Partition) -> Iterator[str]:
    """Yield a warning if small clients hold out far more than the requested fraction."""
    uses_files = run.data._uses_validation_files and not run.data.validation
    if uses_files or not run.early_stopping:
        return
    fraction = run.early_stopping.fraction
    held_out = len(cast(ClientPartition, partition).validation.indices)
    share = held_out / (held_out + len(partition.indices))
    if share > _TOLERATED_EXCESS * fraction:
        yield (
            f"early_stopping.fraction={fraction:g}: {100 * share:.0f} % of the training samples "
            "are held out, because even a small client holds out at least one"
        )


def best_round_warnings(best: Best) -> Iterator[str]:
    """Yield the warnings about the round that a finished run has chosen."""
    if best.round == 0:
        yield "early_stopping: no round improved on the starting model, so it is the result"
