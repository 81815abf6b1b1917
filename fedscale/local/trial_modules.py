"""Modules for the trial steps of an optimizer's function that takes the model.

A configuration is checked before its model can be built. Training always uses the real model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn


class Plain(nn.Module):
    """Has the given parameters, under the names `0.weight`, `1.bias` and so on."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        super().__init__()
        for index, parameter in enumerate(params):
            layer = nn.Module()
            setattr(layer, "weight" if parameter.ndim > 1 else "bias", parameter)
            self._modules[str(index)] = layer  # `add_module` would look the name up first.


class WithAnyLayer(Plain):
    """Also has a linear layer under every other name or index."""

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_"):
                raise
        if name in ("weight", "bias"):
            shape = (2, 2) if name == "weight" else (2,)
            self._parameters[name] = nn.Parameter(torch.zeros(shape, device="cpu"))
            return self._parameters[name]
        layer = WithAnyLayer([nn.Parameter(torch.zeros(2, 2, device="cpu"))])
        self._modules[name] = layer
        return layer

    def forward(self, *args: object, **kwargs: object) -> set[str]:
        """Stand in for a method that lists parameters, such as timm's `no_weight_decay`."""
        return set()

    def __getitem__(self, index: int | slice) -> Any:
        return getattr(self, f"item {index}")

    def __len__(self) -> int:
        return 2

    def __iter__(self) -> Iterator[Any]:
        return (self[index] for index in range(len(self)))
