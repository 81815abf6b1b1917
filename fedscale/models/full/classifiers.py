"""Find the layers that compute a model's prediction.

A classifier is given by the path of a layer, or of a bare parameter as in `F.linear(x, self.w)`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import tree_map_only
from fedscale.models.modules import is_layer


def belongs_to(path: str, classifiers: Iterable[str]) -> bool:
    """Return whether the parameter at `path` is part of one of the classifiers."""
    return any(f"{path}.".startswith(f"{classifier}.") for classifier in classifiers)


def bare_matrices(module: nn.Module, classes: int) -> list[str]:
    """Return the weight matrices outside of layers that have an axis as long as the classes."""
    layers = [path for path, layer in module.named_modules() if path and is_layer(layer)]
    return [
        path
        for path, parameter in module.named_parameters()
        if parameter.ndim > 1 and classes in parameter.shape and not belongs_to(path, layers)
    ]


def has_weight_matrix(layer: nn.Module) -> bool:
    """Return whether a layer is linear, convolutional or the like, and not a normalization."""
    return any(parameter.ndim > 1 for parameter in layer.parameters())


def contributing_layers(
    module: nn.Module, predict: Callable[[], Tensor], candidates: Sequence[str]
) -> list[str]:
    """Return the trainable `candidates` whose output reaches the prediction directly.

    Directly means without passing through another weight matrix. `predict` runs `module`.
    """

    def detach_inputs(_: nn.Module, args: Any, kwargs: Any) -> Any:
        return tree_map_only(Tensor, Tensor.detach, (args, kwargs))

    with ExitStack() as hooks, torch.enable_grad():
        for layer in module.modules():
            if is_layer(layer) and has_weight_matrix(layer):
                hook = layer.register_forward_pre_hook(detach_inputs, with_kwargs=True)
                hooks.enter_context(hook)
        total = predict().sum()

    def contributes(candidate: str) -> bool:
        trainable = [
            parameter
            for path, parameter in module.named_parameters(remove_duplicate=False)
            if parameter.requires_grad and belongs_to(path, [candidate])
        ]
        if not (trainable and total.requires_grad):
            return False
        gradients = torch.autograd.grad(total, trainable, retain_graph=True, allow_unused=True)
        return any(gradient is not None for gradient in gradients)

    return list(filter(contributes, candidates))
