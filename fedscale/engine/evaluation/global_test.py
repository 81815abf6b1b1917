"""Score the clients' models on the global test set, which is the same for all clients.

`choose_test_samples` selects the samples of one evaluation, and `GlobalTestEvaluator.report` scores
models on them. The alternative, in which each client has its own held-out samples, is `held_out`.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.evaluation_reports import GroupReport
from fedscale.engine.evaluation.scoring import Models
from fedscale.engine.evaluation.site_metrics import SiteMetrics, SiteSamples, natural_ids
from fedscale.engine.hooks.calls import attribute_errors
from fedscale.local.ondemand import OnDemand, select_inputs
from fedscale.models.passes import CLIENTS_PER_PASS
from fedscale.tasks.metrics.local_scores import score_on_local_labels, score_on_local_samples

MAX_METRIC_LOGITS = 2**26
"""The most logits that are held at once for a custom metric."""


@dataclass(frozen=True)
class EvaluationSet:
    """The test samples of one evaluation, which are the same for all clients.

    Attributes:
        inputs: the model inputs, with one row per sample.
        labels: the prediction targets.
        classes: each sample's class, as used for non-IID partitioning.
        clients: the client that each sample belongs to, if the dataset defines clients.
        rows: the samples' positions in the test set; None if all of it is used.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    classes: np.ndarray
    clients: np.ndarray | None
    rows: np.ndarray | None = None


def choose_test_samples(
    context: RunContext, round: int, inputs: Tensor | OnDemand, labels: Tensor, use_all: bool
) -> EvaluationSet:
    """Return the whole test set, `inputs` and `labels`, or this round's random sample of it."""
    run = context.run
    dataset = context.problem.dataset
    classes = dataset.test.labels
    # A dataset may define its own (natural) clients, and then gives each test sample's client,
    # or −1 if it is unknown. This is of use only if the run's clients are those same clients.
    clients = dataset.test.clients
    are_natural = run.data._keeps_natural_clients and dataset.train.clients is not None
    if clients is None or not are_natural or clients.max() < 0:
        clients = None
    size = run.data.eval_size
    if use_all or not 0 < size < len(labels):
        return EvaluationSet(inputs, labels, classes, clients)

    rng = run.stream("evaluation", round)  # It is the same on all workers.
    rows = np.sort(rng.choice(len(labels), size, replace=False))
    index = torch.from_numpy(rows)
    return EvaluationSet(
        inputs=select_inputs(inputs, index),
        labels=labels[index],
        classes=classes[rows],
        clients=None if clients is None else clients[rows],
        rows=rows,
    )


