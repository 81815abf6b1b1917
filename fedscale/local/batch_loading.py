"""Plan a round's mini-batches for a group of clients that train together, and load their samples.

`plan_batches` returns a schedule and a loader. The schedule lists the sample indices of each step,
and the loader turns these into inputs and labels, with any augmentation that the run uses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.core.part import Clients
from fedscale.data.sampling import Sampling
from fedscale.local.augmentation import Augmenter
from fedscale.local.base import Local
from fedscale.local.batching import BatchSchedule, PlannedBatch, current_batch
from fedscale.local.ondemand import OnDemand
from fedscale.local.poisson import PoissonSchedule, uses_dp_sgd
from fedscale.local.random_batches import RandomBatches, has_random_transforms
from fedscale.local.transformed_batches import (
    TransformedBatches,
    has_model_inputs,
    samples_as_tensor,
)
from fedscale.tasks.base import as_targets


@dataclass(frozen=True)
class CohortData:
    """The training samples of a group of clients, and which client holds which samples.

    Attributes:
        inputs: (N, …) samples, preprocessed for the model. If they are too large to cache, this is
            an `OnDemand` object, which preprocesses samples when it is indexed.
        labels: (N, …) targets.
        rows: for each client, the indices of its samples in `inputs` and `labels`.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    rows: Sequence[np.ndarray]


BatchLoader = Callable[[PlannedBatch], tuple[Tensor, Tensor]]
"""A function from one step's plan to its inputs and labels."""


def plan_batches(
    data: CohortData,
    active: np.ndarray,
    local: Local,
    streams: Iterator[np.random.Generator] | None,
    clients: Clients | None,
    *,
    transforms_batches: bool = True,
) -> tuple[BatchSchedule, BatchLoader]:
    """Return a round's mini-batch schedule and the function that loads its batches.

    Args:
        data: the group's training samples.
        active: a mask of the clients that train.
        local: the settings of local training, such as the batch size.
        streams: each client's random generator for shuffling, or None to keep the order.
        clients: the group as the training hook received it, with the run's settings and the plan of
            the round (`clients.step`). With None, every client simply trains on its own samples.
        transforms_batches: whether to apply the run's `batch_transform`.
    """
    if clients is None:
        return BatchSchedule(data.rows, active, local, streams), partial(_load_batch, data, None)

    # In the centralized baseline, one client trains on the samples of all clients, so the pooled
    # data replaces the group's. Pooling needs the whole training set, which differential privacy
    # hides from `clients` but not from `clients._unrestricted`.
    is_centralized_baseline = "pooled data" in clients.run.regime.offers
    pooled_indices = None
    if is_centralized_baseline and active.any():
        data, pooled_indices = _pool_data(clients._unrestricted, active)

    # Samplers and augmentation need the dataset itself. Besides each client's rows in `data`, they
    # therefore get the indices of the same samples in the whole training set.
    training_set_indices = clients.rows if pooled_indices is None else pooled_indices
    sampling = clients._unrestricted.dataset.train._sampling
    samplings = None if sampling is None else [sampling[rows] for rows in training_set_indices]

    # If clients mix their models after every mini-batch, this function is called once per
    # mini-batch, and `batch` counts these calls from 1. Otherwise, `batch` is 0.
    mixes_after_each_batch = clients.step._position.batch > 0
    scheduled_rows = data.rows
    step_limits = None
    if mixes_after_each_batch and active.any():
        scheduled_rows = _current_batches(clients, data, samplings)
        samplings = None  # These rows have already been drawn.
        step_limits = np.ones(len(active), int)
    elif clients.step.step_limits is not None:  # Stragglers stop early, for example.
        step_limits = clients.step.step_limits.at(clients.ids)
    schedule: BatchSchedule
    if uses_dp_sgd(clients.run):
        assert streams is not None
        assert step_limits is None
        schedule = PoissonSchedule(data.rows, active, local, streams)
    else:
        schedule = BatchSchedule(
            scheduled_rows, active, local, streams, step_limits, clients.model, samplings=samplings
        )

    has_batch_transform = transforms_batches and clients.run.batch_transform is not None
    load: BatchLoader
    if has_batch_transform and not has_model_inputs(clients.model):
        load = RandomBatches(
            clients, data.labels, data.rows, training_set_indices, schedule.order, samples_as_tensor
        )
    else:
        load = _sample_loader(data, local, clients, training_set_indices, schedule.order)
    if isinstance(load, RandomBatches):
        schedule.announce = load.announce
    if not has_batch_transform:
        return schedule, load
    return schedule, TransformedBatches(load, clients, schedule.order)


