"""The clustered decentralized protocol SSD-FL, and four baselines with the same schedule.

A cycle has τ_a steps in which devices train and mix within their cluster (equation 11), followed by
τ_r steps of mixing over the whole graph without training (equation 18). The baselines differ in
which devices mix during training.

Clients communicate once in each step, and `Step.round` numbers the steps of the whole run. The
setting `rounds`, however, counts cycles. For example, rounds=10, tau_a=3 and tau_r=1 give 40 steps.

`Cycles` plans the steps, and its subclasses choose the clusters. Equation numbers refer to the
paper (arXiv:2606.06687), which calls a client a device, and a training step an instance.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.core.part import Clients, NotNegative, Positive, RunSettings, Step
from fedscale.core.payload import ClientStats, Payload
from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.regimes.base import Groups, Regime
from fedscale.regimes.graphs import mixing
from fedscale.regimes.graphs.directed import require_undirected
from fedscale.regimes.graphs.rounds import round_edges
from fedscale.regimes.graphs.topology import EdgeList
from fedscale.regimes.ssdfl import formation

MAX_CLUSTERED_CLIENTS = 5_000
"""Client limit for spectral clustering and diagnostics, whose memory grows quadratically."""


class Cycles(Regime):
    """Base class of protocols that alternate training within clusters and gossip between them.

    A cycle has `tau_a` training steps and `tau_r` gossip steps, and `rounds` counts cycles.
    """

    # This flag tells the engine and the other components that `run.rounds` counts cycles.
    cycles: ClassVar[bool] = True
    half_links: ClassVar[bool] = False
    """Whether each link is dropped with probability ½ during training steps."""

    tau_a: Annotated[int, Field(ge=1, le=10_000)] = 1
    """Number of steps per cycle in which clients train and mix within their cluster."""
    tau_r: Annotated[int, Field(ge=0, le=10_000)] = 1
    """Number of steps per cycle in which clients mix over the whole graph without training."""
    mix_after: Literal["instance", "batch"] = "instance"
    """When clients mix within their cluster: once in each of the `tau_a` training instances, or at
    every mini-batch. With `batch`, an instance is `local.steps` independently sampled mini-batches,
    each of which is a communication round."""
    lazy: bool = False
    """Use the lazy mixing matrix (I + W)/2."""
    bound: NotNegative = 0.0
    """Bound B on the gradient norms; 0 estimates it at the initial model."""
    gamma: NotNegative = 0.0
    """Smoothness constant γ of the losses; 0 estimates it at the initial model."""

    def check(self, run: RunSettings) -> None:
        """Reject settings that conflict with fixed client clusters or SSD-FL's convergence bounds.

        Examples are a graph that changes every round, and learning rate decay with
        `diagnostics=True`.
        """
        # `needs_survey` is true if the run uses SSD-FL's cluster formation or diagnostics.
        if run.data.clients > MAX_CLUSTERED_CLIENTS and self.needs_survey(run):
            raise ValueError(
                f"data.clients={run.data.clients}: SSD-FL's cluster formation and diagnostics "
                f"support at most {MAX_CLUSTERED_CLIENTS:,} clients; lower data.clients, or use "
                "one of the baseline methods sdfl, pdfl, stc and cstc with diagnostics=False"
            )
        require_undirected(run)
        if run.head.from_statistics:
            raise ValueError(
                f"{run.head.as_setting}: this closed-form classifier needs the clients' feature "
                f"statistics, which {self.as_setting} does not exchange; use head.name=trained"
            )
        if self.mix_after == "batch":
            _check_batch_mixing(run)
        if run.graph.resample:
            raise ValueError(
                f"graph.resample=True: {self.as_setting} clusters the clients once, so the graph "
                "cannot change between rounds; set graph.resample=False"
            )
        if run.diagnostics and run.local.decay != 1:
            raise ValueError(
                f"local.decay={run.local.decay:g}: must be 1 because diagnostics=True evaluates "
                "SSD-FL's convergence bounds, which assume a constant learning rate; set "
                "local.decay=1 or diagnostics=False"
            )
        if run.diagnostics and (run.local.lr_schedule != "constant" or run.local.warmup_rounds):
            raise ValueError(
                "diagnostics=True: SSD-FL's convergence bounds assume a constant learning rate; "
                "remove local.lr_schedule and local.warmup_rounds, or set diagnostics=False"
            )
        if self.half_links and run.graph.link_drop:
            raise ValueError(
                f"graph.link_drop={run.graph.link_drop:g}: {self.as_setting} already drops half of "
                "the links, so the link failure probability must be 0; set graph.link_drop=0"
            )

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the settings that have no effect in this run.

        Only cluster formation and diagnostics use the gradient norm bound `bound` and the
        smoothness constant `gamma`.
        """
        if self.needs_survey(run):
            return {}
        return {"bound": "diagnostics=False", "gamma": "diagnostics=False"}

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the training (`tau_a`) and mixing (`tau_r`) steps per cycle.

        Tuning adjusts `rounds` so that the number of training steps does not increase.
        """
        space: dict[str, object] = {"tau_r": "1..5"}
        # One cycle cannot have more training steps than the whole run has now.
        max_tau_a = min(10, run.rounds * self.tau_a)
        if max_tau_a > 1:
            space["tau_a"] = f"1..{max_tau_a}"
        return space

    def total(self, run: RunSettings) -> int:
        """Return the run's total number of steps: `rounds` × (training steps + gossip steps)."""
        return run.rounds * (self._training_steps(run) + self.tau_r)

    def _training_steps(self, run: RunSettings) -> int:
        """Return the number of communication rounds with local training in one cycle."""
        # Each of the `local.steps` mini-batches may be a round. `check` refuses a run without any.
        if self.mix_after == "batch" and run.local:
            return self.tau_a * run.local.steps
        return self.tau_a

    def _releases(self, run: RunSettings, round: int) -> tuple[int, int]:
        """Count the steps up to `round` in which clients release information about their data.

        Privacy accounting calls this method. The result is the number of training steps, and the
        number of steps that send feature statistics, which is always 0 for these protocols.
        """
        training_steps = self._training_steps(run)
        full_cycles, remaining_steps = divmod(round, training_steps + self.tau_r)
        # The remaining steps belong to an unfinished cycle, whose training steps come first.
        steps_that_train = full_cycles * training_steps + min(remaining_steps, training_steps)
        return steps_that_train, 0

    def needs_survey(self, run: RunSettings) -> bool:
        """Return whether clustering or diagnostics need the clients' initial gradients."""
        # The survey is a measurement of all clients by `collect_client_stats`, before the first
        # step. The subclass `SSDFL` forms its clusters from it. The baselines choose their clusters
        # without it, and need it only to evaluate the convergence bounds (`diagnostics`).
        return isinstance(self, SSDFL) or run.diagnostics

    def collect_client_stats(self, clients: Clients) -> Payload:
        """Return each client's loss, gradient, smoothness estimate and a sample of its images."""
        return formation.survey(clients)

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return the client IDs of each cluster; subclasses with fixed clusters implement this."""
        raise NotImplementedError(
            f"{type(self).__name__} must implement clusters(), which returns the client IDs of "
            "each cluster"
        )

    def groups(self, run: RunSettings, client_stats: ClientStats) -> Groups:
        """Return the clusters of clients, with a description to save in the run's results."""
        return formation.build_groups(run, self.clusters(run))

    def observer(self, run: RunSettings, client_stats: ClientStats, groups: Groups | None) -> Any:
        """Return a tracker that compares the run with SSD-FL's theoretical convergence bounds.

        The bounds are Eqs. 28, 31 and 32 of the paper.
        """
        from fedscale.regimes.ssdfl.bounds import Bounds

        assert groups is not None
        return Bounds(run, groups.members, client_stats)

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan, alternating training within clusters and gossip between them.

        The first round is `start`. Link failures are seeded by the round number, so a resumed run
        has the same ones.
        """
        all_edges = round_edges(run)
        training_steps = self._training_steps(run)
        cycle_length = training_steps + self.tau_r
        # With `mix_after="batch"`, this vector of ones limits each client to one mini-batch a step.
        one_batch_each = SparseVector.of(np.ones(run.data.clients, np.int64))
        # The engine has called `groups`, and stored each client's cluster index under "cluster".
        cluster_of = client_stats["cluster"]
        # Training steps use only the links within clusters, and gossip steps use all links.
        training_edges = _intra_cluster_edges(all_edges, cluster_of)
        training_weights = _metropolis_weights(training_edges, self.lazy)
        gossip_weights = _metropolis_weights(all_edges, self.lazy)

        for round in range(start, self.total(run) + 1):
            # Steps (`round`) and cycles count from 1, and the position within a cycle from 0.
            earlier_cycles, position = divmod(round - 1, cycle_length)
            cycle = earlier_cycles + 1
            is_training = position < training_steps
            if is_training:
                edges = training_edges
                weights = training_weights
                drop_probability = 0.5 if self.half_links else run.graph.link_drop
            else:
                edges = all_edges
                weights = gossip_weights
                drop_probability = run.graph.link_drop
            if drop_probability:  # The weights are computed again for the links that remain.
                rng = run.stream("link_drop", round)
                weights = _metropolis_weights(edges.drop_links(drop_probability, rng), self.lazy)

            is_evaluated_cycle = cycle % run.eval_every == 0 or cycle == run.rounds
            ends_cycle = position == cycle_length - 1
            training_continues = position + 1 < training_steps
            yield Step(
                round=round,
                phase="intra" if is_training else "inter",
                train=is_training,
                weights=weights,
                # `measure` says whether the models are evaluated after this step.
                measure=is_evaluated_cycle and ends_cycle,
                # "combine" mixes the models from before training, then adds each client's update.
                order="combine",
                # `remember` keeps the optimizer's state for the next step.
                remember=training_continues,
                cycle=cycle,
                step_limits=one_batch_each if self.mix_after == "batch" else None,
            )


def _metropolis_weights(edges: EdgeList, lazy: bool) -> Mixing:
    """Return the graph's Metropolis mixing matrix W, or (I + W)/2 if `lazy` is set."""
    return Mixing.of(mixing.sparse_metropolis(edges, lazy))


