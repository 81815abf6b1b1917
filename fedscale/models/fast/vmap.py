"""Run and train several clients' copies of a module in one forward pass, with `torch.func.vmap`.

`VmapPasses` is the general fast path, and the base class of the others. For a training step, it
divides the clients' mini-batches among passes, runs `_forward` for each, and adds up the gradients.
`run_clients` is the forward pass itself, which evaluation uses too.

The clients' tensors come as a `payload`: a dict of parameters and buffers with one row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.func import vmap
from torch.overrides import TorchFunctionMode

from fedscale.core.payload import DRAWS, Outputs, Payload
from fedscale.core.torch_internals import can_unwrap_vmap
from fedscale.models import passes
from fedscale.models.client_axis import count_clients, stack_outputs, zero_gradients
from fedscale.models.fast.grouped import GroupedKernels
from fedscale.models.fast.kernels import Kernels
from fedscale.models.full.dropout import ClientDropout, preserve_rng_state
from fedscale.models.full.network import Network
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Batch
from fedscale.models.passes import BatchSlice, gather_padded, to_device

Dropout = Callable[[Tensor], ClientDropout]
"""Returns the dropout of the client at a position, over which vmap may map."""


class VmapPasses:
    """Computes the gradients and outputs of a model that has passed the inspection.

    Attributes:
        learner: the `Stacked` object that has chosen these passes.
        network: holds the one `module` that all clients run, and calls it with given weights.
        one_by_one: whether each client has its own forward passes, without vmap.
        description: names the passes in `--dry-run`.
    """

    plain_reason = ""

    def __init__(self, learner: Any, *, one_by_one: bool = False, grouped: bool = False) -> None:
        """With `grouped`, a CPU's convolutions for several clients use `GroupedKernels`."""
        self.learner = learner
        self.network: Network = learner.network
        self.one_by_one = one_by_one
        self._grouped = grouped
        self.description = "grouped convolutions" if grouped else "vmap"
        if one_by_one:
            self.description = "faster CPU kernels"

    def samples_per_pass(self, whole_batch: int = 0) -> int:
        """Return the most samples of a training pass, but at least `whole_batch`."""
        limit: int = self.learner._samples_per_pass()
        return max(limit, whole_batch)

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        chunk: int | None = None,
        loss: GroupLoss | None = None,
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and mean loss, and update its buffers and dropout seed.

        `inputs` and `labels` concatenate the clients' mini-batches, whose sizes are `counts`.
        `loss` replaces the task's loss. It may couple samples, so it gets whole mini-batches.
        """
        chunk = chunk or self.samples_per_pass(whole_batch=max(counts) if loss else 0)
        return self._gradients(payload, Batch(inputs, labels, list(counts)), chunk, loss)

    def _gradients(
        self, payload: Payload, batch: Batch, chunk: int, loss: GroupLoss | None
    ) -> tuple[Payload, Tensor]:
        learner = self.learner
        num_clients = len(batch.counts)
        # A group lists the batches of one pass, which has at most `chunk` samples. A larger batch
        # is split over several passes or, with `uncut_batches`, runs whole in a pass of its own.
        groups = list(passes.plan_training_passes(batch.counts, chunk, learner.uncut_batches))
        # If one pass holds all clients in order, nothing needs to be gathered or scattered.
        has_all_clients = False
        if len(groups) == 1:
            clients = [batch_slice.client for batch_slice in groups[0]]
            has_all_clients = clients == list(range(num_clients))
        # The generator is lazy, so the forward passes run inside the `with` block below.
        forward_passes = (
            self._vmap_forward(payload, batch, group, has_all_clients, loss) for group in groups
        )
        with preserve_rng_state(learner.device, needed=learner.random):  # for dropout
            # Each result is (the indices of a pass's clients, their gradients, their losses).
            results = passes.run_backward_passes(forward_passes, learner.device)
            if has_all_clients:
                ((_, grads, losses),) = results
                grads = _writable(grads)
            else:
                grads = zero_gradients(payload)
                losses = torch.zeros(num_clients, device=learner.device)
                for index, pass_grads, pass_losses in results:
                    for name, grad in pass_grads.items():
                        grads[name].index_add_(0, index, grad)
                    losses.index_add_(0, index, pass_losses)
        # The entry `DRAWS` has each client's dropout seed, which must differ in the next step.
        if DRAWS in payload:
            payload[DRAWS] += 1
        return grads, losses

    def _vmap_forward(
        self,
        payload: Payload,
        batch: Batch,
        group: list[BatchSlice],
        has_all_clients: bool,
        loss: GroupLoss | None,
    ) -> tuple[Tensor, Payload, Tensor]:
        """Run one training forward pass for a group of clients.

        Return the clients' indices, the parameters to differentiate and the clients' losses.
        `has_all_clients` says that the group consists of all of the payload's clients, in order.
        """
        learner = self.learner
        clients = [batch_slice.client for batch_slice in group]
        index = to_device(clients, learner.device)
        params = payload.trained  # the trainable parameters, without buffers and other state
        if not has_all_clients:
            params = params.at(index)
        params = Payload(
            {name: value.detach().contiguous().requires_grad_() for name, value in params.items()}
        )
        buffers = learner.buffers(payload, index)  # copies, by their paths in the module
        x, y = gather_padded(batch.inputs, batch.labels, group)  # Both are (clients, batch, …).
        self.network.set_mode(training=True, batch=group[0].size)
        seeds = learner._dropout_seeds(payload, group)
        logits = self._training_logits(params, buffers, learner.ready(x), seeds)
        # The forward pass has updated the copies in `buffers`, which are now written back.
        for name, path in self.network._buffer_paths.items():
            if name in payload:
                payload[name][index] = buffers[path].to(payload[name].dtype)
        batch_sizes = [batch.counts[client] for client in clients]
        return index, params, learner._pass_losses(logits, y, group, batch_sizes, loss)

    def _training_logits(
        self, params: Payload, buffers: dict[str, Tensor], x: Tensor, seeds: Sequence[int]
    ) -> Tensor:
        """Run each client on its batch of `x`, with its seed for dropout; update `buffers`."""
        outputs = run_clients(
            self.network,
            params,
            buffers,
            x,
            _seeded_dropout(seeds),
            one_by_one=self.one_by_one,
            kernels=self._kernels(len(x)),
        )
        return outputs.logits

    def _kernels(self, num_clients: int) -> TorchFunctionMode | None:
        """Return the faster CPU operators for a call of `run_clients`, if the model has any."""
        if self._grouped and num_clients > 1:
            return GroupedKernels() if can_unwrap_vmap() else None
        # `run_clients` uses no vmap for a single client, or if the clients run one after the other.
        # `Kernels` has the faster operators for such a pass. It can also compute the gradients of
        # given `weights`, but gets none here, so that any gradients are left to autograd.
        if self._grouped or self.one_by_one:
            return Kernels(weights={})
        return None

    def shared_logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model in eval mode on one batch; return (clients, batch, classes)."""
        learner = self.learner
        num_clients = count_clients(payload)
        self.network.set_mode(training=False, batch=len(inputs))
        outputs = run_clients(
            self.network,
            payload.trained,
            learner.buffers(payload, torch.arange(num_clients, device=learner.device)),
            learner.ready(inputs),
            dropout=None,
            one_by_one=self.one_by_one,
            shared=True,
            kernels=self._kernels(num_clients),
        )
        return outputs.logits

    def stacked_outputs(self, payload: Payload, inputs: Tensor, training: bool) -> Outputs:
        """Run each client on its batch of `inputs`; the result is differentiable in `payload`."""
        learner = self.learner
        self.network.set_mode(training, inputs.shape[1])
        buffers = learner.buffers(payload, torch.arange(len(inputs), device=learner.device))
        dropout_seeds = payload[DRAWS].tolist() if training and learner.random else []
        with preserve_rng_state(learner.device, needed=learner.random):
            outputs = run_clients(
                self.network,
                payload.trained,
                buffers,
                learner.ready(inputs),
                _seeded_dropout(dropout_seeds),
                one_by_one=self.one_by_one,
            )
        # In training, the forward pass has updated the copies in `buffers`.
        for name, path in self.network._buffer_paths.items():
            if training and name in payload:
                payload[name].copy_(buffers[path])
        return Outputs(outputs.logits, outputs.features.flatten(2).float())


