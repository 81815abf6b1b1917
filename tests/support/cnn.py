"""The built-in CNN as a learner, and as an independent function in double precision."""

from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.engine.problems import load_problem


def cnn_learner(classes, side, channels, widths, device="cpu", precision="float32", **settings):
    """Return the learner of `backbone.name=cnn` for square images."""
    images = np.random.default_rng(0).integers(256, size=(4 * classes, side, side, channels))
    split = images.astype(np.uint8), np.arange(len(images)) % classes
    keys = {"data.clients": 2, "data.partition": "iid", "backbone.name": "cnn"}
    keys |= {"backbone.channels": "-".join(map(str, widths))}
    run = fs.preset("fedavg", data=(split, split), **keys | settings)
    return run.backbone.learner(run, load_problem(run), precision, device)


@dataclass(frozen=True)
class ReferenceCnn:
    """Has the members of `dense.Cnn`."""

    num_classes: int
    image_size: int
    channels: int
    widths: tuple
    dtype: torch.dtype = torch.float64
    device = torch.device("cpu")

    @property
    def shapes(self):
        shapes, before, side = {}, self.channels, self.image_size
        for layer, width in enumerate(self.widths, 1):
            shapes[f"conv{layer}.weight"] = (width, before, 3, 3)
            shapes[f"conv{layer}.bias"] = (width,)
            before, side = width, side // 2 if side >= 4 else side
        head = self.num_classes, before * side**2
        return shapes | {"head.weight": head, "head.bias": head[:1]}

    def initial(self, clients, seed, init="shared"):
        rngs = seeds.initialization_streams(seed, "weights", clients, init)
        payload = Payload()
        for name, shape in self.shapes.items():
            bound = np.prod(self.shapes[name.replace("bias", "weight")][1:]) ** -0.5
            rows = np.array([rng.uniform(-bound, bound, shape) for rng in rngs])
            payload[name] = torch.tensor(rows, dtype=self.dtype)
        return payload

    def logits(self, models, images):
        outputs = []
        for client in range(len(models["head.bias"])):
            own, x = {name: rows[client] for name, rows in models.items()}, images
            for layer in range(1, len(self.widths) + 1):
                weight, bias = own[f"conv{layer}.weight"], own[f"conv{layer}.bias"]
                x = F.conv2d(x, weight, bias, padding=1).relu()
                x = F.max_pool2d(x, 2) if x.shape[-1] >= 4 else x
            outputs.append(F.linear(x.flatten(1), own["head.weight"], own["head.bias"]))
        return torch.stack(outputs)
