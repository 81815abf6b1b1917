"""Find, save and restore the Python state of a module: attributes, hooks and closures.

A module that is reused for the next client is first restored, so that it equals a new one.
"""

from __future__ import annotations

import enum
import logging
import re
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import tensor_hooks

_STATELESS = (
    type(None), type(...), int, float, complex, str, bytes, range, slice, type, enum.Enum,
    ModuleType, BuiltinFunctionType, PurePath, re.Pattern, logging.Logger, weakref.ref,
    np.generic, np.dtype, torch.dtype, torch.device, torch.memory_format,
)  # fmt: skip
"""Types whose objects are immutable or belong to no module, so they are never restored."""


def own_parameters(layer: nn.Module) -> dict[str, Tensor]:
    """Return a layer's parameters by name, without those of its children."""
    # A subclass may override the method, for example to hide its frozen parameters.
    return dict(nn.Module.named_parameters(layer, recurse=False, remove_duplicate=False))


def own_buffers(layer: nn.Module) -> dict[str, Tensor]:
    """Return a layer's buffers by name, without those of its children."""
    return dict(nn.Module.named_buffers(layer, recurse=False, remove_duplicate=False))


def contents(value: Any) -> list[Any] | None:
    """Return the objects that `value` refers to, or None if Python cannot see its state."""
    if isinstance(value, Tensor):
        return [hook for hooks in tensor_hooks(value) for hook in hooks.values()]
    if isinstance(value, dict):
        return [*value.values()]
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [*value]
    if isinstance(value, FunctionType):
        return [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__]
    if isinstance(value, CellType):
        with suppress(ValueError):  # The variable has not been assigned.
            return [value.cell_contents]
        return []
    if isinstance(value, MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, np.ndarray):
        return []
    # Slots and types implemented in C keep state outside `__dict__`.
    has_slots = any(vars(kind).get("__slots__") for kind in type(value).__mro__)
    is_pure_python = type(value).__new__ is object.__new__ or isinstance(value, SimpleNamespace)
    if is_pure_python and not has_slots and hasattr(value, "__dict__"):
        return [vars(value)]
    return None


def reachable(root: Any, excluded: Collection[int] = ()) -> dict[int, Any]:
    """Return, by ID, every object with state that `root` refers to, directly or indirectly."""
    found: dict[int, Any] = {}
    pending = [root]
    while pending:
        value = pending.pop()
        if not (isinstance(value, _STATELESS) or id(value) in found or id(value) in excluded):
            found[id(value)] = value
            pending += contents(value) or ()
    return found


def survives_deepcopy(module: nn.Module) -> bool:
    """Return whether `copy.deepcopy` gives an independent module that behaves like `module`.

    It drops the hooks of tensors, shares closures, and fails on the results of autograd.
    """

    def survives(value: Any) -> bool:
        if isinstance(value, Tensor):
            return value.is_leaf and not any(tensor_hooks(value))
        if isinstance(value, FunctionType):
            return (value.__module__ or "").partition(".")[0] == "torch"
        return contents(value) is not None

    return all(map(survives, reachable(module).values()))


class Snapshot:
    """The state of a module, except for the values of its parameters.

    Attributes:
        complete: False if the module has an object that cannot be restored, such as a generator.
    """

    def __init__(self, module: nn.Module, excluded: Collection[int] = ()) -> None:
        """Save everything that `module` refers to, except the objects with `excluded` IDs."""
        objects = reachable(module, excluded).values()
        self.complete = all(contents(value) is not None for value in objects)
        containers: list[Any] = [
            value for value in objects if isinstance(value, dict | list | set | deque)
        ]
        # Most containers are a module's empty hook dictionaries, which need no copy.
        self._empty = [container for container in containers if not container]
        self._filled = [(container, container.copy()) for container in containers if container]
        self._resets = [reset for value in objects for reset in _resets(value)]
        self._parameters = [
            (parameter, parameter.requires_grad, _hook_handles(parameter))
            for parameter in module.parameters()
        ]

    def restore(self) -> None:
        """Undo all changes since the snapshot was taken."""
        for container in filter(None, self._empty):  # those that are no longer empty
            container.clear()
        for container, saved in self._filled:
            container.clear()
            if isinstance(container, dict | set):
                container.update(saved)
            else:
                container.extend(saved)
        for reset in self._resets:
            reset()
        for parameter, requires_grad, handles in self._parameters:
            parameter.grad = None
            parameter.requires_grad = requires_grad
            for hooks in filter(None, tensor_hooks(parameter)):
                for handle in hooks.keys() - handles:
                    del hooks[handle]


def _hook_handles(tensor: Tensor) -> set[int]:
    gradient_hooks, post_accumulate_hooks = tensor_hooks(tensor)
    return {*gradient_hooks, *post_accumulate_hooks}


def _resets(value: Any) -> Iterator[Callable[[], Any]]:
    """Yield the function, if one is needed, that gives a variable or array its present value."""
    if isinstance(value, CellType) and contents(value):
        yield partial(setattr, value, "cell_contents", value.cell_contents)
    elif isinstance(value, np.ndarray) and value.flags.writeable:
        yield partial(np.copyto, value, value.copy())
    elif isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        is_dense_leaf = value.is_leaf and value.layout == torch.strided
        if is_dense_leaf:
            yield partial(_reset_tensor, value, value.detach().clone())


def _reset_tensor(tensor: Tensor, saved: Tensor) -> None:
    if tensor.grad_fn is not None:  # An in-place operation attached it to the graph.
        tensor.detach_()
    if tensor.shape != saved.shape:
        tensor.data = saved.clone()
    elif 0 not in tensor.stride():  # An expanded tensor cannot be written to.
        tensor.data.copy_(saved)