def _seeded_dropout(seeds: Sequence[int]) -> Dropout | None:
    return partial(ClientDropout, seeds) if seeds else None


def run_clients(
    network: Network,
    params: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor],
    x: Tensor,
    dropout: Dropout | None,
    *,
    one_by_one: bool,
    shared: bool = False,
    kernels: TorchFunctionMode | None = None,
) -> Outputs:
    """Run every client's model on `x` and return the stacked logits and features.

    `x` has one batch per client or, if `shared` is true, a single batch for all clients.
    `dropout` is None if no masks are drawn. `kernels` replaces PyTorch's operators during
    the pass. With `one_by_one`, the clients run one after the other, without vmap.
    """

    def forward(
        params: dict[str, Tensor], buffers: dict[str, Tensor], x: Tensor, position: Tensor
    ) -> Outputs:
        """Run one client's model; `position` is its row in `params`."""
        with dropout(position) if dropout else nullcontext():
            return network.call(params, buffers, x, kernels)

    num_clients = count_clients(params)
    positions = torch.arange(num_clients, device=x.device)
    if not one_by_one and num_clients > 1:
        x_axis = None if shared else 0
        # `ClientDropout` draws all clients' masks at once, so vmap must not vary the draws.
        batched = vmap(forward, in_dims=(0, 0, x_axis, 0), randomness="same")
        return batched(dict(params), dict(buffers), x, positions)

    # The clients run one after the other. Their rows come from `unbind`, because the backward
    # pass of `value[client]` would allocate all clients' gradients for each one.
    unbound = {
        name: value.unbind() if num_clients > 1 else [value.squeeze(0)]
        for name, value in params.items()
    }
    outputs = []
    for client in range(num_clients):
        client_params = {name: rows[client] for name, rows in unbound.items()}
        client_buffers = {path: rows[client] for path, rows in buffers.items()}
        batch = x if shared else x[client]
        outputs.append(forward(client_params, client_buffers, batch, positions[client]))
    return stack_outputs(outputs)


