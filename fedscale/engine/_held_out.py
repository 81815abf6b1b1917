"""Evaluate each client's model on that client's own held-out samples (`data.local_test`).

The run's `task`, such as classification, defines the score and any further measures. `metric` is
the user's optional metric, which is computed from logits. Unseen clients never train and are only
evaluated. `Models` is a stack of models, here always of one, so index 0 selects that model's
results.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.data._client_splits import ClientPartition, unscored_warning
from fedscale.engine._scoring import Models
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import attribute_errors
from fedscale.engine.problems import unseen_clients
from fedscale.engine.rows import weighted_mean
from fedscale.local.ondemand import OnDemand


class HeldOutEvaluator:
    """Scores clients on their local test sets, or on their local validation sets while tuning.

    `test_labels`, the global test set's targets, only give scores such as R² a common scale.
    """

    def __init__(self, context: RunContext, test_labels: Tensor) -> None:
        self.context = context
        self.run = context.run
        self.dataset = context.problem.dataset
        # `parts.held_out[client]` indexes a client's held-out samples in the training set.
        self.parts = cast(ClientPartition, context.partition)
        self.test_labels = test_labels.numpy()

    def report(self, ids: np.ndarray, model_of: Callable[[int], Models]) -> dict[str, Any]:
        """Return the metrics of clients `ids`, which are NaN for those without held-out samples.

        `model_of` maps a position in `ids` to that client's single model. The result's `weight` is
        each client's number of held-out samples, or of tokens in next-token prediction.
        """
        task = self.run.task
        metric = self.run.metric
        sizes = self.parts.held_out.sizes[ids]
        if not sizes.all():
            self.context.warnings.add(unscored_warning(self.run.data, self.parts))

        # Each array has one value per client. `extra` has the measures beyond score and loss.
        score = np.full(len(ids), np.nan)
        loss = np.full(len(ids), np.nan)
        weight = sizes.astype(float)
        extra_names = task.measures.split()[1:]  # The first measure is the score.
        if metric:
            extra_names.extend(metric.columns)
        extra = {name: np.full(len(ids), np.nan) for name in extra_names}

        for position in np.flatnonzero(sizes).tolist():
            inputs, labels = self._samples(int(ids[position]))
            # Only a custom metric needs the logits, which `score` writes into this buffer.
            logits = torch.empty(1, len(labels), task.outputs(self.dataset)) if metric else None
            raw_scores, mean_loss = model_of(position).score(inputs, labels, logits)

            # A sample counts once, or once per target token in next-token prediction.
            token_counts = task.targets_per_sample(labels)
            sample_weights = np.ones(len(labels)) if token_counts is None else token_counts.numpy()
            weight[position] = sample_weights.sum()
            loss[position] = float(mean_loss[0])
            sample_scores = task.final_scores(raw_scores.numpy(), self.test_labels)[0]
            if weight[position]:
                score[position] = sample_scores @ sample_weights / weight[position]

            if logits is not None:
                for name, value in self._custom_metric(labels, logits[0]).items():
                    extra[name][position] = value
            for name, values in task.pooled_measures(raw_scores.numpy()).items():  # e.g. mean IoU
                extra[name][position] = values[0]

        notes = extra | task.extra_measures(score, loss, self.dataset)  # e.g. RMSE
        # `score_own` is the score on a client's own test samples, which is the only score here.
        return {"score": score, "score_own": score, "loss": loss, "weight": weight, "notes": notes}

    def unseen_score(self, model_of: Callable[[int], Models]) -> float | None:
        """Return the sample-weighted mean score of the unseen clients, given each one's model.

        `model_of` takes a client ID. `data.eval_clients` limits how many clients are scored.
        """
        ids = unseen_clients(self.run)
        report = self.report(ids, lambda position: model_of(int(ids[position])))
        return weighted_mean(report["score"], report["weight"])

    def _samples(self, client: int) -> tuple[Tensor | OnDemand, Tensor]:
        """Return the preprocessed inputs and the targets of a client's held-out samples."""
        cache = self.context.held_out_samples
        train = self.dataset.train
        if client not in cache:
            rows = self.parts.held_out[client]
            labels = torch.as_tensor(self.run.task.targets(train.at(rows), self.dataset))
            cache[client] = self.context.inputs(train, rows), labels
        return cache[client]

    def _custom_metric(self, labels: Tensor, logits: Tensor) -> dict[str, float]:
        """Compute the custom metric, unless it is undefined for this client, as AUC for one class.

        The metric has already been checked on the global test set.
        """
        task = self.run.task
        metric = self.run.metric
        # Regression standardizes its targets, but the metric gets them on their original scale.
        unit = task.unit(self.dataset)
        targets = task.in_unit(labels.numpy(), unit)
        outputs = task.in_unit(logits.numpy(), unit)
        with attribute_errors(metric, "measure"), suppress(ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return metric.numbers(targets, outputs)
        # This point is reached only if the metric has raised a ValueError.
        self.context.warnings.add(
            f"{metric.as_setting} is undefined for some clients' held-out samples, so its mean "
            "covers only the other clients"
        )
        return {}
