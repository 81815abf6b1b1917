"""Compute common metrics for many sites at once.

scikit-learn takes about a millisecond to validate its arguments, so one call for each of 1,000
sites would take far longer than a round of training. The functions here return NaN for a site whose
labels leave the metric undefined, and otherwise scikit-learn's value, whatever the predictions are.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial

import numpy as np

from fedscale.tasks.metrics.inputs import probabilities


class SiteOutputs:
    """Labels and model outputs that are ordered by site; `sizes` counts each site's samples."""

    def __init__(self, labels: np.ndarray, logits: np.ndarray, sizes: np.ndarray) -> None:
        self.labels = labels
        self.logits = logits.astype(np.float64)
        self.sizes = sizes
        self.sites = np.repeat(np.arange(len(sizes)), sizes)
        self.starts = np.cumsum(sizes) - sizes

    def mean(self, values: np.ndarray) -> np.ndarray:
        """Average the rows of `values` within each site."""
        return np.asarray(np.add.reduceat(values, self.starts, dtype=np.float64).T / self.sizes).T

    @cached_property
    def counts(self) -> tuple[np.ndarray, ...]:
        """The numbers of true positives, of labels and of predictions, each as (sites, classes)."""
        num_classes = self.logits.shape[1]
        actual = self.sites * num_classes + self.labels
        predicted = self.sites * num_classes + self.logits.argmax(1)
        return tuple(
            np.bincount(cells, minlength=len(self.sizes) * num_classes).reshape(-1, num_classes)
            for cells in (actual[actual == predicted], actual, predicted)
        )

    @property
    def errors(self) -> np.ndarray:
        """The residuals of a regression, as (samples, targets)."""
        return np.asarray(self.logits - self.labels.reshape(self.logits.shape))


SiteMetric = Callable[[SiteOutputs], np.ndarray]


def vectorized(name: str, options: dict[str, object], num_classes: int) -> SiteMetric | None:
    """Return the equivalent of a function in `sklearn.metrics`, or None if there is none.

    `options` has the arguments that differ from their defaults. `num_classes` is 0 in regression.
    """
    if not num_classes:
        return None if options else _REGRESSION.get(name)
    if (name, options) == ("f1_score", {"average": "macro"}):
        return macro_f1
    if options and (name, options) != ("roc_auc_score", {"multi_class": "ovr"}):
        return None
    return (_BINARY | _MULTICLASS if num_classes == 2 else _MULTICLASS).get(name)


def _ratio(numerator: np.ndarray, denominator: np.ndarray) -> np.ndarray:
    return np.asarray(numerator / np.where(denominator > 0, denominator, np.nan))


def _class_mean(values: np.ndarray) -> np.ndarray:
    """Average (sites, classes) over the classes that have a value."""
    return _ratio(np.nansum(values, axis=1), np.isfinite(values).sum(1))


def _precision(outputs: SiteOutputs) -> np.ndarray:
    correct, _, predicted = outputs.counts
    return np.asarray(correct / np.maximum(predicted, 1))


def _recall(outputs: SiteOutputs) -> np.ndarray:
    correct, actual, _ = outputs.counts
    return _ratio(correct, actual)


def _f1(outputs: SiteOutputs) -> np.ndarray:
    correct, actual, predicted = outputs.counts
    return _ratio(2 * correct, actual + predicted)


def _of_positives(metric: SiteMetric, outputs: SiteOutputs) -> np.ndarray:
    """Return a per-class metric of class 1, which is undefined at a site without that class."""
    _, actual, _ = outputs.counts
    return np.where(actual[:, 1] > 0, metric(outputs)[:, 1], np.nan)


def macro_f1(outputs: SiteOutputs) -> np.ndarray:
    """Return each site's mean F1 over the classes that occur or are predicted there."""
    return _class_mean(_f1(outputs))


def _matthews(outputs: SiteOutputs) -> np.ndarray:
    correct, actual, predicted = outputs.counts
    total = outputs.sizes.astype(np.float64)
    covariance = correct.sum(1) * total - (actual * predicted).sum(1)
    label_variance = total**2 - (actual**2).sum(1)
    prediction_variance = total**2 - (predicted**2).sum(1)
    # Constant predictions have the covariance 0, and so the correlation 0.
    return _ratio(covariance, np.sqrt(label_variance * np.maximum(prediction_variance, 1)))


def _curve_area(outputs: SiteOutputs, is_roc: bool) -> np.ndarray:
    """Return the one-vs-rest ROC AUC or average precision, from the scores of `call_sklearn`."""
    logits = outputs.logits
    if logits.shape[1] == 2:
        return _binary_area(outputs, outputs.labels == 1, logits[:, 1] - logits[:, 0], is_roc)
    scores = probabilities(outputs.labels, logits)
    areas = [
        _binary_area(outputs, outputs.labels == label, scores[:, label], is_roc)
        for label in np.unique(outputs.labels)
    ]
    return _class_mean(np.stack(areas, axis=1))


def _binary_area(
    outputs: SiteOutputs, is_positive: np.ndarray, scores: np.ndarray, is_roc: bool
) -> np.ndarray:
    order = np.lexsort((-scores, outputs.sites))
    # A threshold covers the samples of one site that have the same score.
    is_first = np.diff(scores[order], prepend=np.nan) != 0
    is_first[outputs.starts] = True
    thresholds = np.cumsum(is_first) - 1
    sites = outputs.sites[is_first]
    tied = np.bincount(thresholds)
    tied_positives = np.bincount(thresholds, is_positive[order])

    positives = np.bincount(sites, tied_positives)
    negatives = outputs.sizes - positives
    positives_of_earlier_sites = np.cumsum(positives) - positives
    true_positives = np.cumsum(tied_positives) - positives_of_earlier_sites[sites]
    if is_roc:
        ordered_pairs = (tied - tied_positives) * (true_positives - tied_positives / 2)
        return _ratio(np.bincount(sites, ordered_pairs), positives * negatives)
    precision = true_positives / (np.cumsum(tied) - outputs.starts[sites])
    average = _ratio(np.bincount(sites, tied_positives * precision), positives)
    return np.where(negatives > 0, average, np.nan)


def _r2(outputs: SiteOutputs) -> np.ndarray:
    labels = outputs.labels.reshape(outputs.logits.shape).astype(np.float64)
    labels -= labels[outputs.starts][outputs.sites]  # Constant labels become exactly 0.
    variance = outputs.mean((labels - outputs.mean(labels)[outputs.sites]) ** 2)
    return np.asarray(1 - _ratio(outputs.mean(outputs.errors**2), variance).mean(1))


_BINARY: dict[str, SiteMetric] = {
    "f1_score": partial(_of_positives, _f1),
    "precision_score": partial(_of_positives, _precision),
    "recall_score": partial(_of_positives, _recall),
}
_MULTICLASS: dict[str, SiteMetric] = {
    "average_precision_score": partial(_curve_area, is_roc=False),
    "balanced_accuracy_score": lambda outputs: _class_mean(_recall(outputs)),
    "matthews_corrcoef": _matthews,
    "roc_auc_score": partial(_curve_area, is_roc=True),
}
_REGRESSION: dict[str, SiteMetric] = {
    "mean_absolute_error": lambda outputs: outputs.mean(abs(outputs.errors)).mean(1),
    "mean_squared_error": lambda outputs: outputs.mean(outputs.errors**2).mean(1),
    "r2_score": _r2,
}