class GlobalTestEvaluator:
    """Scores models on the samples `tests`.

    Attributes:
        all_labels: the targets of the whole test set, on which metrics such as R² depend.
        sample_weights: in next-token prediction, each text's token count relative to the mean. In
            other tasks, all samples count equally, and it is None.
    """

    def __init__(self, context: RunContext, tests: EvaluationSet, all_labels: Tensor) -> None:
        self.context = context
        self.run = context.run
        self.dataset = context.problem.dataset
        self.tests = tests
        self.all_labels = all_labels
        self.sample_weights = None
        token_counts = self.run.task.targets_per_sample(tests.labels)
        if token_counts is not None:
            self.sample_weights = (token_counts.double() / token_counts.double().mean()).numpy()

    def score(self, model: Models) -> float:
        """Return the task's main metric for a single model."""
        raw_scores, _ = model.score(self.tests.inputs, self.tests.labels)
        scores = self.run.task._test_scores(
            raw_scores.numpy(), self.all_labels.numpy(), self.dataset
        )
        return float(self._mean_score(scores)[0])

    def report(
        self, ids: np.ndarray, models: Models, model_indices: np.ndarray, by_site: bool
    ) -> GroupReport:
        """Return the scores and losses of clients `ids`, as arrays with one value per client.

        `models` has their distinct models, and `model_indices` has each client's index among these.
        `by_site` asks for the further metrics on each client's own test samples too, if the dataset
        defines those.
        """
        task = self.run.task
        samples = None
        sites = None
        if self.tests.clients is not None:
            clients = natural_ids(self.context, ids)
            samples = SiteSamples(self.tests.clients, clients, model_indices, self.sample_weights)
            if by_site and not self._tests_other_clients:
                sites = SiteMetrics(self.context, samples, self.tests.labels.numpy())
        raw_scores, loss, model_metrics = self._score_with_metric(models, sites)
        sample_scores = task._test_scores(raw_scores.numpy(), self.all_labels.numpy(), self.dataset)
        model_scores = self._mean_score(sample_scores)  # from (models, samples) to (models,)
        model_losses = loss.double().numpy()

        if self.sample_weights is None:
            local_scores = self._local_scores(ids, sample_scores, model_indices, samples)
            scores_for_interval = sample_scores
        else:
            local_scores = self._weighted_local_scores(
                ids, sample_scores, model_indices, samples, self.sample_weights
            )
            scores_for_interval = _linearize_weighted_mean(
                sample_scores, model_scores, self.sample_weights
            )
        site_scores = sites.columns(raw_scores.numpy(), local_scores) if sites else None
        model_metrics |= task.extra_measures(model_scores, model_losses, self.dataset)  # e.g. RMSE
        model_metrics |= task._sample_measures(raw_scores.numpy(), self.dataset)  # e.g. mean IoU
        clients_per_model = np.bincount(model_indices)
        report = GroupReport(
            score=model_scores[model_indices],
            score_own=local_scores,
            score_sum_per_sample=clients_per_model @ scores_for_interval,
            loss=model_losses[model_indices],
            notes={name: values[model_indices] for name, values in model_metrics.items()},
        )
        if samples:
            report["weight_own"] = samples.weights
        if site_scores:
            report["own"], report["own_failures"] = site_scores
        return report

    @property
    def _tests_other_clients(self) -> bool:
        """Whether all samples come from the clients of `data.test_client`, which never train."""
        return bool(self.run.data.client_splits.test_client and not self.run.data.validation)

    def _score_with_metric(
        self, models: Models, sites: SiteMetrics | None
    ) -> tuple[Tensor, Tensor, dict[str, np.ndarray]]:
        """Return each model's per-sample test scores, mean test loss and custom metrics."""
        metric = self.run.metric
        task = self.run.task
        tests = self.tests
        if metric is None:
            own_losses = sites.losses if sites else None
            scores, loss = models.score(tests.inputs, tests.labels, own_losses=own_losses)
            return scores, loss, {}

        metric = metric._for_classes(self.dataset.class_names)
        # A custom metric needs the logits of all samples. To limit their memory, the models are
        # evaluated in groups. A group has at least enough models to fill one forward pass.
        output_size = task.outputs(self.dataset)
        logits_per_model = len(tests.labels) * output_size
        group_size = max(CLIENTS_PER_PASS, MAX_METRIC_LOGITS // logits_per_model)
        group_scores = []
        group_losses = []
        measured = []
        for start in range(0, len(models), group_size):
            stop = min(start + group_size, len(models))
            # `score` writes the logits into this tensor.
            logits = torch.empty(stop - start, len(tests.labels), output_size)
            own_losses = sites.losses.at(first_model=start) if sites else None
            group = models.at(slice(start, stop))
            scores, loss = group.score(tests.inputs, tests.labels, logits, own_losses)
            group_scores.append(scores)
            group_losses.append(loss)
            with attribute_errors(metric, "measure"):  # Errors will name the user's metric.
                # A custom metric receives regression targets and outputs in their original unit.
                unit = task.unit(self.dataset)
                labels = task.in_unit(tests.labels.numpy(), unit)
                outputs = task.in_unit(logits.numpy(), unit)
                if sites:
                    sites.measure(start, labels, outputs)
                # `numbers` returns one model's metric values, by column name. It gets copies,
                # because a metric may change its arguments.
                measured += [metric.numbers(labels.copy(), output.copy()) for output in outputs]
        columns = {name: np.array([values[name] for values in measured]) for name in metric.columns}
        return torch.cat(group_scores), torch.cat(group_losses), columns

    def _mean_score(self, scores: np.ndarray) -> np.ndarray:
        """Average per-sample test scores for each model, weighting texts by their token counts."""
        weighted = scores if self.sample_weights is None else scores * self.sample_weights
        return weighted.sum(1, dtype=np.float64) / len(self.tests.labels)

    def _local_scores(
        self,
        ids: np.ndarray,
        scores: np.ndarray,
        model_indices: np.ndarray,
        samples: SiteSamples | None,
    ) -> np.ndarray:
        """Return each client's score on test data that resembles its own training data.

        The client's own test samples are used if the dataset defines them. Otherwise, per-class
        scores are weighted by the client's training label distribution. `scores` has the shape
        (models, samples), and `model_indices` has each client's row in it.
        """
        if self._tests_other_clients:  # Every client then gets its mean score on all samples.
            return np.asarray(scores.mean(axis=1, dtype=np.float64)[model_indices])
        if self.tests.clients is None or samples is None:
            label_counts = self.context.client_stats["labels"][ids]  # (clients, classes)
            num_classes = label_counts.shape[1]
            one_hot = np.eye(num_classes, dtype=np.float32)[self.tests.classes]
            # (models, samples) @ (samples, classes) sums each model's scores within each class.
            sums_by_class = scores @ one_hot
            return score_on_local_labels(sums_by_class[model_indices], one_hot.sum(0), label_counts)
        if scores.dtype == bool:  # Counts are exact, so the faster sum gives the same result.
            return samples.mean(samples.own(scores))
        return score_on_local_samples(scores, model_indices, self.tests.clients, samples.clients)

    def _weighted_local_scores(
        self,
        ids: np.ndarray,
        scores: np.ndarray,
        model_indices: np.ndarray,
        samples: SiteSamples | None,
        weights: np.ndarray,
    ) -> np.ndarray:
        """Return `_local_scores` for test samples that have the given `weights`.

        For weights w and sample scores s, a client's weighted mean is mean(w · s) / mean(w).
        `_local_scores` computes both means over the test data that resembles the client's own.
        """
        local_score = self._local_scores(ids, scores * weights, model_indices, samples)
        # For the denominator, w is passed as the scores of every model.
        all_weights = np.broadcast_to(weights, scores.shape)
        local_score /= self._local_scores(ids, all_weights, model_indices, samples)
        return local_score


def _linearize_weighted_mean(
    sample_scores: np.ndarray, mean_score: np.ndarray, weights: np.ndarray
) -> np.ndarray:
    """Return per-sample values whose plain mean is each model's weighted mean score.

    The confidence interval needs such values, because it treats all samples alike. For a sample
    with the score s and the weight w, the value is m + w · (s − m), where m is `mean_score`. Since
    mean(w) = 1 and mean(w · s) = m, the values have the mean m + m − m = m. This is the delta
    method for a ratio.

    The shapes of the arguments are (models, samples), (models,) and (samples,).
    """
    return mean_score[:, None] + (sample_scores - mean_score[:, None]) * weights
