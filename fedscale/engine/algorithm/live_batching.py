"""Train live nodes on the batched loop, one mini-batch per exchange.

A `NodeGroup` lasts for one round. It keeps its nodes' momentum as stacked tensors, and converts it
from and to the form of `client.train` at the round's start and end. Checkpoints are therefore the
same on both loops, and a group can leave the batched loop in any exchange.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import torch
from torch import Tensor

from fedscale.algorithms.runtime.entries import OPTIMIZERS
from fedscale.algorithms.runtime.optimizer_groups import optimizer_groups
from fedscale.algorithms.runtime.parties import Client
from fedscale.core.payload import Payload
from fedscale.core.steps.step import Step
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.batched_loss import NeedsPlainLoopError, reads_label_counts
from fedscale.engine.algorithm.node import Node
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.models.passes import to_device


class NodeGroup:
    """Nodes that take their steps together.

    Attributes:
        is_batched: False once the loss has needed the plain loop in this round.
    """

    def __init__(self, runner: AlgorithmRunner, nodes: list[Node], max_value_bytes: int) -> None:
        self.runner = runner
        self.nodes = nodes
        self.is_batched = True
        self._max_value_bytes = max_value_bytes
        places = [node.id - runner.context.clients.start for node in nodes]
        self._rows = to_device(places, runner.models.device)
        self._label_counts: Tensor | None = None
        self._momentum: Payload | None = None  # None while the nodes hold it themselves

    def train(self, step: Step, clients: Sequence[Client], weights: Tensor, outbox: Tensor) -> bool:
        """Take a step from the nodes' rows of `weights`, and write the result to `outbox`.

        Return False, without any effect, if the nodes must train one at a time instead.
        """
        layout = self.nodes[0].weights.layout
        rows = self._rows
        has_all_rows = len(rows) == len(weights)
        start = layout.entries(weights if has_all_rows else weights.index_select(0, rows))
        if self.runner.environment.loss_hook and reads_label_counts(clients[0]):
            self._supply_label_counts(clients)
        has_momentum = getattr(self.runner.run.optimizer, "momentum", 0)
        momentum = (self._momentum or self._load_momentum()) if has_momentum else None
        try:
            trained, momentum = batched_training.train_together(
                self.runner, step, clients, start, momentum
            )
        except NeedsPlainLoopError:
            self.is_batched = False
            self._store_momentum()
            return False
        for name, sent in layout.entries(outbox).items():
            sent.index_copy_(0, rows, trained[name])
        self._momentum = momentum if has_momentum else None
        if step._position.is_last:
            self._store_momentum()
        return True

    def _supply_label_counts(self, clients: Sequence[Client]) -> None:
        """Count the labels once per round, although each exchange has new `Client` objects."""
        if self._label_counts is None:
            self._label_counts = torch.stack([client.label_counts for client in clients])
        for client, counts in zip(clients, self._label_counts, strict=True):
            vars(client)["label_counts"] = counts.clone()

    @cached_property
    def _optimizer_layout(self) -> tuple[str, list[str]]:
        """The key under which `client.train` stores its state, and its parameters' entry names."""
        models = self.runner.models
        module = models.copy({}, fixed=self.runner.environment.fixed)
        _, keys_by_id, state_key = optimizer_groups(
            None,
            module,
            internal=True,
            rates_of=lambda names: dict.fromkeys(names, 1.0),
            reused=None,
        )
        return state_key, [models.factory._name_by_key[key] for key in keys_by_id.values()]

    def _load_momentum(self) -> Payload:
        """Stack the nodes' momentum buffers; those of a node that has never trained are zero."""
        state_key, names = self._optimizer_layout
        states = [node.kept[OPTIMIZERS].value().get(state_key, {}) for node in self.nodes]
        momentum = Payload()
        for index, name in enumerate(names):
            zeros = torch.zeros_like(self.nodes[0].weights.entries[name])
            buffers = [state.get(index, {}).get("momentum_buffer", zeros) for state in states]
            momentum[f"b.{name}"] = torch.stack([buffer.to(zeros) for buffer in buffers])
        return momentum

    def _store_momentum(self) -> None:
        """Hand the momentum back to the nodes."""
        if self._momentum is None:
            return
        state_key, names = self._optimizer_layout
        for row, node in enumerate(self.nodes):
            buffers = (self._momentum[f"b.{name}"][row] for name in names)
            state = {index: {"momentum_buffer": buffer} for index, buffer in enumerate(buffers)}
            packed = self.runner.codec.pack("client_update", {state_key: state}, "optimizer")
            node.kept[OPTIMIZERS].keep(packed, self._max_value_bytes)
        self._momentum = None
