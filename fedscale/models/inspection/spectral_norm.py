"""The buffers of spectral normalization, which training changes without reading any data.

A forward pass refines two singular vectors of a weight by power iteration. They depend only on the
weight, so under DP-SGD they are as private as it is.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.utils.parametrize import is_parametrized
from torch.nn.utils.spectral_norm import SpectralNorm

from fedscale.core.torch_internals import forward_pre_hooks, is_spectral_norm


def singular_vector_paths(model: nn.Module) -> set[str]:
    """Return the paths of the buffers of both of PyTorch's `spectral_norm` functions."""
    paths = set()
    for path, layer in model.named_modules():
        # The parametrization has the buffers `_u` and `_v`, and the hook adds `weight_u` and so on.
        stems = [hook.name for hook in _hooks(layer)]
        if "parametrizations." in path and is_spectral_norm(layer):
            stems = [""]
        paths |= {f"{path}.{stem}_{vector}".lstrip(".") for stem in stems for vector in "uv"}
    return paths


@torch.no_grad()
def iterate_singular_vectors(model: nn.Module) -> None:
    """Update these buffers as one forward pass would, but without an input."""
    for layer in model.modules():
        for hook in _hooks(layer):
            hook(layer, ())
        if is_parametrized(layer):
            for parametrizations in layer.get_submodule("parametrizations").children():
                if any(map(is_spectral_norm, parametrizations.children())):
                    parametrizations()


def _hooks(layer: nn.Module) -> list[SpectralNorm]:
    return [hook for hook in forward_pre_hooks(layer) if type(hook) is SpectralNorm]
