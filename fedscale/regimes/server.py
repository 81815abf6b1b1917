"""A server: clients train, one server averages or learns from what they sent."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Any, ClassVar, Literal

import numpy as np

from fedscale.heads.sums import STATS
from fedscale.part import Fraction, RunSettings, Step
from fedscale.payload import Facts
from fedscale.regimes.base import ClientsPerRound, SamplingRegime
from fedscale.steps.mixing import Mixing, SparseVector


class Server(SamplingRegime):
    """Sampled clients train and send; everybody receives their average (McMahan et al. 2017).

    All rows of W are equal, so every client holds the server's model, sampled or not. Each sampled
    client sends one message per round; what the server sends back is not counted.
    """

    key: ClassVar[str] = "server"
    server: ClassVar[bool] = True

    participation: Fraction = 1.0
    """Share of the clients that the server samples per round."""
    clients_per_round: ClientsPerRound = 0
    """Number of clients sampled per round; 0 uses `participation` instead."""
    average: Literal["samples", "uniform", "none"] = "samples"
    """Weights n_v / Σ n, equal ones, or no exchange: every client stays alone."""
    restat: bool = False
    """One more round without training, in which the head's statistics are computed again under
    the averaged prompts."""

    @property
    def offers(self) -> Set[str]:
        """What holds under these settings."""
        lacks = {"all clients": self.samples_clients, "equal weights": self.average != "uniform"}
        return super().offers - {word for word, is_lacking in lacks.items() if is_lacking}

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Clients talk to the server alone."""
        return ("graph",)

    def check(self, run: RunSettings) -> None:
        """Refuse settings that mean nothing."""
        super().check(run)
        if self.restat and not run.head.from_statistics:
            raise ValueError(
                "regime.restat=True: needs a head from statistics (ridge, fedcgs, fedpft)"
            )
        if run.head.from_statistics and self.average == "samples":
            raise ValueError(
                "regime.average=samples: statistics count every sample already; must be uniform "
                f"when {run.head.as_setting}"
            )
        if self.samples_clients and (self.average == "none" or run.head.from_statistics):
            reason = "regime.average=none" if self.average == "none" else "a head from statistics"
            setting = f"regime.participation={self.participation:g}: must be 1"
            if self.clients_per_round:
                setting = f"regime.clients_per_round={self.clients_per_round}: must be 0"
            raise ValueError(f"{setting} with {reason}")

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Send statistics once: the server has them."""
        return () if step.describe else (STATS,)

    def total(self, run: RunSettings) -> int:
        """Return the rounds, and the one that `restat` adds."""
        return run.rounds + self.restat

    def steps(self, run: RunSettings, facts: Facts, start: int) -> Iterator[Step]:
        """Yield the rounds."""
        clients, total = run.data.clients, self.total(run)
        for round in range(start, total + 1):
            again = round > run.rounds
            measured = round >= run.rounds or round % run.eval_every == 0
            active = self.sample_cohort(run, round)
            samples = facts["samples"][active.ids]
            idle = not samples.any()  # No sampled client has data.
            if self.average == "none":
                weights, senders = Mixing.identity(clients), active.ids[:0]
            else:
                share = samples if self.average == "samples" and not idle else np.ones(len(samples))
                row = SparseVector(clients, active.ids[share > 0], share[share > 0] / share.sum())
                weights, senders = Mixing(row=row), active.ids
            yield Step(
                round=round,
                phase="restat" if again else "server",
                active=active,
                train=not again and not idle,
                weights=weights,
                describe=run.head.from_statistics and measured,
                messages=SparseVector(clients, senders, np.ones(len(senders), np.int64)),
            )
