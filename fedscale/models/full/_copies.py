"""Copy a module with what `copy.deepcopy` loses: the hooks of its tensors, and its closures."""

from __future__ import annotations

import copy
from types import CellType, FunctionType
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, is_lazy

from fedscale._bytecode import referenced_names
from fedscale.models._state import contents, reachable, tensor_hooks

_HOOKS = "_hooks_of_parameters"
"""The attribute in which `make_portable` lists (parameter, hook, whether it is post-accumulate)."""


def faithful_copy(module: nn.Module, memo: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy in which every hook and closure refers to the copy."""
    memo, objects = {} if memo is None else memo, reachable(module).values()
    empty: Any = UninitializedBuffer
    for each in objects:
        if is_lazy(each) and not isinstance(each, nn.Parameter):  # PyTorch cannot copy these.
            memo[id(each)] = empty(False, each.device, each.dtype)
        elif isinstance(each, Tensor) and not each.is_leaf:
            memo.setdefault(id(each), each.detach().clone())
    owned = _owned(module)
    functions = [f for f in objects if isinstance(f, FunctionType) and _refers_to(f, owned, set())]
    cells = dict[int, CellType]()
    for function in functions:
        closure = tuple(
            cells.setdefault(id(each), CellType()) for each in function.__closure__ or ()
        )
        names = dict(function.__globals__)
        memo[id(function)] = FunctionType(
            function.__code__, names, function.__name__, None, closure
        )

    def copied(value: Any) -> Any:
        return copy.deepcopy(value, memo) if _refers_to(value, owned, set()) else value

    copier = vars(module).pop("__deepcopy__", None)
    try:
        result: nn.Module = copy.deepcopy(module, memo)
    finally:
        if copier:
            vars(module)["__deepcopy__"] = copier
    for function in functions:
        new = memo[id(function)]
        new.__qualname__, new.__module__ = function.__qualname__, function.__module__
        new.__defaults__ = function.__defaults__ and tuple(map(copied, function.__defaults__))
        new.__kwdefaults__ = {k: copied(v) for k, v in (function.__kwdefaults__ or {}).items()}
        new.__globals__.update({k: copied(v) for k, v in _globals(function).items()})
        for cell in function.__closure__ or ():
            for value in contents(cell) or ():
                cells[id(cell)].cell_contents = copied(value)
    hooks = vars(result).pop(_HOOKS, []) + copy.deepcopy(_parameter_hooks(module), memo)
    for parameter, hook, post_accumulate in hooks:
        if parameter.requires_grad and post_accumulate:
            parameter.register_post_accumulate_grad_hook(hook)
        elif parameter.requires_grad:
            parameter.register_hook(hook)
    return copy_faithfully(result) if copier else result


def copy_faithfully(module: nn.Module) -> nn.Module:
    """Make `copy.deepcopy(module)` return a `faithful_copy`, and return the module."""
    vars(module)["__deepcopy__"] = _Copier(module)
    return module


class _Copier:
    def __init__(self, module: nn.Module) -> None:
        self.module = module

    def __call__(self, memo: dict[int, Any]) -> nn.Module:
        return faithful_copy(self.module, memo)


def make_portable(module: nn.Module) -> nn.Module:
    """Move the hooks of parameters to an attribute, which is pickled and is part of the run ID.

    `faithful_copy` registers them again in its copies.
    """
    if hooks := _parameter_hooks(module):
        vars(module)[_HOOKS] = hooks
        for parameter, *_ in hooks:
            for registered in tensor_hooks(parameter):
                registered.clear()
    return module


def _parameter_hooks(module: nn.Module) -> list[tuple[Tensor, Any, bool]]:
    return [
        (parameter, hook, bool(post_accumulate))
        for parameter in module.parameters()
        for post_accumulate, hooks in enumerate(tensor_hooks(parameter))
        for hook in hooks.values()
    ]


def _owned(module: nn.Module) -> set[int]:
    """Return the IDs of a module's layers and of their tensors and mutable attributes."""
    layers = [*module.modules()]
    attributes = (value for layer in layers for value in vars(layer).values())
    mutable = (each for each in attributes if isinstance(each, Tensor | list | dict | set))
    return {*map(id, (*layers, *module.parameters(), *module.buffers(), *mutable))}


def _globals(function: FunctionType) -> dict[str, Any]:
    if (function.__module__ or "").partition(".")[0] in ("fedscale", "torch"):
        return {}
    names = function.__globals__.keys() & {*referenced_names(function.__code__)}
    return {name: function.__globals__[name] for name in names}


def _refers_to(value: Any, owned: set[int], seen: set[int]) -> bool:
    """Return whether `value` leads to an `owned` object, also through a function's global names."""
    objects = reachable(value, seen)
    seen |= objects.keys()
    functions = (each for each in objects.values() if isinstance(each, FunctionType))
    return not owned.isdisjoint(objects) or any(
        _refers_to(each, owned, seen) for f in functions for each in _globals(f).values()
    )
