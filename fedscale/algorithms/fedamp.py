"""FedAMP: every client is pulled towards its own mixture of similar clients' models."""

import math
from typing import Annotated, Any

from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedAMP(fs.Algorithm):
    """Attentive message passing: a personalized cloud model for every client.

    The attention-inducing function is A(d) = 1 − exp(−d / σ). The server stores one model for each
    client that has trained. Deviations: α is constant; weights that sum to more than 1 are scaled
    down; local training starts from the cloud model; and a new client gets the mean of the stored
    models.
    """

    key = "fedamp"
    paper = "Huang et al. 2021, arXiv:2007.03797"
    mechanism = "personalized aggregation"
    sends = "model"
    uploads = ("model",)
    personalized = True

    alpha: Annotated[float, Field(gt=0)] = 0.1
    """Step size α; a model at squared distance d gets the weight α exp(−d / σ) / σ."""
    sigma: Annotated[float, Field(gt=0)] = 1.0
    """Scale σ of the squared distances between models."""
    lam: Annotated[float, Field(ge=0)] = 0.01
    """Regularization λ; the proximal term is λ / (2α) times the squared distance."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the ranges of α, σ and λ."""
        return {"alpha": "0.03..3:log", "sigma": "0.1..100:log", "lam": "0.001..0.1:log"}

    def check(self, run: Any) -> None:
        """Reject buffered updates, which reach the server as changes of one global model."""
        if run.regime.key == "fedbuff":
            raise ValueError(f"{self.as_setting}: there is no global model; use regime.name=server")

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the client's cloud model, a convex combination of the stored models."""
        # The state holds the models by client ID. It is empty until a client has trained, so the
        # initial model stands in for this client's.
        models = server.state or {client_id: server.model.state_dict()}
        if client_id not in models:
            return {"model": fs.average(models.values())}
        own = models[client_id]
        others = [model for owner, model in models.items() if owner != client_id]
        # In gossip, each client has a server of its own. Its neighbours change between rounds, so
        # it uses their models once and then forgets them.
        if not server.config.regime.server:
            server.state = {client_id: own}
        keys = [key for key, value in server.model.named_parameters() if value.requires_grad]
        # The paper's ξ are the weights of the other clients' models.
        xi = []
        for other in others:
            squared_distance = float(sum((own[key] - other[key]).square().sum() for key in keys))
            xi.append(self.alpha * math.exp(-squared_distance / self.sigma) / self.sigma)
        own_weight = max(0.0, 1 - sum(xi))
        return {"model": fs.average([own, *others], [own_weight, *xi])}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Take a proximal step from the cloud model."""
        cloud = message["model"]  # `client.model` starts with these weights.
        trained = {name: w for name, w in client.model.named_parameters() if w.requires_grad}

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            distance = sum((w - cloud[name]).square().sum() for name, w in trained.items())
            return client.loss(client.predict(model, x), y) + self.lam / (2 * self.alpha) * distance

        client.train(client.model, loss)
        client.state["model"] = client.model.state_dict()
        return {"model": client.model.state_dict()}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Store each client's model."""
        server.state |= {update.client_id: update["model"] for update in updates}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's own model or, before it has trained, its cloud model."""
        # Loading the empty dict leaves the cloud model in place.
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        return client.model
