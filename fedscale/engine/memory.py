"""Estimate a run's memory before any worker starts."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import pools
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.footprint import MemoryEstimate, PayloadSizes, dense_reason, footprint
from fedscale.engine.problems import Problem, learner_key, partition_data
from fedscale.lazy import with_float32_default

_sizes: dict[tuple[Any, ...], PayloadSizes] = {}


def estimate(run: RunConfig, problem: Problem) -> MemoryEstimate:
    """Estimate a run's peak memory, building its model once per architecture to measure it.

    Raises:
        ConfigError: a component's `not_sent` method names a layer that does not exist.
    """
    # Real-valued hyperparameters, which sweeps vary most, do not change the payload's size.
    structure = [
        (key, value)
        for key, value in run.flat().items()
        if "." in key and not isinstance(value, float) and not key.startswith(("data.", "graph."))
    ]
    key = (learner_key(run.model_copy(update={"seed": 0}), ""), *structure)
    if key not in _sizes:
        _sizes[key] = _measure_payload(run, problem)
    splits = problem.dataset.train, problem.dataset.test
    arrays = {id(array): array for split in splits for array in split.images}
    data = sum(array.nbytes for array in arrays.values() if not isinstance(array, np.memmap))
    from fedscale.local.ondemand import MAX_CACHE_BYTES  # This imports torch.

    raw = sum(array.nbytes for array in splits[0].images)
    if "all clients" in run.regime.offers and raw <= MAX_CACHE_BYTES:
        data += 3 * raw  # Workers gather, preprocess and cache all samples at once.
    data += 8 * (4 * len(splits[0]) + run.data.clients * problem.dataset.num_classes)
    weights = sum(array.nbytes for array in problem.weights.values())
    per_worker = run.backbone.loaded_weight_bytes(run) or weights
    return footprint(run, _sizes[key], bool(dense_reason(run)), data + weights, per_worker)


@with_float32_default
def _measure_payload(run: RunConfig, problem: Problem) -> PayloadSizes:
    worker = pools.import_worker()(0, "cpu")
    try:
        worker.setup(run, problem, range(run.data.clients), *partition_data(run, problem.dataset))
        return worker.probe(dense=False)
    except ClientFailedError:  # The run itself reports and records the errors of custom code.
        return PayloadSizes({}, 0, 0, 0)


def check(run: RunConfig, problem: Problem, available_bytes: int) -> None:
    """Raise a ConfigError that names the setting to change if a run does not fit in memory."""
    needs = estimate(run, problem)
    needs.require(needs.total_bytes, available_bytes)
