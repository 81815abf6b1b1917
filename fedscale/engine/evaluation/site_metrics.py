"""Compute every metric on each site's own test samples, from the outputs on the whole test set.

A site is a client that the dataset defines, such as a hospital. An undefined value is NaN.
Custom code is called for the sites first, so that a file which it writes ends up with the results
of the whole test set.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np
import torch

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, has_custom_hook
from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.evaluation_reports import GroupReport
from fedscale.models.own_losses import OwnLosses
from fedscale.models.seeding import preserve_generators
from fedscale.tasks.metrics.by_site import SiteOutputs
from fedscale.tasks.metrics.isolation import copied_variables
from fedscale.tasks.metrics.local_scores import local_rows
from fedscale.tasks.metrics.undefined import SiteScorer, SiteScores


def natural_ids(context: RunContext, ids: np.ndarray) -> np.ndarray:
    """Return the dataset's own ID of each client, or −1 for a client without training samples."""
    client_of_sample = context.problem.dataset.train.clients
    assert client_of_sample is not None
    # A client's training samples all come from one natural client, so the first identifies it.
    partition = context.partition[ids]
    has_samples = partition.sizes > 0
    result = np.full(len(ids), -1, np.int64)
    result[has_samples] = client_of_sample[partition.indices[partition.offsets[:-1][has_samples]]]
    return result


class SiteSamples:
    """The own test samples of a group of clients. Those that have any are the tested sites.

    Attributes:
        sizes, models: each tested site's number of samples, and the index of its model.
        rows, owners: the positions of their samples, site after site, and each sample's model.
        weights: each client's number of samples, or the sum of their weights.
    """

    def __init__(
        self,
        sample_clients: np.ndarray,
        clients: np.ndarray,
        model_indices: np.ndarray,
        sample_weights: np.ndarray | None = None,
    ) -> None:
        """Match the natural IDs of the samples and the clients, in which −1 means unknown."""
        self.clients = clients
        rows = local_rows(sample_clients, clients)
        counts = np.array([len(own) for own in rows])
        self.is_tested = counts > 0
        self.sizes = counts[self.is_tested]
        self.models = model_indices[self.is_tested]
        self.rows = np.concatenate(rows)
        self.owners = np.repeat(self.models, self.sizes)
        self._positions = np.repeat(np.arange(len(clients)), counts)
        self._sample_weights = np.ones(len(self.rows))
        if sample_weights is not None:
            self._sample_weights = sample_weights[self.rows]
        self.weights = np.bincount(self._positions, self._sample_weights, len(clients))

    def own(self, values: np.ndarray) -> np.ndarray:
        """Select from (models, samples, …) the value of each of `rows` under its site's model."""
        return np.asarray(values[self.owners, self.rows])

    def mean(self, values: np.ndarray) -> np.ndarray:
        """Return each client's mean of `values`, which has one number for each of `rows`."""
        sums = np.bincount(self._positions, values * self._sample_weights, len(self.weights))
        return np.asarray(sums / np.where(self.weights > 0, self.weights, np.nan))


class SiteMetrics:
    """Collects the metrics of a group of sites while their models are evaluated."""

    def __init__(self, context: RunContext, samples: SiteSamples, labels: np.ndarray) -> None:
        """Prepare to score the sites' `samples`, given the targets of all test samples."""
        self.context = context
        self.samples = samples
        self.labels = labels
        owners = np.full(len(labels), -1)
        owners[samples.rows] = samples.owners
        self.losses = OwnLosses(context.run.task, owners, np.full(len(labels), np.nan))
        self._tested = np.flatnonzero(samples.is_tested)
        self._scores = SiteScores({}, {})

    def measure(self, first_model: int, labels: np.ndarray, outputs: np.ndarray) -> None:
        """Compute the additional metric, given consecutive models' outputs on all samples."""
        samples = self.samples
        with isolated(self.context, self.context.run.metric) as has_state:
            for model, output in enumerate(outputs, first_model):
                uses_model = samples.models == model
                if uses_model.any():
                    rows = samples.rows[samples.owners == model]
                    sizes = samples.sizes[uses_model]
                    scores = metric_by_site(
                        self.context, labels, output, rows, sizes, has_state=has_state
                    )
                    self._add(scores, self._tested[uses_model])

    def columns(self, raw_scores: np.ndarray, own_scores: np.ndarray) -> SiteScores:
        """Return each client's metrics other than the score, which is given as `own_scores`.

        `raw_scores` has the results of `Task.scores`, as (models, samples, …).
        """
        samples = self.samples
        if not len(self._tested):
            return self._scores
        task = self.context.run.task
        dataset = self.context.problem.dataset
        # If a custom partition divides a site, only one of its models' losses has been kept.
        is_kept = self.losses.owners[samples.rows] == samples.owners
        sample_losses = np.where(is_kept, self.losses.values[samples.rows], np.nan)
        losses = samples.mean(sample_losses)[self._tested]
        self._add(SiteScores({"loss": losses}, {}), self._tested)
        with isolated(self.context, task) as has_state:
            self._add_extra_measures(own_scores[self._tested], losses)
            if has_custom_hook(task, "pooled_measures"):
                scores = self._custom_pooled_measures(samples.own(raw_scores), has_state)
            else:
                values = task._site_measures(samples.own(raw_scores), samples.sizes, dataset)
                scores = SiteScores(values, {})
        self._add(scores, self._tested)
        return self._scores

    def _add(self, scores: SiteScores, clients: np.ndarray) -> None:
        count = len(self.samples.is_tested)
        for name, values in scores.values.items():
            self._scores.values.setdefault(name, np.full(count, np.nan))[clients] = values
        for name, has_failed in scores.has_failed.items():
            self._scores.has_failed.setdefault(name, np.zeros(count, bool))[clients] = has_failed

    def _add_extra_measures(self, scores: np.ndarray, losses: np.ndarray) -> None:
        task = self.context.run.task
        try:
            values = task.extra_measures(scores, losses.copy(), self.context.problem.dataset)
            self._add(SiteScores(values, {}), self._tested)
        except Exception as error:
            if not has_custom_hook(task, "extra_measures"):
                raise
            self.context.warnings.add(
                f"{task.as_setting}: extra_measures() raises {type(error).__name__} on the scores "
                "of single sites, so its metrics are recorded only for the whole test set"
            )

    def _custom_pooled_measures(self, raw_scores: np.ndarray, has_state: bool) -> SiteScores:
        task = self.context.run.task
        dataset = self.context.problem.dataset

        def measure(scores: np.ndarray) -> dict[str, float]:
            measures = task._sample_measures(scores, dataset)
            return {name: float(np.ravel(values)[0]) for name, values in measures.items()}

        def on_outputs(labels: np.ndarray, outputs: np.ndarray) -> dict[str, float]:
            scores = task.scores(torch.from_numpy(outputs[None]), torch.from_numpy(labels[None]))
            return measure(scores.numpy())

        scorer = SiteScorer(
            labels=self.labels[self.samples.rows],
            on_rows=lambda rows: measure(raw_scores[None, rows]),
            on_outputs=on_outputs,
            target_type=task.target_type,
            output_shape=task.output_shape(dataset),
        )
        sites = _parts(np.arange(len(raw_scores)), self.samples.sizes)
        return _call_per_site(self.context, scorer, sites, names=(), has_state=has_state)


