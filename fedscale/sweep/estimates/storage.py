"""Estimate the size of a sweep's results, and warn if the disk cannot hold them.

Every completed run keeps its last checkpoint. Without a server, that holds a model per client. The
estimate omits figures. In two-run sweeps of five methods, it is within 5 % of the stored size
(`tests/sweep/test_results_size.py`).
"""

from __future__ import annotations

import math
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rich.filesize import decimal

from fedscale.config import RunConfig
from fedscale.engine.footprint import PayloadSizes, averaged_bytes
from fedscale.engine.problems import EVALUATED_CLIENTS
from fedscale.local.optimizers import SGD, Adam
from fedscale.regimes.base import cohort_size
from fedscale.store.io import files
from fedscale.sweep.estimates import computing, state_sizes
from fedscale.sweep.estimates.sample_counts import training_size
from fedscale.sweep.estimates.schedule import Wave

# These sizes of the compressed Parquet files and of a checkpoint's header were measured.
_SWEEP_BYTES = 170_000
_RUN_BYTES = 3_000
_ROUND_ROW_BYTES = 60
_CLIENT_ROW_BYTES = 8
_INTEGER_BYTES = 8
_LARGE_BYTES = 10**9
"""From this size on, the preview says how to delete the checkpoints."""


class ResultsSize(NamedTuple):
    """The bytes that some runs add to a results folder."""

    checkpoints: int
    tables: int
    is_complete: bool
    """False if the model of some runs is unknown, so that their checkpoints are not included."""

    @property
    def total(self) -> int:
        """The bytes of the checkpoints and the tables."""
        return self.checkpoints + self.tables


def estimate(work: Sequence[Wave]) -> ResultsSize:
    """Estimate what the runs in `work` will have stored once they are complete."""
    sample = computing.sample(work)
    runs_per_sampled_run = sum(wave.size for wave in work) / sum(wave.size for wave in sample)
    checkpoint_bytes = 0.0
    table_bytes = 0.0
    is_complete = True
    for run, num_runs in sample:
        sizes = state_sizes.of(run)
        is_complete &= sizes is not None
        if sizes:
            checkpoint_bytes += num_runs * _checkpoint_bytes(run, sizes)
        table_bytes += num_runs * _table_bytes(run)
    # The runs on one dataset share a file with a hash of each training sample.
    num_samples = {run.data.name: training_size(run) for run, _ in sample}
    shared_bytes = _SWEEP_BYTES + _INTEGER_BYTES * sum(num_samples.values())
    return ResultsSize(
        checkpoints=round(runs_per_sampled_run * checkpoint_bytes),
        tables=round(runs_per_sampled_run * table_bytes + shared_bytes),
        is_complete=is_complete,
    )


def _checkpoint_bytes(run: RunConfig, sizes: PayloadSizes) -> float:
    """Return the size of a run's last checkpoint: the shared state, and each client's own."""
    # `sizes` allows for Adam's two moments whenever an optimizer's state outlasts a round.
    unsaved_bytes = sizes._optimizer * (1 - _saved_moments(run) / 2)
    client_bytes = sizes.total - unsaved_bytes
    num_clients = run.data.clients
    if run.regime._shares_one_model():
        # Only the clients that have been sampled at least once have a private state.
        never_sampled = (1 - cohort_size(run) / num_clients) ** run.rounds
        own_bytes = num_clients * (1 - never_sampled) * (sizes.private - unsaved_bytes)
    else:
        own_bytes = num_clients * client_bytes if run.rounds else 0
    own_bytes += averaged_bytes(run, sizes, num_clients)
    label_count_bytes = _INTEGER_BYTES * num_clients * (1 + state_sizes.num_classes(run))
    num_copies = 2 if run.early_stopping else 1  # Early stopping also keeps the best round.
    return num_copies * (client_bytes + own_bytes) + label_count_bytes


def _saved_moments(run: RunConfig) -> int:
    """Return how many values per weight a client's optimizer leaves in a checkpoint."""
    if not (run.trains and run.optimizer.carry):
        return 0
    if isinstance(run.optimizer, SGD):
        return 1 if run.optimizer.momentum else 0
    return 2 if isinstance(run.optimizer, Adam) else 1


def _table_bytes(run: RunConfig) -> float:
    num_evaluations = math.ceil(run.rounds / run.eval_every)
    num_evaluated = min(run.data.clients, run.data.eval_clients or EVALUATED_CLIENTS)
    client_rows = num_evaluations * num_evaluated
    return _RUN_BYTES + _ROUND_ROW_BYTES * run.total_steps + _CLIENT_ROW_BYTES * client_rows


def describe(work: Sequence[Wave], folder: str) -> list[str]:
    """Return a preview's lines on the size of the results that `work` adds to `folder`."""
    if not work:
        return []
    size = estimate(work)
    if not size.checkpoints:
        return ["the size of the results can be estimated once the model can be built"]
    amount = "about" if size.is_complete else "at least"
    line = f"estimated size of the results: {amount} {decimal(size.total)}"
    if size.checkpoints >= _LARGE_BYTES:
        line += (
            f", of which {decimal(size.tables)} are not checkpoints; `{_clean_command(folder)}` "
            "later deletes the models and keeps the scores"
        )
    return [line, *_disk_warnings(size, folder)]


def warnings(work: Sequence[Wave], folder: str) -> list[str]:
    """Return a warning if the results of `work` will not fit on the disk of `folder`."""
    return _disk_warnings(estimate(work), folder) if work else []


def _disk_warnings(size: ResultsSize, folder: str) -> list[str]:
    if "://" in folder and not folder.startswith("file://"):  # A bucket has no such limit.
        return []
    path = Path(files.locate(folder)[1])
    try:
        existing = next(place for place in (path, *path.parents) if place.exists())
        free_bytes = shutil.disk_usage(existing).free
    except OSError:  # The sweep reports an unusable folder itself.
        return []
    if size.total <= free_bytes:
        return []
    return [
        f"warning: the results need about {decimal(size.total)}, but the disk of "
        f"{files.display_path(folder)} has {decimal(free_bytes)} free; choose a larger disk or a "
        f"bucket with --results, or train in parts and run `{_clean_command(folder)}` between them"
    ]


def _clean_command(folder: str) -> str:
    return shlex.join(["fedscale", "runs", "clean", files.display_path(folder), "status=completed"])
