"""Estimate a run's memory before any worker starts.

This module measures one client's parameters and state (its payload) and the data.
`footprint.footprint` computes the estimate from these sizes.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.data.catalogue import Dataset
from fedscale.engine import pools
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.footprint import MemoryEstimate, PayloadSizes, dense_reason, footprint
from fedscale.engine.problems import Problem, learner_key, partition_data
from fedscale.lazy import with_float32_default

_sizes: dict[tuple[Any, ...], PayloadSizes] = {}
"""The sizes that have been measured, by architecture."""


def estimate(run: RunConfig, problem: Problem) -> MemoryEstimate:
    """Estimate a run's peak memory, building its model once per architecture to measure it.

    Raises:
        ConfigError: a component's `not_sent` method names a layer that does not exist.
    """
    # Real-valued hyperparameters, which sweeps vary most, do not change the payload's size.
    # `run.flat()` has all settings; those of components have dotted keys, such as "local.lr".
    structure = [
        (key, value)
        for key, value in run.flat().items()
        if "." in key and not isinstance(value, float) and not key.startswith(("data.", "graph."))
    ]
    # Neither the seed nor the precision, which is passed as "", distinguishes architectures.
    key = (learner_key(run.model_copy(update={"seed": 0}), ""), *structure)
    if key not in _sizes:
        _sizes[key] = _measure_payload(run, problem)
    # Pretrained weights reach the workers through shared memory, as the data does, unless each
    # worker loads them from disk. `loaded_weight_bytes` is 0 in the first case.
    shared_weight_bytes = sum(array.nbytes for array in problem.weights.values())
    return footprint(
        run,
        _sizes[key],
        # Some runs with a server must keep a separate model for every client.
        dense=bool(dense_reason(run)),
        data=_data_bytes(run, problem.dataset) + shared_weight_bytes,
        weights=run.backbone.loaded_weight_bytes(run) or shared_weight_bytes,
    )


def _data_bytes(run: RunConfig, dataset: Dataset) -> int:
    """Return the main memory that the samples, their cached copies and the partition take."""
    from fedscale.local.ondemand import MAX_CACHE_BYTES  # This imports torch.

    # The two splits may share an array, and a memory-mapped one stays on disk.
    arrays = {id(array): array for split in (dataset.train, dataset.test) for array in split.images}
    total = sum(array.nbytes for array in arrays.values() if not isinstance(array, np.memmap))

    train_bytes = sum(array.nbytes for array in dataset.train.images)
    all_clients_train = "all clients" in run.regime.offers
    if all_clients_train and train_bytes <= MAX_CACHE_BYTES:
        total += 3 * train_bytes  # Workers gather, preprocess and cache all samples at once.

    indices = 4 * len(dataset.train)  # An allowance for each sample's label and positions
    label_counts = run.data.clients * dataset.num_classes
    return total + np.dtype(np.int64).itemsize * (indices + label_counts)


@with_float32_default
def _measure_payload(run: RunConfig, problem: Problem) -> PayloadSizes:
    """Set up a worker in this process, and return the sizes of one client's initial payload."""
    worker_class = pools.import_worker()
    # With `threads=0`, the worker leaves PyTorch's thread count unchanged.
    worker = worker_class(threads=0, device="cpu")
    try:
        partition, client_stats = partition_data(run, problem.dataset)
        worker.setup(run, problem, range(run.data.clients), partition, client_stats)
        return worker.probe(dense=False)  # This initializes only a few clients.
    except ClientFailedError:  # The run itself reports and records the errors of custom code.
        return PayloadSizes(shapes={}, total=0, sent=0, private=0)


def check(run: RunConfig, problem: Problem, available_bytes: int) -> None:
    """Raise a ConfigError that names the setting to change if a run does not fit in memory."""
    needs = estimate(run, problem)
    needs.require(needs.total_bytes, available_bytes)
