"""A named benchmark's round and evaluation as a plain PyTorch loop, for `named.py`.

The loop takes the model, the samples and the partition from fedscale, and normalizes all images
beforehand. It runs FedAvg or, without a server, D-PSGD on a ring.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.config import RunConfig
from fedscale.engine.problems import partition_data
from fedscale.local.ondemand import preprocess_rows
from fedscale.models.full.augment import crops_and_flips

IGNORED = -100
"""The label that `cross_entropy` ignores."""
EVALUATION_BATCH = {"resnet20": 64, "emnist_cnn": 64, "leaf_lstm": 64}
"""The models that are evaluated faster in batches of another size than 256."""


class Loop:
    """Trains one client at a time with autograd and `torch.optim.SGD`."""

    def __init__(self, config: RunConfig, problem: Any, smoothing: float = 0.0) -> None:
        self.config = config
        self.smoothing = smoothing
        learner = config.backbone.learner(config, problem, "float32", "cpu")

        def tensors(split: Any) -> tuple[Tensor, Tensor]:
            x = learner.ready(preprocess_rows(split, np.arange(len(split)), learner.inputs))
            if config.backbone.predicts_tokens:
                return x, x[:, 1:].masked_fill(x[:, 1:] < 0, IGNORED)
            return x, torch.tensor(split.labels)

        self.x, self.y = tensors(problem.dataset.train)
        test_x, test_y = tensors(problem.dataset.test)
        size = config.data.eval_size or None
        self.test = test_x[:size], test_y[:size]
        partition: Any = partition_data(config, problem.dataset)[0]
        clients = range(config.data.clients)
        self.rows = [torch.tensor(partition[client]) for client in clients]
        self.local_tests = []
        if config.data.client_splits.local_test:
            held_out = [torch.tensor(partition.held_out[client]) for client in clients]
            self.local_tests = [(self.x[rows], self.y[rows]) for rows in held_out]
        self.model: nn.Module = learner._build_module(0)
        copies = 1 if config.regime.server else config.data.clients
        self.nodes = [copy.deepcopy(self.model) for _ in range(copies)]

    def train(self, cohort: Sequence[int]) -> int:
        """Run one round with the clients in `cohort`, and return the number of steps."""
        batches = [self._batches(client) for client in cohort]
        if self.config.regime.server:
            self._fedavg(cohort, batches)
        else:
            self._dpsgd(batches)
        return sum(map(len, batches))

    @torch.inference_mode()
    def evaluate(self) -> None:
        """Compute the loss and accuracy of the global model, or of each node and their mean."""
        size = EVALUATION_BATCH.get(self.config.backbone.key, 256)
        models = [self.model]
        if not self.config.regime.server:
            for mean, *weights in zip(*map(_weights, [self.model, *self.nodes]), strict=True):
                mean.copy_(torch.stack(weights).mean(0))
            models += self.nodes
        for model in models:
            model.eval()
            for x, y in [self.test, *self.local_tests]:
                loss = correct = torch.zeros(())
                for inputs, labels in zip(x.split(size), y.split(size), strict=True):
                    logits = model(inputs).view(labels.numel(), -1)
                    loss = loss + F.cross_entropy(logits, labels.flatten(), reduction="sum")
                    correct = correct + (logits.argmax(1) == labels.flatten()).sum()
            model.train()

    def _batches(self, client: int) -> list[Tensor]:
        local, rows = self.config.local, self.rows[client]
        count = local.epochs * -(-len(rows) // local.batch_size)
        if local.steps:
            count = min(count, local.steps) if self.config.regime.server else local.steps
        batches: list[Tensor] = []
        while len(batches) < count:
            batches += rows[torch.randperm(len(rows))].split(local.batch_size)
        return batches[:count]

    def _optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        settings: Any = self.config.optimizer
        # The loop has no warm-up, and must not diverge: NaN changes the speed of pooling.
        lr = self.config.local.lr / max(1, self.config.local.warmup_rounds)
        return torch.optim.SGD(
            model.parameters(), lr, settings.momentum, weight_decay=settings.weight_decay
        )

    def _step(self, model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor) -> None:
        local = self.config.local
        x = self.x.index_select(0, rows)
        labels = self.y[rows].flatten()
        if local.random_crop or local.random_flip:
            x = crops_and_flips(x, local.random_crop, flip=local.random_flip).contiguous()
        optimizer.zero_grad()
        logits = model(x).view(len(labels), -1)
        F.cross_entropy(logits, labels, label_smoothing=self.smoothing).backward()
        if max_norm := self.config.optimizer.max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()

    def _fedavg(self, cohort: Sequence[int], batches: list[list[Tensor]]) -> None:
        (model,) = self.nodes
        start, trained = _weights(self.model), _weights(model)
        average = [torch.zeros_like(weight) for weight in start]
        samples = sum(len(self.rows[client]) for client in cohort)
        for client, own in zip(cohort, batches, strict=True):
            torch._foreach_copy_(trained, start)
            optimizer = self._optimizer(model)
            for rows in own:
                self._step(model, optimizer, rows)
            torch._foreach_add_(average, trained, alpha=len(self.rows[client]) / samples)
        torch._foreach_copy_(start, average)

    def _dpsgd(self, batches: list[list[Tensor]]) -> None:
        optimizers = [self._optimizer(node) for node in self.nodes]
        layers = [*zip(*map(_weights, self.nodes), strict=True)]
        identity = torch.eye(len(self.nodes))
        mixing = (identity + identity.roll(1, 0) + identity.roll(-1, 0)) / 3
        for step in zip(*batches, strict=True):
            for node, optimizer, rows in zip(self.nodes, optimizers, step, strict=True):
                self._step(node, optimizer, rows)
            for weights in layers:
                mixed = torch.tensordot(mixing, torch.stack(weights), 1)
                torch._foreach_copy_(weights, mixed.unbind())


def _weights(model: nn.Module) -> list[Tensor]:
    return [parameter.data for parameter in model.parameters()]
