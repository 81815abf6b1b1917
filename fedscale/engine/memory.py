"""Estimate a run's memory before any worker starts.

This module measures one client's parameters and state (its payload) and the data.
`footprint.footprint` computes the estimate from these sizes.
"""

from __future__ import annotations

import numpy as np

from fedscale.config import RunConfig
from fedscale.core.lazy import with_float32_default
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.footprint import MemoryEstimate, PayloadSizes, dense_reason, footprint
from fedscale.engine.measured_sizes import architecture_key, measured
from fedscale.engine.preflight import set_up_temporary_worker
from fedscale.engine.problems import Problem


def estimate(run: RunConfig, problem: Problem) -> MemoryEstimate:
    """Estimate a run's peak memory, building its model once per architecture to measure it.

    Raises:
        ConfigError: a component's `not_sent` method names a layer that does not exist.
    """
    architecture = architecture_key(run)
    if architecture not in measured:
        measured[architecture] = _measure_payload(run, problem)
    # Pretrained weights reach the workers in one of two ways. Either they are arrays in shared
    # memory, like the data, or each worker loads them from disk. `loaded_weight_bytes` is the size
    # in the second case, and 0 in the first.
    shared_weight_bytes = sum(array.nbytes for array in problem.weights.values())
    # `footprint` counts `data` once in total, and `weights` once for every worker. Weights in
    # shared memory count towards both.
    return footprint(
        run,
        measured[architecture],
        # `dense_reason` says why a run with a server must keep a separate model for every client.
        # It is "" for most runs.
        dense=bool(dense_reason(run)),
        data=_data_bytes(run, problem.dataset) + shared_weight_bytes,
        weights=run.backbone.loaded_weight_bytes(run) or shared_weight_bytes,
    )


def _data_bytes(run: RunConfig, dataset: Dataset) -> int:
    """Return the main memory that the samples, their cached copies and the partition take."""
    from fedscale.local.ondemand import MAX_CACHE_BYTES  # This imports torch.

    # `images` has one array of samples per source dataset. An array that both splits share counts
    # once, and a memory-mapped or lazy one does not count, because it stays on disk.
    arrays = {id(array): array for split in (dataset.train, dataset.test) for array in split.images}
    in_memory = [
        array for array in arrays.values() if not isinstance(array, np.memmap | LazySamples)
    ]
    total = sum(array.nbytes for array in in_memory)

    train_bytes = sum(array.nbytes for array in dataset.train.images)
    # A protocol offers the tag "all clients" if it does not sample clients.
    all_clients_train = "all clients" in run.regime.offers
    if all_clients_train and train_bytes <= MAX_CACHE_BYTES and not dataset.train._is_random:
        # Workers then hold up to three copies of the samples: gathered, preprocessed and cached.
        total += 3 * train_bytes

    # The partition is allowed four integers per sample, for its label and its positions, and one
    # per client and class.
    indices = 4 * len(dataset.train)
    label_counts = run.data.clients * dataset.num_classes
    return total + np.dtype(np.int64).itemsize * (indices + label_counts)


@with_float32_default
def _measure_payload(run: RunConfig, problem: Problem) -> PayloadSizes:
    """Set up a worker in this process, and return the sizes of one client's initial payload."""
    try:
        worker = set_up_temporary_worker(run, problem)
        # `probe` initializes only a few clients, and measures the payload of one.
        return worker.probe(dense=False)
    except ClientFailedError:  # The run itself reports and records the errors of custom code.
        return PayloadSizes(shapes={}, total=0, sent=0, private=0)


def check(run: RunConfig, problem: Problem, available_bytes: int) -> None:
    """Raise a ConfigError that names the setting to change if a run does not fit in memory."""
    needs = estimate(run, problem)
    needs.require(needs.total_bytes, available_bytes)
