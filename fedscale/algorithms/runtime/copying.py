"""Decide whether overwriting a module's tensors equals `deepcopy` and `load_state_dict`."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import may_customize_state_dict

# A layer can customize `deepcopy` with these methods.
_COPY_METHODS = "__deepcopy__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"
# It can customize its state dict and its mode with these.
_STATE_METHODS = "state_dict", "load_state_dict", "set_extra_state", "train", "eval"


def copies_directly(module: nn.Module, keys: Iterable[str]) -> bool:
    """Return whether the entries `keys` of a module's state dict can be overwritten in place."""
    if not all(map(_is_ordinary_layer, module.modules())):
        return False
    state = module.state_dict(keep_vars=True)
    entries = [state.get(key) for key in keys]
    if not all(map(_is_ordinary_tensor, entries)):
        return False
    has_buffers = any(type(entry) is Tensor for entry in entries)
    return not (has_buffers and _has_shared_memory(module))


def _is_inherited(layer: nn.Module, method: str) -> bool:
    """Return whether the layer's `method` is that of `nn.Module`."""
    is_from_base = getattr(type(layer), method, None) is getattr(nn.Module, method, None)
    return is_from_base and method not in vars(layer)  # An instance may override a method too.


def _is_ordinary_layer(layer: nn.Module) -> bool:
    """Return whether a layer is copied, loaded and put into evaluation mode as PyTorch does it."""
    kind = type(layer)
    return (
        all(getattr(kind, name, None) is getattr(nn.Module, name, None) for name in _COPY_METHODS)
        and not any(vars(base).get("__slots__") for base in kind.__mro__)
        and all(_is_inherited(layer, name) for name in _STATE_METHODS)
        and not may_customize_state_dict(layer)
    )


def _is_ordinary_tensor(value: Any) -> bool:
    is_plain_buffer = type(value) is Tensor and not (vars(value) or value.requires_grad)
    return (is_plain_buffer or type(value) is nn.Parameter) and value.layout == torch.strided


def _has_shared_memory(module: nn.Module) -> bool:
    """Return whether two tensors other than parameters share memory, as a buffer and its view do.

    Such a view can be nested in any attribute, so this examines all tensors of a trial copy.
    """
    parameters = {id(parameter): parameter for parameter in module.parameters()}
    memo: dict[int, Any] = dict(parameters)  # Each parameter is its own copy.
    copy.deepcopy(module, memo)
    addresses = [
        value.untyped_storage().data_ptr()
        for key, value in memo.items()
        if isinstance(value, Tensor) and key not in parameters and value.layout == torch.strided
    ]
    return len(set(addresses)) < len(addresses)
