"""Read the checkpoint that belongs to a given attempt, or to a run's reported results."""

from __future__ import annotations

import shlex

from fedscale.store.checkpoints import checkpoint
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.parquet.listing import DamagedFileError


def of_attempt(source: CheckpointFiles) -> checkpoint.Checkpoint | None:
    """Return an attempt's latest checkpoint; None if it is missing or damaged."""
    try:
        return checkpoint.read_file(source)
    except checkpoint.DamagedCheckpointError:
        return None


def of_results(folder: files.Place, run_id: str) -> checkpoint.Checkpoint | None:
    """Return the checkpoint of the attempt whose rows count; None if it is missing.

    Raises:
        StoreError: The checkpoint is damaged, a completed run's is from another round, or a read
            fails.
    """
    copy = reading.read_index(folder).chosen.get(run_id)
    if copy is None:
        return None
    source = CheckpointFiles(folder, run_id, copy.attempt)
    try:
        saved = checkpoint.read_file(source)
    except checkpoint.DamagedCheckpointError as error:
        sweep = shlex.quote(files.display_path(folder))
        raise DamagedFileError(
            f"{error.path}: this checkpoint file is damaged; restore it from a backup, or run "
            f"`fedscale runs remove {sweep} {run_id}` and repeat the run's command"
        ) from None
    if saved and copy.status == "completed" and saved.round != copy.steps:
        raise files.StoreError(
            f"{files.display_path(folder)}: the run {run_id} completed round {copy.steps}, but its "
            f"checkpoint is from round {saved.round}; delete the run with `fedscale runs remove` "
            "and train it again"
        )
    return saved
