"""L2C: every node learns the weights with which it mixes its neighbours' updates."""

from typing import Any, ClassVar

import numpy as np
import torch
from pydantic import Field, NonNegativeInt, PositiveInt
from torch import Tensor, nn

import fedscale as fs


class L2C(fs.Algorithm):
    """Learning to collaborate: mixing weights that descend each node's validation loss.

    Nodes send the change Δ of their local training. A node adds Σ softmax(α)ⱼ Δⱼ to its previous
    model, and takes one Adam step on α with the validation loss of the result. After `prune_round`,
    it receives only from the neighbours with the largest weights.

    Deviations: this is not the paper's meta-L2C, which has an encoder of updates. α starts at 0,
    its gradient uses the whole validation set, and BatchNorm statistics stay local.
    """

    key = "l2c"
    paper = "Li et al. 2022, CVPR"
    mechanism = "personalized aggregation"
    sends = "change of the model"
    uploads = ("change",)
    protocol = "gossip"
    preset: ClassVar[dict[str, Any]] = {"graph.name": "complete", "graph.resample": False}
    # The graph must be the same in every round, and clients must not be sampled.
    needs = frozenset({"gossip", "one graph", "all clients"})
    personalized = True

    mixing_lr: float = Field(0.1, ge=0, allow_inf_nan=False)
    """Adam's learning rate for α."""
    mixing_decay: float = Field(0.01, ge=0, allow_inf_nan=False)
    """Weight decay of α."""
    validation: float = Field(0.2, gt=0, lt=1)
    """Fraction of a node's training samples on which it learns α instead of the model."""
    prune_round: NonNegativeInt = 10
    """Last round T₀ in which a node receives from all its neighbours; 0 never removes any."""
    peers: PositiveInt = 5
    """Number of neighbours that a node keeps after `prune_round`."""

    def search_space(self, run: object) -> dict[str, object]:
        """Search the learning rate and the weight decay of α."""
        return {"mixing_lr": "0.01..1:log", "mixing_decay": "0.0001..0.1:log"}

    def check(self, run: Any) -> None:
        """Reject the settings that change how often, or with which weights, nodes mix."""
        if getattr(run.regime, "mix_after", "") == "batch":
            raise ValueError(
                f"{self.as_setting}: α is learned once per round; set regime.mix_after=round"
            )
        if getattr(run.regime, "lazy", False):
            raise ValueError(f"{self.as_setting}: nodes learn their weights; remove regime.lazy")

    def check_labels(self, run: object, labels: np.ndarray) -> None:
        """Reject clients without samples, which have no validation set."""
        # `labels` holds the sample counts, (clients, classes).
        if not labels.sum(1).all():
            raise ValueError(
                f"{self.as_setting}: a client without samples cannot learn its weights; set "
                "data.min_size=1, or lower data.clients"
            )

    def select(self, server: fs.Server, candidates: list[int]) -> list[int]:
        """Return the neighbours that the node has not removed."""
        # In gossip, `server` is the node that aggregates, and `candidates` are its neighbours.
        # `aggregate` stores "peers" in round `prune_round`. Until then, all neighbours are kept.
        peers = server.state.get("peers", candidates)
        return [candidate for candidate in candidates if candidate in peers]

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train on the samples that are not held out, and send the change."""
        model = client.model
        n = client.num_samples
        num_held_out = max(1, int(self.validation * n))
        # This mask is True at `num_held_out` random positions. The first round's mask is kept.
        is_held_out = client.state.setdefault("is_held_out", torch.randperm(n) < num_held_out)
        # A node with a single sample also trains on it, because `indices=None` selects all samples.
        training = ~is_held_out if n > 1 else None
        client.train(model, loader=client.loader(indices=training))
        client.state["buffers"] = dict(model.named_buffers())  # These are not sent or mixed.
        trained = {name: w.detach() for name, w in model.named_parameters() if w.requires_grad}
        # `message["model"]` holds the weights from before local training.
        return {"change": {name: w - message["model"][name] for name, w in trained.items()}}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Apply the weighted changes, and then improve the weights."""
        changes = {update.client_id: update["change"] for update in updates}
        # `server.model` is this node's model from before local training, and `server.client` has
        # the node's data and the state that `client_update` has stored.
        node = server.client
        state = server.state
        # α has one entry per node, and the softmax covers the nodes whose changes have arrived.
        alpha = state.setdefault("alpha", torch.zeros(server.num_clients)).requires_grad_()
        mixing_weights = alpha[list(changes)].softmax(0)

        # The new model has the node's own buffers, and the parameters w + Σ weightⱼ Δⱼ.
        server.model.load_state_dict(node.state["buffers"], strict=False)
        for name, change in fs.average(changes.values(), mixing_weights.tolist()).items():
            server.model.get_parameter(name).detach().add_(change)

        # By the chain rule, ∂loss/∂weightⱼ = ∇loss · Δⱼ, the slope of the validation loss along Δⱼ.
        # Autograd carries these slopes back through the softmax to α.
        slopes = self.slopes(server, list(changes.values()))
        (alpha.grad,) = torch.autograd.grad(mixing_weights, alpha, grad_outputs=slopes)

        # Adam is created again in each round. The "state" entry of its state dict has the moments
        # and the step count, so that entry is restored before the step and saved after it.
        optimizer = torch.optim.Adam([alpha], self.mixing_lr, weight_decay=self.mixing_decay)
        checkpoint = optimizer.state_dict()
        checkpoint["state"] = state.get("adam", {})
        optimizer.load_state_dict(checkpoint)
        optimizer.step()
        state["adam"] = optimizer.state_dict()["state"]

        if server.round == self.prune_round:
            scores = alpha.tolist()
            ranked = sorted(node.neighbours, key=lambda peer: scores[peer], reverse=True)
            state["peers"] = ranked[: self.peers]

    def slopes(self, server: fs.Server, changes: list[dict[str, Tensor]]) -> Tensor:
        """Return the derivative of the node's validation loss along each of `changes`."""
        node = server.client
        model = server.model
        # Use evaluation mode, except in RNNs, for which cuDNN has no backward pass in that mode.
        for layer in model.modules():
            layer.training = isinstance(layer, nn.RNNBase)
        # Every change has the same keys, which are the names of the trained parameters.
        names = list(changes[0])
        parameters = [model.get_parameter(name) for name in names]

        # Accumulate the gradient of the mean validation loss. Each mini-batch's mean loss is
        # weighted by the mini-batch's share of the validation samples.
        is_held_out = node.state["is_held_out"]
        totals = [torch.zeros_like(parameter) for parameter in parameters]
        for x, y in node.loader(shuffle=False, augment=False, indices=is_held_out):
            loss = node.loss(node.predict(model, x), y) * len(y) / int(is_held_out.sum())
            grads = torch.autograd.grad(loss, parameters, materialize_grads=True)
            totals = [total + grad for total, grad in zip(totals, grads, strict=True)]
        gradient = dict(zip(names, totals, strict=True))

        inner_products = [
            float(sum((gradient[name] * delta).sum() for name, delta in change.items()))
            for change in changes
        ]
        return torch.tensor(inner_products)
