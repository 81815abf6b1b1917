"""Small built-in models for samples of any shape: a linear model and a two-layer perceptron.

A class's `key` is the value of `backbone.name` that selects it, and its fields are settings such as
`backbone.width`. `build` receives the shape of one sample, the number of outputs, and pretrained
weights, which these models do not use.
"""

from __future__ import annotations

import math
from collections.abc import Set
from typing import Any, ClassVar

from fedscale.core.lazy import torch
from fedscale.core.part import Count
from fedscale.models.base import Weights
from fedscale.models.full.custom import FactoryBackbone


class MLP(FactoryBackbone):
    """Two linear layers with a ReLU between them, for samples of any shape."""

    key: ClassVar[str] = "mlp"

    width: Count = 100
    """Number of hidden units."""
    batch_norm: bool = False
    """Apply BatchNorm to the hidden layer, before the ReLU."""

    @property
    def offers(self) -> Set[str]:
        """The capabilities that other components may require of this model.

        If all layers are trained and there is no BatchNorm, this is {"perceptron"}. Methods that
        compute the neural tangent kernel in closed form require that tag.
        """
        if self.train == "all" and not self.batch_norm:
            return {"perceptron"}
        return super().offers

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> torch.nn.Module:
        """Build the MLP with PyTorch's default initialization."""
        layers = [flatten_layer(), torch.nn.Linear(math.prod(shape), self.width)]
        if self.batch_norm:
            layers.append(torch.nn.BatchNorm1d(self.width))
        layers += [torch.nn.ReLU(), torch.nn.Linear(self.width, classes)]
        return torch.nn.Sequential(*layers)


class Linear(FactoryBackbone):
    """One linear layer: logistic regression, or linear regression for a regression task."""

    key: ClassVar[str] = "linear"

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> torch.nn.Module:
        """Build the linear model with PyTorch's default initialization."""
        return torch.nn.Sequential(flatten_layer(), torch.nn.Linear(math.prod(shape), classes))


def flatten_layer() -> torch.nn.Module:
    """Return a layer that flattens each sample to a vector of floats."""

    class Flat(torch.nn.Flatten):  # Defined here so that importing this file does not load torch.
        """Flattens each sample and converts integer inputs to float."""

        def forward(self, x: Any) -> Any:
            return super().forward(x).float()

    return Flat()
