"""Build an ordinary `nn.Module` for one client, for methods that are written in plain PyTorch.

`Stacked` is the learner that trains many clients' copies of any `nn.Module` at once. Its factory,
`StackedModules`, builds modules that compute the same function for a single client.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import BATCH_NORM, reset_parameters
from fedscale.models.calling import output_layer_name, select_prediction
from fedscale.models.fast import layers
from fedscale.models.fast.channels_last import use_channels_last
from fedscale.models.fast.onednn import RejectFaultyKernel
from fedscale.models.full.copies import copy_faithfully
from fedscale.models.full.dropout import NoDropout, preserve_rng_state
from fedscale.models.full.lora_layers import add_adapters, tensor_paths
from fedscale.models.full.network import Network
from fedscale.models.full.recent_calls import model_that_returned, record_calls_of
from fedscale.models.full.unwrapping import copy_module
from fedscale.models.inspection.trial_pass import record_layer_calls
from fedscale.models.modules import (
    OUTPUT_LAYER,
    ForwardContext,
    FrozenParameter,
    ModuleFactory,
    keep_in_eval_mode,
    share_tensors,
    use_autocast,
)


class StackedModules(ModuleFactory):
    """Builds the backbone's own module, with the learner's frozen weights and LoRA adapters.

    A model has two kinds of tensors. Each client has its own copy of the trained parameters and of
    the buffers that training changes. All other tensors are frozen, and all modules share their
    memory with the learner's own module.

    There are two ways to get a module:

    - `template` recreates the run's initial model, to load a client's weights into it.
    - `build` creates a model whose trained parameters have new random values.

    If only the output layer is trained, the learner may cache the features that enter it. Both
    methods then build that layer alone, and clients get the features in place of the samples.
    """

    def __init__(self, learner: Any) -> None:
        """Prepare to build the modules of `learner`, which is a `Stacked`."""
        # The network holds the learner's own module, `network.module`, and what the learner has
        # found out about it, such as its output layer.
        network: Network = learner.network
        # The base class's constructor builds one module to find the frozen tensors. `build` reads
        # `channels_last`, so the attribute needs a value before that.
        self.channels_last = False
        # `tensor_paths` maps the learner's name of each per-client tensor to its state dict key,
        # such as "head.bias" to "fc.bias".
        super().__init__(learner, tensor_paths(network))
        if network.convolutions and learner.device.type == "cpu" and not self._is_black_box:
            self.channels_last = self._supports_channels_last()

    @property
    def _is_black_box(self) -> bool:
        """Whether nothing may be assumed about the model, so that no optimization is safe."""
        has_optimizations_off = self.learner.plain_reason == "fast_paths=false"
        return has_optimizations_off or not self.learner._is_stateless

    @property
    def copyable(self) -> bool:
        """Whether a deep copy of the result of `template` equals a newly built one."""
        return bool(self.learner.copyable)

    @torch.enable_grad()
    def _supports_channels_last(self) -> bool:
        """Return whether the model works with channels-last activations, which `view` rejects."""
        with preserve_rng_state(self.learner.device):
            model = self.build()
            use_channels_last(model)
            try:
                for training in (False, True):
                    # `examples` are a few training samples, and the inherited `call` runs a model.
                    inputs = self.inputs(self.learner.examples)
                    with RejectFaultyKernel():  # It raises if a convolution needs channels-first.
                        outputs = self.call(model.train(training), inputs)
                    self.logits(outputs).sum().backward()
            except Exception:  # The user's code may raise anything.
                return False
        return True

    def template(self) -> nn.Module:
        """Return the run's initial model, into which a client's weights can be loaded.

        Unlike `build`, this method repeats the random draws that created the learner's model, so
        that values outside the state dict, such as random constants, are the same.
        """
        network: Network = self.learner.network
        if network._caches_features:
            return self._build_head()
        # The learner builds its model again from the same seed, and makes the frozen parameters
        # share their memory with its own. The lines below decide which parameters get gradients.
        module: nn.Module = self.learner._new_module()
        trained_paths = network._trained_paths.values()  # such as "fc.weight" and "fc.bias"
        for path in trained_paths:
            module.get_parameter(path).requires_grad_()
        _freeze_shared_parameters(module, network._client_paths)
        return self._prepared(module, network._head_path, persist_buffers=True)

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Return a model with new random values for the weights that clients train.

        This implements `client.new_model()`. The arguments, such as `width=8`, override the
        backbone's settings.
        """
        learner = self.learner
        network: Network = learner.network
        backbone = learner._backbone.with_arguments(factory_arguments)
        # `network.train` is the setting `backbone.train`, which is "all", "head" or "lora".
        if factory_arguments and network.train != "all":
            raise ValueError(
                f"new_model({next(iter(factory_arguments))}=...): with backbone.train="
                f"{network.train}, all models share one frozen network; set backbone.train=all"
            )
        if network._caches_features:
            return self._build_head()
        module = self._new_random_module(backbone)

        head_path = network._head_path
        own_paths = network._client_paths  # Each access returns a new set, which may be changed.
        if factory_arguments:
            # The architecture may differ from the one that `network` describes, so the module
            # itself must tell which tensors are its own, and which layer is its output layer.
            own_paths |= {name for name, value in module.named_parameters() if value.requires_grad}
            own_paths |= dict(module.named_buffers()).keys()
            head_path = self._find_head(module)
        # Unlike in `template`, even the frozen tensors of this module are newly initialized.
        # `share_tensors` replaces all tensors outside `own_paths` by those of the learner's module.
        # A black box might change a tensor that is neither a parameter nor a buffer, so with `copy`
        # it gets clones of such tensors.
        share_tensors(module, network.module, own_paths, copy=self._is_black_box)
        return self._prepared(module, head_path, persist_buffers=not factory_arguments)

    def _new_random_module(self, backbone: Any) -> nn.Module:
        """Return the model of a backbone component, newly initialized, on the learner's device."""
        learner = self.learner
        backbone, weights = backbone._for_new_model(learner.weights)
        module: nn.Module = backbone.new_module(learner._model_inputs, learner.classes, weights)
        if learner._inherited and learner._factory_shares_parameters:
            module = copy_module(module)  # The user's own layers must not get the saved weights.
        # A user may supply the model as a function, a class or a module. `source` is a tuple with
        # that one object, and is empty for a built-in model. A function or class has just drawn new
        # weights, but a module has only been copied, so the copy is reinitialized.
        is_copy_of_users_module = backbone.source and isinstance(backbone.source[0], nn.Module)
        if is_copy_of_users_module:
            for layer in module.modules():
                reset_parameters(layer)
        module.to(learner.device)
        return module

    def _build_head(self) -> nn.Module:
        """Build only the output layer, under its usual name, for inputs that are features."""
        network: Network = self.learner.network
        module = copy_module(network._head_module)
        reset_parameters(module)
        module.requires_grad_()
        setattr(module, OUTPUT_LAYER, True)
        # The state dict keys must be those of the whole model. For the path `classifier.fc`, the
        # layer becomes the child `fc` of a container, which becomes the child `classifier` of a
        # second container.
        for name in reversed((network._head_path or "").split(".")):
            parent = nn.Sequential()
            parent.add_module(name, module)
            module = parent
        if network._uses_bfloat16:
            use_autocast(module, self.learner.device)
        return module.train()

    @torch.no_grad()
    def _find_head(self, module: nn.Module) -> str | None:
        """Return the path of the layer that computes the prediction, or None if there is none."""
        examples = self.learner.examples
        with (
            record_layer_calls(module, len(examples)) as calls,
            preserve_rng_state(self.learner.device),
        ):
            outputs = self.call(module.eval(), self.inputs(examples))
        # Among several outputs, the prediction is found by its name or by its shape per sample.
        logits = select_prediction(outputs, self.learner.network.shape)
        # If the learner's model has no output layer, its variants are treated as having none too.
        if not self.learner.network._head_path:
            return None
        return output_layer_name(calls.outputs, outputs, logits)

    def _prepared(
        self, module: nn.Module, head_path: str | None, persist_buffers: bool
    ) -> nn.Module:
        """Apply the run's settings, such as LoRA and the precision, to a new module.

        `head_path` is None if the module has no output layer. With `persist_buffers`, the buffers
        that training changes are included in the state dict, even if the model registered them as
        non-persistent.
        """
        learner = self.learner
        network: Network = learner.network
        if persist_buffers:
            _make_buffers_persistent(module, network._buffer_paths.values())
        _mark_output_layer(module, head_path)
        add_adapters(module, network)  # This does nothing unless the run uses LoRA.
        self._control_modes(module)
        if network._uses_bfloat16:
            use_autocast(module, learner.device)
        if self.channels_last:
            use_channels_last(module)
        if learner._may_replace_kernels:
            layers.accelerate(module)
        if learner._backbone.predicts_tokens:
            # A language model takes the token IDs `args[0]` of shape (batch, length), and predicts
            # each token except the first. It returns all logits of a sample in one row, which this
            # hook reshapes to (batch, length − 1, vocabulary).
            module.register_forward_hook(
                lambda _, args, logits: logits.unflatten(1, (args[0].shape[1] - 1, -1))
            )
        if network.loss is not None:  # The model has a method `loss` of its own.
            record_calls_of(module)
        # An ordinary deep copy may differ from the module, for example if a closure refers to its
        # layers. `copy_faithfully` copies nothing yet, but installs a `__deepcopy__` method that
        # handles such references in any later copy.
        may_copy_incorrectly = self._is_black_box or not self.copyable
        if may_copy_incorrectly:
            copy_faithfully(module)
        module.train()
        return module

    def _control_modes(self, module: nn.Module) -> None:
        """Add hooks that keep parts of a module in eval mode, even after `module.train()`.

        The module then follows the same rules as the learner's own model: a model that trains only
        its head never leaves eval mode, and neither does a frozen BatchNorm layer.
        """
        network: Network = self.learner.network
        if network.train == "head":
            keep_in_eval_mode(module)
        for layer in module.modules():
            if not isinstance(layer, BATCH_NORM):
                continue
            is_frozen = network.train != "all" or (layer.affine and not layer.weight.requires_grad)
            if is_frozen:
                keep_in_eval_mode(layer)
            else:
                # Creating a `ForwardContext` registers hooks on the layer, so the object need not
                # be kept. The hooks run each forward pass inside the given context manager.
                ForwardContext(layer, _running_statistics_for_one_sample)
        # Some models apply dropout even in eval mode, as `F.dropout(x)` does. `NoDropout` turns it
        # off for those forward passes.
        if network.dropout_in_eval:
            ForwardContext(
                module, lambda model, _: nullcontext() if model.training else NoDropout()
            )

    def inputs(self, stored: Tensor) -> Any:
        """Resize and normalize images, and unpack several inputs into a tuple or dictionary."""
        # From the inside out, the three calls do the following:
        # 1. `super().inputs` moves the batch to the device.
        # 2. `ready` resizes and normalizes it, if it holds images.
        # 3. `network.inputs` unpacks it, if the model has several inputs.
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
        # The custom loss is a method of the model, so it is called on the model that returned the
        # outputs. The learner's own module stands in if that model is unknown, or if it is only an
        # output layer on cached features, which has no `loss` method.
        module = None if network._caches_features else model_that_returned(outputs, logits)
        if module is None:
            module = network.module
        return network.custom_loss(module, logits, y)


