"""The client-server protocol, in which a server samples clients and aggregates their updates.

`Server` plans each round as a `Step`, which the engine executes. The clients that are sampled for a
round are its cohort.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Any, ClassVar, Literal

import numpy as np

from fedscale.core.part import Fraction, RunSettings, Step
from fedscale.core.payload import ClientStats
from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.heads.sums import STATS
from fedscale.local.poisson import hides_sample_counts
from fedscale.regimes.base import ClientsPerRound, SamplingRegime


class Server(SamplingRegime):
    """A server broadcasts the average of the sampled clients' models (McMahan et al. 2017).

    Every client holds the global model, whether it was sampled or not. Each sampled client sends
    one message per round; the broadcast is not counted in `bytes_sent`.
    """

    key: ClassVar[str] = "server"
    server: ClassVar[bool] = True

    participation: Fraction = 1.0
    """Fraction of the clients that the server samples per round."""
    clients_per_round: ClientsPerRound = 0
    """Number of clients sampled per round; 0 uses `participation` instead."""
    average: Literal["samples", "uniform", "none"] = "samples"
    """Aggregation weights: by sample count, uniform, or `none` for local training only."""
    restat: bool = False
    """Add a round without training that recomputes the head's statistics with the averaged
    prompts."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        For example, "all clients" is included if there is no client sampling, and "equal weights"
        if the server averages uniformly.
        """
        withdrawn: set[str] = set()
        if self.samples_clients:
            withdrawn.add("all clients")
        if self.average != "uniform":
            withdrawn.add("equal weights")
        return super().offers - withdrawn

    def _shares_one_model(self) -> bool:
        """Return whether all clients adopt one global model after each round."""
        # The class attribute `server` is True unless a subclass changes it.
        return self.server and self.average != "none"

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the components that this protocol does not use: the peer-to-peer graph."""
        return ("graph",)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings that have no effect in this run, each with a reason.

        They include `average=samples` if client-level privacy or a robust rule uses equal weights.
        """
        ignored = super().ignored_settings(run)
        has_equal_weights = hides_sample_counts(run) or "robust aggregation" in run.merge.offers
        if self.average == "samples" and has_equal_weights:
            ignored["average"] = "privacy and robust aggregation weight all clients equally"
        return ignored

    def check(self, run: RunSettings) -> None:
        """Reject client sampling and aggregation weights that the rest of the run cannot support.

        For example, a closed-form classifier head needs all clients and uniform weights.
        """
        super().check(run)
        # A classifier head with `from_statistics` is not trained by gradient descent. It is
        # computed in closed form from the clients' feature statistics, as in ridge regression.
        if self.restat and not run.head.from_statistics:
            raise ValueError(
                "regime.restat=True: this setting recomputes the feature statistics of a "
                "closed-form classifier head, but the run has no such head; set head.name to "
                "ridge, fedcgs or fedpft, or remove regime.restat"
            )
        if run.head.from_statistics and self.average == "samples":
            raise ValueError(
                f"regime.average=samples: the closed-form classifier {run.head.as_setting} already "
                "weights clients by their sample counts, so those weights would apply twice; set "
                "regime.average=uniform"
            )
        local_only = self.average == "none"
        needs_every_client = local_only or run.head.from_statistics
        if self.samples_clients and needs_every_client:
            conflicting_setting = "regime.average=none" if local_only else run.head.as_setting
            if self.clients_per_round:
                sampling_setting = f"regime.clients_per_round={self.clients_per_round}"
            else:
                sampling_setting = f"regime.participation={self.participation:g}"
            raise ValueError(
                f"{sampling_setting}: client sampling cannot be combined with "
                f"{conflicting_setting}, which needs every client in every round; set "
                "regime.participation=1 and regime.clients_per_round=0"
            )

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not upload in this round.

        The feature statistics of a closed-form classifier head are uploaded only in rounds that
        recompute them.
        """
        # Clients compute the statistics if `step.describe` is set. Their names start with `STATS`.
        return () if step.describe else (STATS,)

    def total(self, run: RunSettings) -> int:
        """Return the number of communication rounds in the run.

        `restat=True` adds a final round that recomputes the classifier head's feature statistics.
        """
        return run.rounds + self.restat

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan (a `Step`): the sampled clients and aggregation weights."""
        # Under central differential privacy, the privacy component draws the cohort, because its
        # accounting assumes Poisson sampling.
        sampler = run.privacy if run.privacy and _has_central_privacy(run) else self
        for round in range(start, self.total(run) + 1):
            yield self._cohort_step(run, client_stats, round, sampler.sample_cohort(run, round))

    def _releases(self, run: RunSettings, round: int) -> tuple[int, int]:
        """Return how many rounds up to `round` train, and how many send feature statistics.

        Privacy accounting needs these counts. Statistics are sent in every evaluated round. With
        `rounds=10` and `eval_every=4`, these are rounds 4 and 8 (the periodic evaluations), round
        10, and round 11 if `restat` adds it (the final evaluations).
        """
        training_rounds = min(round, run.rounds)
        periodic_evaluations = min(round, run.rounds - 1) // run.eval_every
        final_evaluations = max(0, round - run.rounds + 1)
        return training_rounds, periodic_evaluations + final_evaluations

    def _accepts_cohorts(self) -> bool:
        """Return whether the time simulation or private sampling may choose each round's clients.

        A cohort that is chosen in this way goes directly to `_cohort_step`. That would bypass a
        subclass's own `steps`, so the answer is False for such a subclass.
        """
        return type(self).steps is Server.steps and self.average != "none"

    def _cohort_step(
        self, run: RunSettings, client_stats: ClientStats, round: int, active: SparseVector
    ) -> Step:
        """Return a round's participants and aggregation weights, given the sampled clients."""
        num_clients = run.data.clients
        cohort_ids = active.ids
        is_extra_round = round > run.rounds  # The setting `restat` adds this round.
        is_evaluated = round >= run.rounds or round % run.eval_every == 0
        if hides_sample_counts(run):
            sample_counts = np.ones(len(cohort_ids))
        else:
            sample_counts = client_stats["samples"][cohort_ids]
        # Training is skipped if no sampled client has data. Central differential privacy never
        # skips it, because the server must add its noise even if the cohort is empty.
        skips_training = not _has_central_privacy(run) and not sample_counts.any()
        if self.average == "none":  # Every client keeps its own model, and none sends anything.
            weights = Mixing.identity(num_clients)
            sender_ids = cohort_ids[:0]
        else:
            # If training is skipped, all sample counts are 0 and cannot serve as weights.
            is_weighted_by_size = self.average == "samples" and not skips_training
            shares = sample_counts if is_weighted_by_size else np.ones(len(sample_counts))
            weights = _broadcast_average(num_clients, cohort_ids, shares)
            sender_ids = cohort_ids
        return Step(
            round=round,
            phase="restat" if is_extra_round else "server",
            active=active,
            train=not is_extra_round and not skips_training,
            weights=weights,
            describe=run.head.from_statistics and is_evaluated,
            # Each sender sends one message.
            messages=SparseVector(num_clients, sender_ids, np.ones(len(sender_ids), np.int64)),
        )


def _broadcast_average(num_clients: int, cohort_ids: np.ndarray, shares: np.ndarray) -> Mixing:
    """Return the mixing matrix that gives all clients the cohort's `shares`-weighted average."""
    has_share = shares > 0
    # This vector has one weight per client, which is 0 except at the given IDs.
    row = SparseVector(num_clients, cohort_ids[has_share], shares[has_share] / shares.sum())
    return Mixing(row=row)  # Every row of the mixing matrix is this one.


def _has_central_privacy(run: RunSettings) -> bool:
    """Return whether the run uses differential privacy in which the server adds the noise."""
    return run.privacy is not None and run.privacy.is_central(run)
