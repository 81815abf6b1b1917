"""Train clients on a CPU without vmap, whose cost per step exceeds its gain for most models.

If a model trains only linear layers, one forward pass takes the batches of many clients, and each
layer applies every client's weights to that client's samples. Other large models, and all but the
smallest convolutional networks, run one client at a time. The choice depends only on the model,
which `_inspection` must have accepted.

`learner` is the `Stacked` object that trains many clients' copies of a model, and its `network`
holds the shared module. A `payload` maps names to tensors with one row per client;
`payload.trained` selects the trainable parameters, and `payload.at` some of the clients. In a step,
`inputs` and `labels` concatenate the clients' mini-batches, `counts` has their sizes, and `chunk`
limits the samples per forward pass. A `BatchSlice` is the part of one client's mini-batch that goes
into one pass.

`Kernels` replaces PyTorch's operators. For a linear layer it records `Factors`, the input and
output from which `add_gradients` computes the weight's gradient directly into its destination.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedscale.models import passes
from fedscale.models.full._inspection import Findings
from fedscale.models.full._kernels import Factors, Kernels
from fedscale.models.full.dropout import ClientDropout, preserve_rng_state
from fedscale.models.full.network import Network
from fedscale.models.learner import Batch
from fedscale.models.passes import BatchSlice
from fedscale.payload import DRAWS, Payload

MIN_WEIGHTS_TOGETHER = 2**12
"""Linear models with fewer weights train as quickly with vmap."""
MIN_WEIGHTS_ALONE = 2**19
"""From this many weights, one client's step is long enough that batching clients gains nothing."""
MIN_ACTIVATIONS_ALONE = 2**14
"""From this many activations per sample, grouped convolutions are slower than separate ones."""
MIN_ACTIVATIONS_ALONE_IN_COLOUR = 2**12
"""The same for colour images: oneDNN has no fast weight gradient for groups of three channels."""
CACHE_BYTES = 2**22
"""Clients whose weights have this size take their steps together, and stay in the CPU's cache."""
WINDOW_BYTES = 2**24
"""The size of the mini-batches that are loaded in advance for that purpose."""
FREE_PADDING = 32
"""Padding a batch to this size costs less than another pass."""


class _Pass(NamedTuple):
    """A finished forward pass of adjacent clients, with each one's share of its mean loss."""

    clients: slice
    params: dict[str, Tensor]
    factors: list[Factors]
    losses: Tensor


