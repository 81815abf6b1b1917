"""Train clients on a CPU without vmap, whose cost per step exceeds its gain for most models.

There are two variants, and `DirectPasses.choose` picks one from the model alone:

- Together: if a model trains only linear layers, one forward pass takes the batches of many
  clients, and each layer applies every client's weights to that client's samples.
- Alone: other models with many weights or activations, which include all but the smallest
  convolutional networks, run one client at a time.

`add_gradients` handles one training step. `_groups` divides the clients' mini-batches among forward
passes, `_forward` and `_backward` run each pass, and the gradients are added to given tensors.
`FusedSGD` builds on that, by adding the gradients to the momentum or to the weights.

Both variants avoid a temporary tensor for the weight gradient of a linear layer y = x · Wᵀ. That
gradient is (gradient of y)ᵀ · x. The model runs inside `Kernels`, a context that detaches W from
autograd and records x and y, which are called the `Factors`. Autograd computes only the gradient of
y, and one `baddbmm_` adds the product directly to its destination.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedscale.core.payload import DRAWS, Payload
from fedscale.models import passes
from fedscale.models.client_axis import count_clients, zero_gradients
from fedscale.models.fast.fused_sgd import FusedSGD
from fedscale.models.fast.kernels import Factors, Kernels
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full.dropout import ClientDropout, preserve_rng_state
from fedscale.models.full.network import Network
from fedscale.models.group_loss import GroupLoss
from fedscale.models.inspection.inspection import Findings
from fedscale.models.learner import Batch
from fedscale.models.passes import BatchSlice

MIN_WEIGHTS_TOGETHER = 2**12
"""The fewest weights for which clients run together. Smaller models train as quickly with vmap."""
MIN_WEIGHTS_ALONE = 2**18
"""The fewest weights for which clients run alone, because batching them would gain nothing."""
MIN_ACTIVATIONS_ALONE = 2**16
"""The fewest activations per sample for which they run alone, for the same reason."""
MIN_ACTIVATIONS_ALONE_IN_GREY = 2**14
"""That limit for a network with two-dimensional convolutions.

vmap turns the clients' convolutions into one grouped convolution, which is slower from this size.
"""
MIN_ACTIVATIONS_ALONE_IN_COLOUR = 2**12
"""The same limit for colour images. It is lower because oneDNN, PyTorch's convolution library on a
CPU, has no fast weight gradient for groups of three channels."""
SINGLE_CLIENT_VALUES = 2**24
"""Maximum activations per training pass if clients run alone: 64 MB."""
ACTIVATIONS_PER_WEIGHT = 4
"""A large model raises that limit, because each pass reorders all weights and their gradients."""
CACHE_BYTES = 2**22
"""The size of the weights and momentum that fused steps expect to stay in the CPU's cache."""
FREE_PADDING = 32
"""Padding a batch to this many samples costs less than another forward pass."""
PASS_OVERHEAD = 2**23
"""The fixed cost of a pass, as the multiplications in a forward pass that costs as much."""
MIN_COST_PER_ACTIVATION = 32
"""The multiplications assumed per activation, for models that apply a weight to many tokens."""
MAX_ROWS_IN_FLOAT32 = 32
"""With so few rows, a weight gradient takes longer to write in bfloat16 than to add in float32."""


class _Pass(NamedTuple):
    """A finished forward pass of one client or of several adjacent ones.

    Attributes:
        clients: the clients' positions among those of the step.
        params: their trainable parameters, as the leaves of autograd's graph.
        factors: one record (the weight's name, input x, output y) for each use of a weight that
            `Kernels` has detached from autograd.
        losses: each client's sum of the losses in this pass, divided by the size of its whole
            mini-batch. If the mini-batch takes several passes, these add up to its mean loss.
    """

    clients: slice
    params: dict[str, Tensor]
    factors: list[Factors]
    losses: Tensor


