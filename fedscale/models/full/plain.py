"""A user's torch.nn.Module as it is computed here: without what spreads or compiles it, with sizes.

Lazy layers (`LazyLinear`, `LazyConv2d`, …) get theirs from one look at a few samples.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import UninitializedBuffer, is_lazy

from fedscale.models.full.custom import Unfit
from fedscale.part import ConfigError


def copied(module: nn.Module) -> nn.Module:
    """Return a copy of a network, whose lazy layers may have no sizes yet.

    Raises:
        ConfigError: it holds something that cannot be copied, and so sent to workers.
    """
    lazy = [each for each in module.buffers() if is_lazy(each)]  # which torch cannot copy
    empty: Any = UninitializedBuffer
    memo = {id(each): empty(False, each.device, each.dtype) for each in lazy}
    try:
        return copy.deepcopy(module, memo)
    except Exception as error:  # whatever an object raises
        names = [f"self.{n}.{k}" for n, each in module.named_modules() for k in _fixed(each)]
        what = f"{names[0].replace('..', '.')} in " if names else ""
        raise ConfigError(
            f"backbone={type(module).__qualname__}: {what}the network cannot be copied ({error}); "
            "give the function or class that makes it, or take that out"
        ) from None


def _fixed(module: nn.Module) -> Iterator[str]:
    """Yield the names of what a layer holds, beside other layers, that cannot be copied."""
    for name, value in vars(module).items():
        if name != "_modules":
            try:
                copy.deepcopy(value)
            except Exception:
                yield name


def unwrapped(module: nn.Module) -> nn.Module:
    """Return a network without DataParallel and torch.compile around it or its layers."""
    while not isinstance(module, torch.jit.ScriptModule):
        inner: Any = module._modules.get("_orig_mod")  # of torch.compile
        if isinstance(module, nn.DataParallel | DistributedDataParallel):
            inner = module.module
        if inner is None:
            break
        for name in {"loss"} & {*vars(module), *module._modules}:
            setattr(inner, name, getattr(module, name))
        module = inner
    else:
        return module
    if getattr(module, "_compiled_call_impl", None) is not None:  # of module.compile()
        module._compiled_call_impl = None
    for name, layer in module._modules.items():
        if layer is not None:
            module._modules[name] = unwrapped(layer)
    return module


def sized(module: nn.Module, x: Tensor) -> nn.Module:
    """Give lazy layers the sizes that samples x (B, …) need, and weights drawn by torch.

    Running statistics stay as they are.

    Raises:
        Unfit: a layer is never called, or was compiled for good.
    """
    if any(isinstance(each, torch.jit.ScriptModule) for each in module.modules()):
        raise Unfit("is compiled by torch.jit; give the network as it was before")
    if not _unsized(module):
        return module
    modes = {each: each.training for each in module.modules()}
    module.eval()
    with torch.no_grad():
        module(x.clone())
    for each, training in modes.items():
        each.training = training
    if left := _unsized(module):
        raise Unfit(f"has a layer without sizes that is never called: {left[0]}")
    return module


def check_fit(own: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    """Refuse weights of another network.

    Args:
        own: arrays or tensors of a network, by name.
        other: what is to take their place.

    Raises:
        ValueError: how many do not fit, and the first of them.
    """
    wrong = [f"it has no {name}" for name in own if name not in other]
    wrong += [f"{name} is none of the network's" for name in other if name not in own]
    for name in own.keys() & other.keys():
        here, there = (tuple(each[name].shape) for each in (own, other))
        if here != there:
            wrong.append(f"{name} is {there}, the network's {here}")
    if wrong:
        count = len({*own, *other})
        raise ValueError(f"{len(wrong)} of {count} arrays do not fit: {min(wrong)}")


def _unsized(module: nn.Module) -> list[str]:
    """Return the names of parameters and buffers without a size."""
    held = chain(module.named_parameters(), module.named_buffers())
    return [name for name, value in held if is_lazy(value)]
