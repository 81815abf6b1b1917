"""Copy a module many times, with the result of `deepcopy` and `load_state_dict`, in less time.

The copies share no mutable objects, so changing one of them never affects another.

`ModuleCopier` inspects the layers once, and records in a `_LayerPlan` how each attribute is copied.
Each call then builds a new copy in three steps: it creates blank layers (instances without
attributes), clones the requested weights, and fills in the layers' attributes. The steps share a
`memo`, which, as in `deepcopy`, maps the `id` of each original object to its copy.
"""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

_IMMUTABLE = bool, int, float, str, type(None)
_CONTAINERS = dict, OrderedDict, set

# A layer can customize `deepcopy` with these methods.
_COPY_METHODS = "__deepcopy__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"
# A layer can customize its state dict with these methods and these dicts of hooks.
_STATE_METHODS = "state_dict", "load_state_dict", "_save_to_state_dict", "_load_from_state_dict"
_STATE_HOOKS = "_state_dict_hooks", "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks"
# `nn.Module` registers a layer's parameters, buffers and submodules in these dicts.
_REGISTRIES = "_parameters", "_buffers", "_modules"


def _is_constant(value: Any) -> bool:
    """Return whether a value is immutable, so that all copies can share it."""
    if type(value) is tuple:
        return all(map(_is_constant, value))
    return type(value) in _IMMUTABLE


def _is_inherited(layer: nn.Module, method: str, *bases: type) -> bool:
    """Return whether the layer's `method` is that of `nn.Module` or of one of `bases`."""
    function = getattr(type(layer), method, None)
    is_from_base = any(function is getattr(base, method, None) for base in (nn.Module, *bases))
    return is_from_base and method not in vars(layer)  # An instance may override a method too.


def _copies_by_default(layer: nn.Module) -> bool:
    """Return whether `deepcopy` would do no more than copy the layer's `__dict__`."""
    layer_class = type(layer)
    for name in _COPY_METHODS:
        if getattr(layer_class, name, None) is not getattr(nn.Module, name, None):
            return False
    return not any(vars(base).get("__slots__") for base in layer_class.__mro__)


def _loads_by_default(layer: nn.Module) -> bool:
    """Return whether loading a state dict only copies tensors into the layer's own."""
    # BatchNorm overrides loading only to accept state dicts of old PyTorch versions.
    return (
        all(_is_inherited(layer, name, _NormBase) for name in _STATE_METHODS)
        and _is_inherited(layer, "set_extra_state")
        and not any(getattr(layer, name) for name in _STATE_HOOKS)
    )


class _LayerPlan:
    """A layer's attributes, sorted by how they are copied."""

    def __init__(self, layer: nn.Module) -> None:
        self.layer_id = id(layer)
        self.layer_class = type(layer)
        self.attributes = dict(layer.__getstate__())  # type: ignore[no-untyped-call, unused-ignore]
        # Copies share the constant attributes. Each other attribute goes into one of three dicts.
        self.empty_containers: dict[str, Any] = {}  # Each copy creates new ones.
        self.registries: dict[str, dict[str, Any]] = {}  # parameters, buffers and submodules
        self.deep_copied: dict[str, Any] = {}
        for name in _REGISTRIES:
            registry = self.attributes.get(name)
            if type(registry) is dict and registry:
                self.registries[name] = registry
        for name, value in self.attributes.items():
            if _is_constant(value) or name in self.registries:
                continue
            if type(value) in _CONTAINERS and not value:
                self.empty_containers[name] = value
            else:
                self.deep_copied[name] = value


