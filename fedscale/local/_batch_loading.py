"""Plan a round's mini-batches, and load their samples.

A `BatchSchedule` yields each step's rows for all clients together, with each client's batch size.
Rows are indices into a group's `CohortData`. Augmentation also needs the samples' indices in the
whole training set, which are `clients.rows`.

`clients` is the group that the training hook received. `clients._unrestricted` is the same group
with the training set, which a run with differential privacy hides from custom hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.local.augmentation import Augmenter
from fedscale.local.base import Local
from fedscale.local.batching import BatchSchedule, current_batch
from fedscale.local.ondemand import OnDemand
from fedscale.part import Clients
from fedscale.tasks.base import as_targets


@dataclass(frozen=True)
class CohortData:
    """The training samples of a group of clients, and which client holds which samples.

    Attributes:
        inputs: (N, …) samples, preprocessed by the learner.
        labels: (N, …) targets.
        rows: for each client, the indices of its samples in `inputs` and `labels`.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    rows: Sequence[np.ndarray]


BatchLoader = Callable[[np.ndarray, Sequence[int]], tuple[Tensor, Tensor]]
"""A function from one step's rows and batch sizes to its inputs and labels."""


def plan_batches(
    data: CohortData,
    active: np.ndarray,
    local: Local,
    streams: Iterator[np.random.Generator],
    clients: Clients | None,
) -> tuple[BatchSchedule, BatchLoader]:
    """Return a round's mini-batch schedule and the function that loads its batches.

    Args:
        data: the group's training samples.
        active: a mask of the clients that train.
        local: the settings of local training, such as the batch size.
        streams: each client's random generator for shuffling.
        clients: the group, or None for training without pooling, step limits and augmentation.
    """
    if clients is None:
        return BatchSchedule(data.rows, active, local, streams), partial(_load_batch, data, None)

    is_centralized_baseline = "pooled data" in clients.run.regime.offers
    pooled_indices = None  # If the data is pooled, these replace `clients.rows`.
    if is_centralized_baseline and active.any():
        data, pooled_indices = _pool_data(clients._unrestricted, active)

    rows = data.rows
    limits = None  # the most optimizer steps that each client may take
    mixes_after_each_batch = clients.step._position.batch > 0
    if mixes_after_each_batch and active.any():  # The schedule then has only the next mini-batch.
        rows = _current_batches(clients, data)
        limits = np.ones(len(active), int)
    elif clients.step.step_limits is not None:  # Stragglers stop early, for example.
        limits = clients.step.step_limits.at(clients.ids)
    schedule = BatchSchedule(rows, active, local, streams, limits=limits)

    augmenter = None
    if local.random_crop or local.random_flip:
        augmenter = Augmenter(
            clients,
            positions=data.rows,
            samples=pooled_indices or clients.rows,
            order=schedule.order,
            load_inputs=partial(load_rows, data.inputs),
        )
    return schedule, partial(_load_batch, data, augmenter)


def _current_batches(clients: Clients, data: CohortData) -> list[np.ndarray]:
    """Return the rows of the one mini-batch that each client takes before the next mixing."""
    # `_batch_orders` caches each client's shuffled order. The cast is needed because only the
    # concrete `Clients` class declares it, and this module cannot import that class.
    orders = cast(Any, clients._unrestricted)._batch_orders
    return [
        rows[current_batch(clients.run, clients.step, client, size=len(rows), orders=orders)]
        for client, rows in zip(clients.ids, data.rows, strict=True)
    ]


def _load_batch(
    data: CohortData, augmenter: Augmenter | None, rows: np.ndarray, counts: Sequence[int]
) -> tuple[Tensor, Tensor]:
    labels = as_targets(load_rows(data.labels, rows))
    if augmenter is None:
        return load_rows(data.inputs, rows), labels
    inputs = augmenter(rows, counts)
    return inputs, augmenter.targets(labels)


def _pool_data(clients: Clients, active: np.ndarray) -> tuple[CohortData, list[np.ndarray]]:
    """Give all clients' samples to the one client that trains in the centralized baseline.

    Return the pooled data and each client's indices into the training set.
    """
    split = clients.dataset.train
    pooled = np.sort(clients.partition.indices)
    indices_by_client = [pooled if trains else pooled[:0] for trains in active]  # all or none
    labels = torch.as_tensor(clients.run.task.targets(split, clients.dataset)[pooled])
    rows = [np.arange(len(indices)) for indices in indices_by_client]
    inputs = OnDemand(split, pooled, clients.model.inputs)  # It preprocesses samples on access.
    return CohortData(inputs, labels, rows), indices_by_client


def load_rows(source: Tensor | OnDemand, rows: np.ndarray) -> Tensor:
    """Return the given rows of the inputs or labels."""
    index = torch.from_numpy(rows).to(source.device, non_blocking=True)
    if isinstance(source, Tensor):
        return source.index_select(0, index)
    return source[index]
