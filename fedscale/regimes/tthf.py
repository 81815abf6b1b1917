"""TT-HF (Lin et al. 2021, arXiv:2103.10481): clusters that mix by gossip, and a server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar

import numpy as np

from fedscale.part import Count, RunSettings, Step
from fedscale.payload import Facts
from fedscale.regimes.ssdfl.cycles import SSDFL
from fedscale.steps.mixing import Mixing


class TTHF(SSDFL):
    """SSD-FL with a server in place of the mixing across clusters.

    For τ_a instances devices train, then mix inside their cluster: θ ← Ã (θ − η g̃). After them the
    server samples one device n_s of each cluster s, and everybody receives Σ_s (N_s / N) θ_{n_s}.

    The paper takes its clusters as given, and adapts the number of mixings to how far devices are
    apart. Here the clusters are those of SSD-FL, and they mix once. The sampled devices send one
    message each; what the server sends back is not counted, as in `Server`.
    """

    key: ClassVar[str] = "tthf"

    mix_every: Count = 1
    """Instances from one mixing inside the clusters to the next; above τ_a: they never mix."""

    def check(self, run: RunSettings) -> None:
        """Refuse several averages of the server in a row, and bounds on another mixing."""
        super().check(run)
        if run.diagnostics:
            raise ValueError(
                "diagnostics=True: SSD-FL's bounds do not hold with a server; must be False when "
                "regime.name=tthf"
            )
        if self.tau_r != 1:
            raise ValueError(
                f"regime.tau_r={self.tau_r}: must be 1 when regime.name=tthf (the server averages "
                "once per cycle)"
            )

    def steps(self, run: RunSettings, facts: Facts, start: int) -> Iterator[Step]:
        """Yield SSD-FL's steps, those across clusters with the server's weights."""
        cluster, alone = facts["cluster"], Mixing.identity(run.data.clients)
        for step in super().steps(run, facts, start):
            if step.train:
                instance = (step.round - 1) % (self.tau_a + 1) + 1
                weights = alone if instance % self.mix_every else step.mixing
                yield step.replace(order="adapt", weights=weights)
                continue
            rng, share = run.rng(self, step.round), np.zeros(run.data.clients)
            for number in np.unique(cluster):
                members = np.flatnonzero(cluster == number)
                share[rng.choice(members)] = len(members) / len(cluster)
            weights = Mixing.of(share)
            yield step.replace(phase="server", weights=weights, messages=(share > 0) * 1)
