"""Count the samples and gradients of a run from its configuration, without loading data."""

from __future__ import annotations

from fedscale.config import RunConfig
from fedscale.core.part import overrides_hook
from fedscale.data.component import source_domains
from fedscale.local.base import training_rounds
from fedscale.regimes.base import cohort_size


def split_size(run: RunConfig, train: bool) -> int:
    """Return the number of samples in the training or the test split of a run's dataset."""
    limit = run.data.train_size if train else run.data.test_size
    # A dataset may combine several sources, or domains, and the limit applies to each of them.
    return sum(domain.size(train=train, asked=limit) for domain in source_domains(run.data))


def training_size(run: RunConfig) -> float:
    """Return the number of samples that the clients hold together."""
    data = run.data
    size = split_size(run, train=True)
    splits = data.client_splits
    # The public set is taken out first, and then the local test and validation fractions.
    return (size - splits.public_size) * (1 - splits.local_test) * (1 - data.validation)


def gradient_count(run: RunConfig) -> int:
    """Return the expected number of per-sample gradients that a run computes over all rounds."""
    local = run.local  # the settings of local training, or None if the method does not train
    if local is None:
        return 0
    samples_per_round = local.epochs * training_size(run)  # with full participation
    if local.steps:  # This setting limits each client's mini-batches per round.
        sample_limit = local.steps * local.batch_size * run.data.clients
        samples_per_round = min(samples_per_round, sample_limit)
    rounds = training_rounds(run)
    # In a protocol such as SSD-FL, `rounds` counts cycles, each of which trains for `tau_a` rounds.
    if run.regime.cycles:
        rounds *= getattr(run.regime, "tau_a", 1)
    # An optimizer with a `perturb` hook, such as SAM, computes two gradients per step.
    passes = 2 if overrides_hook(run.optimizer, "perturb") else 1
    # Only `cohort_size(run)` of the clients train in each round.
    return round(rounds * samples_per_round * cohort_size(run) / run.data.clients) * passes
