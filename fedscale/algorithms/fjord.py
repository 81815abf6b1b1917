"""FjORD: ordered dropout trains nested sub-models, up to the width that a client can afford."""

import random
from typing import Annotated, Any, ClassVar

import torch.nn.functional as F
from pydantic import Field, PositiveInt
from torch import Tensor, nn

import fedscale as fs


class FjORD(fs.Algorithm):
    """Ordered dropout with self-distillation, so that every prefix of the units is a model.

    The widths are 1/k, 2/k, …, 1 for k levels, and the tiers of clients are equally large. The full
    global model is evaluated, although only one tier trains its last units.

    Deviations: the distillation temperature is 1, and only the full model's BatchNorm statistics
    are kept, not a set for each width.
    """

    key = "fjord"
    paper = "Horváth et al. 2021, arXiv:2102.13451"
    mechanism = "sub-models"
    sends = "sub-model"
    uploads = ("weights",)
    needs = frozenset({"classes", "server"})
    evaluates_global = True
    # With this flag, fedscale warns if too few clients train the full width.
    _has_nested_widths: ClassVar[bool] = True

    levels: PositiveInt = 5
    """Number k of widths; the largest width of client i is 1 − (i mod k) / k."""
    alpha: Annotated[float, Field(ge=0, le=1)] = 1.0
    """Weight α of distillation from the client's widest model; 0 is plain ordered dropout."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the distillation weights to try."""
        return {"alpha": [0.0, 0.5, 1.0]}

    def check(self, run: Any) -> None:
        """Require a model with a width."""
        # This raises a ValueError if the model cannot be narrowed to the smallest width.
        run.backbone.width_arguments(1 / self.levels)

    def check_model(self, server: fs.Server) -> None:
        """Require that the narrowest model fits into the full one."""
        # This raises a ValueError if a tensor of the first model does not fit into the second.
        fs.submodel_indices(self.submodel(server, self.levels - 1), server.model)

    def submodel(self, party: fs.Client | fs.Server, level: int) -> nn.Module:
        """Return a new model with the width of a level; level 0 is the full model."""
        # With 5 levels, the levels 0, 1, …, 4 have the width ratios 1, 0.8, …, 0.2.
        ratio = (self.levels - level) / self.levels
        # `width_arguments` returns the constructor arguments that narrow the model by this ratio.
        return party.new_model(**party.config.backbone.width_arguments(ratio))

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send the client's widest sub-model; only the full model includes buffers."""
        level = client_id % self.levels
        full = server.model.state_dict()
        # For each state dict key, the index selects the sub-model's slice of the full tensor.
        indices = fs.submodel_indices(self.submodel(server, level), server.model)
        omitted = {} if level == 0 else dict(server.model.named_buffers())
        weights = {key: full[key][index] for key, index in indices.items() if key not in omitted}
        return {"weights": weights}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """In each step, train a sub-model of a uniformly drawn width."""
        # The client can afford its own level and all higher ones, which are narrower.
        levels = range(client.id % self.levels, self.levels)
        models = [self.submodel(client, level) for level in levels]
        widest = models[0]
        indices = [fs.submodel_indices(model, widest) for model in models]
        widest.load_state_dict(message["weights"], strict=False)  # The buffers may be missing.

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            """Return the loss of one mini-batch; `client.train` passes `widest` as `model`."""
            drawn = random.randrange(len(models))
            if drawn == 0:  # The widest model has no teacher.
                return client.loss(client.predict(model, x), y)

            # Given `weights`, `predict` uses them in place of the narrower model's own parameters.
            # They are slices of the widest model, which therefore receives the gradients.
            index_of = indices[drawn]
            weights = {key: value[index_of[key]] for key, value in model.named_parameters()}
            student = client.predict(models[drawn], x, weights)
            if self.alpha == 0:
                return client.loss(student, y)

            # With the cross-entropy CE, the loss is
            # CE(teacher) + (1 − α) · CE(student) + α · KL(teacher ‖ student).
            teacher = client.predict(model, x)
            kl_sum = F.kl_div(student.log_softmax(1), teacher.detach().softmax(1), reduction="sum")
            label_loss = client.loss(teacher, y) + (1 - self.alpha) * client.loss(student, y)
            return label_loss + self.alpha * kl_sum / len(y)

        client.train(widest, loss)
        trained = widest.state_dict()
        return {"weights": {key: trained[key] for key in trained if key in message["weights"]}}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average each element over the clients that hold it; the others stay unchanged."""
        levels = [update.client_id % self.levels for update in updates]
        indices = {
            level: fs.submodel_indices(self.submodel(server, level), server.model)
            for level in sorted(set(levels))
        }
        # Each part has a client's tensors, their place in the full model and its averaging weight.
        parts = [
            (update["weights"], indices[level], update.weight)
            for update, level in zip(updates, levels, strict=True)
        ]
        fs.average_submodels(server.model, parts)
