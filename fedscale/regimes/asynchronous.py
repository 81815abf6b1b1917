"""Asynchronous protocols: FedBuff, FedAsync and AD-PSGD.

This module defines their settings; `fedscale.regimes.timing` simulates the order of client updates.

A user selects a protocol by setting `regime.name` to the `key` of its class.

These protocols have no natural rounds, so each defines how many updates count as one. A client
update is the result of one client's local training. A server update applies one or more of them to
the global model: a full buffer in FedBuff, and a single one in FedAsync.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from fedscale.core.part import Clients, Fraction, NotNegative, RunSettings, overrides_hook
from fedscale.core.payload import Payload
from fedscale.core.steps.waves import START
from fedscale.regimes.base import ClientsPerRound, Regime, require_plain_updates
from fedscale.regimes.graphs.directed import require_undirected


def _replaces_mean(run: RunSettings) -> bool:
    """Return whether the run's aggregation rule overrides `merge`, by default a weighted mean."""
    return overrides_hook(run.merge, "merge")


def _reorders_prompts(run: RunSettings) -> bool:
    """Return whether aggregation changes the number or the order of the prompts."""
    merge: Any = run.merge
    if merge._resizes_prompts:
        return True
    # Aggregation by optimal transport ("ot") can start from a random sample of the neighbourhood's
    # prompts, which loses their order.
    return bool(merge.key == "ot" and merge.start == "sample")


class Asynchronous(Regime):
    """The base of protocols in which the simulated clock decides the order of updates."""

    # These are the kinds of components that may act on the protocol's updates, such as "attack" or
    # "compression". "merge" stands for robust aggregation rules.
    _supports: ClassVar[Set[str]] = frozenset()

    def _delivers_updates(self, run: RunSettings) -> bool:
        """Return whether each aggregation gets new updates, as `Algorithm.aggregate` expects."""
        return False

    def check(self, run: RunSettings) -> None:
        """Require simulated device speeds, and reject components that need synchronous rounds."""
        if run.devices is None:
            raise ValueError(
                f"{self.as_setting}: an asynchronous protocol needs a clock; set "
                "devices.name=lognormal or uniform to simulate how long each client takes"
            )
        require_plain_updates(run)  # It rejects SCAFFOLD and server-side distillation, for example.


