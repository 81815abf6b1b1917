"""Evaluate each client's model on that client's own held-out samples (`data.local_test`).

The run's task, such as classification, defines the score, such as the accuracy, and any further
measures. The user may add a custom metric, which is computed from the logits.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.data.partition.client_splits import ClientPartition, unscored_warning
from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.evaluation_reports import Columns, GroupReport
from fedscale.engine.evaluation.scoring import Models
from fedscale.engine.evaluation.site_metrics import isolated, metric_by_site
from fedscale.engine.hooks.calls import attribute_errors
from fedscale.engine.problems import unseen_clients
from fedscale.engine.rows import weighted_mean
from fedscale.local.ondemand import OnDemand
from fedscale.tasks.metrics.undefined import SiteScores


class _ClientScores(NamedTuple):
    """The results of one client's model on its held-out samples."""

    score: float
    loss: float
    weight: float
    metrics: dict[str, float]
    """The task's further measures, and the values of the custom metric."""
    custom_check: SiteScores
    """For one site, which of those custom values are undefined, and why."""


_UNCHECKED = SiteScores({}, {})
_UNSCORED = _ClientScores(math.nan, math.nan, weight=0, metrics={}, custom_check=_UNCHECKED)


class HeldOutEvaluator:
    """Scores clients on their local test sets, or on their local validation sets while tuning.

    `test_labels` has the targets of the global test set. No model is evaluated on them here, but R²
    divides by their variance, so that all clients' scores have the same scale.
    """

    def __init__(self, context: RunContext, test_labels: Tensor) -> None:
        self.context = context
        self.run = context.run
        self.dataset = context.problem.dataset
        # `partition.held_out[client]` indexes a client's held-out samples in the training set.
        self.partition = cast(ClientPartition, context.partition)
        self.test_labels = test_labels.numpy()

    def report(self, ids: np.ndarray, model_at: Callable[[int], Models]) -> GroupReport:
        """Return the metrics of clients `ids`, which are NaN for those without held-out samples.

        `model_at` maps a position in `ids` to that client's model, as a stack of one.
        """
        sample_counts = self.partition.held_out.sizes[ids]
        if not sample_counts.all():
            self.context.warnings.add(unscored_warning(self.run.data, self.partition))
        clients = [
            self._score_client(client, model_at(position)) if sample_counts[position] else _UNSCORED
            for position, client in enumerate(ids.tolist())
        ]
        scores = np.array([client.score for client in clients], float)
        losses = np.array([client.loss for client in clients], float)
        # Some measures follow from the score or the loss, as RMSE and perplexity do.
        derived_metrics = self.run.task.extra_measures(scores, losses, self.dataset)
        further_metrics = self._further_metrics(clients) | derived_metrics
        own, own_failures = _without_undefined_values(further_metrics | {"loss": losses}, clients)
        return GroupReport(
            score=scores,
            score_own=scores,  # The held-out samples are the client's own.
            loss=losses,
            notes=further_metrics,
            weight=np.array([client.weight for client in clients], float),
            own=own,
            own_failures=own_failures,
        )

    def _score_client(self, client: int, model: Models) -> _ClientScores:
        """Score a stack of one model on a client's held-out samples."""
        task = self.run.task
        inputs, labels = self.samples_of(client)
        # Only a custom metric needs the logits, which `Models.score` writes into this buffer.
        logits = None
        if self.run.metric:
            logits = torch.empty(1, len(labels), task.outputs(self.dataset))
        # `raw_scores` is (1, samples, …). It has the task's statistics of each sample, such as the
        # negative squared error in regression, or pixel counts in segmentation.
        raw_scores, mean_loss = model.score(inputs, labels, logits)

        # A sample counts once, or once per target token in next-token prediction.
        token_counts = task.targets_per_sample(labels)  # None for the other tasks
        sample_weights = np.ones(len(labels)) if token_counts is None else token_counts.numpy()
        weight = np.float64(sample_weights.sum())
        # `final_scores` turns the statistics into one number per sample, whose weighted mean is the
        # client's score, such as R² or Dice.
        sample_scores = task.final_scores(raw_scores.numpy(), self.test_labels)[0]
        score = sample_scores @ sample_weights / weight if weight else math.nan

        custom_values: dict[str, float] = {}
        custom_check = _UNCHECKED
        if logits is not None:
            custom_values, custom_check = self._custom_metric(labels, logits[0])
        # Pooled measures, such as the mean IoU, are computed from all samples at once.
        pooled = task._sample_measures(raw_scores.numpy(), self.dataset)
        metrics = custom_values | {name: values[0] for name, values in pooled.items()}
        return _ClientScores(score, float(mean_loss[0]), weight, metrics, custom_check)

    def _further_metrics(self, clients: Sequence[_ClientScores]) -> Columns:
        """Return a column for each metric that the run declares, or that any client has."""
        # `task.measures` is a string such as "dice miou", whose first word names the score.
        names = self.run.task.measures.split()[1:]
        if self.run.metric:
            names.extend(self.run.metric.columns)
        names.extend(name for client in clients for name in client.metrics)
        return {
            name: np.array([client.metrics.get(name, math.nan) for client in clients], float)
            for name in dict.fromkeys(names)
        }

    def unseen_score(self, model_of_client: Callable[[int], Models]) -> float | None:
        """Return the sample-weighted mean score of the unseen clients, which never train.

        `model_of_client` returns a client's model, given its ID.
        """
        ids = unseen_clients(self.run)  # `data.eval_clients` limits their number.
        report = self.report(ids, lambda position: model_of_client(int(ids[position])))
        return weighted_mean(report["score"], report["weight"])

    def has_samples(self, client: int) -> bool:
        """Return whether a client has held out any sample."""
        return bool(self.partition.held_out.sizes[client] > 0)

    def samples_of(self, client: int) -> tuple[Tensor | OnDemand, Tensor]:
        """Return the preprocessed inputs and the targets of a client's held-out samples."""
        cache = self.context.held_out_samples
        train = self.dataset.train
        if client not in cache:
            rows = self.partition.held_out[client]
            labels = torch.as_tensor(self.run.task.targets(train.at(rows), self.dataset))
            cache[client] = self.context.inputs(train, rows), labels
        return cache[client]

    def _custom_metric(self, labels: Tensor, logits: Tensor) -> tuple[dict[str, float], SiteScores]:
        """Return the custom metric's values for one client, or {} if it is undefined there.

        The metric has already been checked on the global test set. A ValueError is therefore
        attributed to the client's samples: AUC, for example, is undefined for a single class.

        If a value is 0 or not finite, the second result tells whether it is undefined, and why.
        """
        task = self.run.task
        metric = self.run.metric._for_classes(self.dataset.class_names)
        # Regression standardizes its targets, but the metric gets them on their original scale.
        unit = task.unit(self.dataset)  # their mean and standard deviation, or None if unscaled
        targets = task.in_unit(labels.numpy(), unit)
        outputs = task.in_unit(logits.numpy(), unit)
        values: dict[str, float] = {}
        # `attribute_errors` adds the name of a user's metric to the message of any other error.
        with attribute_errors(metric, "measure"), suppress(ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            values = metric.numbers(targets.copy(), outputs.copy())
        if not values:
            self.context.warnings.add(
                f"{metric.as_setting} is undefined for some clients' held-out samples, so its mean "
                "covers only the other clients"
            )
        elif all(value != 0 and np.isfinite(value) for value in values.values()):
            return values, _UNCHECKED
        rows = np.arange(len(targets))
        with isolated(self.context, metric):
            scores = metric_by_site(self.context, targets, outputs, rows, np.array([len(rows)]))
        return values, scores


def _without_undefined_values(metrics: Columns, clients: Sequence[_ClientScores]) -> SiteScores:
    """Return a copy of `metrics` with NaN wherever the custom metric has proved to be undefined.

    A metric may return a placeholder such as 0 there, which the statistics by site leave out.
    """
    defined = {name: np.array(values, float) for name, values in metrics.items()}
    failures = {name: np.zeros(len(clients), bool) for name in metrics}
    for position, client in enumerate(clients):
        checked_values, has_failed = client.custom_check
        for name, values in checked_values.items():
            if np.isnan(values[0]):
                defined[name][position] = np.nan
                failures[name][position] = name in has_failed and has_failed[name][0]
    return SiteScores(defined, failures)
