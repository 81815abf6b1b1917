"""FLTrust: the server trusts updates that point the same way as its own, on clean root data."""

import math
import statistics
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, ClassVar

import torch
from torch import Tensor

import fedscale as fs


class FLTrust(fs.Algorithm):
    """Byzantine-robust averaging, weighted by agreement with the server's own update.

    The server trains on its root dataset, `data.public`, to get an update g₀. A client's update gᵢ
    has the trust score max(0, cos(gᵢ, g₀)). The server adds the trust-weighted mean of the updates,
    each rescaled to the norm of g₀. The column `trusted_share` records the share of positive
    scores. `server.name=sgd` with `server.lr` sets the paper's global learning rate.

    Deviations: the paper fixes one number of local steps for everybody, as `local.steps` can. If
    the clients' numbers differ, the server takes their median. Buffers, such as BatchNorm
    statistics, are averaged with the trust scores. A round without trusted updates changes nothing.
    """

    key = "fltrust"
    paper = "Cao et al. 2021, arXiv:2012.13995"
    mechanism = "weighting"
    sends = "model"
    uploads = ("model",)
    needs = frozenset({"server"})
    preset: ClassVar[dict[str, Any]] = {"data.public": 100}

    def check(self, run: Any) -> None:
        """Require labelled root data, and no other aggregation rule."""
        name = self.as_setting
        if not run.data.client_splits.public_size:
            raise ValueError(
                f"{name}: the server needs labelled root data; set data.public to a number of "
                "samples, such as 100"
            )
        if "robust aggregation" in run.merge.offers:
            raise ValueError(
                f"{name}: {run.merge.as_setting} would ignore the trust scores; use merge.name=mean"
            )

    def train_on_root(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Train `server.model` on the root data for as many steps as a client takes."""
        model = server.model.train()
        local = server.config.local
        loader = server.public_loader()
        optimizer = server.optimizer(model.parameters())
        # The server imitates a client of median size. If privacy hides the clients' sizes, it uses
        # the size of the root data.
        num_samples = statistics.median_high(update.num_samples for update in updates)
        if server.config.privacy:
            num_samples = len(loader.dataset)
        steps = local.epochs * math.ceil(num_samples / local.batch_size)
        if local.steps:
            steps = min(steps, local.steps)

        def gradients(x: Any, y: Tensor) -> None:
            optimizer.zero_grad()
            torch.autograd.backward(server.loss(server.predict(model, x), y))

        batches = chain.from_iterable(repeat(loader))
        for x, y in islice(batches, steps):
            gradients(x, y)
            # SAM computes the gradients a second time, at the perturbed weights.
            is_sam = server.config.optimizer.key == "sam"
            closure: Any = partial(gradients, x, y) if is_sam else None
            optimizer.step(closure)

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Rescale the updates, and average them with their trust scores as weights."""
        model = server.model
        # The global model before this round. A tied weight appears under each of its names.
        named = model.named_parameters(remove_duplicate=False)
        start = {name: w.detach().clone() for name, w in named if w.requires_grad}
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        distinct_names = [name for name, w in model.named_parameters() if w.requires_grad]

        def change(state: Any) -> Tensor:
            """Return `state` minus `start` as one vector, which counts a tied weight once."""
            return torch.cat(
                [(state[name].double() - start[name]).flatten() for name in distinct_names]
            )

        self.train_on_root(server, updates)
        root_change = change(model.state_dict())
        model.load_state_dict(start | buffers, strict=False)  # Undo the training on the root data.

        trusted = []
        for update in updates:
            client_change = change(update["model"])
            product = float(client_change @ root_change)
            if product > 0:  # The trust score is the ReLU of the cosine similarity.
                update.weight = product / float(client_change.norm() * root_change.norm())
                # Clients send whole models, so the rescaled one is start + scale · (model − start).
                scale = float(root_change.norm() / client_change.norm())
                for name, w in start.items():
                    update["model"][name] = w.lerp(update["model"][name], scale)
                trusted.append(update)
        server.log("trusted_share", len(trusted) / len(updates))
        # This count is only for the user, who reads it from the run's `server_state()`.
        server.state.setdefault("skipped_rounds", 0)
        if not trusted:
            server.state["skipped_rounds"] += 1
        super().aggregate(server, trusted)
