"""Run and train several clients' copies of a module in one forward pass, with `torch.func.vmap`.

`vmap_gradients` takes one training step for a `learner`, the `Stacked` object that trains the
clients. It divides their mini-batches among passes, runs `_forward` for each, and adds up the
gradients. `run_clients` is the forward pass itself, which evaluation uses too.

The clients' tensors come as a `payload`: a dict of parameters and buffers with one row per client.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.func import vmap
from torch.overrides import TorchFunctionMode

from fedscale.core.payload import DRAWS, Outputs, Payload
from fedscale.models import passes
from fedscale.models.client_axis import count_clients, stack_outputs, zero_gradients
from fedscale.models.full.dropout import ClientDropout, preserve_rng_state
from fedscale.models.full.network import Network
from fedscale.models.group_loss import GroupLoss
from fedscale.models.passes import BatchSlice, gather_padded, to_device


def vmap_gradients(
    learner: Any,
    payload: Payload,
    inputs: Tensor,
    labels: Tensor,
    counts: Sequence[int],
    chunk: int,
    *,
    group_loss: GroupLoss | None = None,
) -> tuple[Payload, Tensor]:
    """Return each client's gradients and mean loss, and update the buffers and seeds in `payload`.

    `inputs` and `labels` concatenate the clients' mini-batches, whose sizes are `counts`.
    `group_loss` replaces the task's loss, and needs a `chunk` that holds a whole mini-batch.
    """
    # A group lists the batches of one pass, which has at most `chunk` samples. A larger batch
    # is split over several passes or, with `uncut_batches`, runs whole in a pass of its own.
    groups = list(passes.plan_training_passes(counts, chunk, learner.uncut_batches))
    # If one pass holds all clients in order, nothing needs to be gathered or scattered.
    has_all_clients = False
    if len(groups) == 1:
        clients = [batch_slice.client for batch_slice in groups[0]]
        has_all_clients = clients == list(range(len(counts)))
    # The generator is lazy, so the forward passes run inside the `with` block below.
    forward_passes = (
        _forward(
            learner, payload, inputs, labels, counts, group, has_all_clients, group_loss=group_loss
        )
        for group in groups
    )
    with preserve_rng_state(learner.device, needed=learner.random):  # for dropout
        # Each result is (the indices of a pass's clients, their gradients, their losses).
        results = passes.run_backward_passes(forward_passes, learner.device)
        if has_all_clients:
            ((_, grads, losses),) = results
            grads = _writable(grads)
        else:
            grads = zero_gradients(payload)
            losses = torch.zeros(len(counts), device=learner.device)
            for index, pass_grads, loss in results:
                for name, grad in pass_grads.items():
                    grads[name].index_add_(0, index, grad)
                losses.index_add_(0, index, loss)
    # The entry `DRAWS` has each client's dropout seed, which must differ in the next step.
    if DRAWS in payload:
        payload[DRAWS] += 1
    return grads, losses


def _forward(
    learner: Any,
    payload: Payload,
    inputs: Tensor,
    labels: Tensor,
    counts: Sequence[int],
    group: list[BatchSlice],
    has_all_clients: bool,
    *,
    group_loss: GroupLoss | None,
) -> tuple[Tensor, Payload, Tensor]:
    """Run one training forward pass for a group of clients.

    Return the clients' indices, the parameters to differentiate and the clients' losses.
    `has_all_clients` says that the group consists of all of the payload's clients, in order.
    """
    network: Network = learner.network
    clients = [batch_slice.client for batch_slice in group]
    index = to_device(clients, learner.device)
    params = payload.trained  # the trainable parameters, without buffers and other state
    if not has_all_clients:
        params = params.at(index)
    params = Payload(
        {name: value.detach().contiguous().requires_grad_() for name, value in params.items()}
    )
    buffers = learner.buffers(payload, index)  # copies, by their paths in the module
    x, y = gather_padded(inputs, labels, group)  # Both are (clients, batch, …).
    network.set_mode(training=True, batch=group[0].size)
    dropout_seeds = learner._dropout_seeds(payload, group)
    kernels = learner._kernels(len(group))  # faster CPU operators, or None
    x = learner.ready(x)  # Resize and normalize images.
    logits = run_clients(
        network, params, buffers, x, dropout_seeds, one_by_one=learner.one_by_one, kernels=kernels
    ).logits
    # The forward pass has updated the copies in `buffers`, which are now written back.
    for name, path in network._buffer_paths.items():
        if name in payload:
            payload[name][index] = buffers[path].to(payload[name].dtype)
    batch_sizes = [counts[client] for client in clients]
    return index, params, learner._pass_losses(logits, y, group, batch_sizes, group_loss)


def run_clients(
    network: Network,
    params: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor],
    x: Tensor,
    dropout_seeds: Sequence[int],
    *,
    one_by_one: bool,
    shared: bool = False,
    kernels: TorchFunctionMode | None = None,
) -> Outputs:
    """Run every client's model on `x` and return the stacked logits and features.

    `x` has one batch per client or, if `shared` is true, a single batch for all clients.
    `dropout_seeds` is empty if no masks are drawn. `kernels` replaces PyTorch's operators during
    the pass. With `one_by_one`, the clients run one after the other, without vmap.
    """

    def forward(
        params: dict[str, Tensor], buffers: dict[str, Tensor], x: Tensor, position: Tensor
    ) -> Outputs:
        """Run one client's model; `position` is the index of its seed in `dropout_seeds`."""
        with ClientDropout(dropout_seeds, position) if dropout_seeds else nullcontext():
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
