"""The perceptron of NTK-DFL and of many small studies."""

from __future__ import annotations

import math
from collections.abc import Set
from typing import Any, ClassVar

from fedscale.lazy import torch
from fedscale.models.base import Weights
from fedscale.models.full.custom import Made
from fedscale.part import Count


class MLP(Made):
    """Two linear layers with a ReLU between them, for samples of any shape."""

    key: ClassVar[str] = "mlp"

    width: Count = 100
    """Units of the hidden layer."""

    @property
    def offers(self) -> Set[str]:
        """A kernel that is known in closed form, where all layers are trained."""
        return {"perceptron"} if self.train == "all" else super().offers

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return it with torch's own draw of the weights."""

        class Flat(torch.nn.Flatten):
            """One row of numbers per sample; tokens are whole ones."""

            def forward(self, x: Any) -> Any:
                return super().forward(x).float()

        return torch.nn.Sequential(
            Flat(),
            torch.nn.Linear(math.prod(shape), self.width),
            torch.nn.ReLU(),
            torch.nn.Linear(self.width, classes),
        )
