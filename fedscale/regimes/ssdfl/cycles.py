"""The SSD-FL protocol and four baselines with the same step budget.

A cycle has τ_a steps in which devices train and mix within their cluster (equation 11), followed by
τ_r steps of mixing over the whole graph without training (equation 18). The baselines differ in
which devices mix during training.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.graphs import mixing
from fedscale.graphs.directed import require_undirected
from fedscale.graphs.rounds import round_edges
from fedscale.graphs.topology import EdgeList
from fedscale.lazy import nx
from fedscale.part import Clients, NotNegative, Positive, RunSettings, Step
from fedscale.payload import Facts, Payload
from fedscale.regimes.base import Groups, Regime
from fedscale.regimes.ssdfl import formation
from fedscale.steps.mixing import Mixing

MAX_CLUSTERED_CLIENTS = 5_000
"""Client limit for spectral clustering and diagnostics, whose memory grows quadratically."""


class Cycles(Regime):
    """Alternate τ_a intra-cluster training steps and τ_r global mixing steps.

    For these protocols, `rounds` counts cycles.
    """

    cycles: ClassVar[bool] = True
    half_links: ClassVar[bool] = False
    """Whether each link is dropped with probability ½ during training steps."""

    tau_a: Annotated[int, Field(ge=1, le=10_000)] = 1
    """Number of steps per cycle in which clients train and mix within their cluster."""
    tau_r: Annotated[int, Field(ge=0, le=10_000)] = 1
    """Number of steps per cycle in which clients mix over the whole graph without training."""
    lazy: bool = False
    """Use the lazy mixing matrix (I + W)/2."""
    bound: NotNegative = 0.0
    """Bound B on the gradient norms; 0 estimates it at the initial model."""
    gamma: NotNegative = 0.0
    """Smoothness constant γ of the losses; 0 estimates it at the initial model."""

    def check(self, run: RunSettings) -> None:
        """Reject settings that are incompatible with fixed clusters or with the diagnostics."""
        if run.data.clients > MAX_CLUSTERED_CLIENTS and self.needs_survey(run):
            raise ValueError(
                f"data.clients={run.data.clients}: SSD-FL's cluster formation and diagnostics "
                f"support at most {MAX_CLUSTERED_CLIENTS:,} clients; lower data.clients, or use "
                "sdfl, pdfl, stc or cstc without diagnostics"
            )
        require_undirected(run)
        if run.graph.resample:
            raise ValueError(
                f"graph.resample=True: must be False when {self.as_setting} (clusters are "
                "formed once, on one graph)"
                "; set graph.resample=False"
            )
        if run.head.from_statistics:
            raise ValueError(
                f"{run.head.as_setting}: its statistics are not exchanged when {self.as_setting}; "
                "use head.name=trained instead of a closed-form classifier head"
            )
        if run.diagnostics and run.local.decay != 1:
            raise ValueError(
                f"local.decay={run.local.decay:g}: must be 1 when diagnostics=True (the bounds "
                "assume a constant learning rate)"
                "; set local.decay=1 or diagnostics=False"
            )
        if run.diagnostics and (run.local.lr_schedule != "constant" or run.local.warmup_rounds):
            raise ValueError(
                "diagnostics=True: the bounds assume a constant learning rate; remove "
                "local.lr_schedule and local.warmup_rounds"
            )
        if self.half_links and run.graph.link_drop:
            raise ValueError(
                f"graph.link_drop={run.graph.link_drop:g}: must be 0 when "
                f"{self.as_setting} (this protocol already drops half of the links)"
                "; set graph.link_drop=0"
            )

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the settings that have no effect in this run.

        Only cluster formation and diagnostics use the gradient norm bound `bound` and the
        smoothness constant `gamma`.
        """
        return (
            {} if self.needs_survey(run) else dict.fromkeys(("bound", "gamma"), "diagnostics=False")
        )

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the training (`tau_a`) and mixing (`tau_r`) steps per cycle.

        Tuning adjusts `rounds` so that the number of training steps does not increase.
        """
        longest = min(10, run.rounds * self.tau_a)
        return {"tau_r": "1..5", **({"tau_a": f"1..{longest}"} if longest > 1 else {})}

    def total(self, run: RunSettings) -> int:
        """Return the number of communication rounds, for training or mixing, over all cycles."""
        return run.rounds * (self.tau_a + self.tau_r)

    def needs_survey(self, run: RunSettings) -> bool:
        """Return whether clustering or diagnostics need the clients' initial gradients."""
        return isinstance(self, SSDFL) or run.diagnostics

    def survey(self, me: Clients) -> Payload:
        """Return each client's loss, gradient, smoothness estimate and a sample of its images."""
        return formation.survey(me)

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return the client IDs of each cluster; every baseline implements this."""
        raise NotImplementedError(f"{type(self).__name__} must implement clusters()")

    def groups(self, run: RunSettings, facts: Facts) -> Groups:
        """Return the clusters and their rows for the `clusters` results table."""
        return formation.build_groups(run, self.clusters(run))

    def observer(self, run: RunSettings, facts: Facts, groups: Groups | None) -> Any:
        """Return a tracker that compares the run with SSD-FL's theoretical convergence bounds.

        The bounds are Eqs. 28, 31 and 32 of the paper.
        """
        from fedscale.regimes.ssdfl.bounds import Bounds

        assert groups is not None
        return Bounds(run, groups.members, facts)

    def steps(self, run: RunSettings, facts: Facts, start: int) -> Iterator[Step]:
        """Yield each cycle's intra-cluster training steps and global mixing steps, from `start`.

        Each step's randomness depends only on its number.
        """
        network, length = round_edges(run), self.tau_a + self.tau_r
        inside = _intra_cluster_edges(network, facts["cluster"])
        intra, inter = (
            Mixing.of(mixing.sparse_metropolis(each, self.lazy)) for each in (inside, network)
        )
        drop = run.graph.link_drop
        for round in range(start, self.total(run) + 1):
            cycle, position = divmod(round - 1, length)
            training = position < self.tau_a
            links, weights = (inside, intra) if training else (network, inter)
            failure = 0.5 if self.half_links and training else drop
            if failure:
                rng = run.stream("link_drop", round)
                weights = Mixing.of(
                    mixing.sparse_metropolis(links.drop_links(failure, rng), self.lazy)
                )
            evaluate = (cycle + 1) % run.eval_every == 0 or cycle + 1 == run.rounds
            yield Step(
                round=round,
                phase="intra" if training else "inter",
                train=training,
                weights=weights,
                measure=evaluate and position == length - 1,
                order="combine",
                remember=position < self.tau_a - 1,
                cycle=cycle + 1,
            )


class SSDFL(Cycles):
    """SSD-FL: clusters are formed from the topology, data, optimizers and initial gradients."""

    key: ClassVar[str] = "ssdfl"
    forms_clusters: ClassVar[bool] = True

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
    """Conductance threshold: equation (37) as printed, or with an additional factor τ_a."""
    threshold_size: Literal["network", "cluster"] = "network"
    """Cluster size used in the threshold: the mean over the `network`, or that of each
    `cluster`."""
    tolerance: Positive = 10.0
    """Tolerated consensus gap Δtol; larger values lower the conductance threshold."""

    def check(self, run: RunSettings) -> None:
        """Validate the SSD-FL settings; `clustering=cycle` needs a global mixing step per cycle."""
        super().check(run)
        if self.clustering == "cycle" and self.tau_r == 0:
            raise ValueError(
                "regime.tau_r=0: must be at least 1 when regime.clustering=cycle, which scores "
                "clusters by a bound that assumes global mixing steps"
            )

    def groups(self, run: RunSettings, facts: Facts) -> Groups:
        """Cluster the clients with Algorithm 1 of the SSD-FL paper."""
        return formation.form_groups(run, facts)


class SDFL(Cycles):
    """Synchronous baseline: all clients form one cluster and mix in every step."""

    key: ClassVar[str] = "sdfl"

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return a single cluster of all clients."""
        return [list(range(run.data.clients))]


