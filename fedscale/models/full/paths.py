"""Address a module's tensors by their paths, such as `fc.bias`, even if weights are tied."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn


def tensor_at(module: nn.Module, path: str) -> Tensor:
    """Return the parameter or buffer that a module has at `path`."""
    owner, _, name = path.rpartition(".")
    tensor: Tensor = getattr(module.get_submodule(owner), name)
    return tensor


def layer_path(path: str) -> str:
    """Return the path of the layer that holds a tensor: `fc` for `fc.bias`."""
    return path.rpartition(".")[0]


def untrained_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's dense buffers and frozen parameters, by path."""
    frozen = {name: value for name, value in module.named_parameters() if not value.requires_grad}
    tensors = dict(module.named_buffers()) | frozen
    return {name: value for name, value in tensors.items() if value.layout == torch.strided}


def canonical_paths(module: nn.Module) -> dict[str, str]:
    """Map every path of every parameter to that parameter's first path, the canonical one.

    Only a tied weight has several paths. If `decoder.weight` is tied to `embedding.weight`, both
    paths map to `embedding.weight`. The path of any other parameter maps to itself.
    """
    # `named_parameters` lists a tied weight only under its first path.
    first_paths = {id(parameter): path for path, parameter in module.named_parameters()}
    all_paths = module.named_parameters(remove_duplicate=False)
    return {path: first_paths[id(parameter)] for path, parameter in all_paths}


def parameter_slots(module: nn.Module, canonical: Mapping[str, str]) -> dict[str, str]:
    """Return `canonical`, from `canonical_paths`, with one path per attribute of each layer.

    If two layers tie their weights, the result keeps both paths, because each layer has its own
    attribute `weight`. If one layer is registered as both `first` and `second`, then `first.weight`
    and `second.weight` are the same attribute, and the result keeps only `first.weight`.
    """
    slots = {}
    for prefix, layer in module.named_modules():  # This lists each layer only once.
        for attribute, _ in layer.named_parameters(recurse=False, remove_duplicate=False):
            path = f"{prefix}.{attribute}" if prefix else attribute
            slots[path] = canonical[path]
    return slots
