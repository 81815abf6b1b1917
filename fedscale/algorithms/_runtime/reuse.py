"""Reuse one `nn.Module` for all hook calls of a gossip client, instead of copying the model.

A gossip client's hooks, such as `client_update`, may run many times in a round. Each call is
promised a new copy of the model, but copying is slow. `ReusedModule` therefore takes a `_Snapshot`
of the first copy. As long as the module still matches that snapshot, overwriting its weights makes
it indistinguishable from a new copy. Otherwise, the module is built again.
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
"""The types of immutable attributes, which a snapshot need not copy."""
_FUNCTIONS = FunctionType, BuiltinFunctionType
"""A snapshot need not copy functions either, because even a deep copy of a module shares them."""


class _OpaqueError(Exception):
    """A layer has an attribute whose changes a snapshot cannot detect."""


class _Same:
    """Makes `==` compare a tensor by identity, so that dicts with tensors can be compared."""

    __slots__ = ("tensor",)

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    def __eq__(self, other: object) -> bool:
        return other is self.tensor


class _Snapshot:
    """A record of a new module, which detects later changes to anything but its weights and mode.

    Attributes:
        layers: (layer, its class, whether it was in training mode, a copy of its attributes).
        flags: (tensor, its `requires_grad`, a copy of its Python attributes).
        homes: (tensor, its original `tensor.data`) by `id(tensor)`. The second item is the memory
            in which the tensor originally lived, and not a copy of its values.

    Raises:
        _OpaqueError: a change to one of the attributes could go unnoticed.
    """

    def __init__(self, module: nn.Module) -> None:
        self._layers = set(module.modules())
        self._found_tensors: dict[int, Tensor] = {}  # `_record` fills this, by `id(tensor)`.
        self.layers = [
            (layer, type(layer), layer.training, self._record(vars(layer)))
            for layer in module.modules()
        ]
        # A `FrozenParameter` is shared by all copies of the model, so it is never restored.
        own = [
            tensor for tensor in self._found_tensors.values() if type(tensor) is not FrozenParameter
        ]
        self.flags = [(tensor, tensor.requires_grad, {**vars(tensor)}) for tensor in own]
        self.homes = {id(tensor): (tensor, tensor.data) for tensor in own}

    def _record(self, value: Any) -> Any:
        """Return a copy that equals `value` until `value` is changed, and collect its tensors.

        A tensor counts as changed only if it is replaced by another object.
        """
        if isinstance(value, (*_CONSTANTS, *_FUNCTIONS)):
            return value
        if isinstance(value, Tensor) and value.layout == torch.strided and value.is_leaf:
            self._found_tensors[id(value)] = value
            return _Same(value)
        if isinstance(value, dict):
            return {key: self._record(item) for key, item in value.items()}
        if type(value) in (list, tuple, set):
            return type(value)(map(self._record, value))
        # The module's layers have records of their own, so a reference to one is enough.
        if isinstance(value, nn.Module) and value in self._layers:
            return value
        # A bound method is accepted if it belongs to such a layer, or to an object of fedscale.
        if isinstance(value, MethodType):
            owner = value.__self__
            is_layer_method = isinstance(owner, nn.Module) and owner in self._layers
            is_fedscale_method = is_builtin_class(type(owner))
            if is_layer_method or is_fedscale_method:
                return value
        raise _OpaqueError  # Changes inside any other object would go unnoticed.

    def matches(self) -> bool:
        """Return whether only the tensors' values and the layers' modes have changed."""
        for layer, layer_class, _, expected in self.layers:
            attributes = vars(layer)
            # The mode may differ, so it is made equal before the two dicts are compared.
            expected["training"] = attributes.get("training")
            try:
                if type(layer) is not layer_class or expected != attributes:
                    return False
            except (RuntimeError, ValueError):
                # An attribute has been replaced by a tensor or an array, for which the comparison
                # has no single truth value.
                return False
        for tensor, requires_grad, attributes in self.flags:
            has_hooks = tensor._backward_hooks or tensor._post_accumulate_grad_hooks
            if has_hooks or tensor.requires_grad != requires_grad or vars(tensor) != attributes:
                return False
        return True


class ReusedModule:
    """The module of one client. It is built again if a call has changed more than its weights.

    A model with attributes that cannot be compared, or with its own way of being copied, loaded or
    put into evaluation mode, is built for every call.

    Attributes:
        module: the module that was lent last.
        parameter_groups: a cache that the client fills when it creates optimizers for `module`.
    """

    def __init__(self, models: Models, fixed: Collection[str]) -> None:
        """Prepare to build modules in which the parameters named in `fixed` are frozen."""
        self._models = models
        self._fixed = fixed
        # `copies_directly` is false if the model is copied or loaded in its own way.
        self._is_reusable = models.copies_directly
        self._snapshot: _Snapshot | None = None
        # `entries` sets this if the snapshot matches when a hook has ended. Nothing can change the
        # module after that, so the next `lend` skips its own comparison.
        self._is_verified = False
        self.module: nn.Module | None = None
        self.parameter_groups: dict[Any, Any] = {}

    def _build(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Build a new module and, if it can be reused, record how to restore it."""
        # A reusable module is recorded in training mode, from which both modes can be restored.
        builds_in_training_mode = training or self._is_reusable
        module = self._models.copy(weights, builds_in_training_mode, self._fixed)
        self.module = module
        self._snapshot = None
        self._is_verified = False
        self.parameter_groups.clear()
        if not self._is_reusable:
            return module
        try:
            snapshot = _Snapshot(module)
        except _OpaqueError:
            self._is_reusable = False
        else:
            self._snapshot = snapshot
            self._prepare_restoring(module, snapshot)
        return module if training else module.eval()

    def _prepare_restoring(self, module: nn.Module, snapshot: _Snapshot) -> None:
        """Record which memory `lend` has to overwrite in a new module, and with which values."""
        # The engine stores each of the model's parameters and buffers as an entry, whose name may
        # differ from its key in the state dict. `_keys` maps entry names to state dict keys.
        state = module.state_dict(keep_vars=True)
        self._keys = self._models.factory.keys
        self._tensors = {name: state[key] for name, key in self._keys.items()}

        # Divide the tensors' original memory into that of the entries and the rest.
        remaining = {tensor_id: data for tensor_id, (_, data) in snapshot.homes.items()}
        entry_data = [remaining.pop(id(tensor)) for tensor in self._tensors.values()]
        other_data = list(remaining.values())  # for example, non-persistent buffers
        # The entries will get the weights of each call, and the other tensors their initial values.
        self._copy_targets = entry_data + other_data
        self._initial_others = [data.clone() for data in other_data]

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
        # A hook may have pointed a tensor to other memory, as `vector_to_parameters` does.
        for tensor, original_data in snapshot.homes.values():
            tensor.grad = None
            tensor.data = original_data
        entry_values = [weights[key] for key in self._keys.values()]
        copy_all(self._copy_targets, entry_values + self._initial_others)
        return self.module

    def entries(self, model: Any, is_returned: bool = False) -> dict[str, Tensor] | None:
        """Return the detached tensors of `model` by entry name.

        The result is None if `model` is not the lent module, or if more than its weights and mode
        have changed. `is_returned` means that the hook to which the module was lent has ended.
        """
        if model is not self.module or self._snapshot is None or not self._snapshot.matches():
            return None
        self._is_verified = is_returned
        entries = {name: tensor.detach() for name, tensor in self._tensors.items()}
        # Assigning to `tensor.data` can change a shape, which the snapshot does not notice.
        # `_copy_targets` starts with the entries' original data, and `zip` ignores the rest.
        pairs = zip(entries.values(), self._copy_targets, strict=False)
        return entries if all(tensor.shape == data.shape for tensor, data in pairs) else None


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of one device into others, with few kernels on a GPU."""
    if targets:
        torch._foreach_copy_([*targets], [*sources])
