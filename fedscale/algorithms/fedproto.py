"""FedProto: clients keep their models and exchange the mean features of each class."""

from typing import Annotated, Any, ClassVar

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedProto(fs.Algorithm):
    """Private models whose features are pulled towards global class prototypes.

    A client predicts the nearest global prototype among its own classes, as in the authors' code,
    because its features were never aligned with the other prototypes.

    Deviations: the authors train every client in every round. If clients can miss rounds, the
    global prototypes move away from their features, so each predicts with its own prototypes. The
    regularizer is the mean squared error of each sample's features, not of their class mean, and
    the weights of a class's prototypes sum to 1. Prototypes are computed after training and
    weighted by their samples; the authors' code collects them during training, with equal weights.
    """

    key = "fedproto"
    paper = "Tan et al. 2022, arXiv:2105.00243"
    mechanism = "prototypes"
    sends = "class prototypes, label counts"
    uploads = ("prototypes", "counts")
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True
    needs = frozenset({"classes"})

    lam: Annotated[float, Field(ge=0)] = 1.0
    """Weight λ of the distance between features and prototypes."""

    def check(self, run: Any) -> None:
        """Reject a batch transform, whose targets may be mixtures of classes."""
        if run.batch_transform:
            raise ValueError(
                f"{self.as_setting}: the loss needs each sample's class for its prototype, but a "
                "batch transform may mix classes; set batch_transform.name=none"
            )

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the range of λ."""
        return {"lam": "0.01..10:log"}

    def check_model(self, server: fs.Server) -> None:
        """Require an output layer, whose inputs are the features."""
        fs.output_layer(server.model)

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the global prototypes, by class."""
        return {"prototypes": server.state}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train the private model, and upload the mean features of each of the client's classes."""
        model = client.model
        prototypes = message["prototypes"]
        model.load_state_dict(client.state.get("model", {}), strict=False)

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            # The features z are the input of the output layer.
            z, outputs = fs.features(model, x)
            # A sample whose class has no prototype yet is its own target, and adds no loss.
            targets = [prototypes.get(k, z[i].detach()) for i, k in enumerate(y.tolist())]
            return client.loss(outputs, y) + self.lam * F.mse_loss(z, torch.stack(targets))

        client.train(model, loss)
        client.state["model"] = model.state_dict()
        return self.class_means(client)

    @torch.no_grad()
    def class_means(self, client: fs.Client) -> dict[str, Any]:
        """Return the "prototypes" and "counts" of the client's classes under `client.model`."""
        model = client.model.eval()
        batches = [(fs.features(model, x)[0], y) for x, y in client.loader(augment=False)]
        z = torch.cat([features for features, _ in batches])
        y = torch.cat([labels for _, labels in batches])
        counts = {k: n for k, n in enumerate(y.bincount().tolist()) if n}
        return {"prototypes": {k: z[y == k].mean(0) for k in counts}, "counts": counts}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average each class's prototypes, weighted by their numbers of samples."""
        classes = {k for update in updates for k in update["counts"]}
        for k in sorted(classes):
            owners = [update for update in updates if k in update["counts"]]
            prototypes = [{k: update["prototypes"][k]} for update in owners]
            counts = [update["counts"][k] for update in owners]
            server.state |= fs.average(prototypes, counts)

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's feature extractor with a nearest-prototype classifier."""
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        prototypes = message["prototypes"]
        run = client.config
        # Clients miss rounds if they are sampled, or if simulated stragglers are dropped.
        drops_clients = run.devices and run.devices.drops_clients
        if "all clients" not in run.regime.offers or drops_clients:
            # The global prototypes have moved on since the client last trained its features.
            prototypes = self.class_means(client)["prototypes"] if client.state else {}
        own = {k: prototype for k, prototype in prototypes.items() if client.label_counts[k]}
        return NearestPrototype(client.model, own, client.num_classes) if own else client.model


class NearestPrototype(nn.Module):
    """A classifier whose logits are the negative squared distances to the prototypes."""

    def __init__(self, model: nn.Module, prototypes: dict[int, Tensor], classes: int) -> None:
        super().__init__()
        self.model = model
        self.prototypes = prototypes
        self.classes = classes

    def forward(self, x: Any) -> Tensor:
        """Return the logits. A class without a prototype is never predicted."""
        z = fs.features(self.model, x)[0].flatten(1)
        prototypes = torch.stack(list(self.prototypes.values())).flatten(1)
        distances = torch.cdist(z, prototypes).square()
        # Unlike −∞, a value well below all others keeps the loss finite.
        floor = -distances.amax(1, keepdim=True) - 10
        logits = floor.repeat(1, self.classes)
        logits[:, list(self.prototypes)] = -distances
        return logits