class DirectPasses(VmapPasses):
    """Computes the gradients of many clients, each with its own weights and mini-batch.

    The clients' tensors come as a `payload`: a dict of parameters and buffers, each with one row
    per client. `payload.trained` selects the parameters, and `payload.at(clients)` selects rows.

    Attributes:
        together: whether clients share a forward pass.
        default_buffers: the module's own buffers, by their paths in it.
        padding_per_pass: the number of padding samples that cost as much as another pass.
    """

    def __init__(self, learner: Any, together: bool) -> None:
        super().__init__(learner, one_by_one=not together)
        self.together = together
        if together:
            self.description = "batched linear layers"
        self.default_buffers = {
            path: self.network.module.get_buffer(path)
            for path in self.network._buffer_paths.values()
        }
        sample_cost = max(
            sum(parameter.numel() for parameter in self.network.module.parameters()),
            MIN_COST_PER_ACTIVATION * self.network._activations_per_sample,
        )
        self.padding_per_pass = PASS_OVERHEAD // sample_cost

    @classmethod
    def choose(cls, learner: Any, findings: Findings) -> DirectPasses | None:
        """Return the variant that is faster than vmap for the learner's model, if there is one.

        `findings` comes from an inspection of the model, which has shown that it is safe to run in
        this way. `findings.only_linear` says that only `nn.Linear` layers use trained parameters.
        """
        network: Network = learner.network
        if learner.device.type != "cpu" or network._lora_prefixes:
            return None
        # `uncut_batches` means that a batch cannot be split or padded, because its samples may
        # interact. It is set for every model whose buffers change in training, as BatchNorm's do.
        can_run_together = findings.only_linear and not learner.uncut_batches
        if can_run_together and _count_tuned_weights(network) >= MIN_WEIGHTS_TOGETHER:
            return cls(learner, together=True)
        return cls(learner, together=False) if runs_faster_alone(network) else None

    def samples_per_pass(self, whole_batch: int = 0) -> int:
        """Return the most samples of a training pass, which is more if clients run alone."""
        # A model with dropout keeps the common size, because its masks depend on where a batch is
        # split.
        if self.together or self.learner.random:
            return super().samples_per_pass(whole_batch)
        limit = max(SINGLE_CLIENT_VALUES, ACTIVATIONS_PER_WEIGHT * self.learner._num_weights)
        return max(1, whole_batch, limit // self.network._activations_per_sample)

    def tile_size(self, payload: Payload, sgd: FusedSGD) -> int:
        """Return how many clients take their steps together, with their weights in the cache."""
        num_clients = count_clients(payload)
        if self.together:
            tensors = *payload.trained.values(), *sgd.momentum_buffers.values()
            client_bytes = sum(value.nbytes for value in tensors) // num_clients
            return max(1, CACHE_BYTES // client_bytes)
        # The module `passes` has a pool of threads for backward passes. Several threads need
        # several clients to work on. The results are the same for any size.
        has_thread_pool = passes.thread_count != 1
        return num_clients if has_thread_pool else 1

    def _gradients(
        self, payload: Payload, batch: Batch, chunk: int, loss: GroupLoss | None
    ) -> tuple[Payload, Tensor]:
        grads = zero_gradients(payload)
        losses = self.add_gradients(
            totals=grads,
            scales=dict.fromkeys(grads, 1.0),
            payload=payload,
            inputs=batch.inputs,
            labels=batch.labels,
            counts=batch.counts,
            chunk=chunk,
            loss=loss,
        )
        return grads, losses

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

        Args:
            totals: the destinations, by parameter name and with one row per client. They are
                either gradient accumulators or, for an SGD step, the parameters themselves.
            scales: the factor of each parameter's gradient; other parameters are skipped.
            payload: the clients' parameters and buffers.
            inputs, labels: the clients' mini-batches, concatenated.
            counts: the size of each mini-batch.
            chunk: the largest number of samples in one pass, unless batches cannot be split.
            loss: replaces the task's loss. `chunk` must then hold a whole mini-batch.
        """
        device = self.learner.device
        losses = torch.zeros(len(counts), device=device)
        groups = self._groups(counts, chunk)
        # This generator runs each forward pass only when `parallel_map` asks for the next item.
        forward_passes = (
            self._forward(payload, inputs, labels, counts, group, loss) for group in groups
        )
        # `learner.random` says whether the model draws random numbers, as dropout does.
        with preserve_rng_state(device, needed=self.learner.random):
            # `parallel_map` yields the results of `_backward` in order. If the worker has a thread
            # pool, up to two later backward passes run during the loop's body.
            for forward_pass, grads in passes.parallel_map(
                _backward, forward_passes, device, ahead=2
            ):
                # In an SGD step, the destinations are rows of the tensors that hold the later
                # passes' weights too. Autograd tracks in-place changes per tensor, not per row, so
                # it would reject those passes. Writing through `.data` bypasses that tracking.
                destinations = {name: totals[name].data[forward_pass.clients] for name in scales}
                # `grads` has one gradient per parameter, followed by one per item of `factors`.
                num_params = len(forward_pass.params)

                # First add the gradients that autograd has computed, such as those of biases. A
                # weight that is used only in detached form has the gradient None here.
                for name, grad in zip(forward_pass.params, grads, strict=False):
                    if grad is not None and name in destinations:
                        destinations[name].add_(grad, alpha=scales[name])

                # Then add the gradients of the detached weights. For a layer y = x · Wᵀ, `x` has
                # the shape (clients, samples, in), and `grad`, the gradient of y, has the shape
                # (clients, samples, out). The gradient of W is gradᵀ · x (clients, out, in).
                for (name, x, _), grad in zip(
                    forward_pass.factors, grads[num_params:], strict=True
                ):
                    if grad is not None and name in destinations:
                        matrix = destinations[name].view(len(x), -1, x.shape[-1])
                        _add_weight_gradient(matrix, grad, x, scales[name])
                losses[forward_pass.clients] += forward_pass.losses.detach()
        # The entry `DRAWS` has each client's dropout seed. Adding 1 gives the next step new masks.
        if DRAWS in payload:
            payload[DRAWS] += 1
        return losses

    def _groups(self, counts: Sequence[int], chunk: int) -> Iterator[list[BatchSlice]]:
        """Divide the clients' mini-batches among forward passes, and yield the group of each pass.

        A mini-batch is cut into slices of at most `chunk` samples. With `together`, the slices of
        adjacent clients may form one group, in which they are padded to the same size. The clients
        must be adjacent so that their weights are a view of the payload, which needs no copy.

        For example, with `together` and `chunk=64`, batches of 32, 32 and 80 samples give three
        passes: one for the first two clients, and two of 64 and 16 samples for the third.
        """
        group: list[BatchSlice] = []
        group_width = 0  # the size of the group's largest slice, to which the others are padded
        batch_start = 0  # the position of the client's first sample in the concatenated batches
        for client, count in enumerate(counts):
            max_size = count if self.learner.uncut_batches else chunk
            for offset in range(0, count, max_size):
                start = batch_start + offset
                size = min(max_size, count - offset)
                joined_width = max(size, group_width)  # the width if this slice joins the group

                # The slice joins the group under three conditions. First, it must be its client's
                # first slice, because a group has only one slice per client.
                may_share = self.together and offset == 0
                # Second, the padded group must still fit into one pass.
                padded_samples = (len(group) + 1) * joined_width
                fits = padded_samples <= chunk
                # Third, padding must be cheap: the slices are small, their widths differ by less
                # than a factor of 2, or the group's padding costs less than another pass.
                are_small = joined_width <= FREE_PADDING
                are_similar = 2 * min(size, group_width) > joined_width
                joined_samples = start + size - group[0].start if group else size
                padding = padded_samples - joined_samples
                pads_little = are_small or are_similar or padding <= self.padding_per_pass
                joins_group = may_share and fits and pads_little

                if group and not joins_group:  # The group is complete; this slice starts the next.
                    yield group
                    group = []
                    group_width = size
                else:
                    group_width = joined_width
                group.append(BatchSlice(client, start, start + size, offset))
            batch_start += count
        if group:
            yield group

    def _forward(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        group: list[BatchSlice],
        loss: GroupLoss | None,
    ) -> _Pass:
        """Run the forward pass of one group, and update the buffers in `payload`."""
        learner = self.learner
        network = self.network
        first_client = group[0].client
        clients = slice(first_client, first_client + len(group))
        # If clients run together, a linear layer gets all their weights, (clients, out, in), which
        # `Kernels` applies client by client. A client that runs alone gets its ordinary (out, in).
        client_index = clients if self.together else first_client
        params = {
            name: value.detach()[client_index].contiguous().requires_grad_()
            for name, value in payload.trained.items()
        }

        # The first client's buffers suffice, because clients run together only if training leaves
        # their buffers unchanged. These are views of the payload, by their paths in the module.
        stored_buffers = {
            path: payload[name].data[first_client]
            for name, path in network._buffer_paths.items()
            if name in payload
        }
        # The module needs each buffer in the dtype of its default, which gives three cases:
        # - The stored dtype is the same. `to` returns the view, so the pass updates the payload.
        # - The stored dtype differs. `to` returns a copy, which is written back after the pass.
        # - The payload lacks the buffer. The module gets a temporary copy of its default.
        buffers = {
            path: stored_buffers[path].to(default.dtype)
            if path in stored_buffers
            else default.clone()
            for path, default in self.default_buffers.items()
        }

        x, y = passes.gather_padded(inputs, labels, group)  # (clients, batch, …)
        x = learner.ready(x.flatten(0, 1))  # Resize and normalize images.
        dropout_seeds = learner._dropout_seeds(payload, group)
        # With a batch of one sample, `set_mode` makes BatchNorm use its running statistics.
        network.set_mode(training=True, batch=y.shape[1])
        with torch.enable_grad():
            logits, factors = self._logits(params, buffers, x, dropout_seeds)
            logits = logits.unflatten(0, y.shape[:2])  # (clients, batch, …)
            losses = learner._pass_losses(logits, y, group, counts[clients], loss)

        # Write back the buffers whose dtype was converted, such as BatchNorm's integer counter.
        for path, value in stored_buffers.items():
            if buffers[path] is not value:
                value.copy_(buffers[path])
        return _Pass(clients, params, factors, losses)

    def _logits(
        self,
        params: dict[str, Tensor],
        buffers: dict[str, Tensor],
        x: Tensor,
        dropout_seeds: list[int],
    ) -> tuple[Tensor, list[Factors]]:
        """Run the module with `Kernels`; return its outputs and the recorded factors."""
        kernels = Kernels(params)
        # With `place=None`, `ClientDropout` takes the batch to be the concatenation of the clients'
        # equally large batches. There are no seeds if the model has no dropout.
        with ClientDropout(dropout_seeds, place=None) if dropout_seeds else nullcontext():
            outputs = self.network.call(params, buffers, x, kernels)
        return outputs.logits, kernels.factors


def _add_weight_gradient(total: Tensor, grad: Tensor, x: Tensor, scale: float) -> None:
    """Add scale · gradᵀ · x to `total`. Under autocast, `grad` has the dtype bfloat16."""
    if grad.dtype != total.dtype and x.shape[1] > MAX_ROWS_IN_FLOAT32:
        total.add_(torch.bmm(grad.mT, x.to(grad.dtype)), alpha=scale)
    else:
        total.baddbmm_(grad.mT.to(total.dtype), x.to(total.dtype), alpha=scale)


def runs_faster_alone(network: Network) -> bool:
    """Return whether a CPU runs a model faster client by client than with vmap."""
    if _count_tuned_weights(network) >= MIN_WEIGHTS_ALONE:
        return True
    channels = {layer.in_channels for layer in network.convolutions}
    limit = MIN_ACTIVATIONS_ALONE
    if channels:
        limit = MIN_ACTIVATIONS_ALONE_IN_COLOUR if 3 in channels else MIN_ACTIVATIONS_ALONE_IN_GREY
    return network._activations_per_sample >= limit


def _count_tuned_weights(network: Network) -> int:
    return sum(weight.numel() for weight in network._tuned_weights.values())


def _backward(forward_pass: _Pass) -> tuple[_Pass, Sequence[Tensor | None]]:
    """Run a backward pass; return the forward pass and its gradients.

    The gradients of its parameters come first, and then those of the outputs in its `factors`.
    """
    differentiated: Any = [
        *forward_pass.params.values(),
        *(factors.outputs for factors in forward_pass.factors),
    ]
    # Each client's loss depends only on its own weights, so the sum gives all clients' gradients.
    # Passing ones as `grad_outputs` would do the same, but PyTorch then imports SymPy.
    with torch.enable_grad():
        total = forward_pass.losses.sum()
    return forward_pass, torch.autograd.grad(total, differentiated, allow_unused=True)
