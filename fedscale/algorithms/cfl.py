"""Clustered federated learning: split the clients in two when their updates disagree."""

from typing import Annotated, Any

import torch
import torch.nn.functional as F
from pydantic import Field
from scipy.cluster.hierarchy import linkage, to_tree
from torch import Tensor

import fedscale as fs

REMEMBERED = 50
"""The number of absent clients per cluster whose latest update the server keeps."""


class CFL(fs.Algorithm):
    """FedAvg per cluster, with recursive bipartitioning by the cosine similarity of updates.

    The clusters are the leaves of the paper's parameter tree. A client that was absent from a split
    trains the model of that node, and then joins the side with the most similar update.

    Deviations: the authors train every client in every round; under client sampling, a split also
    uses the latest updates of absent clients. ε₁ and ε₂ are relative to the largest update norm of
    the run so far, so that they suit any model and learning rate, and a split needs at least three
    updates. The split follows the paper, whereas the authors' code uses complete linkage and has no
    γ test; `gamma=0` omits the test.
    """

    key = "cfl"
    paper = "Sattler et al. 2020, arXiv:1910.01991"
    mechanism = "several models"
    sends = "model"
    uploads = ("model",)
    personalized = True
    needs = frozenset({"server"})

    eps1: Annotated[float, Field(ge=0)] = 0.2
    """A cluster is near a stationary point if the norm of its mean update is below ε₁."""
    eps2: Annotated[float, Field(ge=0)] = 0.6
    """It is split only if the norm of some client's update exceeds ε₂."""
    gamma: Annotated[float, Field(ge=0, le=1)] = 0.7
    """It is split only if √((1 − α) / 2) > γ, for the largest similarity α across the split."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the ranges of the thresholds."""
        return {"eps1": "0.05..0.8:log", "eps2": "0.1..0.9", "gamma": "0.3..0.8"}

    def check(self, run: Any) -> None:
        """Require updates that start from the same model, and clients that send updates."""
        name = self.as_setting
        if run.regime.key == "fedbuff":
            raise ValueError(f"{name}: updates must start from one model; use regime.name=server")
        if run.data.client_splits.unseen_clients:
            raise ValueError(f"{name}: clusters need updates; remove data.unseen_clients")

    def initialize(self, server: fs.Server) -> None:
        """Start with one cluster, the root of the tree."""
        # `nodes` lists the tree, `node_of` maps a client's ID to its node's index (by default the
        # root), and `scale` is the largest update norm so far. A node is a dict with these keys:
        #   "model": its state dict.
        #   "latest": in a leaf under client sampling, each client's latest (weight, update).
        #   "directions": after a split, the unit update of each client that took part in it.
        #   "children": after a split, the index of the new node of each of those clients.
        server.state.update(nodes=[{"model": server.model.state_dict()}], node_of={}, scale=0.0)

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the model of the client's node."""
        index = server.state["node_of"].get(client_id, 0)
        return {"model": server.state["nodes"][index]["model"]}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average within each cluster, and split those that have converged but still disagree."""
        state = server.state
        nodes = state["nodes"]
        node_of = state["node_of"]
        keys = [key for key, value in server.model.named_parameters() if value.requires_grad]

        def flat_change(update: fs.Update, start: dict[str, Tensor]) -> Tensor:
            return torch.cat([(update["model"][key] - start[key]).flatten() for key in keys])

        members_of: dict[int, list[fs.Update]] = {}
        for update in updates:
            members_of.setdefault(node_of.get(update.client_id, 0), []).append(update)

        for index, members in members_of.items():
            node = nodes[index]
            deltas = torch.stack([flat_change(update, node["model"]) for update in members])
            if "children" in node:
                _join_nearest_child(node, members, deltas, node_of)
                continue
            # A round's weights sum to 1. Scaled to a mean of 1, they are comparable across rounds.
            latest = {
                update.client_id: (update.weight * len(updates), delta)
                for update, delta in zip(members, deltas, strict=True)
            }
            samples_clients = "all clients" not in server.config.regime.offers
            if samples_clients:  # The latest updates of absent clients count too.
                remembered = node.get("latest", {}).items()
                absent = [(client, entry) for client, entry in remembered if client not in latest]
                latest = dict(absent[-REMEMBERED:]) | latest
                node["latest"] = latest
            self.split(state, node, latest, members)
            if "children" not in node:  # The cluster was not split.
                node["model"] = _average_models(members)

        clusters = sum("children" not in node for node in nodes)
        server.log("num_clusters", clusters)
        if server.round == server.config.total_steps:
            _warn_about_missed_groups(server, clusters)

    def split(self, state: Any, node: Any, latest: Any, members: list[fs.Update]) -> None:
        """Give `node` two children if the `latest` (weight, update) by client meet the criteria."""
        ids = list(latest)
        weights = [weight for weight, _ in latest.values()]
        deltas = torch.stack([delta for _, delta in latest.values()])
        max_norm = float(deltas.norm(dim=1).max())
        mean_norm = float((deltas.new_tensor(weights) @ deltas).norm()) / sum(weights)
        scale = max(state["scale"], max_norm)
        state["scale"] = scale
        cluster_still_moves = mean_norm >= self.eps1 * scale
        all_clients_converged = max_norm <= self.eps2 * scale
        if len(ids) < 3 or cluster_still_moves or all_clients_converged:
            return

        directions = F.normalize(deltas)
        # Single linkage minimizes the largest similarity α across the split. The distance between
        # unit vectors is 2√((1 − α) / 2), and `tree.dist` is that between the two sides.
        tree = to_tree(linkage(F.pdist(directions.cpu()).numpy(), "single"))
        if tree.dist / 2 <= self.gamma:
            return

        present = {update.client_id: update for update in members}
        # `pre_order` lists a subtree's leaves, which are rows of `directions`.
        for side in tree.left, tree.right:
            side_ids = [ids[row] for row in side.pre_order()]
            child_index = len(state["nodes"])
            state["node_of"] |= dict.fromkeys(side_ids, child_index)
            half = [present[client] for client in side_ids if client in present]
            state["nodes"].append({"model": _average_models(half) if half else node["model"]})
        node.pop("latest", None)
        node["directions"] = directions
        node["children"] = [state["node_of"][client] for client in ids]


def _join_nearest_child(
    node: dict[str, Any], members: list[fs.Update], deltas: Tensor, node_of: dict[int, int]
) -> None:
    """Move each client that missed the split of `node` to the side with the most similar update."""
    nearest = (deltas @ node["directions"].T).argmax(1).tolist()
    for update, row in zip(members, nearest, strict=True):
        node_of[update.client_id] = node["children"][row]


def _average_models(updates: list[fs.Update]) -> dict[str, Tensor]:
    models = [update["model"] for update in updates]
    return fs.average(models, [update.weight for update in updates])


def _warn_about_missed_groups(server: fs.Server, clusters: int) -> None:
    """Warn if the data has more groups, by rotation or label permutation, than were found."""
    # `data.client_groups` simulates groups with rotated images or shifted labels.
    data = server.config.data
    groups = set()
    for group in range(data.client_groups):
        angle = group * data.rotation % 360
        label_shift = group % server.num_classes if data.permute_labels else 0
        groups.add((angle, label_shift))
    if clusters < len(groups):
        server.warn(
            f"the run ended with {clusters} cluster(s) for {len(groups)} groups of clients; "
            "train longer, raise algorithm.eps1, or lower algorithm.eps2 and algorithm.gamma"
        )
