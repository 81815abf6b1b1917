"""Backpropagate through a multilayer perceptron without recording a graph of its layers.

With small mini-batches, calling the module and autograd takes as long as the matrix products. The
same products are computed here in the same order, so the results equal those of `DirectPasses`.

That base class trains clients on a CPU without vmap. `learner` is the `Stacked` object that trains
many clients' copies of a model, and its `network` holds the shared module. A `payload` maps names
to tensors with one row per client; `payload.trained` selects the trainable parameters, and
`payload.at` some of the clients. `inputs` and `labels` concatenate the clients' mini-batches,
`counts` has their sizes, and `chunk` limits the samples per forward pass.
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
"""With fewer samples, reading the weights would dominate the time."""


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
        """Return the passes for a learner's model, or None if it is not a plain perceptron."""
        network: Network = learner.network
        # `learner.random` is true for a model with dropout.
        if type(network.module) is not nn.Sequential or network.train != "all" or learner.random:
            return None
        modules = list(network.module)
        flatten = None
        if isinstance(modules[0], nn.Flatten) and not list(modules[0].children()):
            flatten = modules.pop(0)
        # The payload names, by parameter ID, of the trained parameters that no layer has claimed.
        unclaimed = {
            id(network.module.get_parameter(path)): name for name, path in network.entries.items()
        }
        layers: list[_Layer] = []
        for module in modules:
            is_trained = all(id(parameter) in unclaimed for parameter in module.parameters())
            if type(module) is nn.ReLU and layers:
                layers[-1] = layers[-1]._replace(relu=True)
            elif type(module) is nn.Linear and is_trained:
                # A second layer with the same weight then fails the `is_trained` test.
                weight = unclaimed.pop(id(module.weight))
                bias = unclaimed.pop(id(module.bias), None)
                layers.append(_Layer(weight, bias))
            else:
                return None
        if unclaimed:  # A trained parameter belongs to none of the layers.
            return None
        return cls(learner, flatten, layers)

    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model on one shared batch, as `Stacked.logits` does."""
        clients = len(payload[self.layers[0].weight])
        block_size = max(MIN_BLOCK_SAMPLES, BLOCK_VALUES // inputs[0].numel())
        blocks = []
        for block in inputs.split(block_size):
            x = self._features(block)
            shared = x.reshape(1, -1, x.shape[-1]).expand(clients, -1, -1)
            blocks.append(self._activations(payload, slice(None), shared)[-1])
        # Restore any axes between batch and features, which exist if the model does not flatten.
        outputs = torch.cat(blocks, 1).view(clients * len(inputs), *x.shape[1:-1], -1)
        return self.network.logits(outputs).unflatten(0, (clients, len(inputs)))

    def _features(self, inputs: Tensor) -> Tensor:
        """Return the input of the first linear layer."""
        x: Tensor = self.learner.ready(inputs)  # Resize and normalize images.
        return self.flatten(x) if self.flatten else x

    def _activations(self, payload: Payload, clients: slice, x: Tensor) -> list[Tensor]:
        """Return `x` (clients, batch, features), followed by the output of each layer."""
        activations = [x]
        for layer in self.layers:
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

        Both mappings are keyed by payload name, and parameters without a scale are skipped. To get
        the gradients, a caller passes zeros with the scale 1. For an SGD step in place, it passes
        the parameters themselves, with the negative learning rates as scales.
        """
        losses = torch.zeros(len(counts), device=inputs.device)
        # A group lists the batches of adjacent clients that share one pass. `_batch` pads them to
        # one size, which gives `x` (clients · batch, …) and `y` (clients, batch, …).
        for group in self._groups(counts, chunk):
            clients = slice(group[0].client, group[-1].client + 1)
            x, y = _batch(inputs, labels, group)
            x = self._features(x)
            weights = [payload[layer.weight][clients].contiguous() for layer in self.layers]
            x = x.reshape(len(group), -1, x.shape[-1])
            activations = self._activations(payload, clients, x)
            with torch.enable_grad():  # Autograd differentiates only the loss.
                logits = activations[-1].detach().requires_grad_()
                means = self._losses(logits, y, group, counts[clients])
                (grad,) = torch.autograd.grad(means.sum(), logits)
            losses[clients] += means
            # Layer `index` has the input `activations[index]` and the output `[index + 1]`.
            for index, layer in reversed(list(enumerate(self.layers))):
                if layer.relu:  # This is the kernel that autograd uses for a ReLU.
                    grad = torch.ops.aten.threshold_backward(grad, activations[index + 1], 0)
                # The input's gradient must use the weights before an SGD step changes them. The
                # first layer's input needs no gradient.
                input_grad = torch.bmm(grad, weights[index]) if index > 0 else grad
                if layer.bias and layer.bias in scales:
                    totals[layer.bias][clients].add_(grad.sum(1), alpha=scales[layer.bias])
                if layer.weight in scales:
                    total = totals[layer.weight][clients]
                    total.baddbmm_(grad.mT, activations[index], alpha=scales[layer.weight])
                grad = input_grad
        return losses
