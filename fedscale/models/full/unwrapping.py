"""Prepare a user's torch.nn.Module: copy it, remove wrappers and initialize lazy layers."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from fedscale.core.part import ConfigError
from fedscale.core.torch_internals import (
    attributes_except_children,
    original_of_compiled,
    tree_map,
    undo_compile_in_place,
)
from fedscale.models.calling import call_model
from fedscale.models.full.copies import faithful_copy
from fedscale.models.full.errors import UnsupportedModelError


def copy_module(module: nn.Module) -> nn.Module:
    """Return a deep copy of a module with all its hooks; it may have uninitialized lazy layers.

    Raises:
        ConfigError: an attribute cannot be copied, so the module cannot be sent to workers.
    """
    try:
        return faithful_copy(module)
    except Exception as error:  # User objects can raise anything.
        layers = module.named_modules(prefix="self")
        names = [f"{path}.{name}" for path, layer in layers for name in _uncopyable(layer)]
        culprit = f"{names[0]} in the model" if names else "the model"
        raise ConfigError(
            f"backbone={type(module).__qualname__}: {culprit} cannot be copied ({error}); pass the "
            "function or class that builds the model, or remove the attribute that prevents "
            "copying"
        ) from None


def _uncopyable(module: nn.Module) -> Iterator[str]:
    """Yield the names of a module's attributes that cannot be copied, excluding submodules."""
    for name, value in attributes_except_children(module).items():
        try:
            copy.deepcopy(value)
        except Exception:
            yield name


def unwrap_module(module: nn.Module) -> nn.Module:
    """Remove DataParallel and torch.compile wrappers from a module and its submodules."""
    if isinstance(module, torch.jit.ScriptModule):
        return module  # `initialize_lazy_layers` rejects it.
    inner = original_of_compiled(module)
    if isinstance(module, nn.DataParallel | DistributedDataParallel):
        inner = module.module
    if inner is not None:
        if "loss" in vars(module) | _children(module):  # The user set it on the wrapper.
            inner.loss = module.loss
        return unwrap_module(inner)
    undo_compile_in_place(module)
    for name, layer in _children(module).items():
        unwrapped = unwrap_module(layer)
        if unwrapped is not layer:
            module.add_module(name, unwrapped)
    return module


def _children(module: nn.Module) -> dict[str, nn.Module]:
    """Return a module's children. Unlike `named_children`, list a shared one under each name."""
    layers = module.named_modules(remove_duplicate=False)
    return {path: layer for path, layer in layers if path and "." not in path}


def initialize_lazy_layers(module: nn.Module, x: Any) -> nn.Module:
    """Initialize layers such as `nn.LazyLinear` by running the model on the batch `x`.

    BatchNorm's running statistics are left unchanged.

    Raises:
        UnsupportedModelError: a lazy layer is never called, or the model uses TorchScript.
    """
    if any(isinstance(layer, torch.jit.ScriptModule) for layer in module.modules()):
        raise UnsupportedModelError(
            "models compiled by torch.jit are not supported; pass the original module"
        )
    if not _uninitialized(module):
        return module
    modes = {layer: layer.training for layer in module.modules()}
    module.eval()
    with torch.no_grad():
        call_model(module, tree_map(lambda batch: batch.cpu().clone(), x))
    for layer, training in modes.items():
        layer.training = training
    if left := _uninitialized(module):
        raise UnsupportedModelError(
            f"{left[0]} belongs to a lazy layer that is never called; remove the layer"
        )
    return module


def check_shapes_match(own: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    """Check that saved weights have the names and shapes that the model expects.

    Args:
        own: the model's arrays or tensors, by name.
        other: the weights to load.

    Raises:
        ValueError: gives the number of mismatches and one example.
    """
    mismatches = [f"{name} is missing" for name in own if name not in other]
    mismatches += [f"{name} is not in the model" for name in other if name not in own]
    for name in own.keys() & other.keys():
        expected = tuple(own[name].shape)
        actual = tuple(other[name].shape)
        if expected != actual:
            mismatches.append(f"{name} has shape {actual}, but the model expects {expected}")
    if mismatches:
        count = len({*own, *other})
        raise ValueError(
            f"{len(mismatches)} of {count} tensors do not match: {min(mismatches)}; load the"
            " weights into the architecture that they were saved from"
        )


def _uninitialized(module: nn.Module) -> list[str]:
    """Return the names of uninitialized lazy parameters and buffers."""
    tensors = chain(module.named_parameters(), module.named_buffers())
    return [name for name, value in tensors if is_lazy(value)]
