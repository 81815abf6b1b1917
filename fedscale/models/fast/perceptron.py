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

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core.payload import Payload
from fedscale.core.torch_internals import log_softmax_backward
from fedscale.models.fast.direct import DirectPasses
from fedscale.models.full.network import Network
from fedscale.models.group_loss import GroupLoss
from fedscale.models.passes import BatchSlice, gather_padded
from fedscale.tasks.base import NO_LABEL
from fedscale.tasks.classification import Classification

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
        self.has_cross_entropy = type(self.network.task) is Classification and not self.network.loss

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

    def shared_logits(self, payload: Payload, inputs: Tensor) -> Tensor:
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
            block_outputs.append(self._activations(payload, shared)[-1])
        extra_axes = x.shape[1:-1]  # These are the same in every block.
        outputs = torch.cat(block_outputs, 1).view(num_clients * len(inputs), *extra_axes, -1)
        # `network.logits` converts the module's outputs to float32 logits, with one row per sample.
        return self.network.logits(outputs).unflatten(0, (num_clients, len(inputs)))

    def _features(self, inputs: Tensor) -> Tensor:
        """Return the input of the first linear layer."""
        x: Tensor = self.learner.ready(inputs)  # Resize and normalize images.
        return self.flatten(x) if self.flatten else x

    def _activations(self, payload: Payload, x: Tensor) -> list[Tensor]:
        """Return `x` (clients, rows, features), followed by the output of each layer."""
        activations = [x]
        for layer in self.layers:
            # `weight` is (clients, out, in), and `bias` is (clients, 1, out) or a scalar zero.
            weight = payload[layer.weight].contiguous()
            bias = payload[layer.bias].unsqueeze(1) if layer.bias else x.new_zeros(())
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
        *,
        loss: GroupLoss | None = None,
    ) -> Tensor:
        """Add each client's gradients, times `scales`, to `totals`, and return the mean losses.

        The arguments are those of `DirectPasses.add_gradients`.
        """
        losses = torch.zeros(len(counts), device=inputs.device)
        num_rows = payload[self.layers[0].weight].shape[0]
        # `_groups` divides the samples into forward passes. A group lists the mini-batches of the
        # adjacent clients in one pass. A mini-batch larger than `chunk` spans several groups.
        for group in self._groups(counts, chunk):
            clients = slice(group[0].client, group[-1].client + 1)
            params = payload
            destinations = totals
            if len(group) < num_rows:
                params = payload.at(clients)
                destinations = {name: totals[name][clients] for name in scales}
            x, y = gather_padded(inputs, labels, group)  # (clients, batch, …)
            x = self._features(x.flatten(0, 1))
            activations = self._activations(params, x.reshape(len(group), -1, x.shape[-1]))
            shares, grad = self._differentiate_loss(
                activations[-1], y, group, counts[clients], loss
            )
            losses[clients].add_(shares)
            self._backpropagate(grad, activations, params, destinations, scales)
        return losses

    def _differentiate_loss(
        self,
        logits: Tensor,
        labels: Tensor,
        group: list[BatchSlice],
        counts: Sequence[int],
        loss: GroupLoss | None,
    ) -> tuple[Tensor, Tensor]:
        """Return the result of `_pass_losses`, and its gradient with respect to `logits`."""
        has_class_indices = labels.ndim == 2
        if self.has_cross_entropy and has_class_indices and not loss:
            return _cross_entropy(logits, labels, counts)
        with torch.enable_grad():
            logits = logits.detach().requires_grad_()
            losses = self.learner._pass_losses(logits, labels, group, counts, loss)
            (grad,) = torch.autograd.grad(losses.sum(), logits)
        return losses, grad

    def _backpropagate(
        self,
        grad: Tensor,
        activations: list[Tensor],
        params: Payload,
        totals: Mapping[str, Tensor],
        scales: Mapping[str, float],
    ) -> None:
        """Add the parameters' gradients, times `scales`, to `totals`, given that of the logits."""
        # Layer `index` maps `activations[index]` to `activations[index + 1]`, and `grad` is the
        # gradient of its output, (clients, rows, out). For z = x Wᵀ + b, the gradient of x is
        # grad · W, that of W is gradᵀ · x, and that of b is the sum of the rows of grad.
        for index, layer in reversed(list(enumerate(self.layers))):
            if layer.relu:  # This is the kernel that autograd uses for a ReLU.
                grad = torch.ops.aten.threshold_backward.default(grad, activations[index + 1], 0)
            # The input's gradient comes first, because an SGD step below changes the weights.
            # The first layer's input needs none, so `grad` is only a placeholder there.
            input_grad = torch.bmm(grad, params[layer.weight].contiguous()) if index > 0 else grad
            if layer.bias and layer.bias in scales:
                totals[layer.bias].add_(grad.sum(1), alpha=scales[layer.bias])
            if layer.weight in scales:
                total = totals[layer.weight]
                total.baddbmm_(grad.mT, activations[index], alpha=scales[layer.weight])
            grad = input_grad


def _cross_entropy(logits: Tensor, labels: Tensor, counts: Sequence[int]) -> tuple[Tensor, Tensor]:
    """Return each client's summed cross-entropy over its count, and the gradient of the logits.

    This calls the kernels that autograd would call. They ignore the label of the padding.
    """
    aten = torch.ops.aten
    divisors = np.array(counts, np.float32)  # NumPy has less overhead for so few values.
    log_probs = logits.flatten(0, 1).log_softmax(1)
    # The other arguments mean no class weights, no reduction, and the label to ignore.
    arguments = log_probs, labels.flatten(), None, 0, NO_LABEL
    sample_losses, total_weight = aten.nll_loss_forward.default(*arguments)
    grad = torch.from_numpy((1 / divisors).repeat(labels.shape[1])).to(logits.dtype)
    grad = aten.nll_loss_backward.default(grad, *arguments, total_weight)
    grad = log_softmax_backward(grad, log_probs)
    return sample_losses.view_as(labels).sum(1) / torch.from_numpy(divisors), grad.view_as(logits)
