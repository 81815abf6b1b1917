"""Read the settings of PyTorch's random samplers, so that clients can draw as they do."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.data.custom.table import BadDataError
from fedscale.data.sampling import Sampling

_MAX_DRAWS, _MAX_DRAWS_PER_SAMPLE = 2_000_000, 100
"""An epoch that exceeds both limits is meant to be endless."""


@dataclass(frozen=True)
class RandomDraws:
    """A sampler that draws `num_samples` dataset indices per epoch, in proportion to `weights`."""

    weights: np.ndarray
    num_samples: int
    replacement: bool

    @property
    def indices(self) -> list[int]:
        """The dataset indices that the sampler can draw."""
        return [*np.flatnonzero(self.weights).tolist()]

    def sampling(self, indices: list[Any] | None) -> Sampling:
        """Return the sampling of the samples that were read from these dataset indices."""
        if indices is None:
            raise BadDataError(
                "the DataLoader's collate_fn drops or adds samples, so its sampler's weights "
                "cannot be matched with them; filter the dataset with a Subset instead"
            )
        rate = self.num_samples / np.count_nonzero(self.weights)
        return Sampling.of(self.weights[indices], rate, self.replacement)


def index_sampler(loader: Any) -> Any:
    """Return a loader's sampler or batch sampler, without any `BatchSampler` around it."""
    from torch.utils.data import BatchSampler

    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(loader, "sampler", None) if batch_sampler is None else batch_sampler
    return sampler.sampler if _iterates_as(sampler, BatchSampler) else sampler  # type: ignore[union-attr]


def random_draws(loader: Any) -> RandomDraws | None:
    """Describe a loader's `WeightedRandomSampler`, or a `RandomSampler` that does not just shuffle.

    The result is None for any other sampler.
    """
    from torch.utils.data import RandomSampler, WeightedRandomSampler

    sampler = index_sampler(loader)
    if _iterates_as(sampler, WeightedRandomSampler):
        weights = sampler.weights.double().numpy(force=True)
        _check_weights(weights, sampler, len(loader.dataset))
    elif _iterates_as(sampler, RandomSampler):
        weights = np.ones(len(sampler.data_source))
        if not sampler.replacement and sampler.num_samples == len(weights):
            return None
    else:
        return None
    if sampler.num_samples > max(_MAX_DRAWS, _MAX_DRAWS_PER_SAMPLE * len(weights)):
        raise BadDataError(
            f"the DataLoader's sampler draws {sampler.num_samples:,} samples per epoch, which is "
            "too many to plan; set num_samples to the number that all clients draw in one epoch"
        )
    return RandomDraws(weights, sampler.num_samples, sampler.replacement)


def _iterates_as(sampler: Any, kind: Any) -> bool:
    return getattr(type(sampler), "__iter__", None) is kind.__iter__


def _check_weights(weights: np.ndarray, sampler: Any, dataset_size: int) -> None:
    if not (np.isfinite(weights.sum()) and (weights >= 0).all() and weights.any()):
        raise BadDataError(
            "the WeightedRandomSampler's weights are negative, not finite or all zero; give every "
            "sample a finite weight of at least 0"
        )
    if len(weights) != dataset_size:
        raise BadDataError(
            f"the WeightedRandomSampler has {len(weights):,} weights for {dataset_size:,} samples; "
            "give it one per sample, as in class_weights[labels], with 0 to leave a sample out"
        )
    if not sampler.replacement and sampler.num_samples > np.count_nonzero(weights):
        raise BadDataError(
            f"the WeightedRandomSampler draws {sampler.num_samples:,} of "
            f"{np.count_nonzero(weights):,} samples without replacement; set replacement=True"
        )
