"""Dropout of which every client draws its masks from a stream of its own."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

_KINDS = (F.dropout, F.dropout1d, F.dropout2d, F.dropout3d)
_STEP = 0x9E3779B1
"""Between the keys of a client's calls; its next batch has the next key."""


def own_draws(device: torch.device, needed: bool = True) -> AbstractContextManager[None]:
    """Leave torch's own random numbers as they are, whatever is drawn inside.

    Without a list of devices `fork_rng` would begin to use all GPUs.
    """
    return torch.random.fork_rng([device] * (device.type == "cuda"), needed)


class Masks(TorchFunctionMode):
    """Takes the place of torch's dropout while clients are computed, together or one by one.

    Masks depend on the client's key and on the number of the call alone, not on who else is
    computed. Rows behind a client's batch do not change those before.
    """

    def __init__(self, keys: Sequence[int], place: Tensor) -> None:
        """Take keys of C clients, and which of them is computed: a scalar, under vmap one each."""
        super().__init__()
        self.keys, self.place, self.calls = keys, place, 0

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Replace calls of dropout, pass on all others."""
        if func not in _KINDS:
            return func(*args, **(kwargs or {}))
        call = inspect.signature(func).bind(*args, **(kwargs or {}))
        call.apply_defaults()
        x, p = call.arguments["input"], call.arguments["p"]
        if not call.arguments["training"] or not p:
            return x
        whole = x.shape if func is F.dropout else (*x.shape[:2], *[1] * (x.ndim - 2))
        self.calls += 1
        drawn = []
        for key in self.keys:
            rng = torch.Generator(x.device).manual_seed((key + self.calls * _STEP) % 2**63)
            drawn.append(torch.rand(whole, generator=rng, device=x.device))
        keep = torch.stack(drawn).index_select(0, self.place.view(1))[0] >= p
        return x * keep / max(1 - p, 1e-30)