def _freeze_shared_parameters(module: nn.Module, client_paths: set[str]) -> None:
    """Replace each parameter whose path is not in `client_paths` by a `FrozenParameter`.

    A `FrozenParameter` cannot be unfrozen, and deep copies of the model share its memory.
    """
    # A tied weight belongs to several layers, so the parameters are recognized by their `id`.
    frozen = {
        id(value): value for path, value in module.named_parameters() if path not in client_paths
    }
    for layer in module.modules():
        for name, value in list(layer.named_parameters(recurse=False, remove_duplicate=False)):
            if id(value) in frozen:
                setattr(layer, name, FrozenParameter(value.data, requires_grad=False))


def _make_buffers_persistent(module: nn.Module, paths: Iterable[str]) -> None:
    """Include buffers in the state dict, even if they were registered with `persistent=False`."""
    for path in paths:
        layer_path, _, name = path.rpartition(".")
        layer = module.get_submodule(layer_path)
        with suppress(AttributeError):  # Training may also write to tensors that are no buffers.
            layer.register_buffer(name, layer.get_buffer(name), persistent=True)


def _mark_output_layer(module: nn.Module, head_path: str | None) -> None:
    """Mark the layer at `head_path`, so that `fs.output_layer` and `fs.features` find it."""
    if head_path is None:  # False on the whole model tells them that it has no output layer.
        setattr(module, OUTPUT_LAYER, False)
    else:
        setattr(module.get_submodule(head_path), OUTPUT_LAYER, True)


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
