"""Mark the runs whose means and scales must leave out the samples that clients hold out.

Local test sets and the samples for early stopping depend on the seed and the partition. The mark
enters the run ID, and makes `engine.client_fit` fit the statistics for each partition.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.data import stored_runs
from fedscale.data.component import Data
from fedscale.tasks.regression import Regression
from fedscale.updates.public_datasets import is_public


def with_client_fit(parts: Mapping[str, Any]) -> Data:
    """Return the data component among a run's `parts`, with the mark if the run needs it."""
    data: Data = parts["data"]
    if stored_runs.is_restoring.get() or not _has_statistics_of_held_out_samples(parts):
        return data
    return data.model_copy(update={"split_sha256": data._client_fit_hash})


def _has_statistics_of_held_out_samples(parts: Mapping[str, Any]) -> bool:
    data = parts["data"]
    holds_out = data.client_splits.local_test or parts.get("early_stopping") is not None
    if not holds_out or data._uses_validation_files or is_public(data):
        return False
    metadata = data.dataset_metadata
    if not metadata:  # The machine that planned the run has decided.
        return False
    scales_targets = isinstance(parts["task"], Regression)
    if warm_start := parts.get("warm_start"):  # It keeps the saved model's other statistics.
        return scales_targets and bool(warm_start.head == "new")
    return scales_targets or metadata._is_imputed or data.scale in ("standard", "center")
