"""The base of regimes: who trains, sends and receives, and when."""

from __future__ import annotations

from collections.abc import Iterator, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.part import Clients, Part, RunSettings, Step
from fedscale.payload import Facts, Payload
from fedscale.steps.mixing import SparseVector


@dataclass(frozen=True)
class Groups:
    """Clusters of clients that a regime formed before round 1.

    Attributes:
        members: the clients of each cluster.
        rows: of the table `clusters`, without `run_id`; the chosen partition among them.
        warnings: what a reader of the result must know, one line each.
    """

    members: list[list[int]]
    rows: list[dict[str, Any]]
    warnings: tuple[str, ...] = ()

    def places(self, clients: int) -> np.ndarray:
        """Return the number of every client's cluster, (M,).

        Raises:
            ValueError: not every client is in one cluster.
        """
        numbers = np.full(clients, -1)
        for number, members in enumerate(self.members):
            numbers[list(members)] = number
        if (numbers < 0).any() or sum(map(len, self.members)) != clients:
            raise ValueError(f"clusters={self.members!r:.80}: each of {clients} clients once")
        return numbers


class Regime(Part):
    """A stream of steps."""

    slot: ClassVar[str] = "regime"
    server: ClassVar[bool] = False
    """Whether there is a server, which may learn from what all clients sent."""
    cycles: ClassVar[bool] = False
    """Whether `rounds` counts cycles of several steps."""

    survey_each_step: ClassVar[bool] = False
    """Survey the clients before every step, so that steps can depend on what they hold now."""
    forms_clusters: ClassVar[bool] = False
    """Whether it groups clients before round 1; a run of 0 rounds then shows the groups."""

    @property
    def offers(self) -> Set[str]:
        """What kind it is, and that all clients train in every round and count alike."""
        always = {"all clients", "training in every round"}
        if self.server:
            return always | {"server", "equal weights"}
        return always | {"cycles" if self.cycles else "gossip"}

    def total(self, run: RunSettings) -> int:
        """Return the number of steps."""
        return run.rounds

    def steps(self, run: RunSettings, facts: Facts, start: int) -> Iterator[Step]:
        """Yield the steps start … total, each from random numbers of its own round.

        Args:
            run: the run.
            facts: of all M clients: samples (M,), labels (M, K), and what `survey` returned. A
                regime with `survey_each_step` finds there what clients hold before the next step.
            start: the first step; above 1 where a run goes on.
        """
        raise NotImplementedError(f"{type(self).__name__} has no steps")

    def needs_survey(self, run: RunSettings) -> bool:
        """Return whether this run needs the survey."""
        return type(self).survey is not Regime.survey

    def survey(self, me: Clients) -> Payload:
        """Return facts of each client, from its data and what it holds, by name."""
        return Payload()

    def groups(self, run: RunSettings, facts: Facts) -> Groups | None:
        """Form clusters before round 1; `facts["cluster"]` (M,) then says who is in which."""
        return None

    def observer(self, run: RunSettings, facts: Facts, groups: Groups | None) -> Any:
        """Return what `diagnostics` measures of the steps: see `ssdfl.bounds.Bounds`."""
        return None


ClientsPerRound = Annotated[int, Field(ge=0, le=10**9)]


class SamplingRegime(Regime):
    """The base of protocols that sample a cohort uniformly without replacement in every round."""

    if TYPE_CHECKING:  # Each subclass declares these, so a change of protocol resets them.
        participation: float
        clients_per_round: int

    @property
    def samples_clients(self) -> bool:
        """Whether client sampling is turned on."""
        return self.participation < 1 or self.clients_per_round > 0

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """A fixed cohort size overrides the participation rate."""
        reason = f"regime.clients_per_round={self.clients_per_round} sets the cohort size"
        return {"participation": reason} if self.clients_per_round else {}

    def check(self, run: RunSettings) -> None:
        """Reject a cohort that is larger than the population."""
        if self.clients_per_round > run.data.clients:
            raise ValueError(
                f"regime.clients_per_round={self.clients_per_round}: there are only "
                f"{run.data.clients} clients; lower it or raise data.clients"
            )

    def sample_cohort(self, run: RunSettings, round: int) -> SparseVector:
        """Return the mask of the clients that train in a round."""
        return _sample(run, self.clients_per_round or _rounded(run, self.participation), round)


def cohort_size(run: RunSettings) -> int:
    """Return the number of clients that train per round; all, if the protocol does not say."""
    if not isinstance(run.regime, SamplingRegime):
        return run.data.clients
    return run.regime.clients_per_round or _rounded(run, run.regime.participation)


def sampled(run: RunSettings, participation: float, round: int) -> np.ndarray:
    """Sample a fraction of the clients for a round and return their (M,) mask."""
    return _sample(run, _rounded(run, participation), round).toarray()


def _rounded(run: RunSettings, participation: float) -> int:
    return max(1, int(np.floor(participation * run.data.clients + 0.5)))


def _sample(run: RunSettings, count: int, round: int) -> SparseVector:
    clients = run.data.clients
    if count < clients:
        ids = np.sort(run.stream("participation", round).choice(clients, count, replace=False))
    else:
        ids = np.arange(clients)
    return SparseVector(clients, ids, np.ones(len(ids), bool))
