"""Put the samples that early stopping holds out in the place of a run's test samples."""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import cached_property
from typing import cast

import numpy as np
import torch

from fedscale.data.partition.client_splits import ClientPartition
from fedscale.engine.algorithm.module_model import ModuleModel
from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.evaluation_reports import GroupReport
from fedscale.engine.evaluation.held_out import HeldOutEvaluator
from fedscale.models.modules import ModuleFactory


class ClientValidator:
    """Scores a module on one client's validation samples, for a client that trains alone."""

    def __init__(self, context: RunContext, factory: ModuleFactory) -> None:
        self.context = context
        self.factory = factory

    @cached_property
    def _evaluator(self) -> HeldOutEvaluator:
        context = without_test_samples(self.context)
        dataset = context.problem.dataset
        labels = context.run.task.targets(dataset.test, dataset)
        return HeldOutEvaluator(context, torch.as_tensor(labels))

    def __call__(self, client: int, module: torch.nn.Module) -> tuple[float, float]:
        """Return the monitored metric and the loss; NaN if the samples leave one undefined."""
        run = self.context.run
        model = ModuleModel(self.factory, module, batch_size=run.local.batch_size)
        report = self._evaluator.report(np.array([client]), lambda _: model)
        return float(monitored_values(self.context, report)[0]), float(report["loss"][0])


def monitored_values(context: RunContext, report: GroupReport) -> np.ndarray:
    """Return each client's value of the metric that early stopping monitors."""
    assert context.run.early_stopping is not None
    name = context.run.early_stopping._metric(context.run)
    metrics = report["notes"] | {"score": report["score"], "loss": report["loss"]}
    return np.asarray(metrics[name])


def without_test_samples(context: RunContext) -> RunContext:
    """Return a copy of `context` that has validation samples wherever it had test samples."""
    # `held_out` has each client's local test set, and `validation` its validation set. Both are
    # indices into the training split.
    partition = copy.copy(cast(ClientPartition, context.partition))
    partition.held_out = partition.validation
    # The validation samples of all clients together replace the global test set.
    dataset = context.problem.dataset
    pooled = dataset.train.at(np.sort(partition.validation.indices))

    result = copy.copy(context)
    result.partition = partition
    result.problem = replace(context.problem, dataset=replace(dataset, test=pooled))
    # `held_out_samples` caches each client's preprocessed local test set. The validation sets need
    # a cache of their own, which is kept in `context.cache` so that it outlives this copy.
    result.held_out_samples = context.cache.setdefault("validation samples", {})
    # Warnings from validation are discarded, because their texts speak of test sets.
    result.warnings = set()
    return result
