"""The plain path of every model that `Stacked` trains.

A learner is the object that trains many clients' copies of a model, and `Stacked` is the learner
that accepts any `nn.Module`. If a learner cannot run several clients at once, it uses the plain
path, which runs one client at a time on an ordinary module.

The base class `PlainPath` implements that loop. It gets a module from `build`, and copies a
client's tensors into it. For each batch, it then calls `set_mode`, `forward` for the logits, and
`summed_loss` for the loss. The subclass here supplies those steps.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from fedscale.models.client_module import ClientModule
from fedscale.models.fast import layers
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.full.lora_layers import add_adapters, tensor_paths
from fedscale.models.full.network import Network, batch_norm_modes
from fedscale.models.plain_path import PlainPath
from fedscale.models.state import reachable


def _client_tensor_paths(network: Network) -> dict[str, str]:
    """Map the name of each client tensor to its path in a module with LoRA adapters.

    For example, a LoRA adapter on the weight of a layer `fc` has these tensors. The residual is a
    full-size update of the weight, which aggregation may leave in addition to the factors.

        tensor      name                           path
        factor A    lora.fc.weight.a               fc.lora_A
        factor B    lora.fc.weight.b               fc.lora_B
        residual    sent.buffers.lora.fc.weight    fc.lora_residual
    """
    paths = tensor_paths(network)  # It has the parameters, buffers and factors, but no residuals.
    for residual_name, adapter_name in network._residual_prefixes.items():
        if b_path := paths.get(f"{adapter_name}.b"):
            paths[residual_name] = b_path.removesuffix("lora_B") + "lora_residual"
    return paths


class NetworkPath(PlainPath):
    """Runs the module that the backbone's factory builds, with LoRA adapters if the run has any."""

    one_by_one = True

    def __init__(self, learner: Any, reason: str = "") -> None:
        """Serve `learner`, which cannot take a fast path for the given reason."""
        self.plain_reason = reason
        # The network describes which tensors each client has for itself. Its `module` is the
        # learner's own instance of the model, and holds the frozen tensors that all clients share.
        self.network: Network = learner.network
        super().__init__(learner, _client_tensor_paths(self.network))
        # Before `PlainPath` reuses a module for another client, it undoes any changes to the
        # module's Python objects, such as counters and lists. It must skip those that belong to
        # the learner's own instance.
        self.shared_objects = reachable(self.network.module)

    def build(self) -> nn.Module:
        """Return a new module in which only the run's trained parameters require gradients."""
        # `_new_module` calls the backbone's factory, and gives the result the run's frozen weights.
        module: nn.Module = self.learner._new_module()
        # The LoRA factors are not among these paths, and are added afterwards.
        trained_paths = set(self.network._trained_paths.values())
        for path, parameter in module.named_parameters():
            parameter.requires_grad_(path in trained_paths)
        with preserve_rng_state(self.learner.device):
            add_adapters(module, self.network)
        if self.learner._may_replace_kernels:
            layers.accelerate(module)
        return module

    def set_mode(self, client: ClientModule, training: bool, size: int) -> None:
        """Put `client.module` into training or eval mode for a batch of `size` samples."""
        # `_mode_for` returns the pair (`training`, whether BatchNorm updates its statistics). The
        # latter is true only if the whole model is trained and the batch has more than one sample.
        mode = self.network._mode_for(training, size)
        if client.mode == mode:  # `client.mode` remembers the pair that was applied last.
            return
        # `_apply_mode` calls `train` on the module, and then on each of its BatchNorm layers.
        batch_norms = batch_norm_modes(client.module)
        self.network._apply_mode(client.module, batch_norms, mode)
        client.mode = mode

    def forward(self, module: nn.Module, x: Tensor, training: bool) -> Tensor:
        """Return the logits of a batch of stored inputs."""
        network = self.network
        x = self.learner.ready(x)  # Resize and normalize images.
        with (
            torch.autocast(x.device.type, torch.bfloat16, enabled=network._uses_bfloat16),
            # In evaluation, this disables dropout and seeds any other random numbers.
            network.controlled_randomness(x.device, training),
        ):
            return network.predict(module, x)

    def head(self, module: nn.Module) -> nn.Module | None:
        """Return the output layer, if there is one. `PlainPath` takes its input as the features."""
        return module.get_submodule(self.network._head_path) if self.network._head_path else None

    def has_sample_losses(self) -> bool:
        """Return False if the module has its own loss, which is defined only for a whole batch."""
        return self.network.loss is None

    def summed_loss(self, module: nn.Module, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss summed over a batch: the module's own if it has one, or the task's."""
        if self.network.loss is None:
            # `losses` takes and returns a leading client axis, which has one entry here.
            return self.network.losses(logits[None], labels[None])[0]
        mean_loss = self.network.custom_loss(module, logits, labels)
        return mean_loss * len(labels)

    def part_size(self, chunk: int | None) -> tuple[int, bool]:
        """Return the size of the micro-batches, and whether each gets its own forward pass.

        To save memory, a learner that runs many clients at once cuts each mini-batch into
        micro-batches of at most `chunk` samples, and seeds their dropout separately. `PlainPath`
        must draw the same masks, so it calls this method before each training step. For a
        mini-batch of 64 samples:

            (0, False)     one pass, with one seed for all 64 samples
            (16, False)    one pass, in which each 16 samples get the masks of their micro-batch
            (16, True)     four passes of 16 samples, whose gradients are accumulated
        """
        learner = self.learner
        if learner.uncut_batches:  # Samples interact, as with BatchNorm, so no path cuts the batch.
            return 0, False
        size = chunk or learner._samples_per_pass()  # The default depends on the model and device.
        # A backbone that is declared `pure` has no state and treats its samples independently.
        # Only then do separate passes certainly give the same result as a single one.
        separate_passes = learner._backbone.pure
        return size, separate_passes