def add_sample_means(
    report: GroupReport, name: str, values: np.ndarray, samples: SiteSamples
) -> None:
    """Add a metric that averages `values` (models, samples) over only some of the test samples."""
    report["own"][name] = samples.mean(samples.own(values))
    report.setdefault("note_weights", {})[name] = samples.weights


@contextmanager
def isolated(context: RunContext, part: Part) -> Iterator[bool]:
    """Undo the `with` block's effects on a component's variables and on the global generators.

    Yields whether the component has any variables.
    """
    if is_builtin_class(type(part)):
        yield False
        return
    with preserve_generators(torch.device(context.device)), copied_variables(part) as has_state:
        yield has_state


def metric_by_site(
    context: RunContext,
    labels: np.ndarray,
    outputs: np.ndarray,
    rows: np.ndarray,
    sizes: np.ndarray,
    *,
    has_state: bool = False,
) -> SiteScores:
    """Compute the run's additional metric on consecutive parts of `rows` with the given `sizes`."""
    metric = context.run.metric._for_classes(context.problem.dataset.class_names)
    target_type = context.run.task.target_type
    function = None
    if target_type == "multiclass" and labels.ndim == 1 and outputs.shape[1] > 1:
        function = metric._vectorized(num_classes=outputs.shape[1])
    elif target_type == "continuous" and labels.size == outputs.size:
        function = metric._vectorized(num_classes=0)
    if function:
        values = function(SiteOutputs(labels[rows], outputs[rows], sizes))
        return SiteScores({metric.columns[0]: values}, {})
    on_rows = metric._on_rows(labels, outputs)
    scorer = SiteScorer(labels, on_rows, metric.numbers, target_type, outputs.shape[1:])
    return _call_per_site(context, scorer, _parts(rows, sizes), metric.columns, has_state)


def _parts(rows: np.ndarray, sizes: np.ndarray) -> list[np.ndarray]:
    return np.split(rows, np.cumsum(sizes)[:-1])


def _call_per_site(
    context: RunContext,
    scorer: SiteScorer,
    sites: Sequence[np.ndarray],
    names: Sequence[str],
    has_state: bool,
) -> SiteScores:
    """Score the sites, without the columns whose values depend on earlier calls."""
    stateful = _stateful_columns(context, scorer, max(sites, key=len)) if has_state else []
    scores = scorer.score(sites, names)
    for name in stateful:
        scores.values.pop(name, None)
        scores.has_failed.pop(name, None)
        context.warnings.add(
            f"{name} depends on its earlier calls, so it is recorded only for the whole test set"
        )
    return scores


def _stateful_columns(context: RunContext, scorer: SiteScorer, rows: np.ndarray) -> list[str]:
    """Return the columns whose values on the same rows change after another call."""

    def measure() -> Mapping[str, np.ndarray]:
        with preserve_generators(torch.device(context.device)):
            return scorer.score([rows]).values

    before = measure()
    scorer.call_with_correct_outputs(rows)
    after = measure()
    return [
        name
        for name, values in before.items()
        if not np.allclose(values, after.get(name, np.nan), equal_nan=True)
    ]
