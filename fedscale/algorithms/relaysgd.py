"""RelaySGD: nodes relay each other's models along a spanning tree."""

from typing import Any, ClassVar

import networkx as nx
import numpy as np

import fedscale as fs


class RelaySGD(fs.Algorithm):
    """Every node averages all models uniformly, each delayed by its distance in a tree.

    A node sends each neighbour its own model combined with the latest messages of its other
    neighbours, and the number of models in that message. It then takes the mean of all the models
    that it has heard of. The delays slow its progress, so it needs a larger learning rate than
    gossip does.

    Deviations: there is one tree, from a breadth-first search that starts at the graph's node of
    highest degree; the paper also splits the parameters between two binary trees. A message holds
    the mean of its models instead of their sum. The mean covers the models that have arrived, as in
    the paper's algorithm, whereas the authors' code counts the others as the initial model.
    BatchNorm statistics are relayed too.
    """

    key = "relaysgd"
    paper = "Vogels et al. 2021, arXiv:2110.04175"
    mechanism = "averaging"
    sends = "mean of relayed models, their number"
    uploads = ("relay",)
    protocol = "gossip"
    preset: ClassVar[dict[str, Any]] = {"regime.mix_after": "batch", "graph.resample": False}
    # The graph must be the same in every round, and clients must not be sampled.
    needs = frozenset({"gossip", "one graph", "all clients"})

    def check(self, run: Any) -> None:
        """Reject a graph without a spanning tree, and weights that would have no effect."""
        if getattr(run.regime, "lazy", False):
            raise ValueError(f"{self.as_setting}: all models have equal weight; remove regime.lazy")
        if not nx.is_connected(run.graph.network(run)):
            raise ValueError(
                f"{self.as_setting}: the graph is disconnected, so it has no spanning tree; set "
                "graph.connect=bridge"
            )

    def check_labels(self, run: object, labels: np.ndarray) -> None:
        """Reject clients without samples, which send nothing."""
        # `labels` holds the sample counts, (clients, classes).
        if not labels.sum(1).all():
            raise ValueError(
                f"{self.as_setting}: a client without samples would cut the tree; set "
                "data.min_size=1, or lower data.clients"
            )

    def tree(self, run: Any) -> nx.Graph:
        """Return the spanning tree, which is the same on all nodes."""
        graph = run.graph.network(run)
        root = max(sorted(graph), key=graph.degree)
        return nx.bfs_tree(graph, root, sort_neighbors=sorted).to_undirected()

    def combine(self, messages: list[dict[str, Any]]) -> dict[str, Any]:
        """Return the mean and the number of all the models in `messages`."""
        means = [message["mean"] for message in messages]
        counts = [message["count"] for message in messages]
        return {"mean": fs.average(means, counts), "count": sum(counts)}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train, and send each neighbour in the tree everything but its own last message."""
        if "links" not in client.state:
            neighbours = self.tree(client.config)[client.id]
            client.state["links"] = sorted(int(neighbour) for neighbour in neighbours)
        client.train(client.model)
        own = {"mean": client.model.state_dict(), "count": 1}
        received = client.state.get("received", {})
        # `fs.To` maps each receiver to its own message. The node's own entry stays local.
        relay = fs.To({client.id: own})
        for receiver in client.state["links"]:
            others = [relayed for sender, relayed in received.items() if sender != receiver]
            relay[receiver] = self.combine([own, *others])
        return {"relay": relay}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average the models that have arrived, and keep the messages for the next relay."""
        # In gossip, every node aggregates for itself: `server` and `server.client` are that node.
        combined = self.combine([update["relay"] for update in updates])
        server.model.load_state_dict(combined["mean"])
        _own, *others = updates  # The first update is the node's own.
        server.client.state["received"] = {update.client_id: update["relay"] for update in others}