class DirectPasses:
    """Computes gradients with `Kernels`.

    Attributes:
        together: whether clients share a forward pass.
        channels_last: whether convolutions use the channels-last memory format.
    """

    def __init__(self, learner: Any, together: bool, channels_last: bool = False) -> None:
        """Train the model of `learner`, which is a `Stacked`."""
        self.learner = learner
        self.together = together
        self.channels_last = channels_last
        self.network: Network = learner.network
        self.default_buffers = {
            path: self.network.module.get_buffer(path) for path in self.network.buffers.values()
        }

    @classmethod
    def choose(cls, learner: Any, findings: Findings) -> DirectPasses | None:
        """Return the variant that is faster than vmap for an inspected model, if there is one."""
        network: Network = learner.network
        if learner.device.type != "cpu" or network._uses_lora_or_bfloat16:
            return None
        # `entries` maps the payload names of the trained parameters to their paths in the module.
        trained = (network.module.get_parameter(path) for path in network.entries.values())
        weights = sum(parameter.numel() for parameter in trained)
        # `uncut_batches` means that samples interact, so a batch cannot be split or padded.
        if findings.only_linear and not learner.uncut_batches and weights >= MIN_WEIGHTS_TOGETHER:
            return cls(learner, together=True)
        if weights >= MIN_WEIGHTS_ALONE or _convolves_faster_alone(network):
            return cls(learner, together=False, channels_last=True)
        return None

    def sgd_steps(
        self, payload: Payload, batches: Iterator[Batch], rates: Mapping[str, float], chunk: int
    ) -> Tensor:
        """Take plain SGD steps in place, and return the sum of each client's losses.

        `batches` yields (inputs, labels, counts) per step, and `rates` has the learning rate of
        each parameter to update.
        """
        clients = len(next(iter(payload.values())))
        scales = {name: -rate for name, rate in rates.items()}
        # The steps are divided into windows, and the clients into blocks. A block takes all steps
        # of a window before the next block starts, so that its weights stay in the CPU's cache.
        if self.together:
            client_bytes = sum(value[0].nbytes for value in payload.trained.values())
            block_size = max(1, CACHE_BYTES // client_bytes)
        else:  # Several threads need several clients to work on. The results are the same.
            block_size = 1 if passes._threads == 1 else clients
        losses = torch.zeros(clients, device=self.learner.device)
        for window in _windows(batches):
            # Clients that finish are dropped from the end, so the first step has the most.
            _, _, first_counts = window[0]
            for first in range(0, len(first_counts), block_size):
                block = slice(first, first + block_size)
                state = payload.at(block)
                for inputs, labels, counts in window:
                    block_counts = counts[block]
                    if not block_counts:  # These clients have finished.
                        break
                    start = sum(counts[:first])
                    samples = slice(start, start + sum(block_counts))
                    # Adding −lr times the gradients to the parameters themselves is an SGD step.
                    loss = self.add_gradients(
                        totals=state,
                        scales=scales,
                        payload=state,
                        inputs=inputs[samples],
                        labels=labels[samples],
                        counts=block_counts,
                        chunk=chunk,
                    )
                    losses[first : first + len(block_counts)] += loss
        return losses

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

        Args:
            totals: the destinations, by parameter name and with one row per client. They may be
                the parameters themselves if no batch needs more than one pass.
            scales: the factor of each parameter's gradient; other parameters are skipped.
            payload: the clients' parameters and buffers.
            inputs, labels: the clients' mini-batches, concatenated.
            counts: the size of each mini-batch.
            chunk: the largest number of samples in one pass, unless batches cannot be split.
        """
        device = self.learner.device
        losses = torch.zeros(len(counts), device=device)
        groups = self._groups(counts, chunk)
        forward = (self._forward(payload, inputs, labels, counts, group) for group in groups)
        with preserve_rng_state(device, needed=self.learner.random):
            # The forward passes run here, and their backward passes may run in other threads.
            for done, grads in passes.parallel_map(_backward, forward, device, ahead=2):
                # With `.data`, autograd does not take this for a change to other clients' rows.
                rows = {name: totals[name].data[done.clients] for name in scales}
                # `grads` starts with one gradient per parameter. It is None for a weight that only
                # `Kernels` has used, because autograd does not see those uses.
                for name, grad in zip(done.params, grads, strict=False):
                    if grad is not None and name in rows:
                        rows[name].add_(grad, alpha=scales[name])
                # The remaining gradients are those of the layers' outputs, one per `Factors`. With
                # `x` (clients, samples, in) and `grad` (clients, samples, out), the weight's
                # gradient is gradᵀ · x, which is added in place to `matrix` (clients, out, in).
                for (name, x, _), grad in zip(done.factors, grads[len(done.params) :], strict=True):
                    if grad is not None and name in rows:
                        matrix = rows[name].view(len(x), -1, x.shape[-1])
                        matrix.baddbmm_(grad.mT, x, alpha=scales[name])
                losses[done.clients] += done.losses.detach()
        if DRAWS in payload:  # Advance each client's dropout seed.
            payload[DRAWS] += 1
        return losses

    def _groups(self, counts: Sequence[int], chunk: int) -> Iterator[list[BatchSlice]]:
        """Split the batches into passes over adjacent clients, whose weights need no copying.

        With `together` and `chunk=64`, batches of 32, 32 and 80 samples give three passes: one for
        the first two clients, and two of 64 and 16 samples for the third.
        """
        group: list[BatchSlice] = []
        width = 0  # The size to which the group's batches are padded.
        start = 0  # The position of the client's first sample in the concatenated batches.
        for client, count in enumerate(counts):
            part_size = count if self.learner.uncut_batches else chunk
            # `before` is the number of the client's samples in its earlier passes.
            for before in range(0, count, part_size):
                size = min(part_size, count - before)
                new_width = max(size, width)
                may_share = self.together and before == 0
                fits = (len(group) + 1) * new_width <= chunk
                # Beyond `FREE_PADDING`, less than half of a padded batch may be padding.
                pads_little = new_width <= FREE_PADDING or 2 * min(size, width) > new_width
                if group and not (may_share and fits and pads_little):
                    yield group
                    group = []
                    new_width = size
                group.append(BatchSlice(client, start + before, start + before + size, before))
                width = new_width
            start += count
        if group:
            yield group

    def _forward(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        group: list[BatchSlice],
    ) -> _Pass:
        """Run the forward pass of one group, and update the buffers in `payload`."""
        learner = self.learner
        network = self.network
        first = group[0].client
        clients = slice(first, first + len(group))
        # A client that runs alone has no client axis.
        client_index = clients if self.together else first
        params = {
            name: value.detach()[client_index].contiguous().requires_grad_()
            for name, value in payload.trained.items()
        }
        # Clients with buffers never share a pass, so the first client's are the only ones.
        # `network.buffers` maps their payload names to their paths in the module.
        stored = {
            path: payload[name].data[first]
            for name, path in network.buffers.items()
            if name in payload
        }
        # Where the dtype matches, `to` makes no copy, and the pass updates the payload in place.
        buffers = {
            path: stored[path].to(default.dtype) if path in stored else default.clone()
            for path, default in self.default_buffers.items()
        }
        x, y = _batch(inputs, labels, group)
        x = learner.ready(x)  # Resize and normalize images.
        keys = learner._dropout_keys(payload, group)
        network.set_mode(training=True, batch=y.shape[1])
        with torch.enable_grad():
            logits, factors = self._logits(params, buffers, x, keys)
            logits = logits.unflatten(0, y.shape[:2])
            losses = self._losses(logits, y, group, counts[clients])
        for path, value in stored.items():
            if buffers[path] is not value:  # It has another dtype, such as BatchNorm's counter.
                value.copy_(buffers[path])
        return _Pass(clients, params, factors, losses)

    def _losses(
        self, logits: Tensor, labels: Tensor, group: list[BatchSlice], counts: Sequence[int]
    ) -> Tensor:
        """Return each client's share of its mean loss over a batch of `counts` samples."""
        sums = self.network.losses(logits, labels, [batch.size for batch in group])
        return sums / passes.to_device(counts, self.learner.device)

    def _logits(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], x: Tensor, keys: list[int]
    ) -> tuple[Tensor, list[Factors]]:
        """Run the module with `Kernels`; return its outputs and the recorded factors."""
        kernels = Kernels(params, self.channels_last)
        # `keys` has each client's dropout seed, and is empty if the model draws no masks. `place`
        # is a client's index under vmap; None means that `x` concatenates equally large batches.
        with ClientDropout(keys, place=None) if keys else nullcontext():
            outputs = self.network.call(params, buffers, x, kernels)
        return outputs.logits, kernels.factors


