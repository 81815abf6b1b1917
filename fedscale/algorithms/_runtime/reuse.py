"""Lend one module to all calls of a node, as long as it cannot be told from a new one.

A node is a gossip client, whose hooks (such as `client_update`) may run many times in a round. Each
call is promised a new copy of the model, but copying is slow. `ReusedModule` therefore takes a
`_Snapshot` of the first copy, and as long as that still matches, only overwrites the weights. An
entry is one of the model's parameters or buffers, under the name by which the engine stores it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.algorithms._runtime.models import Models
from fedscale.compat.members import is_builtin_class
from fedscale.models._modules import FrozenParameter

_CONSTANTS = bool, int, float, str, bytes, type(None), type, torch.dtype, torch.device
_FUNCTIONS = FunctionType, BuiltinFunctionType
"""A deep copy of a module shares these too."""


class _OpaqueError(Exception):
    """A layer has an attribute whose changes cannot be seen."""


class _Same:
    """Makes `==` compare a tensor by identity, so that dicts with tensors can be compared."""

    __slots__ = ("tensor",)

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    def __eq__(self, other: object) -> bool:
        return other is self.tensor


class _Snapshot:
    """The layers, attributes and tensors of a new module.

    Attributes:
        layers: (layer, its class, whether it was in training mode, a copy of its attributes).
        flags: (tensor, its `requires_grad`, a copy of its Python attributes).
        homes: (tensor, its home) by `id(tensor)`. The home is its original `tensor.data`.

    Raises:
        _OpaqueError: a change to one of the attributes could go unnoticed.
    """

    def __init__(self, module: nn.Module) -> None:
        self._layers = set(module.modules())
        self._found: dict[int, Tensor] = {}
        self.layers = [
            (layer, type(layer), layer.training, self._copy(vars(layer)))
            for layer in module.modules()
        ]
        # `_copy` has collected all tensors in `_found`. Frozen ones are shared by all modules.
        own = [tensor for tensor in self._found.values() if type(tensor) is not FrozenParameter]
        self.flags = [(tensor, tensor.requires_grad, {**vars(tensor)}) for tensor in own]
        self.homes = {id(tensor): (tensor, tensor.data) for tensor in own}

    def _copy(self, value: Any) -> Any:
        """Return something that equals `value` until that is changed."""
        if isinstance(value, (*_CONSTANTS, *_FUNCTIONS)):
            return value
        if isinstance(value, Tensor) and value.layout == torch.strided and value.is_leaf:
            self._found[id(value)] = value
            return _Same(value)
        if isinstance(value, dict):
            return {key: self._copy(item) for key, item in value.items()}
        if type(value) in (list, tuple, set):
            return type(value)(map(self._copy, value))
        # What remains may refer to one of the recorded layers, or be a method of such a layer or of
        # an object of fedscale. Changes inside any other object would go unnoticed.
        owner = value.__self__ if isinstance(value, MethodType) else value
        is_layer = isinstance(owner, nn.Module) and owner in self._layers
        is_fedscale_method = isinstance(value, MethodType) and is_builtin_class(type(owner))
        if is_layer or is_fedscale_method:
            return value
        raise _OpaqueError

    def matches(self) -> bool:
        """Return whether only the tensors' values and the layers' modes have changed."""
        for layer, layer_class, _, expected in self.layers:
            attributes = vars(layer)
            expected["training"] = attributes.get("training")  # The mode may differ.
            try:
                if type(layer) is not layer_class or expected != attributes:
                    return False
            except (RuntimeError, ValueError):  # An array has taken the place of a number.
                return False
        for tensor, requires_grad, attributes in self.flags:
            has_hooks = tensor._backward_hooks or tensor._post_accumulate_grad_hooks
            if has_hooks or tensor.requires_grad != requires_grad or vars(tensor) != attributes:
                return False
        return True


class ReusedModule:
    """The module of one node. It is built again if a call has changed more than its weights.

    A model with attributes that cannot be compared, or with its own way of being copied, loaded or
    put into evaluation mode, is built for every call.

    Attributes:
        module: the module that was lent last.
        parameter_groups: a cache of the optimizers' arguments, valid for `module` in one round.
    """

    def __init__(self, models: Models, fixed: Collection[str]) -> None:
        """Prepare to build modules in which the parameters named in `fixed` are frozen."""
        self._models = models
        self._fixed = fixed
        self._is_reusable = models.copies_directly
        self._snapshot: _Snapshot | None = None
        # True if the snapshot matched after the last call ended, so `lend` need not check it.
        self._is_verified = False
        self.module: nn.Module | None = None
        self.parameter_groups: dict[Any, Any] = {}

    def lend(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Return a module that equals a new one with these `weights`, a complete state dict."""
        snapshot = self._snapshot
        if snapshot is None or self.module is None:  # There is no module that can be reused.
            return self._build(weights, training)
        is_unchanged = self._is_verified or snapshot.matches()
        if not is_unchanged:
            return self._build(weights, training)
        self._is_verified = False
        # A layer that was built in evaluation mode stays in it.
        for layer, _, was_training, _ in snapshot.layers:
            vars(layer)["training"] = training and was_training
        for tensor, home in snapshot.homes.values():
            tensor.grad = None
            tensor.data = home  # `vector_to_parameters`, for example, replaces the memory.
        values = [weights[key] for key in self._keys.values()]
        copy_all(self._homes, values + self._initial_others)
        return self.module

    def _build(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Build a new module and, if it can be reused, record how to restore it."""
        # A reusable module is recorded in training mode, from which both modes can be restored.
        module = self._models.copy(weights, training or self._is_reusable, self._fixed)
        self.module = module
        self._snapshot = None
        self._is_verified = False
        self.parameter_groups.clear()
        if not self._is_reusable:
            return module
        try:
            self._snapshot = snapshot = _Snapshot(module)
        except _OpaqueError:
            self._is_reusable = False
        else:
            state = module.state_dict(keep_vars=True)
            self._keys = self._models.factory.keys  # from entry name to state dict key
            self._tensors = {name: state[key] for name, key in self._keys.items()}
            # `lend` overwrites `_homes` in order: first the model's entries with the new weights,
            # and then the other tensors, such as non-persistent buffers, with their initial values.
            others = dict(snapshot.homes)
            self._homes = [others.pop(id(tensor))[1] for tensor in self._tensors.values()]
            self._homes += [home for _, home in others.values()]
            self._initial_others = [home.clone() for _, home in others.values()]
        return module if training else module.eval()

    def entries(self, model: Any, is_returned: bool = False) -> dict[str, Tensor] | None:
        """Return the detached tensors of `model` by entry name, if it is the unchanged module.

        `is_returned` means that the hook has ended, so that the next call needs no further check.
        """
        if model is not self.module or self._snapshot is None or not self._snapshot.matches():
            return None
        self._is_verified = is_returned
        entries = {name: tensor.detach() for name, tensor in self._tensors.items()}
        # Assigning to `tensor.data` can change a shape, which the snapshot does not notice.
        pairs = zip(entries.values(), self._homes, strict=False)
        return entries if all(tensor.shape == home.shape for tensor, home in pairs) else None


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of one device into others, with few kernels on a GPU."""
    if targets:
        torch._foreach_copy_([*targets], [*sources])
