"""Gossip: in each round, clients train locally and then average models with their neighbours.

`Gossip` only plans each round, as a `Step`. The engine executes that plan.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import BeforeValidator, Field

from fedscale.core.lazy import nx
from fedscale.core.part import Fraction, RunSettings, Step, overrides_hook
from fedscale.core.payload import ClientStats
from fedscale.local.epochs import count_steps, epoch_size
from fedscale.regimes.base import ClientsPerRound, SamplingRegime
from fedscale.regimes.graphs import topology
from fedscale.regimes.graphs.directed import require_undirected
from fedscale.regimes.graphs.rounds import gossip_matrix


def _stored_name(mix_after: Any) -> Any:
    """Translate `mix_after="round"` to its synonym "instance", the term that SSD-FL uses."""
    return "instance" if mix_after == "round" else mix_after


class Gossip(SamplingRegime):
    """Decentralized training: clients average with their neighbours by Metropolis weights."""

    key: ClassVar[str] = "gossip"

    participation: Fraction = 1.0
    """Fraction of the clients that participate in each round."""
    clients_per_round: ClientsPerRound = 0
    """Number of clients sampled per round; 0 uses `participation` instead."""
    train_rounds: Annotated[int, Field(ge=0, le=99_999)] = 0
    """Number of initial rounds with local training; later rounds only aggregate. 0 means all."""
    lazy: bool = False
    """Use the lazy mixing matrix (I + W)/2, which has no negative eigenvalues."""
    mix_after: Annotated[Literal["instance", "batch"], BeforeValidator(_stored_name)] = "instance"
    """When clients mix: after a round's local training (`instance`, or `round`), or after every
    mini-batch. A round then lasts for `local.epochs` epochs of the largest client, or at most
    `local.steps` steps; smaller clients start further epochs, and optimizer state is kept."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        For example, "all clients" is included if there is no client sampling, and "lazy mixing" if
        `lazy=True`.
        """
        offers = super().offers
        if self.samples_clients:
            offers = offers - {"all clients"}
        if self.train_rounds > 0:
            offers = offers - {"training in every round"}
        if self.lazy:
            offers = offers | {"lazy mixing"}
        return offers

    @property
    def correction(self) -> str:
        """A label in the run ID if `participation` is below 1.

        It distinguishes these runs, whose graph links the sampled clients, from stored runs whose
        graph links all clients.
        """
        return "graph of those who take part" if self.participation < 1 else ""

    def check(self, run: RunSettings) -> None:
        """Reject directed graphs, invalid client sampling, and outdated classifier statistics.

        A closed-form classifier head computes its feature statistics in round 1, so the model must
        not be trained after that round.
        """
        super().check(run)
        require_undirected(run)
        # `run.head` is the classifier head. It is computed `from_statistics` if it has a closed
        # form, as ridge regression does. `run.trains` is False if the run has no local training.
        if run.head.from_statistics and run.trains and self.train_rounds != 1:
            raise ValueError(
                f"regime.train_rounds={self.train_rounds}: the number of training rounds must be "
                "1, because further training would invalidate the feature statistics that the "
                f"closed-form classifier {run.head.as_setting} computes in round 1; set "
                "regime.train_rounds=1"
            )
        if self.mix_after == "batch" and (conflict := _batch_conflict(run)):
            raise ValueError(f"regime.mix_after=batch: {conflict}, or remove regime.mix_after")

    def _batches_per_round(self, run: RunSettings, largest: int) -> int:
        """Return the mini-batches per round if clients mix after each one, or else 0.

        `largest` is the number of samples of the largest client.
        """
        if self.mix_after != "batch":
            return 0
        return count_steps(run.local, epoch_size(run.local, largest))

    def _releases(self, run: RunSettings, round: int) -> tuple[int, int]:
        """Return how often a client has used its data by `round`, for privacy accounting.

        The first number counts the rounds with training. The second counts the rounds that compute
        feature statistics, which happens only in round 1.
        """
        training_rounds = min(round, self.train_rounds) if self.train_rounds else round
        return training_rounds, 1

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan (a `Step`): the active clients and their mixing matrix."""
        for round in range(start, self.total(run) + 1):
            # `active` is a boolean mask of the clients that are sampled for this round.
            active = self.sample_cohort(run, round).toarray()
            yield Step(
                round=round,
                phase="gossip",
                active=active,
                train=not self.train_rounds or round <= self.train_rounds,
                weights=gossip_matrix(run, active, round, self.lazy),
                # `describe` makes the clients compute their feature statistics.
                describe=run.head.from_statistics and round == 1,
            )


def _batch_conflict(run: RunSettings) -> str:
    """Return why clients cannot mix after every mini-batch, and a remedy; "" if they can."""
    if run.head.from_statistics:
        return f"{run.head.as_setting} needs a single training phase; use head.name=trained"
    # In three cases, the aggregation rule `run.merge` is responsible for training: the run has no
    # local training, the rule is NTK-DFL's, or its `finalize` hook trains a model on the server.
    if not run.trains or run.merge.key == "ntk" or overrides_hook(run.merge, "finalize"):
        return f"{run.merge.as_setting} does its own training; use merge.name=mean"
    return ""


def network(run: RunSettings, active: np.ndarray, round: int) -> nx.Graph:
    """Return a round's communication graph, in which inactive clients have no links."""
    if active.all():
        return run.graph.network(run, round)
    # The links are the non-zero entries of the mixing matrix, apart from its diagonal.
    return topology.EdgeList.of(gossip_matrix(run, active, round)).to_networkx()
