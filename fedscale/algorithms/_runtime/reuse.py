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
    """A wrapper that equals only the very tensor that it holds, whatever that tensor's values are.

    Comparing two dicts compares their values with `==`, which is elementwise for tensors. With this
    wrapper, `{"weight": _Same(w)} == {"weight": w}` is simply True.
    """

    __slots__ = ("tensor",)

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    def __eq__(self, other: object) -> bool:
        return other is self.tensor


class _Snapshot:
    """A record of a new module, which detects later changes to anything but its weights and mode.

    Raises:
        _OpaqueError: a change to one of the attributes could go unnoticed.
    """

    def __init__(self, module: nn.Module) -> None:
        self._layers = set(module.modules())
        self._found_tensors: dict[int, Tensor] = {}  # `_record` fills this, by `id(tensor)`.
        # `layers` has one tuple per layer: the layer, its class, whether it is in training mode,
        # and a copy of its attributes.
        self.layers = [
            (layer, type(layer), layer.training, self._record(vars(layer)))
            for layer in module.modules()
        ]
        # A `FrozenParameter` is shared by all copies of the model, so it is never restored.
        own_tensors = [
            tensor for tensor in self._found_tensors.values() if type(tensor) is not FrozenParameter
        ]
        # `flags` has one tuple per tensor: the tensor, whether it requires a gradient, and a copy
        # of the Python attributes that have been set on it.
        self.flags = [(tensor, tensor.requires_grad, {**vars(tensor)}) for tensor in own_tensors]
        # A tensor's home is the memory that it uses now. `tensor.data` refers to that memory
        # without copying it, so a tensor that is later pointed elsewhere can be moved back.
        self.homes = {id(tensor): (tensor, tensor.data) for tensor in own_tensors}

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
        for layer, layer_class, _was_training, recorded in self.layers:
            current = vars(layer)
            # A change of mode is allowed. Writing the current mode into the record excludes it from
            # the comparison, and `_was_training` still has the original mode.
            recorded["training"] = current.get("training")
            try:
                if type(layer) is not layer_class or recorded != current:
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

    `lend` provides the module for a hook call. During or after the call, the engine reads the
    module's new weights with `entries`.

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
        # `entries` and `lend` both compare the module with the snapshot. If `entries` has found a
        # match after the hook call has ended, nothing can change the module before the next `lend`.
        # This flag then lets `lend` skip the second comparison.
        self._is_verified = False
        self.module: nn.Module | None = None
        self.parameter_groups: dict[Any, Any] = {}

        # `_prepare_restoring` fills the following attributes for a module that can be reused. They
        # refer to entries, which are the parameters and buffers that the engine stores for a
        # client. An entry's name may differ from its key in the state dict.
        self._keys: Mapping[str, str] = {}  # the state dict key of each entry, by entry name
        self._tensors: dict[str, Tensor] = {}  # the module's tensor of each entry, by entry name
        # `_entry_homes` has the original memory of these tensors, in the same order.
        self._entry_homes: list[Tensor] = []
        # The module may have other tensors too, such as non-persistent buffers. `_all_homes` has
        # the memory of the entries, followed by that of these other tensors.
        self._all_homes: list[Tensor] = []
        # `_other_initial_values` has copies of the other tensors, from which `lend` resets them.
        self._other_initial_values: list[Tensor] = []

    def _build(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Build a new module and, if it can be reused, record how to restore it."""
        # A reusable module is always built in training mode, so that the snapshot shows which of
        # its layers use that mode. The last line switches it to evaluation mode if necessary.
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
        except _OpaqueError:  # From now on, every call gets a new module.
            self._is_reusable = False
        else:
            self._snapshot = snapshot
            self._prepare_restoring(module, snapshot)
        return module if training else module.eval()

    def _prepare_restoring(self, module: nn.Module, snapshot: _Snapshot) -> None:
        """Record which memory `lend` has to overwrite in a new module, and with which values."""
        state = module.state_dict(keep_vars=True)
        self._keys = self._models.factory.keys
        self._tensors = {name: state[key] for name, key in self._keys.items()}

        # Taking the entries out of `remaining` leaves the memory of the other tensors.
        remaining = {tensor_id: home for tensor_id, (_, home) in snapshot.homes.items()}
        self._entry_homes = [remaining.pop(id(tensor)) for tensor in self._tensors.values()]
        other_homes = list(remaining.values())
        self._all_homes = self._entry_homes + other_homes
        self._other_initial_values = [home.clone() for home in other_homes]

    def lend(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Return a module that equals a new one with these `weights`, a complete state dict."""
        snapshot = self._snapshot
        if snapshot is None or self.module is None:  # There is no module that can be reused.
            return self._build(weights, training)
        is_unchanged = self._is_verified or snapshot.matches()
        if not is_unchanged:
            return self._build(weights, training)
        self._is_verified = False  # The next hook call may change the module again.
        # A layer that was built in evaluation mode stays in it.
        for layer, _, was_training, _ in snapshot.layers:
            vars(layer)["training"] = training and was_training
        # A hook may have pointed a tensor to other memory, as `vector_to_parameters` does.
        for tensor, home in snapshot.homes.values():
            tensor.grad = None
            tensor.data = home
        # The entries get this call's weights, and the other tensors get their initial values.
        entry_values = [weights[key] for key in self._keys.values()]
        copy_all(self._all_homes, entry_values + self._other_initial_values)
        return self.module

    def entries(self, model: Any, is_returned: bool = False) -> dict[str, Tensor] | None:
        """Return the detached parameters and buffers of `model` by entry name.

        The result is None if `model` is not the lent module, or if more than its weights and mode
        have changed. The caller then has to read the model's state dict, which is slower.

        Args:
            model: the model that a hook has worked with.
            is_returned: whether that hook call has ended, so that it cannot change `model` again.
        """
        if model is not self.module or self._snapshot is None or not self._snapshot.matches():
            return None
        self._is_verified = is_returned
        entries = {name: tensor.detach() for name, tensor in self._tensors.items()}
        # Assigning to `tensor.data` can change a shape, which the snapshot does not notice. The
        # tensor's original memory still has the original shape.
        pairs = zip(entries.values(), self._entry_homes, strict=False)
        return entries if all(tensor.shape == home.shape for tensor, home in pairs) else None


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of one device into others, with few kernels on a GPU."""
    if targets:
        torch._foreach_copy_([*targets], [*sources])
