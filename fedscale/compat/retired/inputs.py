"""Released functions that check a custom model and assign table files to splits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from fedscale.data.custom._guess_tables import guess_tables
from fedscale.data.custom.listing import File
from fedscale.data.custom.table_folders import to_shards
from fedscale.models.full.probing import ModelProbe


def probe_model(learner: Any, kept: Tensor, x: Tensor) -> None:
    """Run a custom model on a few samples, and store warnings about common bugs on `learner`.

    `kept` holds the samples before preprocessing, and `x` the same samples after preprocessing.
    """
    ModelProbe(learner, cached=kept, x=x).run()


def assign_splits(files: Sequence[File]) -> list[Any]:
    """Assign each table file to a split (train, test, …) by its path; list training files first."""
    return to_shards(guess_tables(files))
