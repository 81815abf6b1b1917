"""An ordinary `nn.Module` into which the plain path loads one client's tensors after another.

The clients' tensors come as a payload: a dict of named tensors that each have one row per client.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.core.payload import Payload
from fedscale.core.torch_internals import is_persistent, version_of
from fedscale.models.modules import flatten_recurrent_weights
from fedscale.models.state import Snapshot, own_buffers


class _VersionedParameter(NamedTuple):
    """A frozen parameter, with PyTorch's count of its in-place updates before training."""

    path: str
    parameter: Tensor
    version: int


class _ConstantBuffer(NamedTuple):
    """A buffer that all clients share, with a copy of its value before training.

    The buffer is looked up in its layer each time, because a model may replace it.
    """

    path: str
    layer: nn.Module
    name: str
    value: Tensor


class ClientModule:
    """A real module that holds the weights of one client at a time."""

    def __init__(self, module: nn.Module, paths: Mapping[str, str], shared_ids: set[int]) -> None:
        """Wrap a newly built module.

        Args:
            module: the module, which `load` later fills with a client's weights.
            paths: maps each payload name to its tensor's path in the module, such as `fc.bias`.
            shared_ids: the `id` of each object that this module shares with other modules, such as
                a pretrained weight. These objects are left out when the module is restored.
        """
        self.module = module
        # A subclass of `PlainPath` may record here which training or eval mode it has last set, so
        # that its `set_mode` can skip setting the same mode again. None means an unknown mode.
        self.mode: Any = None

        # A slot is the layer and the attribute name that hold a payload entry. The tensor itself is
        # looked up at each use, because a model may assign a new tensor to a buffer.
        self._slots: dict[str, tuple[nn.Module, str]] = {}
        for name, path in paths.items():
            layer_path, _, attribute = path.rpartition(".")
            self._slots[name] = module.get_submodule(layer_path), attribute
        client_tensors = Payload({name: getattr(*slot) for name, slot in self._slots.items()})
        # `load` overwrites these tensors, so they must not share memory with pretrained weights.
        for value in filter(torch.is_tensor, client_tensors.values()):  # A buffer may be None.
            value.data = value.data.clone()
        # The clones are separate tensors, whereas cuDNN needs an RNN's weights in one memory block.
        flatten_recurrent_weights(module)
        self.parameters = client_tensors.trained  # The trainable parameters, by payload name

        # The module's other tensors are the same for all clients, so training must not change them.
        # `_check_constants` verifies this by comparing them with the following two records.
        client_tensor_ids = {id(value) for value in client_tensors.values()}
        self._frozen_parameters = [
            _VersionedParameter(path, parameter, version_of(parameter))
            for path, parameter in module.named_parameters()
            if id(parameter) not in client_tensor_ids
        ]
        self._constant_buffers = [
            _ConstantBuffer(
                f"{layer_path}.{name}".lstrip("."), layer, name, buffer.detach().clone()
            )
            for layer_path, layer in module.named_modules()
            for name, buffer in layer.named_buffers(recurse=False)
            if id(buffer) not in client_tensor_ids and buffer.layout == torch.strided
        ]

        # This saves the module's Python state, such as counters and lists, for `PlainPath.open`.
        self.snapshot = Snapshot(module, shared_ids)

    def load(self, payload: Mapping[str, Tensor], row: int) -> None:
        """Copy the parameters and buffers in one row of `payload` into the module."""
        for name, (layer, attribute) in self._slots.items():
            if name not in payload:
                continue
            value = payload[name][row].detach()
            target = getattr(layer, attribute)
            if target is None:  # The buffer was registered without a value.
                setattr(layer, attribute, value)
            else:
                target.data.copy_(value)

    def tensors(self) -> dict[str, Tensor]:
        """Return the module's present parameters and buffers, by payload name."""
        found = {name: getattr(*slot) for name, slot in self._slots.items()}
        return {name: value.detach() for name, value in found.items() if value is not None}

    def store(self, payload: Mapping[str, Tensor], row: int) -> None:
        """Copy the module's tensors to one row of `payload`, skipping names that it lacks.

        Raises:
            ValueError: training changed a tensor in a way that cannot be stored.
        """
        self._check_constants()
        for name, value in self.tensors().items():
            if name not in payload:
                continue
            layer, attribute = self._slots[name]
            if value.shape == payload[name].shape[1:]:
                payload[name][row].copy_(value)
            # A non-persistent buffer, such as a cache, may change its shape, and is then skipped.
            elif is_persistent(layer, attribute):
                raise ValueError(
                    f"the model's {attribute} changed its shape to {tuple(value.shape)} in "
                    "training, so clients cannot average it; give it a fixed size"
                )

    def _check_constants(self) -> None:
        """Raise ValueError if training has changed a tensor that all clients share."""
        for path, parameter, saved_version in self._frozen_parameters:
            if version_of(parameter) != saved_version or parameter.grad is not None:
                raise ValueError(
                    f"the frozen parameter {path} was changed or unfrozen in training, but all "
                    "clients share it; create it with requires_grad=True and use backbone.train=all"
                )
        for path, layer, name, saved in self._constant_buffers:
            now = own_buffers(layer).get(name)
            if now is not None and now.shape == saved.shape and not same_values(now, saved):
                raise ValueError(
                    f"the buffer {path} changed in training, which its model's code did not show "
                    f"beforehand, so it would be lost; update it in forward() as self.{name} = ..."
                )

    def gradients(self) -> dict[str, Tensor | None]:
        """Return the dense gradient of each parameter, or None where the loss did not use it."""
        for value in self.parameters.values():
            if value.grad is not None and value.grad.is_sparse:
                value.grad = value.grad.to_dense()
        return {name: value.grad for name, value in self.parameters.items()}


def same_values(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors are equal, with NaN equal to itself."""
    if torch.equal(first, second):
        return True
    if first.shape != second.shape:
        return False
    both_nan = first.isnan() & second.isnan()
    return bool(((first == second) | both_nan).all())