class SSDFL(Cycles):
    """SSD-FL: clusters are formed from the topology, data, optimizers and initial gradients."""

    key: ClassVar[str] = "ssdfl"
    # With this flag, the configuration accepts rounds=0, which only computes the clusters.
    forms_clusters: ClassVar[bool] = True

    # `formation.form_groups` passes the settings below to the clustering algorithm. It starts from
    # the graph's connected components, and repeatedly splits one cluster in two: `order` decides
    # which cluster, and `split` decides where. Every split gives a candidate clustering.
    #
    # A candidate is feasible if the conductance of each cluster, a measure of its connectivity,
    # reaches a threshold. `threshold`, `threshold_size` and `tolerance` define that threshold.
    # `clustering` selects one feasible candidate, and gives the values that "by_rule" stands for:
    #
    #   clustering   selects the candidate with                           split    order
    #   planted      the fewest clusters                                  cut      cure
    #   paper        the lowest mean convergence bound of clusters (28)   maxmin   literal
    #   cycle        the lowest convergence bound of a whole cycle (33)   cut      cure
    clustering: Literal["planted", "paper", "cycle"] = "planted"
    """Clustering rule. `planted`: the fewest clusters that meet the conductance threshold. `paper`:
    Algorithms 1 and 2 as printed, scored by equation (28). `cycle`: split like `planted`, but
    choose the lowest bound (33)."""
    split: Literal["by_rule", "cut", "maxmin"] = "by_rule"
    """How to split a cluster: at the smallest `cut`, or by `maxmin` conductance of the halves.
    `by_rule` follows `clustering`."""
    order: Literal["by_rule", "cure", "literal"] = "by_rule"
    """Which cluster to split next: the worst one below its threshold (`cure`), or as in Algorithm 2
    (`literal`). `by_rule` follows `clustering`."""
    threshold: Literal["plain", "with_tau_a"] = "plain"
    """Conductance threshold: equation (37) as printed, or with an additional factor τa."""
    threshold_size: Literal["network", "cluster"] = "network"
    """Cluster size used in the threshold: the mean over the `network`, or that of each
    `cluster`."""
    tolerance: Positive = 10.0
    """Tolerated consensus gap Δtol; larger values lower the conductance threshold."""

    def check(self, run: RunSettings) -> None:
        """Validate SSD-FL's settings.

        The clustering rule "cycle" also requires gossip between clusters, that is, `tau_r` ≥ 1.
        """
        super().check(run)
        if self.clustering == "cycle" and self.tau_r == 0:
            raise ValueError(
                "regime.tau_r=0: regime.clustering=cycle assumes that clusters exchange models "
                "after each training phase; set regime.tau_r, the number of those exchanges, to "
                "at least 1"
            )

    def groups(self, run: RunSettings, client_stats: ClientStats) -> Groups:
        """Cluster the clients with Algorithm 1 of the SSD-FL paper."""
        return formation.form_groups(run, client_stats)


