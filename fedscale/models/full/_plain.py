"""The plain path of the built-in CNN and of every model that `Stacked` trains.

The plain path runs one client at a time on an ordinary module. `PlainPath` implements it, and the
subclasses here say how to build and call the module for their learner, the object that trains many
clients' copies of a model. They give `PlainPath` a mapping from the names of a client's tensors to
their paths in the module.

`Stacked` is the learner of any `nn.Module`. Its `network` holds the module with the shared, frozen
tensors, and knows the output layer (`head`), the custom `loss` and the precision (`half`).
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
        super().__init__(learner, {name: name for name in learner.shapes})

    def build(self) -> nn.Module:
        """Return a new module on the learner's device."""
        learner = self.learner
        with preserve_rng_state(learner.device):
            module = ConvNet(learner.shapes, learner.half, fast=False)
        return module.to(learner.device, learner.dtype)


class NetworkPath(PlainPath):
    """Runs the module that the backbone's factory builds, with LoRA adapters if the run has any."""

    def __init__(self, learner: Any) -> None:
        self.network: Network = learner.network
        paths = tensor_paths(self.network)
        # With LoRA, a weight has the factors `PREFIX.a` and `PREFIX.b`, and may have a residual: a
        # full-size update left by aggregation. `added` maps each residual's name to its PREFIX.
        for residual_name, prefix in self.network.added.items():
            if b_path := paths.get(f"{prefix}.b"):  # The layer that holds B holds the residual too.
                paths[residual_name] = b_path.removesuffix("lora_B") + "lora_residual"
        super().__init__(learner, paths)
        # `PlainPath` restores a module's Python state between clients, except for the objects in
        # `shared`: here, all that the network's own module refers to.
        self.shared = reachable(self.network.module)

    def build(self) -> nn.Module:
        """Return a new module in which only the run's trained parameters require gradients."""
        module: nn.Module = self.learner._new_module()
        trained_paths = set(self.network.entries.values())
        for path, parameter in module.named_parameters():
            parameter.requires_grad_(path in trained_paths)
        with preserve_rng_state(self.learner.device):
            add_adapters(module, self.network)
        return module

    def set_mode(self, client: ClientModule, training: bool, size: int) -> None:
        """Put a client's module into training or eval mode for a batch of `size` samples."""
        # The mode is (training, whether BatchNorm updates its statistics). It does not update them
        # for a single sample, or if only a part of the model is trained.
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
            network.controlled_randomness(x.device, training),
        ):
            return network.predict(module, x)

    def head(self, module: nn.Module) -> nn.Module | None:
        """Return the output layer, if there is one."""
        return module.get_submodule(self.network.head) if self.network.head else None

    def total(self, module: nn.Module, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the task's loss, or that of the module, summed over a batch."""
        if self.network.loss is None:
            return self.network.losses(logits[None], labels[None])[0]
        return self.network.custom_loss(module, logits, labels) * len(labels)

    def part_size(self, chunk: int | None) -> tuple[int, bool]:
        """Return how many samples share a dropout seed, and whether they may be a separate pass.

        The faster paths cut a batch into parts of at most `chunk` samples and seed each part's
        dropout separately. Using the same parts here gives the same masks.
        """
        learner = self.learner
        if learner.uncut_batches:  # Samples interact, as with BatchNorm.
            return 0, False  # A size of 0 stands for the whole batch.
        size = chunk or learner._samples_per_pass()
        # A `pure` backbone is stateless and treats samples separately, so its batches may be split.
        return size, learner.part.pure
