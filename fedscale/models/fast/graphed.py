"""The fast path on a GPU, whose training passes are replayed as CUDA graphs.

The graphs hold only the model. Loading, losses, corrections and optimizers run outside them, once
for all clients of a step, so they may be any Python code. Dropout's random numbers are drawn
outside too, which gives the masks of the plain path.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fedscale.core.containers.mappings import select_prefix
from fedscale.core.payload import Payload
from fedscale.models.fast.cuda_graphs import GraphCache, Tensors
from fedscale.models.fast.vmap import VmapPasses, run_clients
from fedscale.models.full.dropout import ClientDropout, DrawnDropout
from fedscale.models.full.network import Network
from fedscale.models.group_loss import GroupLoss
from fedscale.models.inspection.variables import OutsideVariables
from fedscale.models.learner import Batch

MIN_ACTIVATIONS_IN_STREAMS = 2**18
"""From this many activations per batch, each client convolves alone. Small models gain nothing."""
MAX_CLIENTS_IN_STREAMS = 32
"""Such a pass needs a graph for each number of clients, whose capture takes time for each."""

_SAMPLES = "samples"
_BUFFERS = "buffers."
_NOISE = "noise."


class GraphedPasses(VmapPasses):
    """Runs the clients of a pass under vmap or, if their convolutions are large, side by side."""

    def __init__(self, learner: Any, variables: OutsideVariables) -> None:
        super().__init__(learner)
        self._variables = variables
        self.description = "CUDA graphs"
        self._convolves = bool(self.network.convolutions) and not self.network._caches_features
        self._graphs = GraphCache(partial(_logits, self.network), learner.device)
        self._noise_shapes: dict[torch.Size, list[tuple[int, ...]]] = {}

    def _in_streams(self, batch_size: int) -> bool:
        activations = batch_size * self.network._activations_per_sample
        return self._convolves and activations >= MIN_ACTIVATIONS_IN_STREAMS

    def _gradients(
        self, payload: Payload, batch: Batch, chunk: int, loss: GroupLoss | None
    ) -> tuple[Payload, Tensor]:
        if self._variables.have_changed():  # The graphs hold their earlier values.
            self._graphs.clear()
            self._noise_shapes.clear()
        batch_size = max(batch.counts)
        if self._in_streams(batch_size):
            chunk = min(chunk, MAX_CLIENTS_IN_STREAMS * batch_size)
        try:
            return super()._gradients(payload, batch, chunk, loss)
        except torch.OutOfMemoryError:
            self._graphs.clear()  # The caller tries again with smaller passes.
            raise

    def _training_logits(
        self, params: Payload, buffers: Tensors, x: Tensor, seeds: Sequence[int]
    ) -> Tensor:
        named_buffers = {_BUFFERS + path: value for path, value in buffers.items()}
        inputs = {_SAMPLES: x, **named_buffers}
        if seeds:
            dropout = ClientDropout(seeds, place=None)
            for number, shape in enumerate(self._shapes_of_noise(params, buffers, x)):
                inputs[f"{_NOISE}{number}"] = dropout.draw_for_all(shape, x.device)
        return self._graphs(
            dict(params),
            inputs,
            modified=[_BUFFERS + path for path in self.network._buffer_paths.values()],
            in_streams=self._in_streams(x.shape[1]),
        )

    @torch.no_grad()
    def _shapes_of_noise(
        self, params: Payload, buffers: Tensors, x: Tensor
    ) -> list[tuple[int, ...]]:
        """Return the shape of one client's mask in each dropout call, which a trial pass shows."""
        batch = x[0]
        if batch.shape not in self._noise_shapes:
            own_params = {name: value[0] for name, value in params.items()}
            scratch_buffers = {path: value[0].clone() for path, value in buffers.items()}
            dropout = ClientDropout([0], place=None)
            with dropout:
                self.network.call(own_params, scratch_buffers, batch)
            self._noise_shapes[batch.shape] = dropout.shapes
        return self._noise_shapes[batch.shape]


def _logits(network: Network, params: Tensors, inputs: Tensors) -> Tensor:
    """Run the model for the clients of one lane."""
    noise = [*select_prefix(inputs, _NOISE).values()]
    dropout = partial(DrawnDropout, noise) if noise else None
    buffers = select_prefix(inputs, _BUFFERS)
    return run_clients(network, params, buffers, inputs[_SAMPLES], dropout, one_by_one=False).logits
