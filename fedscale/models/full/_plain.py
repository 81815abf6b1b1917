"""The plain path of the built-in CNN and of every model that `Stacked` trains.

A learner is the object that trains many clients' copies of a model, and `Stacked` is the learner
that accepts any `nn.Module`. If a learner cannot run several clients at once, it uses the plain
path, which runs one client at a time on an ordinary module.

`PlainPath` implements that loop. The subclasses here tell it how to build and call the module, and
where in the module each of a client's tensors belongs.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from fedscale.models._plain import ClientModule, PlainPath
from fedscale.models._state import reachable
from fedscale.models.full._lora_layers import add_adapters, tensor_paths
from fedscale.models.full._modules import ConvNet
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.full.network import Network, _batch_norms


class ConvNetPath(PlainPath):
    """Runs the built-in CNN as a module of `nn.Conv2d` layers."""

    def __init__(self, learner: Any) -> None:
        # `learner.shapes` has the shape of each of a client's tensors, by name. These names, such
        # as `conv1.weight`, are also the tensors' paths in the module.
        super().__init__(learner, {name: name for name in learner.shapes})

    def build(self) -> nn.Module:
        """Return a new module on the learner's device."""
        learner = self.learner
        with preserve_rng_state(learner.device):
            # `half` enables bfloat16 autocast, and `fast=False` keeps PyTorch's default memory
            # format instead of channels-last.
            module = ConvNet(learner.shapes, learner.half, fast=False)
        return module.to(learner.device, learner.dtype)


class NetworkPath(PlainPath):
    """Runs the module that the backbone's factory builds, with LoRA adapters if the run has any."""

    def __init__(self, learner: Any) -> None:
        # The network describes which tensors each client has for itself. Its `module` is a template
        # of the model, and holds the frozen tensors that all clients share.
        self.network: Network = learner.network
        # This maps the name of each client tensor to its path in the module. For example, the LoRA
        # factor `lora.fc.weight.b` has the path `fc.lora_B`.
        paths = tensor_paths(self.network)
        # An adapted weight may also have a residual, a full-size update that aggregation has left.
        # `network.added` maps the residual's name to the prefix of the factors' names, which is
        # `lora.fc.weight` in the example. The residual belongs beside B, at `fc.lora_residual`.
        for residual_name, prefix in self.network.added.items():
            if b_path := paths.get(f"{prefix}.b"):
                paths[residual_name] = b_path.removesuffix("lora_B") + "lora_residual"
        super().__init__(learner, paths)
        # Between clients, `PlainPath` restores a module's Python state, except for the objects in
        # `shared`. `reachable` returns all objects to which the template refers, even indirectly.
        self.shared = reachable(self.network.module)

    def build(self) -> nn.Module:
        """Return a new module in which only the run's trained parameters require gradients."""
        module: nn.Module = self.learner._new_module()
        # `entries` maps the names of the model's own trained parameters to their paths. The LoRA
        # factors are added afterwards.
        trained_paths = set(self.network.entries.values())
        for path, parameter in module.named_parameters():
            parameter.requires_grad_(path in trained_paths)
        with preserve_rng_state(self.learner.device):
            add_adapters(module, self.network)
        return module

    def set_mode(self, client: ClientModule, training: bool, size: int) -> None:
        """Put `client.module` into training or eval mode for a batch of `size` samples."""
        # The mode is a pair: `training`, and whether BatchNorm updates its statistics. BatchNorm
        # updates them only if the whole model is trained and the batch has more than one sample.
        mode = self.network._mode_for(training, size)
        if client.mode != mode:
            self.network._apply_mode(client.module, _batch_norms(client.module), mode)
            client.mode = mode

    def forward(self, module: nn.Module, x: Tensor, training: bool) -> Tensor:
        """Return the logits of a batch of stored inputs."""
        network = self.network
        x = self.learner.ready(x)  # Resize and normalize images.
        with (
            torch.autocast(x.device.type, torch.bfloat16, enabled=network.half),
            # In evaluation, this disables dropout and seeds any other random numbers.
            network.controlled_randomness(x.device, training),
        ):
            return network.predict(module, x)

    def head(self, module: nn.Module) -> nn.Module | None:
        """Return the output layer, if there is one."""
        return module.get_submodule(self.network.head) if self.network.head else None

    def total(self, module: nn.Module, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss summed over a batch: the module's own if it has one, or the task's."""
        if self.network.loss is None:
            # `losses` takes and returns a leading client axis, which has one entry here.
            return self.network.losses(logits[None], labels[None])[0]
        mean_loss = self.network.custom_loss(module, logits, labels)
        return mean_loss * len(labels)

    def part_size(self, chunk: int | None) -> tuple[int, bool]:
        """Return the size of a mini-batch's parts, and whether each part gets its own forward pass.

        To save memory, the faster paths cut a mini-batch into parts of at most `chunk` samples, and
        seed each part's dropout separately. The plain path must know these parts to draw the same
        masks, even if it runs the whole mini-batch in one pass. A size of 0 means a single part.
        """
        learner = self.learner
        if learner.uncut_batches:  # Samples interact, as with BatchNorm, so no path cuts the batch.
            return 0, False
        size = chunk or learner._samples_per_pass()  # The default depends on the model and device.
        # `learner.part` is the run's backbone. If it is declared `pure`, it has no state and treats
        # samples independently, so separate passes give the same result.
        separate_passes = learner.part.pure
        return size, separate_passes