def _sample_loader(
    data: CohortData,
    local: Local,
    clients: Clients,
    training_set_indices: Sequence[np.ndarray],
    order: np.ndarray,
) -> BatchLoader:
    """Return the function that loads a step's samples, and augments each of them."""
    if has_random_transforms(clients.run, clients._unrestricted.dataset.train):
        return RandomBatches(clients, data.labels, data.rows, training_set_indices, order)
    augmenter = None
    if local.random_crop or local.random_flip:
        augmenter = Augmenter(
            clients,
            positions=data.rows,
            samples=training_set_indices,
            order=order,  # the order of the clients within a step's concatenated batches
            load_inputs=partial(load_rows, data.inputs),
        )
    return partial(_load_batch, data, augmenter)


def _current_batches(
    clients: Clients, data: CohortData, samplings: Sequence[Sampling] | None
) -> list[np.ndarray]:
    """Return the rows of the one mini-batch that each client takes before the next mixing."""
    # `_batch_orders` caches each client's shuffled order. The cast is needed because `Clients` is a
    # protocol here, and only its implementation, which this module cannot import, has that field.
    orders = cast(Any, clients._unrestricted)._batch_orders
    batches = []
    for position, (client, rows) in enumerate(zip(clients.ids, data.rows, strict=True)):
        sampling = None if samplings is None else samplings[position]
        # `current_batch` returns positions among the client's own samples, from 0 to `size` − 1.
        batch = current_batch(
            clients.run, clients.step, client, len(rows), orders, clients.model, sampling=sampling
        )
        batches.append(rows[batch])
    return batches


def _load_batch(
    data: CohortData, augmenter: Augmenter | None, batch: PlannedBatch
) -> tuple[Tensor, Tensor]:
    """Return the inputs and labels of one step."""
    if not len(batch.rows):  # All Poisson batches of this step are empty.
        return torch.empty(0), torch.empty(0)
    labels = as_targets(load_rows(data.labels, batch.rows, batch.device_rows))
    if augmenter is None:
        return load_rows(data.inputs, batch.rows, batch.device_rows), labels
    inputs = augmenter(batch.rows, batch.counts, batch.first_client)
    # `targets` crops and flips segmentation masks like their images, and keeps other labels.
    return inputs, augmenter.targets(labels)


def _pool_data(clients: Clients, active: np.ndarray) -> tuple[CohortData, list[np.ndarray]]:
    """Give all clients' samples to the one client that trains in the centralized baseline.

    The other clients get no samples. Return the pooled data, and each client's indices into the
    whole training set.
    """
    training_set = clients.dataset.train
    pooled_indices = np.sort(clients.partition.indices)  # those of all clients of the run
    no_samples = pooled_indices[:0]
    indices_by_client = [pooled_indices if trains else no_samples for trains in active]
    all_labels = clients.run.task.targets(training_set, clients.dataset)
    labels = torch.as_tensor(all_labels[pooled_indices])
    # Row i of the new data is the sample `pooled_indices[i]`, so the training client has all rows.
    rows = [np.arange(len(indices)) for indices in indices_by_client]
    inputs = OnDemand(training_set, pooled_indices, prepare=clients.model.inputs)
    return CohortData(inputs, labels, rows), indices_by_client


def load_rows(source: Tensor | OnDemand, rows: np.ndarray, index: Tensor | None = None) -> Tensor:
    """Return the given rows of the inputs or labels; `index` may have them on some device."""
    if index is None or index.device != source.device:
        index = torch.from_numpy(rows).to(source.device, non_blocking=True)
    if isinstance(source, Tensor):
        return source.index_select(0, index)
    return source[index]
