"""Random initialization of the linear head that is trained with the prompts."""

from __future__ import annotations

import torch

from fedscale.core import seeds
from fedscale.core.payload import Payload


def uniform_head(params: Payload, seed: int) -> Payload:
    """Return a head shaped like the one in `params`, drawn as by `nn.Linear`, for all clients."""
    rng = seeds.stream(seed, "weights")
    bound = params["head.weight"].shape[-1] ** -0.5
    head = Payload()
    for name in ("head.weight", "head.bias"):
        # The leading axis has one row per client, and all rows get the same values.
        stacked = params[name]
        values = torch.from_numpy(rng.uniform(-bound, bound, stacked.shape[1:]))
        head[name] = values.to(stacked).expand_as(stacked).clone()
    return head
