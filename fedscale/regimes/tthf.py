"""TT-HF (Lin et al. 2021, arXiv:2103.10481): gossip within clusters, and a server across them.

The base class `SSDFL` forms the clusters and plans cycles of `tau_a` training instances (steps with
local training) and `tau_r` gossip steps. This class edits those plans (`Step` objects).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar

import numpy as np

from fedscale.core.containers.mappings import without
from fedscale.core.part import Count, RunSettings, Step
from fedscale.core.payload import ClientStats
from fedscale.core.steps.mixing import Mixing
from fedscale.regimes.ssdfl.cycles import SSDFL


class TTHF(SSDFL):
    """SSD-FL with server aggregation instead of gossip between clusters.

    For `tau_a` steps, devices train and gossip within their cluster. The server then samples one
    model per cluster and broadcasts their mean, weighted by cluster size.

    The paper assumes given clusters and adapts the number of consensus steps to the disagreement.
    This implementation uses SSD-FL's clusters and one consensus step. Each sampled device sends one
    message; as in `Server`, the broadcast is not counted in `bytes_sent`.
    """

    key: ClassVar[str] = "tthf"

    mix_every: Count = 1
    """Interval of gossip within clusters, in training instances, or in mini-batches with
    `mix_after=batch`. An interval longer than a cycle disables it."""

    def check(self, run: RunSettings) -> None:
        """Require one server aggregation per training phase (`tau_r=1`) and `diagnostics=False`.

        The diagnostics evaluate SSD-FL's convergence bounds, which do not hold with a server.
        """
        super().check(run)
        if run.diagnostics:
            raise ValueError(
                "diagnostics=True: the diagnostics evaluate convergence bounds for serverless "
                "training, but regime.name=tthf uses a server; set diagnostics=False"
            )
        if self.tau_r != 1:
            raise ValueError(
                f"regime.tau_r={self.tau_r}: regime.name=tthf has exactly one global aggregation "
                "step after each training phase; set regime.tau_r=1"
            )

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for `tau_a`, the training steps between server aggregations."""
        return without(super().search_space(run), "tau_r")

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan: training with gossip inside clusters, or server aggregation."""
        cluster = client_stats["cluster"]  # each client's cluster index
        identity = Mixing.identity(run.data.clients)
        for step in super().steps(run, client_stats, start):
            if step.train:
                # The step's position in its cycle, from 1. A cycle ends with one server step.
                instance = (step.round - 1) % (self._training_steps(run) + 1) + 1
                gossips = instance % self.mix_every == 0
                # SSD-FL's own weights, `step.mixing`, connect the clients within each cluster.
                weights = step.mixing if gossips else identity
                # "adapt" trains first and then mixes the trained models.
                yield step.replace(order="adapt", weights=weights)
                continue
            # SSD-FL's gossip between clusters becomes a server step with one client per cluster.
            rng = run.rng(self, step.round)
            server_weights = np.zeros(run.data.clients)
            for index in np.unique(cluster):
                members = np.flatnonzero(cluster == index)
                server_weights[rng.choice(members)] = len(members) / len(cluster)
            weights = Mixing.of(server_weights)  # A vector gives all clients the same average.
            # Only the sampled clients send a message.
            yield step.replace(phase="server", weights=weights, messages=(server_weights > 0) * 1)