def _convolves_faster_alone(network: Network) -> bool:
    """Return whether a model has convolutions that are slower with clients as groups."""
    channels = {layer.in_channels for layer in network.convolutions}
    if not channels:
        return False
    activations = network.values  # per sample
    if 3 in channels:
        return activations >= MIN_ACTIVATIONS_ALONE_IN_COLOUR
    return activations >= MIN_ACTIVATIONS_ALONE


def _windows(batches: Iterator[Batch]) -> Iterator[list[Batch]]:
    """Group consecutive mini-batches into lists of about `WINDOW_BYTES`."""
    window: list[Batch] = []
    window_bytes = 0
    for batch in batches:
        inputs, _, _ = batch
        window.append(batch)
        window_bytes += inputs.nbytes
        if window_bytes >= WINDOW_BYTES:
            yield window
            window = []
            window_bytes = 0
    if window:
        yield window


def _batch(inputs: Tensor, labels: Tensor, group: list[BatchSlice]) -> tuple[Tensor, Tensor]:
    """Return a pass's inputs (clients · batch, …) and labels (clients, batch, …)."""
    if any(batch.size != group[0].size for batch in group):
        x, y = passes.gather_padded(inputs, labels, group)
        return x.flatten(0, 1), y
    rows = slice(group[0].start, group[-1].stop)
    return inputs[rows], labels[rows].unflatten(0, (len(group), -1))


def _backward(done: _Pass) -> tuple[_Pass, Sequence[Tensor | None]]:
    """Return a pass with the gradients of its parameters, followed by those of its factors."""
    wanted: Any = [*done.params.values(), *(factors.outputs for factors in done.factors)]
    with torch.enable_grad():  # Passing `grad_outputs` instead would import SymPy.
        total = done.losses.sum()
    return done, torch.autograd.grad(total, wanted, allow_unused=True)