class PDFL(Cycles):
    """Periodic baseline: clients train locally and mix only in the global steps."""

    key: ClassVar[str] = "pdfl"

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Return one singleton cluster per client."""
        return [[device] for device in range(run.data.clients)]


class STC(SDFL):
    """Stochastic baseline: one cluster, whose links fail with probability ½ during training."""

    key: ClassVar[str] = "stc"
    half_links: ClassVar[bool] = True


class CSTC(Cycles):
    """Clustered stochastic baseline: random clusters, whose links fail with probability ½."""

    key: ClassVar[str] = "cstc"
    half_links: ClassVar[bool] = True

    def clusters(self, run: RunSettings) -> list[list[int]]:
        """Assign the clients at random to a random number of clusters, omitting empty ones."""
        n, rng = run.data.clients, run.stream("clusters")
        count = int(rng.integers(1, n + 1))
        group = rng.integers(0, count, size=n)
        clusters: list[list[int]] = [[] for _ in range(count)]
        for client, cluster in enumerate(group.tolist()):
            clusters[cluster].append(client)
        return [members for members in clusters if members]


def intra_cluster_graph(network: nx.Graph, cluster: Sequence[int] | np.ndarray) -> nx.Graph:
    """Return a NetworkX graph without inter-cluster edges, given each node's cluster index."""
    return _intra_cluster_edges(EdgeList.of(network), np.asarray(cluster)).to_networkx()


def _intra_cluster_edges(edges: EdgeList, cluster: np.ndarray) -> EdgeList:
    first, second = cluster[edges.pairs].T
    return EdgeList(edges.nodes, edges.pairs[first == second])
