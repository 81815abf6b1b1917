"""Federated distillation: clients keep their models and exchange mean predictions per class."""

from typing import Annotated, Any, ClassVar

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedDistill(fs.Algorithm):
    """Private models that learn from the other clients' mean prediction for each class.

    As in the paper, a prediction is a softmax output, and a client's teacher leaves out its own.
    Deviations: there is no federated augmentation (FAug); and a class's teacher comes from the
    latest round in which a client had that class.
    """

    key = "feddistill"
    paper = "Jeong et al. 2018, arXiv:1811.11479"
    mechanism = "prototypes"
    sends = "mean prediction per class"
    uploads = ("predictions",)
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True
    needs = frozenset({"classes"})

    gamma: Annotated[float, Field(ge=0)] = 1.0
    """Weight γ of the cross-entropy with the teacher's prediction."""

    def check(self, run: Any) -> None:
        """Reject a batch transform, whose targets may be mixtures of classes."""
        if run.batch_transform:
            raise ValueError(
                f"{self.as_setting}: the loss needs each sample's class for its teacher, but a "
                "batch transform may mix classes; set batch_transform.name=none"
            )

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the range of γ."""
        return {"gamma": "0.01..3:log"}

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the mean of the other clients' predictions for each class."""
        # The server's state is {class: {client ID: mean prediction}}.
        teacher = {}
        for k, by_client in server.state.items():
            others = [mean for sender, mean in by_client.items() if sender != client_id]
            if others:
                teacher[k] = torch.stack(others).mean(0)
        return {"teacher": teacher}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train the private model, and upload the mean of its predictions during training."""
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        # In both matrices, row k belongs to the samples of class k.
        teacher = torch.zeros(client.num_classes, client.num_classes, device=client.device)
        sums = torch.zeros_like(teacher)
        for k, prediction in message["teacher"].items():
            teacher[k] = prediction

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            logits = client.predict(model, x)
            one_hot = F.one_hot(y, client.num_classes)
            sums.add_(one_hot.T.float() @ logits.detach().softmax(1))
            return client.loss(logits, y) + self.gamma * F.cross_entropy(logits, teacher[y])

        client.train(client.model, loss)
        client.state["model"] = client.model.state_dict()
        counts = sums.sum(1).tolist()  # Each prediction sums to 1.
        return {"predictions": {k: sums[k] / count for k, count in enumerate(counts) if count}}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Store the round's predictions by class and client."""
        sent = {update.client_id: update["predictions"] for update in updates}
        classes = {k for means in sent.values() for k in means}
        for k in sorted(classes):
            server.state[k] = {sender: means[k] for sender, means in sent.items() if k in means}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's private model."""
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        return client.model
