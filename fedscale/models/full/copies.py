"""Copy a module with what `copy.deepcopy` loses: the hooks of its tensors, and its closures.

For example, `deepcopy` shares the hook `lambda *_: model.log.append(1)` with the original, so the
copy would write to the original's `log`. `faithful_copy` gives the copy a function of its own.

Two other functions copy nothing, but prepare a module in place for later copies. `copy_faithfully`
redirects `copy.deepcopy(module)` to `faithful_copy`, and `make_portable` lets the hooks of the
module's parameters survive pickling.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, is_lazy

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.torch_internals import tensor_hooks
from fedscale.models.state import contents, reachable


def faithful_copy(module: nn.Module, memo: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy in which every hook and closure refers to the copy."""
    # `memo` maps the ID of an original object to its copy. `deepcopy` uses any copy that it finds
    # there, so the objects that it would mishandle are entered in advance.
    if memo is None:
        memo = {}
    objects = reachable(module).values()  # everything that the module refers to, at any depth
    _copy_unsupported_tensors(objects, memo)

    # A function needs a copy of its own only if it refers to a part of the module.
    owned = _owned(module)
    functions = [
        item
        for item in objects
        if isinstance(item, FunctionType) and _refers_to(item, owned, seen=set())
    ]

    # The copy of the module must hold the new functions, and these must refer to that copy. To
    # break this cycle, the functions are first created with empty variables. The module is copied
    # next, and the variables are filled last.
    _create_empty_copies(functions, memo)
    result = _deepcopy_without_copier(module, memo)
    for function in functions:
        _fill_copy(function, owned, memo)

    _copy_parameter_hooks(module, result, memo)
    # If `deepcopy` of the original is redirected to this function, that of the copy is too.
    if vars(module).get("__deepcopy__"):
        copy_faithfully(result)
    return result


def copy_faithfully(module: nn.Module) -> nn.Module:
    """Make `copy.deepcopy(module)` return a `faithful_copy`, and return the module."""
    vars(module)["__deepcopy__"] = _Copier(module)
    return module


class _Copier:
    """The `__deepcopy__` method of one module."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module

    def __call__(self, memo: dict[int, Any]) -> nn.Module:
        return faithful_copy(self.module, memo)


def _deepcopy_without_copier(module: nn.Module, memo: dict[int, Any]) -> nn.Module:
    """Deep-copy a module without using its `_Copier`, which would call `faithful_copy` again."""
    copier = vars(module).pop("__deepcopy__", None)
    try:
        return _deepcopy(module, memo)
    finally:
        if copier:
            vars(module)["__deepcopy__"] = copier


def _deepcopy(original: Any, memo: dict[int, Any]) -> Any:
    """Deep-copy a value with the functions in `memo`, which `deepcopy` itself ignores."""
    result = copy.deepcopy(original, memo)
    if not any(isinstance(value, FunctionType) for value in memo.values()):
        return result
    unvisited = {id(value) for value in memo.values()}  # Objects that were not copied stay as is.

    def substitute(value: Any) -> Any:
        if isinstance(value, FunctionType):
            return memo.get(id(value), value)
        if isinstance(value, tuple | frozenset):
            items = [substitute(item) for item in value]
            if all(new is old for new, old in zip(items, value, strict=True)):
                return value
            return getattr(value, "_make", type(value))(items)  # A named tuple has `_make`.
        if id(value) in unvisited:
            unvisited.remove(id(value))
            _replace_contents(value, substitute)
        return value

    return substitute(result)


def _replace_contents(value: Any, replace: Callable[[Any], Any]) -> None:
    """Apply `replace` in place to the items or attributes of a mutable object."""
    if isinstance(value, list | deque):
        for index, item in enumerate([*value]):
            value[index] = replace(item)
    elif isinstance(value, set):
        items = [replace(item) for item in value]
        value.clear()
        value.update(items)
    elif isinstance(value, partial):
        keywords = {name: replace(item) for name, item in value.keywords.items()}
        state = (replace(value.func), replace(value.args), keywords, vars(value))
        value.__setstate__(state)  # type: ignore[attr-defined]
    elif isinstance(value, MethodType):
        replace(value.__self__)
    elif isinstance(value, dict) or hasattr(value, "__dict__"):
        entries = value if isinstance(value, dict) else vars(value)
        for key, item in [*entries.items()]:
            entries[key] = replace(item)


def _copy_unsupported_tensors(objects: Iterable[Any], memo: dict[int, Any]) -> None:
    """Put copies of the tensors that `deepcopy` fails on in `memo`: lazy buffers and non-leaves."""
    lazy_buffer: Any = UninitializedBuffer  # `Any` turns off type checking of the call below.
    for item in objects:
        if is_lazy(item) and not isinstance(item, nn.Parameter):
            memo[id(item)] = lazy_buffer(requires_grad=False, device=item.device, dtype=item.dtype)
        elif isinstance(item, Tensor) and not item.is_leaf:
            memo.setdefault(id(item), item.detach().clone())


def _owned(module: nn.Module) -> set[int]:
    """Return the IDs of a module's layers and of their tensors and mutable attributes."""
    layers = list(module.modules())
    attributes = (value for layer in layers for value in vars(layer).values())
    mutable = (value for value in attributes if isinstance(value, Tensor | list | dict | set))
    return {id(item) for item in (*layers, *module.parameters(), *module.buffers(), *mutable)}


