"""Single-client modules for the built-in CNN and for every model that `Stacked` trains.

A learner trains many clients at once. Its `ModuleFactory` builds ordinary modules for methods that
are written in plain PyTorch. `Stacked` is the learner of any `nn.Module`: its `part` is the
backbone component, which builds the model, and its `network` describes the model with these
attributes:

- `module`: the model that holds the shared, frozen tensors.
- `train`: the setting `backbone.train`, which is "all", "head" or "lora".
- `entries` and `buffers`: their values are the paths of each client's own parameters and buffers.
- `head`: the path of the output layer, or None.
- `deep`: whether the inputs are cached features, so that only the output layer runs.
- `loss`: the model's custom loss, or None.
- `half`: whether to use bfloat16 autocast.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._pytree import tree_leaves

from fedscale.models import _modules
from fedscale.models._calling import output_layer_name, select_prediction
from fedscale.models._modules import OUTPUT_LAYER, ForwardContext, ModuleFactory
from fedscale.models.full._copies import copy_faithfully
from fedscale.models.full._kernels import to_channels_last
from fedscale.models.full._lora_layers import add_adapters, tensor_paths
from fedscale.models.full._onednn import RejectFaultyKernel
from fedscale.models.full.dropout import NoDropout, preserve_rng_state
from fedscale.models.full.network import Network
from fedscale.models.full.unwrapping import copy_module

MIN_POOLED_SIDE = 4
"""The built-in CNN pools feature maps from this size, which leaves at least 2 × 2 pixels."""


class _Call(NamedTuple):
    """A forward pass of a model that has a custom loss."""

    module: weakref.ref[nn.Module]
    outputs: list[weakref.ref[Tensor]]
    differentiable: bool


_recent_calls = deque[_Call](maxlen=16)
"""A custom loss is a method of the model, but `StackedModules.loss` gets only the outputs."""


def _record_call(module: nn.Module, _: object, outputs: object) -> None:
    """Add a forward pass to `_recent_calls`; this is a forward hook."""
    tensors = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)]
    call = _Call(
        module=weakref.ref(module),
        outputs=[weakref.ref(tensor) for tensor in tensors],
        differentiable=any(tensor.requires_grad for tensor in tensors),
    )
    _recent_calls.append(call)


def _caller_of(outputs: object, logits: Tensor) -> nn.Module | None:
    """Return the model that returned `outputs`.

    If no model returned these very tensors, because the caller has computed them from its outputs,
    choose the last model that matches `logits` in `requires_grad`, or else the last one of all.
    """
    # None is left out, because that is also what a dead weak reference gives.
    given = {id(leaf) for leaf in tree_leaves(outputs) if leaf is not None}
    calls = [call for call in reversed(_recent_calls) if call.module() is not None]
    for call in calls:
        if any(id(reference()) in given for reference in call.outputs):
            return call.module()
    for call in calls:
        if call.differentiable == logits.requires_grad:
            return call.module()
    return calls[0].module() if calls else None


class StackedModules(ModuleFactory):
    """Builds the backbone's own module, with the learner's frozen weights and LoRA adapters."""

    def __init__(self, learner: Any) -> None:
        network: Network = learner.network
        self.channels_last = False
        super().__init__(learner, tensor_paths(network))
        if network.convolutions and learner.device.type == "cpu" and not self._must_stay_as_built:
            self.channels_last = self._supports_channels_last()

    @property
    def _must_stay_as_built(self) -> bool:
        """Whether nothing may be assumed about the model, so that no optimization is safe."""
        # `plain_reason` says why the learner runs one real module per client. It is "" if the
        # learner knows the model well enough to batch the clients, which is called a fast path.
        reason = self.learner.plain_reason
        if reason == "fast_paths=false":  # The user has turned the optimizations off.
            return True
        return bool(reason) and not self.learner.part.pure  # `pure` declares a stateless model.

    @property
    def copyable(self) -> bool:
        """Whether a deep copy of a template equals a new one."""
        return bool(self.learner.copyable)

    def template(self) -> nn.Module:
        """Return the run's initial model, with the same closures and constants."""
        network: Network = self.learner.network
        if network.deep:
            return self._build_head()
        module: nn.Module = self.learner._new_module()  # It already has the run's frozen weights.
        per_client = network._client_paths
        frozen = {
            id(value): value for path, value in module.named_parameters() if path not in per_client
        }
        for path in network.entries.values():
            module.get_parameter(path).requires_grad_()
        # A `FrozenParameter` cannot be unfrozen, and deep copies of the model share its memory.
        for layer in module.modules():
            for name, value in list(layer.named_parameters(recurse=False, remove_duplicate=False)):
                if id(value) in frozen:
                    setattr(layer, name, _modules.FrozenParameter(value.data, requires_grad=False))
        return self._prepared(module, network.head, persist_buffers=True)

    @torch.enable_grad()
    def _supports_channels_last(self) -> bool:
        """Return whether the model works with channels-last activations, which `view` rejects."""
        with preserve_rng_state(self.learner.device):
            model = self.build()
            _use_channels_last(model)
            try:
                for training in (False, True):
                    inputs = self.inputs(self.learner.examples)
                    with RejectFaultyKernel():  # It raises if a convolution needs channels-first.
                        outputs = self.call(model.train(training), inputs)
                    self.logits(outputs).sum().backward()
            except Exception:  # The user's code may raise anything.
                return False
        return True

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Call the model's factory; the arguments override the backbone's settings."""
        learner = self.learner
        network: Network = learner.network
        part = learner.part.with_arguments(factory_arguments)
        if factory_arguments and network.train != "all":
            raise ValueError(
                f"new_model({next(iter(factory_arguments))}=...): with backbone.train="
                f"{network.train}, all models share one frozen network; set backbone.train=all"
            )
        if network.deep:
            return self._build_head()
        # `few` is a small batch, from which the model takes its input shape.
        module: nn.Module = part.new_module(learner.few, learner.classes, learner.weights)
        # `source` holds what the user passed as the backbone. A module, unlike a function or a
        # class, is only copied, so the copy needs new initial weights.
        if part.source and isinstance(part.source[0], nn.Module):
            for layer in module.modules():
                _reset_parameters(layer)
        module.to(learner.device)
        head = network.head
        trainable = network._client_paths
        if factory_arguments:  # The architecture may differ from the one that `network` describes.
            trainable |= {name for name, value in module.named_parameters() if value.requires_grad}
            trainable |= dict(module.named_buffers()).keys()
            head = self._find_head(module)
        # All other tensors use the memory of the run's frozen ones.
        _modules.share_tensors(module, network.module, trainable, copy=self._must_stay_as_built)
        return self._prepared(module, head, persist_buffers=not factory_arguments)

    def _prepared(self, module: nn.Module, head: str | None, persist_buffers: bool) -> nn.Module:
        """Apply the run's settings, such as LoRA and the precision, to a new module."""
        learner = self.learner
        network: Network = learner.network
        if persist_buffers:  # A buffer that training changes belongs in the state dict.
            for buffer in network.buffers.values():
                path, _, name = buffer.rpartition(".")
                module.get_submodule(path)._non_persistent_buffers_set.discard(name)
        # Mark the output layer with True or, if there is none, the model itself with False.
        setattr(module.get_submodule(head or ""), OUTPUT_LAYER, head is not None)
        add_adapters(module, network)
        self._control_modes(module)
        if network.half:
            _modules.use_autocast(module, learner.device)
        if self.channels_last:
            _use_channels_last(module)
        if learner.part.predicts_tokens:  # Flat logits become (batch, length − 1, vocabulary).
            module.register_forward_hook(lambda _, x, y: y.unflatten(1, (x[0].shape[1] - 1, -1)))
        if network.loss is not None:
            module.register_forward_hook(_record_call)
            # `_caller_of` can then return this module even before its first forward pass.
            _record_call(module, (), ())
        if self._must_stay_as_built or not self.copyable:
            copy_faithfully(module)  # This copies nothing yet; it sets the module's `__deepcopy__`.
        module.train()
        return module

    def _build_head(self) -> nn.Module:
        """Build only the output layer, under its usual name, for inputs that are features."""
        network: Network = self.learner.network
        module = copy_module(network._head_module)
        _reset_parameters(module)
        module.requires_grad_()
        setattr(module, OUTPUT_LAYER, True)
        # Wrap the layer from the inside out: the path `a.b` needs a parent `a` with a child `b`.
        for name in reversed((network.head or "").split(".")):
            parent = nn.Sequential()
            parent.add_module(name, module)
            module = parent
        if network.half:
            _modules.use_autocast(module, self.learner.device)
        return module.train()

    @torch.no_grad()
    def _find_head(self, module: nn.Module) -> str | None:
        """Return the name of the layer that computes the prediction."""
        calls: list[tuple[str, Any]] = []

        def record(name: str, layer: nn.Module, inputs: object, output: object) -> None:
            calls.append((name, output))

        hooks = [
            layer.register_forward_hook(partial(record, name))
            for name, layer in module.named_modules()
            if name and _modules.is_layer(layer)
        ]
        with preserve_rng_state(self.learner.device):
            outputs = self.call(module.eval(), self.inputs(self.learner.examples))
        for hook in hooks:
            hook.remove()
        logits = select_prediction(outputs, self.learner.network.shape)
        if not self.learner.network.head:
            return None
        return output_layer_name(calls, outputs, logits)

    def _control_modes(self, module: nn.Module) -> None:
        """Make parts of a module ignore the mode that a method selects, as `Network.set_mode` does.

        Frozen BatchNorm layers stay in eval mode, and so does a model that trains only its head.
        `ForwardContext` registers hooks that run each forward pass inside a context manager.
        """
        network: Network = self.learner.network
        if network.train == "head":
            _modules.keep_in_eval_mode(module)
        for layer in module.modules():
            if isinstance(layer, _BatchNorm):
                if network.train != "all" or (layer.affine and not layer.weight.requires_grad):
                    _modules.keep_in_eval_mode(layer)
                else:
                    ForwardContext(layer, _running_statistics_for_one_sample)
        if network.dropout_in_eval:  # The model applies dropout even in eval mode.
            ForwardContext(
                module, lambda model, _: nullcontext() if model.training else NoDropout()
            )

    def inputs(self, stored: Tensor) -> Any:
        """Resize and normalize images, and unpack several inputs into a tuple or dictionary."""
        return self.learner.network.inputs(self.learner.ready(super().inputs(stored)))

    def logits(self, outputs: Any) -> Tensor:
        """Return the prediction with one row per sample, even if the model squeezed an axis."""
        logits: Tensor = self.learner.network.logits(outputs)
        return logits

    def loss(self, outputs: Any, y: Tensor) -> Tensor:
        """Return the mean of the task's loss, or of the module's own `loss`."""
        network: Network = self.learner.network
        if network.loss is None:
            return super().loss(outputs, y)
        logits = self.logits(outputs)
        module = None if network.deep else _caller_of(outputs, logits)
        if module is None:
            module = network.module
        return network.custom_loss(module, logits, y)