class SDFL(Cycles):
    """Baseline for SSD-FL: all clients gossip with their neighbours in every step."""

    key: ClassVar[str] = "sdfl"

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return a single cluster of all clients."""
        return [list(range(run.data.clients))]


class PDFL(Cycles):
    """Baseline for SSD-FL: clients alternate purely local training and gossip."""

    key: ClassVar[str] = "pdfl"

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return one singleton cluster per client."""
        return [[client] for client in range(run.data.clients)]


class STC(SDFL):
    """Baseline for SSD-FL: gossip in which each training step uses a random half of the links."""

    key: ClassVar[str] = "stc"
    half_links: ClassVar[bool] = True


class CSTC(Cycles):
    """Baseline for SSD-FL: random clusters, whose links fail with probability ½."""

    key: ClassVar[str] = "cstc"
    half_links: ClassVar[bool] = True

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Assign the clients at random to a random number of clusters, omitting empty ones."""
        num_clients = run.data.clients
        rng = run.stream("clusters")
        num_clusters = int(rng.integers(1, num_clients + 1))
        cluster_of = rng.integers(0, num_clusters, size=num_clients)
        clusters: list[list[int]] = [[] for _ in range(num_clusters)]
        for client, cluster in enumerate(cluster_of.tolist()):
            clusters[cluster].append(client)
        return [members for members in clusters if members]


def _check_batch_mixing(run: RunSettings) -> None:
    """Require that `local.steps` fixes the number of mini-batches in each training instance."""
    if not run.local.steps or run.local.epochs != 1:
        raise ValueError(
            "regime.mix_after=batch: every mini-batch is a communication round, so their number "
            "cannot depend on the data; set local.steps to the mini-batches per training instance "
            "(for one epoch, samples per client / local.batch_size) and local.epochs=1"
        )


def _intra_cluster_edges(edges: EdgeList, cluster_of: np.ndarray) -> EdgeList:
    """Keep the edges whose two ends have the same index in `cluster_of`."""
    end_clusters = cluster_of[edges.pairs]  # Both this and `edges.pairs` have the shape (edges, 2).
    is_within_cluster = end_clusters[:, 0] == end_clusters[:, 1]
    return EdgeList(edges.nodes, edges.pairs[is_within_cluster])
