"""FedEM: every client's distribution is its own mixture of a few shared distributions."""

import copy
from typing import Any

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedEM(fs.Algorithm):
    """Federated expectation-maximization of shared models and personal mixture weights.

    Without a server, this is the paper's D-FedEM. A client that has not trained gets its mixture
    weights from one E-step, as the paper's unseen clients do. Deviations: all components train on
    the same mini-batches, and a batch's responsibilities are recomputed from the received models
    instead of being stored.
    """

    key = "fedem"
    paper = "Marfoq et al. 2021, arXiv:2108.10252"
    mechanism = "several models"
    sends = "all component models"
    uploads = ("models",)
    personalized = True
    needs = frozenset({"classes"})

    components: int = Field(3, ge=1, le=1000)
    """Number M of models in the mixture."""

    def check(self, run: Any) -> None:
        """Reject another loss than the negative log-likelihood."""
        if run.loss:
            raise ValueError(
                f"{self.as_setting}: the E-step needs each sample's log-likelihood, so the loss "
                "must be the cross-entropy; set loss.name=none"
            )

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the numbers of components to try."""
        return {"components": [2, 3, 4]}

    def initialize(self, server: fs.Server) -> None:
        """Initialize the components independently."""
        others = [server.new_model() for _ in range(self.components - 1)]
        server.state["models"] = [model.state_dict() for model in (server.model, *others)]

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send all components."""
        return {"models": server.state["models"]}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Update the mixture weights, and train each component on its share of every sample."""
        # The responsibilities come from the received components, and stay fixed during training.
        received = Mixture(client, message).eval()
        trained = Mixture(client, message)
        client.state["pi"] = received.updated_weights()

        def loss(_: nn.Module, x: Any, y: Tensor) -> Tensor:
            return (received.responsibilities(x, y) * trained.losses(x, y)).sum(0).mean()

        client.train(trained, loss)
        return {"models": [model.state_dict() for model in trained.models]}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average each component."""
        components = zip(*(update["models"] for update in updates), strict=True)
        weights = [update.weight for update in updates]
        server.state["models"] = [fs.average(models, weights) for models in components]

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's mixture of the components."""
        mixture = Mixture(client, message).eval()
        if "pi" not in client.state and client.num_samples:
            mixture.pi = mixture.updated_weights()
        return mixture


class Mixture(nn.Module):
    """The components in a message, with a client's mixture weights π."""

    def __init__(self, client: fs.Client, message: dict[str, Any]) -> None:
        super().__init__()
        self.client = client
        self.models = nn.ModuleList(copy.deepcopy(client.model) for _ in message["models"])
        for model, weights in zip(self.models, message["models"], strict=True):
            model.load_state_dict(weights)
        uniform = torch.ones(len(self.models), device=client.device) / len(self.models)
        self.pi: Tensor = client.state.get("pi", uniform)

    def forward(self, x: Any) -> Tensor:
        """Return the logarithm of the mixture's class probabilities."""
        logits = torch.stack([self.client.predict(model, x) for model in self.models])
        return (logits.log_softmax(2) + self.pi.log()[:, None, None]).logsumexp(0)

    def losses(self, x: Any, y: Tensor) -> Tensor:
        """Return the loss of each component on each sample, (M, batch)."""
        outputs = (self.client.predict(model, x) for model in self.models)
        return torch.stack([F.cross_entropy(logits, y, reduction="none") for logits in outputs])

    @torch.no_grad()
    def responsibilities(self, x: Any, y: Tensor) -> Tensor:
        """Return the E-step's posterior q ∝ π exp(−loss), (M, batch)."""
        return (self.pi.log()[:, None] - self.losses(x, y)).softmax(0)

    def updated_weights(self) -> Tensor:
        """Return the M-step's π: the mean responsibilities for the client's samples."""
        batches = self.client.loader(shuffle=False, augment=False)
        return torch.cat([self.responsibilities(x, y) for x, y in batches], 1).mean(1)
