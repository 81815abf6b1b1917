"""FedMD: clients with their own architectures exchange logits on public data."""

from collections.abc import Iterator
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from pydantic import NonNegativeInt, PositiveInt
from torch import Tensor, nn

import fedscale as fs


class FedMD(fs.Algorithm):
    """Private models that are distilled towards the clients' consensus on public data.

    A client trains on its private data before it first takes part, because a consensus of untrained
    models is nearly constant, and fitting it destroys the features. The distance to the consensus
    is the mean absolute error of the logits.

    Deviations: public labels are never used, whereas the authors first train every model on them.
    They stop private pre-training early on test data and use Adam; here, it has a fixed length and
    the run's optimizer. Every round uses all of `data.public`, and the consensus is that of the
    latest round's clients.
    """

    key = "fedmd"
    paper = "Li and Wang 2019, arXiv:1910.03581"
    mechanism = "distillation"
    sends = "logits on public data"
    uploads = ("logits",)
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True
    needs = frozenset({"classes"})
    preset: ClassVar[dict[str, Any]] = {"data.public": 500}

    pretrain_epochs: NonNegativeInt = 25
    """Epochs on the private data before a client's first round."""
    digest_epochs: PositiveInt = 1
    """Epochs on the public data per round, before `local.epochs` on the private data."""
    levels: PositiveInt = 1
    """Number of model sizes; client i has 1 / 2^(i mod levels) of the full width."""

    @property
    def correction(self) -> str:
        """A label in the run ID that prevents the reuse of results without pre-training."""
        return "private pre-training"

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the numbers of distillation epochs to try."""
        return {"digest_epochs": [1, 2, 4]}

    def check(self, run: Any) -> None:
        """Require public data and, for several sizes, a model with a width."""
        if not run.data.client_splits.public:
            raise ValueError(
                f"{self.as_setting}: distillation needs public data; set data.public to a number "
                "of samples or a dataset"
            )
        # This raises a ValueError if the model cannot be narrowed to the smallest size.
        run.backbone.width_arguments(0.5 ** (self.levels - 1))

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the consensus "logits", once there are any."""
        # `aggregate` stores them in the server's state, which is empty before that.
        return server.state

    def private_model(self, client: fs.Client) -> nn.Module:
        """Return the client's model, as it last trained it."""
        # These arguments build a model with a fraction of the width; they are empty at full width.
        arguments = client.config.backbone.width_arguments(0.5 ** (client.id % self.levels))
        model = client.new_model(**arguments) if arguments else client.model
        model.load_state_dict(client.state.get("model", {}), strict=False)
        return model

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Digest the consensus, revisit the private data, and upload logits on the public data."""
        model = self.private_model(client)

        def distance(model: nn.Module, x: Any, consensus: Tensor) -> Tensor:
            return F.l1_loss(client.predict(model, x), consensus)

        def public_batches() -> Iterator[tuple[Any, Tensor]]:
            if message:  # The message is empty until there is a consensus.
                # The public samples and their consensus logits are shuffled in the same order.
                order = torch.randperm(len(message["logits"])).tolist()
                public = client.public_loader(shuffle=False, indices=order)
                targets = message["logits"][order].split(public.batch_size)
                yield from zip((x for x, _ in public), targets, strict=True)

        # The three phases are pre-training, distillation and private training. With the setting
        # `optimizer.carry`, the n-th call of `client.train` continues the optimizer state of the
        # n-th call in the client's last round. A phase with nothing to do therefore still makes its
        # call, with zero epochs or without batches.
        is_first_round = not client.state
        client.train(model, epochs=self.pretrain_epochs if is_first_round else 0)
        for _ in range(self.digest_epochs):
            client.train(model, distance, epochs=1, loader=public_batches())
        client.train(model)
        client.state["model"] = model.eval().state_dict()
        with torch.no_grad():
            logits = [client.predict(model, x) for x, _ in client.public_loader(shuffle=False)]
        return {"logits": torch.cat(logits)}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Make the mean of the logits the new consensus."""
        server.state = fs.average(updates)

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's private model."""
        return self.private_model(client)