def _globals(function: FunctionType) -> dict[str, object]:
    """Return the global variables that a function uses, unless it is fedscale's or PyTorch's."""
    package = (function.__module__ or "").partition(".")[0]
    if package in ("fedscale", "torch"):
        return {}
    names = function.__globals__.keys() & set(referenced_names(function.__code__))
    return {name: function.__globals__[name] for name in names}


def _refers_to(value: object, owned: set[int], seen: set[int]) -> bool:
    """Return whether `value` leads to an object whose ID is in `owned`.

    `seen` has the IDs of the objects that the enclosing recursive calls have found. They are not
    searched again, which ends the recursion if functions refer to each other.
    """
    # `reachable` follows attributes and closures, and returns the objects that it finds by ID.
    objects = reachable(value, excluded=seen)
    seen |= objects.keys()
    if not owned.isdisjoint(objects):
        return True
    # `reachable` does not follow the global variables of functions, so they are searched here.
    functions = (item for item in objects.values() if isinstance(item, FunctionType))
    for function in functions:
        if any(_refers_to(variable, owned, seen) for variable in _globals(function).values()):
            return True
    return False


def _create_empty_copies(functions: Iterable[FunctionType], memo: dict[int, Any]) -> None:
    """Put a copy of each function in `memo`, with an empty closure and no default arguments."""
    # A closure has one cell per captured variable. The new cells are stored by the IDs of the old
    # ones, so that functions that share a variable have copies that share it too.
    new_cells: dict[int, CellType] = {}
    for function in functions:
        old_cells = function.__closure__ or ()
        closure = tuple(new_cells.setdefault(id(cell), CellType()) for cell in old_cells)
        # The copy has its own global variables, so that `_fill_copy` can replace one of them, such
        # as a global `model`, without affecting the original function.
        namespace = dict(function.__globals__)
        memo[id(function)] = FunctionType(
            function.__code__, namespace, name=function.__name__, closure=closure
        )


def _fill_copy(original: FunctionType, owned: set[int], memo: dict[int, Any]) -> None:
    """Give a function's empty copy in `memo` its default arguments, globals and closure."""

    def copy_or_share(value: object) -> object:
        """Copy a value that refers to the module, and share any other value."""
        if _refers_to(value, owned, seen=set()):
            return _deepcopy(value, memo)
        return value

    new: FunctionType = memo[id(original)]
    new.__qualname__ = original.__qualname__
    new.__module__ = original.__module__
    if original.__defaults__ is not None:
        new.__defaults__ = tuple(copy_or_share(value) for value in original.__defaults__)
    keyword_defaults = original.__kwdefaults__ or {}
    new.__kwdefaults__ = {name: copy_or_share(value) for name, value in keyword_defaults.items()}
    used_globals = _globals(original)
    new.__globals__.update({name: copy_or_share(value) for name, value in used_globals.items()})
    for old_cell, new_cell in zip(original.__closure__ or (), new.__closure__ or (), strict=True):
        is_assigned = bool(contents(old_cell))  # `contents` is [] for a variable without a value.
        if is_assigned:
            new_cell.cell_contents = copy_or_share(old_cell.cell_contents)


_ParameterHook = tuple[Any, Callable[..., object], bool]
"""A parameter, one of its hooks, and whether that is a post-accumulate-grad hook."""
_HOOKS = "_hooks_of_parameters"
"""The attribute of a module in which `make_portable` stores a list of `_ParameterHook`."""


def _parameter_hooks(module: nn.Module) -> list[_ParameterHook]:
    """Return all hooks that are registered on a module's parameters."""
    found: list[_ParameterHook] = []
    for parameter in module.parameters():
        # `tensor_hooks` returns the two dicts in which PyTorch keeps a tensor's hooks.
        gradient_hooks, post_accumulate_hooks = tensor_hooks(parameter)
        found += [(parameter, hook, False) for hook in gradient_hooks.values()]
        found += [(parameter, hook, True) for hook in post_accumulate_hooks.values()]
    return found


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


def _copy_parameter_hooks(original: nn.Module, result: nn.Module, memo: dict[int, Any]) -> None:
    """Register the hooks of the original's parameters on those of its deep copy, `result`."""
    # The hooks that `make_portable` has moved to an attribute were copied with the module.
    portable_hooks = vars(result).pop(_HOOKS, [])
    # `deepcopy` has dropped the hooks that are still registered. Copying their list with the same
    # `memo` replaces each parameter and function in it by the copy that already exists.
    registered_hooks = _deepcopy(_parameter_hooks(original), memo)
    for parameter, hook, is_post_accumulate in portable_hooks + registered_hooks:
        if not parameter.requires_grad:  # PyTorch rejects hooks on a frozen parameter.
            continue
        if is_post_accumulate:
            parameter.register_post_accumulate_grad_hook(hook)
        else:
            parameter.register_hook(hook)
