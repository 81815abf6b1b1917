"""Load mini-batches through the random transforms of the dataset and of the setting `augment`.

Every sample gets its own seed from its client's stream. The draws therefore do not depend on which
clients train together, nor on how many batches are loaded at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.part import Clients, RunSettings
from fedscale.data.catalogue import Split
from fedscale.data.custom.masks.mask_pixels import fit_masks
from fedscale.local.augmentation import crop_images, crop_masks, draw_moves, move_generators
from fedscale.local.batching import PlannedBatch
from fedscale.local.image_transform import image_transform
from fedscale.local.poisson import uses_dp_sgd
from fedscale.local.prefetching import Prefetcher, Request
from fedscale.tasks.base import as_targets


def has_random_transforms(run: RunSettings, train: Split) -> bool:
    """Return whether training draws from a transform of the dataset or of the run."""
    return run.augment is not None or train._is_random


def _draw_seeds(generators: Sequence[np.random.Generator], planned: PlannedBatch) -> np.ndarray:
    """Return (2, samples): the seeds of the dataset's transforms, and those of `augment`."""
    # Clients that have finished are missing from the end of `counts`.
    generators_and_counts = zip(generators[planned.first_client :], planned.counts, strict=False)
    draws = [rng.integers(2**63, size=(count, 2)) for rng, count in generators_and_counts]
    return np.concatenate(draws).T


class RandomBatches:
    """Loads the transformed mini-batches of a group of clients for one round."""

    def __init__(
        self,
        clients: Clients,
        labels: Tensor,
        positions: Sequence[np.ndarray],
        samples: Sequence[np.ndarray],
        order: np.ndarray,
        prepare: Callable[[np.ndarray], Tensor] | None = None,
    ) -> None:
        """Take the group's `labels`, the arguments of `Augmenter`, and any other preprocessing."""
        self.prepare = prepare or clients.model.inputs
        self.clients = clients
        self.labels = labels
        self.dataset = clients._unrestricted.dataset
        self.prefetcher: Prefetcher = cast(Any, clients._unrestricted)._prefetcher
        all_positions = np.concatenate([*positions])
        self.indices = np.empty(all_positions.max(initial=0) + 1, np.int64)
        """The index in the training set of each position."""
        self.indices[all_positions] = np.concatenate([*samples])
        run = clients.run
        # Under DP-SGD, one more sample in a batch changes the draws of the others. The guarantee
        # holds only if these are as secret as the batches.
        seed = clients._privacy_seed if uses_dp_sgd(run) else run.seed
        self.generators = [
            seeds.component_stream(
                seed, "<transforms>", clients.step.seed_round, clients.ids[index]
            )
            for index in order.tolist()
        ]
        crops = run.local.random_crop or run.local.random_flip
        self.move_generators = move_generators(clients, order) if crops else []

    def announce(self, batches: Iterable[PlannedBatch]) -> None:
        """Start to read the samples of the next calls ahead, if the worker has several CPUs."""
        train = self.dataset.train
        if not (self.prefetcher.is_enabled and train._is_random):
            return
        generators = deepcopy(self.generators)

        def requests() -> Iterator[Request]:
            for planned in batches:
                indices = self.indices[planned.rows]
                rows = indices if train.rows is None else train.rows[indices]
                dataset_seeds, _ = _draw_seeds(generators, planned)
                yield Request(rows, dataset_seeds)

        self.prefetcher.announce(train.images[0], requests())

    def __call__(self, planned: PlannedBatch) -> tuple[Tensor, Tensor]:
        """Return the inputs and labels of one step."""
        positions = planned.rows
        counts = planned.counts
        first = planned.first_client
        run = self.clients.run
        model = self.clients.model
        labels = self.labels[torch.from_numpy(positions).to(self.labels.device)]
        if not len(positions):  # DP-SGD may draw an empty batch.
            ((_, example),) = self.dataset.train.groups(np.zeros(1, np.int64))
            return model.inputs(example)[:0], as_targets(labels)

        dataset_seeds, augment_seeds = _draw_seeds(self.generators, planned)
        masks = labels.numpy(force=True) if labels.ndim >= 3 else None
        batch, masks = self._draw(self.indices[positions], dataset_seeds, masks)
        moves = None
        if self.move_generators:
            moves = draw_moves(run.local, self.move_generators[first:], counts)

        inputs: Tensor | None = None
        # Each group comes from one source dataset, because these may differ in image size.
        for rows, stored in batch.groups(np.arange(len(batch))):
            images = stored
            if run.augment is not None:
                has_masks = masks is not None
                transform = image_transform(run.augment, images.shape[1:], images.dtype, has_masks)
                # Data with masks has a single source, so its group is the whole batch.
                images, masks = transform(images, masks, augment_seeds[rows])
            if moves:
                shifts, flips = moves
                images = crop_images(images, shifts[rows], flips[rows])
            preprocessed = self.prepare(images)
            if inputs is None:
                inputs = preprocessed.new_empty((len(positions), *preprocessed.shape[1:]))
            inputs[torch.from_numpy(rows)] = preprocessed
        assert inputs is not None
        if masks is not None:
            labels = torch.from_numpy(masks).to(labels.device)
            labels = crop_masks(labels, *moves) if moves else labels
        return inputs, as_targets(labels)

    def _draw(
        self, indices: np.ndarray, sample_seeds: np.ndarray, masks: np.ndarray | None
    ) -> tuple[Split, np.ndarray | None]:
        """Return the samples as the dataset's own transforms draw them, and their `masks`."""
        batch: Split = self.dataset.train.at(indices)
        if not batch._is_random:
            return batch, masks
        lazy: Any = batch.images[0]
        assert batch.rows is not None
        drawn = self.prefetcher.draw(lazy, batch.rows, sample_seeds)
        batch = batch._holding(drawn.samples)
        if masks is None:
            return batch, None
        assert drawn.masks is not None
        batch = replace(batch, targets=fit_masks(drawn.masks, *masks.shape[1:]))
        return batch, self.clients.run.task.targets(batch, self.dataset)
