"""Convert model outputs to what a metric function expects: predictions, probabilities or logits.

For B samples and K classes, `logits` has shape (B, K). `labels` has shape (B,), or (B, K) for
multi-label data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

LABEL_NAMES = frozenset({"labels", "label", "y_true", "labels_true", "target", "targets"})
"""Parameter names that ask for the true labels."""

_THRESHOLD_CURVES = ("roc_auc_score", "average_precision_score")
_LABEL_RANKINGS = (
    "coverage_error",
    "dcg_score",
    "label_ranking_average_precision_score",
    "label_ranking_loss",
    "ndcg_score",
)
SKLEARN_SCORE_METRICS = (
    *_THRESHOLD_CURVES,
    *_LABEL_RANKINGS,
    "brier_score_loss",
    "d2_brier_score",
    "d2_log_loss_score",
    "hinge_loss",
    "log_loss",
    "top_k_accuracy_score",
)
"""The functions of `sklearn.metrics` that take continuous scores instead of predicted classes."""


def _is_binary(labels: np.ndarray) -> bool:
    return bool(np.isin(labels, (0, 1)).all())


def predictions(labels: np.ndarray, logits: np.ndarray) -> np.ndarray:
    """Return predicted classes, regression values, or 0/1 indicators for multi-label data."""
    if labels.shape == logits.shape:
        if _is_binary(labels):  # multi-label classification
            return (logits > 0).astype(labels.dtype)
        return logits  # regression with several outputs
    if logits.shape[1] > 1:
        return logits.argmax(1)
    return logits[:, 0]


def probabilities(labels: np.ndarray, logits: np.ndarray) -> np.ndarray:
    """Convert logits to probabilities: a softmax over classes, or a sigmoid per binary label."""
    from scipy.special import expit, softmax

    if labels.ndim == 1 and logits.shape[1] > 1:
        return softmax(logits.astype(np.float64), axis=1)
    if not _is_binary(labels):
        raise ValueError(
            "this metric needs class probabilities, but the task is regression; choose a "
            "regression metric such as sklearn.metrics:mean_absolute_error"
        )
    return expit(logits.astype(np.float64))


def class_scores(labels: np.ndarray, logits: np.ndarray) -> np.ndarray:
    """Convert logits to the `y_score` argument of scikit-learn's metrics.

    This is the probability of class 1 for binary classification, all class probabilities for more
    classes, and the predicted value for regression.
    """
    if labels.ndim == 1 and logits.shape[1] == 1 and not _is_binary(labels):  # regression
        return logits[:, 0]
    values = probabilities(labels, logits)
    return values[:, -1] if labels.ndim == 1 and values.shape[1] <= 2 else values


INPUTS: dict[str, Callable[[np.ndarray, np.ndarray], np.ndarray]] = {
    "logits": lambda labels, logits: logits,
    **dict.fromkeys(("probabilities", "probs", "proba"), probabilities),
    **dict.fromkeys(
        ("scores", "y_score", "y_scores", "y_prob", "y_probs", "y_proba", "y_pred_proba"),
        class_scores,
    ),
}
"""Parameter name of a metric function → the function that computes its argument."""


def call_sklearn(
    function: Callable[..., float],
    name: str,
    labels: np.ndarray,
    logits: np.ndarray,
    options: dict[str, Any],
) -> float:
    """Evaluate a scikit-learn metric that needs continuous scores, such as ROC AUC or log loss.

    The logits are converted to the probabilities or margins that the metric expects.

    Args:
        function: The metric, possibly wrapped in `functools.partial`.
        name: Its name in `sklearn.metrics`.
        labels, logits: One model's test labels and outputs.
        options: All keyword arguments of the metric, including those left at their defaults.
    """
    class_probabilities = probabilities(labels, logits)  # This also rejects regression tasks.
    logits = logits.astype(np.float64)
    classes = np.arange(max(2, logits.shape[1]))  # A single logit stands for two classes.
    if name in _LABEL_RANKINGS:  # These metrics take the labels as 0/1 indicators (B, K).
        relevant = labels if labels.ndim == 2 else labels[:, None] == classes
        return function(relevant.astype(int), logits, **options)
    if labels.ndim == 2:
        return _call_multi_label(function, name, labels, logits, options)

    has_two_classes = len(classes) == 2
    if has_two_classes and name in ("hinge_loss", *_THRESHOLD_CURVES):
        return _call_with_margin(function, name, labels, logits, options)
    if name in _THRESHOLD_CURVES and options.get("multi_class") != "ovo":  # "ovo" is one-vs-one.
        return _one_vs_rest(function, labels[:, None] == classes, class_probabilities, options)

    # What remains are the log losses, the Brier scores and top-k accuracy and, with more than two
    # classes, the hinge loss and one-vs-one ROC AUC. All of them take the labels as they are.
    if name == "hinge_loss":
        scores = logits
    elif has_two_classes:  # The metric takes only the probability of the positive class.
        class_1_probability = class_probabilities[:, -1]
        scores = 1 - class_1_probability if options.get("pos_label") == 0 else class_1_probability
    else:
        scores = class_probabilities
    # The option "labels" lists the classes. By default, scikit-learn infers them from the samples,
    # which may lack some of them.
    if "labels" in options and options["labels"] is None:
        options = {**options, "labels": classes}
    return function(labels, scores, **options)


def _call_multi_label(
    function: Callable[..., float],
    name: str,
    labels: np.ndarray,
    logits: np.ndarray,
    options: dict[str, Any],
) -> float:
    """Evaluate a metric on multi-label data, where `labels` and `logits` are both (B, K)."""
    if name in _THRESHOLD_CURVES:
        return _one_vs_rest(function, labels == 1, logits, options)
    if name == "top_k_accuracy_score":
        raise ValueError(
            "top-k accuracy needs one class per sample, but the data is multi-label; choose "
            "another metric, such as sklearn.metrics:roc_auc_score"
        )
    # Treat each label as a binary task with logits (B, 1), and average the results.
    pairs = zip(labels.T, logits.T[:, :, None], strict=True)
    return float(np.mean([call_sklearn(function, name, *pair, options) for pair in pairs]))


def _call_with_margin(
    function: Callable[..., float],
    name: str,
    labels: np.ndarray,
    logits: np.ndarray,
    options: dict[str, Any],
) -> float:
    """Evaluate the hinge loss, ROC AUC or average precision of a binary task on its log-odds.

    Unlike probabilities, log-odds do not saturate into ties.
    """
    # The log-odds of class 1, from either two logits or a single one.
    margin = logits[:, -1] - (logits[:, 0] if logits.shape[1] == 2 else 0)
    if name == "hinge_loss":
        # If all samples have the same class, scikit-learn takes it for the negative one. When that
        # class is 1, negating the margin gives the correct loss.
        return function(labels, -margin if labels.all() else margin, **options)
    if labels.min() == labels.max():  # The curves need samples of both classes.
        return float("nan")
    class_0_is_positive = options.get("pos_label") == 0
    return function(labels, -margin if class_0_is_positive else margin, **options)


def _one_vs_rest(
    function: Callable[..., float],
    positive: np.ndarray,
    scores: np.ndarray,
    options: dict[str, Any],
) -> float:
    """Average a binary metric over the classes; `positive` (B, K) marks each one's samples."""
    # These averages compute the metric per class, which needs both positive and negative samples.
    if options["average"] in ("macro", "weighted"):
        defined = positive.any(0) & ~positive.all(0)
        positive = positive[:, defined]
        scores = scores[:, defined]
    return function(positive.astype(int), scores, **options) if positive.size else float("nan")