class AsyncServer(Asynchronous):
    """A server that keeps several clients training and applies their updates as they arrive."""

    server: ClassVar[bool] = True
    _uploads_changes: ClassVar[bool] = True
    """Whether clients upload the change of their model instead of the model."""

    concurrency: ClientsPerRound = 0
    """Number of clients that train at the same time; 0 uses half of all, but at most 100."""
    staleness: Literal["polynomial", "hinge", "constant"] = "polynomial"
    """Weight of an update that is τ server updates old: (1 + τ)^−a, 1 / (1 + a · max(0, τ − b)),
    or 1."""
    staleness_a: NotNegative = 0.5
    """The parameter a of the staleness weight."""
    staleness_b: Annotated[int, Field(ge=0, le=10**9)] = 4
    """The staleness b up to which `hinge` gives full weight."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        They include "server" but not "all clients", because no round waits for every client.
        """
        return {"server", "training in every round"}

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the components that this protocol does not use: the peer-to-peer graph."""
        return ("graph",)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings that the chosen staleness function ignores, each with a reason."""
        ignored_by_function: dict[str, list[str]] = {
            "polynomial": ["staleness_b"],
            "hinge": [],
            "constant": ["staleness_a", "staleness_b"],
        }
        reason = f"regime.staleness={self.staleness}"
        return dict.fromkeys(ignored_by_function[self.staleness], reason)

    def weight(self, staleness: int) -> float:
        """Return the weight of a client update that started `staleness` server updates ago."""
        function = self.staleness  # The setting names a function; the argument is the age τ.
        if function == "constant":
            return 1.0
        if function == "hinge":
            return 1 / (1 + self.staleness_a * max(0, staleness - self.staleness_b))
        return float((1 + staleness) ** -self.staleness_a)

    def concurrent_clients(self, run: RunSettings) -> int:
        """Return the number of clients that train at the same time."""
        return self.concurrency or min(100, (int(run.data.clients) + 1) // 2)  # half, rounded up

    def round_shape(self, run: RunSettings) -> tuple[int, int]:
        """Return (server updates per round, client updates aggregated in each server update)."""
        raise NotImplementedError

    def _updates_per_round(self, run: RunSettings) -> int:
        """Return the number of client updates in one round."""
        server_updates, buffer_size = self.round_shape(run)
        return server_updates * buffer_size

    def _models_in_flight(self, run: RunSettings) -> int:
        """Estimate how many older global models the clients that are still training started from.

        While one client trains, about `concurrency` client updates arrive, and every `buffer_size`
        of them produce a new global model. An update is thus `concurrency / buffer_size` models old
        on average. The estimate is three times that, but at most one model per training client, and
        at least 1.
        """
        concurrency = self.concurrent_clients(run)
        _, buffer_size = self.round_shape(run)
        return min(concurrency, 3 * concurrency // buffer_size) or 1

    def _default_updates(self, run: RunSettings) -> int:
        """Return the default client updates per round: half the concurrency, but at most 10."""
        return min(10, (self.concurrent_clients(run) + 1) // 2)

    def check(self, run: RunSettings) -> None:
        """Reject too few clients, per-client initial models and unsupported aggregation rules."""
        super().check(run)
        _, buffer_size = self.round_shape(run)
        for name, count in (("concurrency", self.concurrency), ("buffer", buffer_size)):
            if count > run.data.clients:
                raise ValueError(
                    f"regime.{name}={count}: there are only {run.data.clients} clients; lower "
                    f"regime.{name} or increase data.clients"
                )
        # The setting `init` belongs to the soft prompts if there are any, and else to the model.
        initializer = run.prompts or run.backbone
        if getattr(initializer, "init", "") == "per_client":
            raise ValueError(
                f"{initializer.slot}.init=per_client: the asynchronous server ({self.as_setting}) "
                f"needs one initial model for all clients; set {initializer.slot}.init=shared"
            )
        # `run.merge` is the aggregation rule. The rule "products" averages LoRA's products B·A.
        if _reorders_prompts(run) or run.merge.key == "products":
            raise ValueError(
                f"{run.merge.as_setting}: this aggregation rule cannot handle the stale updates of "
                f"an asynchronous server ({self.as_setting}); use merge.name=mean or "
                "regime.name=server"
            )


class FedBuff(AsyncServer):
    """FedBuff (Nguyen et al. 2022): the server averages buffered, staleness-weighted updates.

    FLSim sums the buffer's K updates, so its server learning rate equals this one divided by K. It
    also divides the staleness weights by that of its `avg_staleness`, which is 1 by default.
    """

    key: ClassVar[str] = "fedbuff"
    _supports: ClassVar[Set[str]] = {"transform", "attack", "compression", "merge"}

    buffer: ClientsPerRound = 0
    """Client updates per server update and round; 0 uses half the concurrency, but at most 10."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the range of the server learning rate, unless a server optimizer declares it."""
        has_server_optimizer = run.server is not None
        return {} if has_server_optimizer else {"server.lr": "0.1..10:log"}

    def round_shape(self, run: RunSettings) -> tuple[int, int]:
        """Return (1, buffer size): each round has one server update, which uses a full buffer."""
        return 1, self.buffer or self._default_updates(run)

    def _delivers_updates(self, run: RunSettings) -> bool:
        return True


class FedAsync(AsyncServer):
    """FedAsync (Xie et al. 2019): move the global model towards each arriving client model.

    FLSim divides the staleness weights by that of its `avg_staleness`, which is 1 by default. Its
    weights equal these with `avg_staleness=0`.
    """

    key: ClassVar[str] = "fedasync"
    _supports: ClassVar[Set[str]] = {"transform", "compression"}
    _uploads_changes: ClassVar[bool] = False

    alpha: Fraction = 0.6
    """Mixing weight α of a client model without staleness."""
    updates: Annotated[int, Field(ge=0, le=10_000)] = 0
    """Arrivals that count as one round; 0 uses half the concurrency, but at most 10."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the range of the mixing weight α."""
        return {"alpha": "0.03..1:log"}

    def weight(self, staleness: int) -> float:
        """Return the mixing weight of an arriving client model: `alpha`, reduced for staleness."""
        return self.alpha * super().weight(staleness)

    def round_shape(self, run: RunSettings) -> tuple[int, int]:
        """Return (server updates per round, 1): each server update applies one client's model."""
        return self.updates or self._default_updates(run), 1

    def check(self, run: RunSettings) -> None:
        """Reject server optimizers and aggregation rules that replace the weighted mean."""
        super().check(run)
        # The message names the aggregation rule if it is at fault, or else the server optimizer.
        # `run.server` is None if the run has no server optimizer.
        unsupported = run.merge if _replaces_mean(run) else run.server
        if unsupported:
            raise ValueError(
                f"{unsupported.as_setting}: FedAsync ({self.as_setting}) averages one model at a "
                "time into the global model and supports no other aggregation rule or server "
                "optimizer; use fedbuff, which supports both"
            )


class AsyncGossip(Asynchronous):
    """AD-PSGD (Lian et al. 2018): each client trains and exchanges models at its own pace.

    A round is as many local updates as there are clients; fast clients contribute more of them.
    """

    key: ClassVar[str] = "async_gossip"
    _supports: ClassVar[Set[str]] = {"merge"}

    exchange: Literal["auto", "pair", "pull"] = "auto"
    """`pair`: a client and one random neighbour both aggregate their two models. `pull`: a client
    aggregates the current models of all its neighbours. `auto` is `pair` for the mean, else `pull`.
    """

    def in_pairs(self, run: RunSettings) -> bool:
        """Return whether a client averages with one random neighbour, changing both models.

        Otherwise, the client pulls the models of all its neighbours and changes only its own.
        """
        uses_mean = not _replaces_mean(run)
        return uses_mean if self.exchange == "auto" else self.exchange == "pair"

    def initial(self, clients: Clients) -> Payload:
        """Return state that records the model from which each client's local update started.

        Only pairwise gossip needs it, because partners change a client's model while it trains.
        """
        if not self.in_pairs(clients.run):
            return Payload()
        # This returns each trainable parameter NAME as "kept.async_start.NAME". A tensor whose name
        # starts with "kept." stays on its client.
        return clients.trained.under(START)

    def check(self, run: RunSettings) -> None:
        """Reject directed graphs and aggregation rules that asynchronous gossip cannot support.

        A pairwise exchange changes a neighbour's model during its training, so aggregation must not
        reorder that model's prompt tokens.
        """
        super().check(run)
        require_undirected(run)
        if self.in_pairs(run) and _reorders_prompts(run):
            raise ValueError(
                "regime.exchange=pair: in pairwise gossip, the aggregation rule "
                f"{run.merge.as_setting} would reorder the prompts of a neighbour that is still "
                "training them; use regime.exchange=pull"
            )