def _writable(grads: Payload) -> Payload:
    """Return contiguous gradients that share no memory, so that hooks can modify them in place."""
    result = Payload()
    addresses = set()
    for name, grad in grads.items():
        dense = _contiguous(grad.detach())
        address = dense.untyped_storage().data_ptr()
        result[name] = dense.clone() if address in addresses else dense
        addresses.add(address)
    return result


def _contiguous(grad: Tensor) -> Tensor:
    """Return a gradient tensor in contiguous memory layout.

    This is faster than `grad.contiguous()` for the transposed gradients that linear layers produce
    under vmap.
    """
    if grad.is_contiguous() or grad.is_cuda or grad.ndim != 3 or not grad.mT.is_contiguous():
        return grad.contiguous()
    # `grad` is (clients, rows, columns), but each client's matrix is stored column by column. The
    # matrix [[a, b, c], [d, e, f]] is stored as a d b e c f, and must become a b c d e f.
    # A channel shuffle with one group per column does exactly this: it splits the channels into the
    # groups (a d), (b e) and (c f), and then takes one value from each group in turn. Its CPU
    # kernel is vectorized, and thus faster than a general copy. It expects images, so each client's
    # values are viewed as the channels of an image with a single pixel.
    clients, _rows, columns = grad.shape
    channels_last = grad.mT.view(clients, 1, 1, -1)  # (clients, 1, 1, columns · rows)
    images = channels_last.permute(0, 3, 1, 2)  # (clients, columns · rows, 1, 1)
    return F.channel_shuffle(images, columns).reshape(grad.shape)