def _reset_parameters(layer: nn.Module) -> None:
    for name in ("_reset_parameters", "reset_parameters"):  # MultiheadAttention has the first.
        if hasattr(layer, name):
            getattr(layer, name)()


def _use_channels_last(module: nn.Module) -> None:
    """Convert a module's input images to channels-last, in which CPUs convolve and pool faster.

    Parameters and gradients stay contiguous, so that code may flatten them with `view`.
    """

    def convert(_: nn.Module, args: Any, kwargs: Any) -> Any:
        if len(args) == 1 and not kwargs and getattr(args[0], "ndim", 0) == 4:
            return (to_channels_last(args[0]),), kwargs
        return None

    vars(convert)["_keeps_values"] = True  # Tells the search for fixed layers to ignore this hook.
    module.register_forward_pre_hook(convert, with_kwargs=True)
    for parameter in module.parameters():
        if parameter.requires_grad and parameter.ndim == 4:
            parameter.register_hook(lambda grad: grad if grad is None else grad.contiguous())


@contextmanager
def _running_statistics_for_one_sample(layer: nn.Module, args: tuple[Any, ...]) -> Iterator[None]:
    """Keep a BatchNorm layer in eval mode while it processes a batch of one sample."""
    training = layer.training
    if args and len(args[0]) == 1:
        layer.training = False
    try:
        yield
    finally:
        layer.training = training


