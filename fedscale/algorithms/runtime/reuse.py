"""Reuse one `nn.Module` for all hook calls of a gossip client, instead of copying the model.

A gossip client's hooks, such as `client_update`, may run many times in a round. Each call is
promised a new copy of the model, but copying is slow. `ReusedModule` therefore takes a `_Snapshot`
of the first copy. As long as the module still matches that snapshot, overwriting its weights makes
it indistinguishable from a new copy. Otherwise, the module is built again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.models import Models
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.torch_internals import copy_all, tensor_hooks
from fedscale.models.modules import FrozenParameter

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


class _SameOrder:
    """A wrapper that equals only a dict with the same items in the same order.

    The order of a layer's dicts is that of its parameters, sublayers and hooks. For example,
    `torch.nn.utils.prune` moves a weight behind its bias.
    """

    __slots__ = ("items",)

    def __init__(self, items: dict[Any, Any]) -> None:
        self.items = list(items.items())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, dict) and self.items == list(other.items())


class _LayerRecord(NamedTuple):
    """A layer, and the condition in which it was when the module was new."""

    layer: nn.Module
    layer_class: type[nn.Module]
    was_training: bool
    attributes: dict[str, Any]
    """A copy of `vars(layer)`, in which each tensor is wrapped in a `_Same`."""


class _TensorRecord(NamedTuple):
    """A tensor of a layer, and the properties that it had when the module was new."""

    tensor: Tensor
    requires_grad: bool
    attributes: dict[str, Any]
    """A copy of the Python attributes that were set on the tensor."""
    memory: Tensor
    """The original `tensor.data`, which refers to its memory without copying it."""


class _Snapshot:
    """A record of a new module, which detects later changes to anything but its weights and mode.

    Raises:
        _OpaqueError: a change to one of the attributes could go unnoticed.
    """

    def __init__(self, module: nn.Module) -> None:
        self._known_layers = set(module.modules())
        self._found_tensors: dict[int, Tensor] = {}  # `_record` fills this, by `id(tensor)`.
        self.layers = [
            _LayerRecord(layer, type(layer), layer.training, self._record_items(vars(layer)))
            for layer in module.modules()
        ]
        # A `FrozenParameter` is shared by all copies of the model, so it is never restored.
        self.tensors = [
            _TensorRecord(tensor, tensor.requires_grad, {**vars(tensor)}, memory=tensor.data)
            for tensor in self._found_tensors.values()
            if type(tensor) is not FrozenParameter
        ]

    def _record_items(self, items: dict[Any, Any]) -> dict[Any, Any]:
        return {key: self._record(item) for key, item in items.items()}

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
            items = self._record_items(value)
            return _SameOrder(items) if len(items) > 1 else items  # Most of them are empty.
        if type(value) in (list, tuple, set):
            return type(value)(map(self._record, value))
        # The module's layers have records of their own, so a reference to one is enough.
        if isinstance(value, nn.Module) and value in self._known_layers:
            return value
        # A bound method is accepted if it belongs to such a layer, or to an object of fedscale.
        if isinstance(value, MethodType):
            owner = value.__self__
            is_layer_method = isinstance(owner, nn.Module) and owner in self._known_layers
            is_fedscale_method = is_builtin_class(type(owner))
            if is_layer_method or is_fedscale_method:
                return value
        raise _OpaqueError  # Changes inside any other object would go unnoticed.

    def matches(self) -> bool:
        """Return whether only the tensors' values and the layers' modes have changed."""
        for layer, layer_class, _, recorded in self.layers:
            current = vars(layer)
            # A hook may call `train()` or `eval()`. Copying the current mode into the recorded
            # attributes keeps such a change from counting as a difference.
            recorded["training"] = current.get("training")
            try:
                if type(layer) is not layer_class or recorded != current:
                    return False
            except RuntimeError, ValueError:
                # An attribute has been replaced by a tensor or an array, for which the comparison
                # has no single truth value.
                return False
        for tensor, requires_grad, attributes, _ in self.tensors:
            has_hooks = any(tensor_hooks(tensor))
            if has_hooks or tensor.requires_grad != requires_grad or vars(tensor) != attributes:
                return False
        return True


class _Entry(NamedTuple):
    """A parameter or buffer of the module that the engine stores for a client."""

    name: str
    """The name under which the engine stores the tensor. It may differ from `key`."""
    key: str
    """The tensor's key in the module's state dict."""
    tensor: Tensor
    memory: Tensor
    """The original `tensor.data`."""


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
        # This flag saves one comparison with the snapshot per call. It is true while no hook has
        # had the module since the last successful comparison.
        self._is_known_unchanged = False
        self.module: nn.Module | None = None
        self.parameter_groups: dict[Any, Any] = {}

        # `_prepare_restoring` fills these three lists for a module that can be reused.
        self._stored_entries: list[_Entry] = []
        self._copy_targets: list[Tensor] = []
        self._unstored_initial_values: list[Tensor] = []

    def _build(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Build a new module and, if it can be reused, record how to restore it."""
        # A reusable module is always built in training mode, so that the snapshot shows which of
        # its layers use that mode. The last line switches it to evaluation mode if necessary.
        builds_in_training_mode = training or self._is_reusable
        module = self._models.copy(weights, builds_in_training_mode, self._fixed)
        self.module = module
        self._snapshot = None
        self._is_known_unchanged = False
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
        """Record which memory `lend` has to overwrite in a new module, and with which values.

        The module has two kinds of tensors. The stored ones, its entries, get new weights in every
        call. The unstored ones, such as non-persistent buffers, are reset to their initial values.
        """
        state = module.state_dict(keep_vars=True)
        memory_by_id = {id(record.tensor): record.memory for record in snapshot.tensors}
        # `factory.keys` maps the name of each entry to its key in the state dict.
        self._stored_entries = [
            _Entry(name, key, state[key], memory=memory_by_id.pop(id(state[key])))
            for name, key in self._models.factory.keys.items()
        ]
        unstored_memory = list(memory_by_id.values())  # The entries have been popped above.
        # `lend` overwrites both kinds in one operation, with the entries first.
        self._copy_targets = [entry.memory for entry in self._stored_entries] + unstored_memory
        self._unstored_initial_values = [memory.clone() for memory in unstored_memory]

    def lend(self, weights: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Return a module that equals a new one with these `weights`, a complete state dict."""
        snapshot = self._snapshot
        if snapshot is None or self.module is None:  # There is no module that can be reused.
            return self._build(weights, training)
        is_unchanged = self._is_known_unchanged or snapshot.matches()
        if not is_unchanged:
            return self._build(weights, training)
        self._is_known_unchanged = False  # The next hook call may change the module again.
        # A layer that was built in evaluation mode stays in it.
        for layer_record in snapshot.layers:
            vars(layer_record.layer)["training"] = training and layer_record.was_training
        # A hook may have pointed a tensor to other memory, as `vector_to_parameters` does.
        for tensor, _, _, original_memory in snapshot.tensors:
            tensor.grad = None
            tensor.data = original_memory
        # The entries get this call's weights, and the unstored tensors get their initial values.
        entry_values = [weights[entry.key] for entry in self._stored_entries]
        copy_all(self._copy_targets, entry_values + self._unstored_initial_values)
        return self.module

    def entries(self, model: Any, has_call_ended: bool = False) -> dict[str, Tensor] | None:
        """Return the detached parameters and buffers of `model` by entry name.

        The result is None if `model` is not the lent module, or if more than its weights and mode
        have changed. The caller then has to read the model's state dict, which is slower.

        Args:
            model: the model that a hook has worked with.
            has_call_ended: whether that hook call has ended, so that it cannot change `model`
                again.
        """
        if model is not self.module or self._snapshot is None or not self._snapshot.matches():
            return None
        # The module has just matched the snapshot. If the hook call has ended, nothing can change
        # the module before the next `lend`, which therefore need not compare it again.
        self._is_known_unchanged = has_call_ended
        tensors = {entry.name: entry.tensor.detach() for entry in self._stored_entries}
        # Assigning to `tensor.data` can change a shape, which the snapshot does not notice. The
        # tensor's original memory still has the original shape.
        have_same_shapes = all(
            entry.tensor.shape == entry.memory.shape for entry in self._stored_entries
        )
        return tensors if have_same_shapes else None
