"""Backpropagate through a multilayer perceptron without recording a graph of its layers.

With small mini-batches, calling the module and autograd takes as long as the matrix products. The
same products are computed here in the same order, so the results equal those of the base class
`DirectPasses`, which trains clients on a CPU with autograd but without vmap.

`PerceptronPasses.of` recognizes a suitable model and lists its linear layers. The other methods
take a payload, which maps parameter names to tensors with one row per client. They apply each layer
for several clients at once, as a batched matrix product.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.models.full._direct import DirectPasses, _batch
from fedscale.models.full.network import Network
from fedscale.payload import Payload

BLOCK_VALUES = 2**19
"""Evaluation normalizes this many input values at a time, so that they stay in the CPU's cache."""
MIN_BLOCK_SAMPLES = 256
"""The fewest samples to evaluate at a time. With fewer, reading the weights takes most time."""


class _Layer(NamedTuple):
    """The payload names of a linear layer's parameters, and whether a ReLU follows it."""

    weight: str
    bias: str | None
    relu: bool = False


class PerceptronPasses(DirectPasses):
    """Computes gradients for an `nn.Sequential` of `Flatten`, then `Linear` and `ReLU` layers."""

    def __init__(self, learner: Any, flatten: nn.Module | None, layers: list[_Layer]) -> None:
        super().__init__(learner, together=True)  # Several clients share a forward pass.
        self.flatten = flatten
        self.layers = layers

    @classmethod
    def of(cls, learner: Any) -> PerceptronPasses | None:
        """Return the passes for a learner's model, or None if it is not a plain perceptron.

        `learner` is the `Stacked` object that trains many clients' copies of the model.
        """
        network: Network = learner.network  # This wraps the model, which is `network.module`.
        trains_all_layers = network.train == "all"  # the setting `backbone.train`
        # `learner.random` is true for a model that draws random numbers, as dropout does.
        if type(network.module) is not nn.Sequential or not trains_all_layers or learner.random:
            return None
        modules = list(network.module)
        flatten = None
        if isinstance(modules[0], nn.Flatten) and not list(modules[0].children()):
            flatten = modules.pop(0)
        # `unclaimed` maps the `id` of each trained parameter to its payload name. Each linear layer
        # below claims its parameters by removing them.
        unclaimed = {
            id(network.module.get_parameter(path)): name
            for name, path in network._trained_paths.items()
        }
        layers: list[_Layer] = []
        for module in modules:
            # This is false if a parameter is frozen, or is shared with an earlier layer.
            can_claim = all(id(parameter) in unclaimed for parameter in module.parameters())
            if type(module) is nn.ReLU and layers:
                layers[-1] = layers[-1]._replace(relu=True)
            elif type(module) is nn.Linear and can_claim:
                weight = unclaimed.pop(id(module.weight))
                bias = unclaimed.pop(id(module.bias), None)
                layers.append(_Layer(weight, bias))
            else:
                return None
        if unclaimed:  # A trained parameter belongs to none of the layers.
            return None
        return cls(learner, flatten, layers)

    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model on one shared batch; return logits (clients, batch, …)."""
        num_clients = len(payload[self.layers[0].weight])
        block_size = max(MIN_BLOCK_SAMPLES, BLOCK_VALUES // inputs[0].numel())
        block_outputs = []
        for block in inputs.split(block_size):
            # `x` is (samples, *extra, features), where the extra axes exist only if the model does
            # not flatten. All axes before the features become the rows of one matrix, and `shared`
            # repeats that matrix as (clients, rows, features).
            x = self._features(block)
            shared = x.reshape(1, -1, x.shape[-1]).expand(num_clients, -1, -1)
            block_outputs.append(self._activations(payload, slice(None), shared)[-1])
        extra_axes = x.shape[1:-1]  # These are the same in every block.
        outputs = torch.cat(block_outputs, 1).view(num_clients * len(inputs), *extra_axes, -1)
        # `network.logits` converts the module's outputs to float32 logits, with one row per sample.
        return self.network.logits(outputs).unflatten(0, (num_clients, len(inputs)))

    def _features(self, inputs: Tensor) -> Tensor:
        """Return the input of the first linear layer."""
        x: Tensor = self.learner.ready(inputs)  # Resize and normalize images.
        return self.flatten(x) if self.flatten else x

    def _activations(self, payload: Payload, clients: slice, x: Tensor) -> list[Tensor]:
        """Return `x` (clients, rows, features), followed by the output of each layer.

        `clients` selects the clients in `payload` whose parameters are applied.
        """
        activations = [x]
        for layer in self.layers:
            # `weight` is (clients, out, in), and `bias` is (clients, 1, out) or a scalar zero.
            weight = payload[layer.weight][clients].contiguous()
            bias = payload[layer.bias][clients, None] if layer.bias else x.new_zeros(())
            z = torch.baddbmm(bias, activations[-1], weight.mT)
            activations.append(z.relu_() if layer.relu else z)
        return activations

    @torch.no_grad()
    def add_gradients(
        self,
        totals: Mapping[str, Tensor],
        scales: Mapping[str, float],
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        chunk: int,
    ) -> Tensor:
        """Add each client's gradients, times `scales`, to `totals`, and return the mean losses.

        To get the gradients, a caller passes zeros as `totals`, with the scale 1. For an SGD step
        in place, it passes the parameters themselves, with the negative learning rates as scales.

        Args:
            totals: the destinations, by parameter name and with one row per client.
            scales: the factor of each parameter's gradient; other parameters are skipped.
            payload: the clients' parameters.
            inputs, labels: the clients' mini-batches, concatenated.
            counts: the size of each client's mini-batch.
            chunk: the largest number of samples in one forward pass.
        """
        losses = torch.zeros(len(counts), device=inputs.device)
        # `_groups` divides the samples into forward passes. A group lists the mini-batches of the
        # adjacent clients in one pass. A mini-batch larger than `chunk` spans several groups.
        for group in self._groups(counts, chunk):
            clients = slice(group[0].client, group[-1].client + 1)
            # `_batch` pads the group's mini-batches to one size, which gives the inputs `x` as
            # (clients · batch, …) and the labels `y` as (clients, batch, …).
            x, y = _batch(inputs, labels, group)
            x = self._features(x)
            weights = [payload[layer.weight][clients].contiguous() for layer in self.layers]
            x = x.reshape(len(group), -1, x.shape[-1])  # (clients, rows, features)
            activations = self._activations(payload, clients, x)

            with torch.enable_grad():  # Autograd differentiates only the loss.
                logits = activations[-1].detach().requires_grad_()
                # `_losses` divides each client's summed loss by the size of its whole mini-batch,
                # so the shares of all passes add up to the client's mean loss.
                loss_shares = self._losses(logits, y, group, counts[clients])
                (grad,) = torch.autograd.grad(loss_shares.sum(), logits)
            losses[clients] += loss_shares

            # Layer `index` maps `activations[index]` to `activations[index + 1]`, and `grad` is the
            # gradient of its output, (clients, rows, out). For z = x Wᵀ + b, the gradient of x is
            # grad · W, that of W is gradᵀ · x, and that of b is the sum of the rows of grad.
            for index, layer in reversed(list(enumerate(self.layers))):
                if layer.relu:  # This is the kernel that autograd uses for a ReLU.
                    grad = torch.ops.aten.threshold_backward(grad, activations[index + 1], 0)
                # The input's gradient comes first, because an SGD step below changes the weights.
                # The first layer's input needs none, so `grad` is only a placeholder there.
                input_grad = torch.bmm(grad, weights[index]) if index > 0 else grad
                if layer.bias and layer.bias in scales:
                    totals[layer.bias][clients].add_(grad.sum(1), alpha=scales[layer.bias])
                if layer.weight in scales:
                    total = totals[layer.weight][clients]
                    total.baddbmm_(grad.mT, activations[index], alpha=scales[layer.weight])
                grad = input_grad
        return losses
