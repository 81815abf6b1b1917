"""The backdoor attack: `attack.name=backdoor`.

Before training, the engine calls `_check_samples` and `_change_samples` to poison the training set.
During evaluation, it calls `_targeted_samples` to measure the attack's success.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core import seeds
from fedscale.core.part import Count, Fraction, Positive, RunSettings
from fedscale.tasks.measures import ATTACK_SUCCESS_RATE
from fedscale.updates import trigger
from fedscale.updates.attacks import Attack

if TYPE_CHECKING:
    import torch

    from fedscale.data.catalogue import Dataset, Split
    from fedscale.data.partition.partitioning import Partition


class Backdoor(Attack):
    """Faulty clients teach the model to assign images with a trigger to a target class.

    They poison their training data as in BadNets (Gu et al. 2017, arXiv:1708.06733), and can scale
    their updates for model replacement (Bagdasaryan et al. 2020, arXiv:1807.00459).
    """

    key: ClassVar[str] = "backdoor"
    needs: ClassVar[Set[str]] = {"classes"}  # The run must have a classification task.
    columns: ClassVar[tuple[str, ...]] = (ATTACK_SUCCESS_RATE,)  # It is added to the results.
    # A warning recommends these values of `scale` for testing a robust aggregation rule.
    scales: ClassVar[tuple[float, ...]] = (1, 3, 10)
    _poisons_samples: ClassVar[bool] = True

    target_class: Annotated[int, Field(ge=0)] = 0
    """Index of the class that images with the trigger should be assigned to."""
    poisoned_fraction: Fraction = 0.5
    """Share of a faulty client's training samples that get the trigger and the target class."""
    trigger_size: Count = 4
    """Side of the trigger in pixels. It is a checkerboard in the bottom right corner."""
    scale: Positive = 1.0
    """Factor on a faulty client's update. The inverse of its aggregation weight replaces the global
    model."""

    def corrupt(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return the faulty client's model update, multiplied by `scale`."""
        return self.scale * update

    @property
    def changes_updates(self) -> bool:
        """Whether the attack falsifies model updates, and not only the training data."""
        # A subclass can also falsify updates by overriding `corrupt`, or by overriding `craft`, the
        # hook that sees the honest clients' updates. `omniscient` is True in the second case.
        return self.scale != 1 or self.omniscient or type(self).corrupt is not Backdoor.corrupt

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason}; `attack.on` only selects the parameters that are scaled."""
        # If no update is scaled, the inherited setting `attack.on` has no effect on the run.
        return {} if self.changes_updates else {"on": "attack.scale=1 changes only the data"}

    def _warnings(self, run: RunSettings, dataset: object) -> list[str]:
        if not run.trains:  # The base class warns about `scale`, but there is no update to scale.
            return []
        return super()._warnings(run, dataset)

    def _check_samples(self, run: RunSettings, dataset: Dataset, partition: Partition) -> None:
        """Raise a ValueError if the attack cannot poison this dataset and partition."""
        # `side` is the smallest height or width of the images, or 0 if the samples are not images.
        side = min(map(trigger.shortest_side, (dataset.train, dataset.test)))
        # Only regression, multi-label and segmentation data have `targets`.
        is_image_classification = side > 0 and dataset.train.targets is None
        # A row is a sample's index in the training set, and `partition.indices` concatenates the
        # rows of all clients. Indexing with the mask `faulty` keeps only the faulty clients.
        owners_per_row = np.bincount(partition.indices)
        faulty_rows = partition[self.faulty(run)].indices
        shares_faulty_rows = (owners_per_row[faulty_rows] > 1).any()

        if not is_image_classification:
            raise ValueError(
                f"{self.as_setting}: the trigger needs images with one class each, which "
                f"{dataset.name} does not have; use attack.name=label_flip, or other data"
            )
        if self.trigger_size >= side:
            raise ValueError(
                f"{self.as_setting}: attack.trigger_size={self.trigger_size} is too large for "
                f"images with a side of {side} pixels; use a smaller trigger"
            )
        if self.target_class >= dataset.num_classes:
            raise ValueError(
                f"{self.as_setting}: attack.target_class={self.target_class} does not exist; use a "
                f"class from 0 to {dataset.num_classes - 1}"
            )
        if shares_faulty_rows:
            raise ValueError(
                f"{self.as_setting}: {run.data.as_setting} gives a faulty client's samples to "
                "other clients too, which would poison those; assign each sample to at most one "
                "client"
            )

    def _change_samples(self, run: RunSettings, dataset: Dataset, partition: Partition) -> Dataset:
        """Return the dataset with a random share of each faulty client's samples poisoned."""
        poisoned = []
        for client in np.flatnonzero(self.faulty(run)).tolist():
            rows = partition[client]
            # Each client has its own random stream. The 0 is the round: poisoning precedes round 1.
            rng = seeds.component_stream(run.seed, "<poisoned samples>", 0, client)
            count = max(1, int(self.poisoned_fraction * len(rows) + 0.5))
            poisoned.append(rng.permutation(rows)[:count])
        if not poisoned:
            return dataset
        train = self._triggered(dataset, dataset.train, np.concatenate(poisoned))
        return replace(dataset, train=train)

    def _targeted_samples(self, dataset: Dataset, split: Split) -> tuple[Split, np.ndarray]:
        """Return `split` with all samples outside the target class poisoned, and their mask.

        They get the target class as their label, so the accuracy on them is the success rate.
        """
        others = split.labels != self.target_class
        return self._triggered(dataset, split, np.flatnonzero(others)), others

    def _triggered(self, dataset: Dataset, split: Split, rows: np.ndarray) -> Split:
        """Return `split` with the trigger and the target class in the given `rows`."""
        # The pattern's black and white come from the extreme values of the training set. Poisoning
        # does not change these, so training and evaluation get the same pattern.
        pattern = trigger.checkerboard(self.trigger_size, dataset.train)
        return trigger.with_trigger(split, rows, pattern, self.target_class)
