"""The base classes of communication protocols, and client sampling.

A protocol (`Regime`) plans each round as a `Step`, which says who trains and with which weights
each client averages. The public methods of `Regime` are the hooks for custom protocols. Its private
methods let the engine, the simulated clock and privacy accounting ask about the built-in ones.

`SamplingRegime` adds the sampling of a cohort, the set of clients that take part in a round.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.part import Clients, Part, RunSettings, Step, overrides_hook
from fedscale.core.payload import ClientStats, Payload
from fedscale.core.steps.mixing import SparseVector


@dataclass(frozen=True)
class Groups:
    """The clusters of clients that a protocol formed before round 1.

    Attributes:
        members: the client IDs of each cluster.
        rows: the rows of the `clusters` table, one per candidate clustering, without `run_id`.
        warnings: one-line warnings to store with the run.
    """

    members: list[list[int]]
    rows: list[dict[str, Any]]
    warnings: tuple[str, ...] = ()

    def places(self, clients: int) -> np.ndarray:
        """Return an array with the cluster index of each client.

        Raises:
            ValueError: a client is not in exactly one cluster.
        """
        cluster_of = np.full(clients, -1)
        for cluster, members in enumerate(self.members):
            cluster_of[list(members)] = cluster
        # The first test finds a missing client, and the second one a client that is listed twice.
        if (cluster_of < 0).any() or sum(map(len, self.members)) != clients:
            raise ValueError(
                f"clusters={self.members!r:.80}: the clusters must contain each of {clients} "
                "clients once; fix the groups() method of the custom protocol"
            )
        return cluster_of


class Regime(Part):
    """A communication protocol, which decides who trains and who exchanges models in each round.

    Subclasses implement `steps`.

    Examples:
        >>> import fedscale as fs
        >>> class Everyone(fs.Regime):
        ...     server = True
        ...
        ...     def steps(self, run, client_stats, start):
        ...         weights = client_stats["samples"] / client_stats["samples"].sum()
        ...         for number in range(start, run.rounds + 1):
        ...             yield fs.Step(round=number, weights=weights, messages=[1] * len(weights))
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 8}
        >>> run = fs.run(fs.preset("fedavg", regime=Everyone(), rounds=2, **small))
        >>> run.rounds["active_clients"].tolist()
        [8, 8]
    """

    # A slot is the field of the run's configuration that holds a component, here `run.regime`.
    slot: ClassVar[str] = "regime"
    server: ClassVar[bool] = False
    """Whether a central server aggregates the updates and broadcasts one model."""
    cycles: ClassVar[bool] = False
    """Whether `rounds` counts cycles of several steps."""

    survey_each_step: ClassVar[bool] = False
    """Whether to call `collect_client_stats` before every step, with the current models."""
    forms_clusters: ClassVar[bool] = False
    """Whether the protocol clusters the clients; `rounds=0` then only computes the clusters."""
    _supports: ClassVar[Set[str]] = {"transform", "privacy", "attack", "compression", "merge"}
    """The slots whose components may process the clients' updates under this protocol.

    The entry "merge" allows robust aggregation rules, such as the median.
    """

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        Examples are "server", "gossip" and "all clients" (no client sampling). A configuration is
        rejected if a component lists a property in its `needs` that no component provides.
        """
        always = {"all clients", "training in every round"}
        if self.server:
            return always | {"server", "equal weights"}
        return always | {"cycles" if self.cycles else "gossip"}

    def total(self, run: RunSettings) -> int:
        """Return the number of communication rounds (`Step` objects) in the run."""
        return run.rounds

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield a `Step` for each round, which states who trains and how models are aggregated.

        Steps are numbered from `start` to `total(run)`. Seed random draws by the step number, so
        that a resumed run makes the same draws.

        Args:
            run: the run configuration.
            client_stats: statistics of the M clients: sample counts `samples` (M,), class counts
                `labels` (M, K) and any measurements returned by `collect_client_stats`. With
                `survey_each_step`, the mapping is updated before every step.
            start: the first step, which is greater than 1 when a run resumes.
        """
        raise NotImplementedError(
            f"{type(self).__name__} must implement steps(), which yields an fs.Step for each "
            "communication round"
        )

    def _releases(self, run: RunSettings, round: int) -> tuple[int, int]:
        """Return upper bounds on how often a client uses its data in the steps up to `round`.

        Privacy accounting needs two counts: the steps that train, and the steps that compute
        feature statistics. This default assumes that every step does both. Built-in protocols may
        return lower counts, but a subclass with a custom schedule is always charged this default.
        """
        return round, round

    def _accepts_cohorts(self) -> bool:
        """Return whether the protocol can plan a round for a cohort that is chosen elsewhere.

        The simulated clock does that to replace offline clients, and privacy to sample clients in
        the way that its accounting assumes. Such a protocol implements `_cohort_step`.
        """
        return False

    def _cohort_step(
        self, run: RunSettings, client_stats: ClientStats, round: int, active: SparseVector
    ) -> Step:
        """Return the plan of a round in which the clients in the mask `active` participate."""
        raise NotImplementedError

    def _updates_per_round(self, run: RunSettings) -> int:
        """Return the number of client updates in one round."""
        return int(run.data.clients)

    def _delivers_updates(self, run: RunSettings) -> bool:
        """Return whether each aggregation gets new updates, as `Algorithm.aggregate` expects.

        A custom protocol is assumed to deliver them, unless it has cycles. Built-in protocols that
        deliver them override this method.
        """
        is_custom = bool(self.origin)  # `origin` is where a custom class was loaded from, or None.
        return is_custom and not self.cycles

    def _batches_per_round(self, run: RunSettings, largest: int) -> int:
        """Return the number of mini-batches per round, if clients mix after every mini-batch.

        The result is 0 if they mix only once per round. `largest` is the number of samples of the
        largest client.
        """
        return 0

    def _shares_one_model(self) -> bool:
        """Return whether a server keeps one global model, which all clients adopt."""
        return self.server

    def _models_in_flight(self, run: RunSettings) -> int:
        """Return how many older global models an asynchronous server keeps; otherwise 0."""
        return 0

    def needs_survey(self, run: RunSettings) -> bool:
        """Return whether the protocol needs client statistics, such as losses, before round 1.

        This is the case if a subclass overrides `collect_client_stats`, the method that measures
        them.
        """
        return overrides_hook(self, "collect_client_stats")

    def collect_client_stats(self, clients: Clients) -> Payload:
        """Measure per-client values that the protocol needs, such as losses for client selection.

        `clients` gives access to the models and data of a batch of clients. Return named tensors
        with one row per client; the `steps` method receives them in its `client_stats` argument.
        """
        return Payload()

    def groups(self, run: RunSettings, client_stats: ClientStats) -> Groups | None:
        """Cluster the clients before round 1, given the per-client statistics in `client_stats`.

        The protocol can later read each client's cluster index from `client_stats["cluster"]`.
        """
        return None

    def observer(self, run: RunSettings, client_stats: ClientStats, groups: Groups | None) -> Any:
        """Return an object that records convergence diagnostics in each round, or None for none.

        `groups` are the clusters, if any. For example, SSD-FL returns a tracker that compares the
        run with its theoretical bounds.
        """
        return None


ClientsPerRound = Annotated[int, Field(ge=0, le=10**9)]
"""The type of the setting `clients_per_round`, in which 0 lets `participation` decide."""


class SamplingRegime(Regime):
    """Base class of protocols that sample each round's clients uniformly without replacement."""

    # These two settings are declared here only for type checkers; each subclass defines its own.
    # A setting of a common base class would keep its value when the user switches protocols.
    if TYPE_CHECKING:
        participation: float
        clients_per_round: int

    @property
    def samples_clients(self) -> bool:
        """Whether client sampling is turned on."""
        return self.participation < 1 or self.clients_per_round > 0

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Report that `participation` has no effect if `clients_per_round` is set.

        The result maps each ignored setting to an explanation.
        """
        reason = f"regime.clients_per_round={self.clients_per_round} sets the cohort size"
        return {"participation": reason} if self.clients_per_round else {}

    def check(self, run: RunSettings) -> None:
        """Check that `clients_per_round` does not exceed the total number of clients."""
        if self.clients_per_round > run.data.clients:
            raise ValueError(
                f"regime.clients_per_round={self.clients_per_round}: there are only "
                f"{run.data.clients} clients; sample fewer clients per round or increase "
                "data.clients"
            )

    def _updates_per_round(self, run: RunSettings) -> int:
        return self.clients_per_round or _size_for_rate(run, self.participation)

    def _delivers_updates(self, run: RunSettings) -> bool:
        return True

    def sample_cohort(self, run: RunSettings, round: int) -> SparseVector:
        """Return the mask of the clients that train in a round."""
        return _sample(run, self._updates_per_round(run), round)


def cohort_size(run: RunSettings) -> int:
    """Return the number of clients that train per round, which by default is all clients."""
    return int(run.regime._updates_per_round(run))


def require_plain_updates(run: RunSettings) -> None:
    """Raise a ValueError if a component cannot work with an asynchronous protocol or push-sum.

    Examples are SCAFFOLD, closed-form classifier heads and server-side distillation.
    """
    component = _synchronous_component(run)
    if component is None:
        return
    raise ValueError(
        f"{component.as_setting}: this algorithm needs synchronous rounds with a server or "
        f"undirected gossip, so it does not work with {run.regime.as_setting}; use "
        "regime.name=server or gossip"
    )


def _synchronous_component(run: RunSettings) -> Part | None:
    """Return the first of the run's components that needs synchronous rounds, or None."""
    # The classifier head is computed in closed form from all clients' feature statistics.
    if run.head.from_statistics:
        return run.head
    # The aggregation rule `run.merge` replaces local training, or its `finalize` hook builds the
    # final model on the server.
    if not run.trains or overrides_hook(run.merge, "finalize"):
        return run.merge
    # The local update rule `run.local` declares that it needs synchronous rounds, as SCAFFOLD does,
    # or its `receive` hook post-processes the aggregated model.
    if run.local._synchronous_only or overrides_hook(run.local, "receive"):
        return run.local
    return None


def sample_clients(run: RunSettings, participation: float, round: int) -> np.ndarray:
    """Sample a fraction of the clients for a round and return a boolean mask over all clients."""
    return _sample(run, _size_for_rate(run, participation), round).toarray()


def _size_for_rate(run: RunSettings, participation: float) -> int:
    """Return the number of clients for a participation rate, rounded half up and at least 1."""
    return max(1, int(np.floor(participation * run.data.clients + 0.5)))


def _sample(run: RunSettings, count: int, round: int) -> SparseVector:
    """Return the mask of `count` distinct clients, drawn from the round's seeded generator."""
    num_clients = run.data.clients
    if count < num_clients:
        ids = np.sort(run.stream("participation", round).choice(num_clients, count, replace=False))
    else:
        ids = np.arange(num_clients)
    # A `SparseVector` stores its length, the IDs of its non-zero elements, and their values.
    return SparseVector(num_clients, ids, np.ones(len(ids), bool))