class ConvNet(nn.Module):
    """The built-in CNN: the layers `conv1`, `conv2`, … with ReLU and pooling, and `head`."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], half: bool, fast: bool = True) -> None:
        super().__init__()
        *convolutions, head = (shape for name, shape in shapes.items() if name.endswith("weight"))
        for index, (outputs, inputs, *_) in enumerate(convolutions, 1):
            self.add_module(f"conv{index}", nn.Conv2d(inputs, outputs, kernel_size=3, padding=1))
        self.depth = len(convolutions)
        self.autocast = half
        classes, width = head
        self.head = nn.Linear(width, classes)
        if fast:
            _use_channels_last(self)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes) of images (batch, channels, height, width)."""
        with torch.autocast(x.device.type, torch.bfloat16, enabled=self.autocast):
            for index in range(1, self.depth + 1):
                x = getattr(self, f"conv{index}")(x)
                if x.shape[2] >= MIN_POOLED_SIDE:
                    x = F.max_pool2d(x, 2)
                x = F.relu(x)
        logits: Tensor = self.head(x.flatten(1).to(self.conv1.weight.dtype))  # type: ignore[union-attr, arg-type]
        return logits


class CNNModules(ModuleFactory):
    """Builds the built-in CNN."""

    def __init__(self, learner: Any) -> None:
        super().__init__(learner, {name: name for name in learner.shapes})

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build the CNN; `channels` replaces the setting, and `width` limits each layer to it."""
        _modules.check_arguments(factory_arguments, ("width", "channels"), "the model cnn")
        learner = self.learner
        channels = factory_arguments.get("channels", "-".join(map(str, learner.widths)))
        widths = [int(word) for word in str(channels).split("-")]
        limit = factory_arguments.get("width", max(widths))
        if not isinstance(limit, int) or limit < 1:
            raise ValueError(f"new_model(width={limit!r}): the width must be a positive integer")
        limited = tuple(min(width, limit) for width in widths)
        # The learner is a dataclass that derives its parameters' `shapes` from its `widths`.
        shapes = replace(learner, widths=limited).shapes
        module = ConvNet(shapes, half=learner.half, fast=not learner.plain_reason)
        return module.to(learner.device, learner.dtype)