class ModuleCopier:
    """Makes deep copies of one original module, which must not change after it has been inspected.

    Most attributes of a layer are constants and empty dicts of hooks, which need no traversal.
    Layers that define how they are copied are left to `deepcopy`, and modules that define how they
    are loaded to `load_state_dict`.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        layers = list(module.modules())
        self.plans = [_LayerPlan(layer) for layer in layers if _copies_by_default(layer)]
        all_planned = len(self.plans) == len(layers)
        self.empty_containers = [
            value for plan in self.plans for value in plan.empty_containers.values()
        ]

        # A container is an empty dict or set, or a registry such as `_parameters`. If it is shared,
        # as after `b._forward_hooks = a._forward_hooks`, it must be shared within a copy too. The
        # objects that are left to `deepcopy` are not inspected, so they may also refer to one.
        # `shares_containers` tells `_assemble` whether it must take the time to preserve sharing.
        distinct_ids = {id(container) for container in self.empty_containers}
        has_repeats = len(distinct_ids) < len(self.empty_containers)
        uses_deepcopy = not all_planned or any(plan.deep_copied for plan in self.plans)
        self.shares_containers = has_repeats or uses_deepcopy

        # If no layer overrides `train` or `eval`, `__call__` can switch a copy to evaluation mode
        # by setting the layers' `training` flags directly.
        self.has_default_train_and_eval = all_planned and all(
            _is_inherited(layer, "train") and _is_inherited(layer, "eval") for layer in layers
        )
        # For these entries of the state dict, a copy can get its values without `load_state_dict`.
        self.replaceable_tensors: dict[str, Tensor] = {}
        if all_planned and all(_loads_by_default(layer) for layer in layers):
            self.replaceable_tensors = self._find_replaceable_tensors()

    def __call__(
        self, state: Mapping[str, Tensor] = MappingProxyType({}), training: bool = True
    ) -> nn.Module:
        """Return a new copy of the module, into which the tensors in `state` are loaded.

        The copy is in evaluation mode if `training` is False, and otherwise in the original's mode.
        """
        memo = self._blank_layers()
        # Where possible, the copy gets clones of the tensors in `state` from the start. Otherwise,
        # the original's tensors are copied first, and `load_state_dict` then overwrites them.
        builds_from_state = all(
            key in self.replaceable_tensors and self.replaceable_tensors[key].shape == value.shape
            for key, value in state.items()
        )
        if builds_from_state:
            self._add_state(memo, state)
        model = self._assemble(memo)
        if not builds_from_state:
            model.load_state_dict(state, strict=False)

        if training:
            return model
        if not self.has_default_train_and_eval:
            return model.eval()
        for plan in self.plans:
            vars(memo[plan.layer_id])["training"] = False
        return model

    def _add_state(self, memo: dict[int, Any], state: Mapping[str, Tensor]) -> None:
        """Make `memo` map each of the module's tensors to a clone of its value in `state`."""
        with torch.no_grad():
            for key, original in self.replaceable_tensors.items():
                if key not in state:
                    continue
                value = torch.empty_like(original).copy_(state[key])
                if type(original) is nn.Parameter:
                    value = nn.Parameter(value, original.requires_grad)
                # The last key of a tied weight wins, as in `load_state_dict`.
                memo[id(original)] = value

    def _blank_layers(self) -> dict[int, Any]:
        """Return a memo for `deepcopy` that maps each layer to an instance without attributes."""
        return {plan.layer_id: object.__new__(plan.layer_class) for plan in self.plans}

    def _find_replaceable_tensors(self) -> dict[str, Tensor]:
        """Return the entries of the state dict that `_add_state` may replace by plain clones.

        A clone has its own memory and no Python attributes. `deepcopy` gives the same for a
        parameter. For a buffer, however, `deepcopy` preserves attributes, `requires_grad` and
        shared memory, so a buffer is replaceable only if it has none of these.
        """
        shares_memory = self._copy_has_shared_memory()

        def is_replaceable(value: Any) -> bool:
            is_buffer = type(value) is Tensor
            if is_buffer:
                is_plain = not (shares_memory or vars(value) or value.requires_grad)
            else:
                is_plain = type(value) is nn.Parameter
            return is_plain and value.layout == torch.strided

        state = self.module.state_dict(keep_vars=True)
        return {key: value for key, value in state.items() if is_replaceable(value)}

    def _copy_has_shared_memory(self) -> bool:
        """Return whether two tensors of a copy, other than its parameters, would share memory.

        For example, a layer may keep `self.first = self.running_mean[:1]`. Such a view can be
        nested in any attribute, so this method makes a trial copy and examines all of its tensors.
        """
        # The parameters need not be copied, so the memo says that each is its own copy.
        parameters_by_id = {id(parameter): parameter for parameter in self.module.parameters()}
        memo = self._blank_layers() | parameters_by_id
        self._assemble(memo)  # This adds every object that it copies to `memo`.
        copied_tensors = [
            value
            for original_id, value in memo.items()
            if isinstance(value, Tensor) and original_id not in parameters_by_id
        ]
        addresses = [
            tensor.untyped_storage().data_ptr()
            for tensor in copied_tensors
            if tensor.layout == torch.strided  # A sparse tensor has no storage.
        ]
        return len(set(addresses)) < len(addresses)

    def _assemble(self, memo: dict[int, Any]) -> nn.Module:
        """Give the blank layers in `memo` their attributes, and return the copy of the module."""

        def duplicate(value: Any) -> Any:
            return memo[id(value)] if id(value) in memo else copy.deepcopy(value, memo)

        # If containers may be shared, each one gets a single new counterpart in `memo`, which all
        # references to it then use. Otherwise, the main loop skips `memo` for containers and simply
        # creates a new one for each attribute, which is faster.
        if self.shares_containers:
            memo |= {id(container): type(container)() for container in self.empty_containers}
            for plan in self.plans:
                for registry in plan.registries.values():
                    memo[id(registry)] = {}
        # The plans list parents before their submodules. The loop goes backwards, so that a layer's
        # submodules are no longer blank when `deepcopy` copies attributes that refer to them.
        for plan in reversed(self.plans):
            attributes = vars(memo[plan.layer_id])
            # Start with the original's attributes, and then replace all that are not constants.
            attributes.update(plan.attributes)
            for key, value in plan.empty_containers.items():
                attributes[key] = memo[id(value)] if self.shares_containers else type(value)()
            for key, registry in plan.registries.items():
                attributes[key] = memo[id(registry)] if self.shares_containers else {}
                attributes[key].update({name: duplicate(item) for name, item in registry.items()})
            for key, value in plan.deep_copied.items():
                attributes[key] = duplicate(value)
        # The outermost module is in `memo` by now, unless it has no plan and needs `deepcopy`.
        model: nn.Module = duplicate(self.module)
        return model
