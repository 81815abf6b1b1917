"""Gossip: in every round the participating clients train, then mix with their neighbours."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.graphs import topology
from fedscale.graphs.rounds import gossip_matrix
from fedscale.lazy import nx
from fedscale.part import Fraction, RunSettings, Step
from fedscale.payload import Facts
from fedscale.regimes.base import ClientsPerRound, SamplingRegime


class Gossip(SamplingRegime):
    """Metropolis weights on the round's graph, which the clients that take part have among them."""

    key: ClassVar[str] = "gossip"

    participation: Fraction = 1.0
    """Share of the clients that take part in a round."""
    clients_per_round: ClientsPerRound = 0
    """Number of clients sampled per round; 0 uses `participation` instead."""
    train_rounds: Annotated[int, Field(ge=0, le=99_999)] = 0
    """Rounds in which clients train before they only mix; 0 = all."""
    lazy: bool = False
    """Mix with (I + W)/2, whose eigenvalues are never negative."""

    @property
    def offers(self) -> Set[str]:
        """What holds under these settings."""
        lacks = {
            "all clients": self.samples_clients,
            "training in every round": self.train_rounds > 0,
        }
        found = super().offers - {word for word, is_lacking in lacks.items() if is_lacking}
        return found | {"lazy mixing"} if self.lazy else found

    @property
    def correction(self) -> str:
        """Once, links to clients that sat a round out were missing."""
        return "graph of those who take part" if self.participation < 1 else ""

    def check(self, run: RunSettings) -> None:
        """Refuse statistics that would be taken in a round after which training goes on."""
        super().check(run)
        if run.head.from_statistics and run.trains and self.train_rounds != 1:
            raise ValueError(
                f"regime.train_rounds={self.train_rounds}: must be 1 when "
                f"{run.head.as_setting} and regime.name=gossip (statistics are taken once, "
                "after training)"
            )

    def steps(self, run: RunSettings, facts: Facts, start: int) -> Iterator[Step]:
        """Yield the rounds."""
        for round in range(start, self.total(run) + 1):
            active = self.sample_cohort(run, round).toarray()
            yield Step(
                round=round,
                phase="gossip",
                active=active,
                train=not self.train_rounds or round <= self.train_rounds,
                weights=gossip_matrix(run, active, round, self.lazy),
                describe=run.head.from_statistics and round == 1,
            )


def network(run: RunSettings, active: np.ndarray, round: int) -> nx.Graph:
    """Return the graph of a round; those who sit it out, not `active`, have no links."""
    graph = run.graph
    if active.all():
        return graph.network(run, round)
    members = np.flatnonzero(active).tolist()
    few = graph.among(len(members)) if graph.resample else None
    if few is None:
        return topology.induced(graph.network(run, round), active)
    data = run.data.model_copy(update={"clients": len(members)})
    drawn = few.network(run.model_copy(update={"data": data}), round)
    return topology.graph_of(len(active), ((members[u], members[v]) for u, v in drawn.edges))
