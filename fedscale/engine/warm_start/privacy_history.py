"""Carry differential privacy through a chain of warm starts.

A run's checkpoints and model files list the trainings that its weights have gone through. A private
run that starts from these weights needs the list for two things:

- If any of the trainings was private, it draws other noise, batches and cohorts than its seed would
  give. Noise that is added twice can be cancelled, and independent draws are what the accountant
  assumes. A run that uses the privacy key has noise of its own anyway.
- Under DP-SGD, its ε includes the earlier DP-SGD runs, unless their samples are known to differ.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from fedscale.config import RunConfig
from fedscale.data.catalogue import CATALOGUE
from fedscale.engine.warm_start.inherited_weights import for_seed
from fedscale.local.poisson import uses_dp_sgd
from fedscale.models.saved_weights import SavedWeights
from fedscale.updates.gaussian_steps import GaussianSteps

ENTRY = "trainings"
"""The entry of a run's input format that lists the trainings of its weights, oldest first."""
_SUBSET_OF = {"fashion": "fmnist"}
"""Maps a built-in dataset to the one from which its samples are taken."""


class Training(NamedTuple):
    """One run in a chain of warm starts.

    Attributes:
        datasets: the built-in source datasets of its samples; empty for any other data.
        may_be_private: whether it may have drawn privacy noise.
        noisy_steps: the DP-SGD steps of its clients, or nothing if these are unknown.
    """

    datasets: tuple[str, ...]
    may_be_private: bool
    noisy_steps: tuple[GaussianSteps, ...] = ()

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> Training:
        """Return what a run's settings say about its training."""
        is_custom = settings.get("data.sha256") or settings.get("data.code")
        datasets = () if is_custom else built_in_sources(settings["data.name"])
        return cls(datasets, may_be_private="privacy.name" in settings)

    def may_share_samples(self, other: Training) -> bool:
        """Return False only for different built-in datasets, as any file may be a copy."""
        are_built_in = self.datasets and other.datasets
        return not (are_built_in and set(self.datasets).isdisjoint(other.datasets))


_UNKNOWN_TRAINING = Training(datasets=(), may_be_private=True)


class PrivacyHistory:
    """The trainings before a run, and what they mean for its privacy.

    Attributes:
        fresh_seed: replaces the run's seed in all draws on which the guarantee rests; None if no
            earlier training was private.
        composed: the noisy steps of each earlier run that this run's ε includes.
        has_uncovered_training: whether ε leaves out a training that may have the same samples.
    """

    def __init__(self, run: RunConfig, saved_weights: Sequence[SavedWeights]) -> None:
        self.earlier = _trainings(for_seed(saved_weights, run.seed)) if saved_weights else []
        self.fresh_seed: int | None = None
        self.composed: tuple[tuple[GaussianSteps, ...], ...] = ()
        self.has_uncovered_training = False
        if not (run.privacy and run.warm_start):
            return
        if any(training.may_be_private for training in self.earlier):
            key = f"{run.seed} {len(self.earlier)} {run.warm_start.sha256}"
            self.fresh_seed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:16], "big")
        own = Training.of(run.flat())
        overlapping = [training for training in self.earlier if training.may_share_samples(own)]
        # Client-level budgets are not composed, because the runs may divide the data differently.
        if uses_dp_sgd(run):
            self.composed = tuple(filter(None, (training.noisy_steps for training in overlapping)))
        self.has_uncovered_training = len(self.composed) < len(overlapping)


def built_in_sources(name: str) -> tuple[str, ...]:
    """Return the source datasets (domains) of a built-in dataset, or () for another name."""
    return tuple(_SUBSET_OF.get(domain.name, domain.name) for domain in CATALOGUE.get(name, ()))


def to_entry(trainings: list[Training]) -> object:
    """Return the value of `ENTRY` for a list of trainings."""
    return TypeAdapter(list[Training]).dump_python(trainings, mode="json")


def _trainings(saved: SavedWeights) -> list[Training]:
    """Return the trainings of a saved run's weights, ending with that run's own."""
    if ENTRY in saved.input_format:
        with suppress(ValidationError):
            return TypeAdapter(list[Training]).validate_python(saved.input_format[ENTRY])
    own = Training.of(saved.settings)
    return [_UNKNOWN_TRAINING, own] if "warm_start.sha256" in saved.settings else [own]
