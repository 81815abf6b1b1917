"""Metric functions receive the right inputs and are optimized in the right direction."""

from functools import partial

import numpy as np
import pytest
from sklearn import metrics
from sklearn.linear_model import LinearRegression, LogisticRegression

import fedscale as fs
from fedscale.tasks.measures import direction


def evaluate(function, labels, logits, **options):
    (value,) = fs.Metric.class_for(function)(**options).numbers(labels, logits).values()
    return value


def classifier(classes):
    """Return a fitted scikit-learn model, its inputs, their labels and its logits."""
    rng = np.random.default_rng(0)
    y = rng.choice(classes, 200, p=np.arange(1, classes + 1) / sum(range(classes + 1)))
    x = rng.normal(size=(200, classes)) + np.eye(classes)[y]
    model = LogisticRegression().fit(x, y)
    return model, x, y, model.predict_log_proba(x) + rng.normal(size=(200, 1))


@pytest.mark.slow_except("regression")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("classes", [0, 2, 4], ids=["regression", "binary", "multiclass"])
def test_values_and_directions_match_every_sklearn_scorer(classes):
    model, x, y, logits = classifier(classes or 3)
    if not classes:
        y = 10 + y + x[:, 0] ** 2
        model = LinearRegression().fit(x, y)
        logits = model.predict(x)[:, None]
    compared = 0
    for name in metrics.get_scorer_names():
        scorer = metrics.get_scorer(name)
        function = scorer._score_func
        if not hasattr(metrics, function.__name__):
            continue
        assert direction(function.__name__) == ("max" if scorer._sign > 0 else "min"), name
        if classes > 2 and name == "average_precision":  # This scorer ranks unnormalized logits.
            scorer = metrics.make_scorer(function, response_method="predict_proba")
        try:
            expected = scorer._sign * scorer(model, x, y)
        except ValueError, AttributeError:  # The metric does not apply to this task.
            continue
        actual = evaluate(partial(function, **scorer._kwargs), y, logits)
        assert actual == pytest.approx(expected), name
        compared += 1
    assert compared >= (40 if classes else 12)


def test_classes_missing_from_the_test_sample():
    model, x, y, logits = classifier(4)
    p, logits, y = model.predict_proba(x)[y != 1], logits[y != 1], y[y != 1]
    auc = np.mean([(p[y == k, k, None] > p[y != k, k]).mean() for k in (0, 2, 3)])
    true = p[np.arange(len(y)), y]
    rank = (p >= true[:, None]).sum(1)
    for function, expected in {
        metrics.roc_auc_score: auc,
        metrics.log_loss: -np.log(true).mean(),
        metrics.top_k_accuracy_score: (rank <= 2).mean(),
        metrics.coverage_error: rank.mean(),
        metrics.ndcg_score: (1 / np.log2(rank + 1)).mean(),
    }.items():
        assert evaluate(function, y, logits) == pytest.approx(expected)
    assert np.isnan(evaluate(metrics.roc_auc_score, y[y == 0], logits[y == 0]))


def test_binary_margins_and_positive_label():
    model, x, y, logits = classifier(2)
    margin = model.decision_function(x)
    hinge = np.maximum(0, 1 - (2 * y - 1) * margin)
    for rows in (y >= 0, y == 0, y == 1):
        assert evaluate(metrics.hinge_loss, y[rows], logits[rows]) == pytest.approx(
            hinge[rows].mean()
        )
    assert evaluate(metrics.roc_auc_score, y, 1e4 * logits) == metrics.roc_auc_score(y, margin)
    precision = metrics.average_precision_score
    assert evaluate(precision, y, logits, pos_label=0) == precision(y == 0, -margin)


def test_multi_label_outputs_are_independent_sigmoids():
    rng = np.random.default_rng(0)
    y, logits = rng.integers(0, 2, (50, 3)).astype(np.float32), rng.normal(size=(50, 3))
    p = 1 / (1 + np.exp(-logits))
    for function, expected in {
        metrics.roc_auc_score: metrics.roc_auc_score(y, p),
        metrics.label_ranking_loss: metrics.label_ranking_loss(y, p),
        metrics.log_loss: -np.log(np.where(y, p, 1 - p)).mean(),
        metrics.brier_score_loss: np.square(y - p).mean(),
        metrics.hamming_loss: (y != (p > 0.5)).mean(),
    }.items():
        assert evaluate(function, y, logits) == pytest.approx(expected)


def test_parameter_names_select_the_inputs():
    model, x, y, logits = classifier(2)
    p = model.predict_proba(x)
    for function, expected in [
        (lambda y_true, y_score: y_score @ y_true, p[:, 1] @ y),
        (lambda labels, probabilities: probabilities[0, 0], p[0, 0]),
        (lambda labels, predicted, probabilities: probabilities[0, 0], p[0, 0]),
        (lambda labels, logits: logits[0, 0], logits[0, 0]),
        (lambda logits, y: logits[:, 0] @ y, logits[:, 0] @ y),
        (lambda preds, target: preds.sum() - 2 * target.sum(), p.argmax(1).sum() - 2 * y.sum()),
    ]:
        assert evaluate(function, y, logits) == pytest.approx(expected)


def test_direction_of_conventional_names():
    for name in ("rmse", "loss", "perplexity", "bytes_sent", "accuracy_std", "hinge_loss", "MAE"):
        assert direction(name) == "min", name
    for name in ("accuracy_min", "r2_mean", "f1", "neg_mse", "worst_recall", "ndcg_score"):
        assert direction(name) == "max", name
    assert direction("glossiness") is None


def test_declared_direction_overrides_the_name():
    def risk_score(labels, predicted):
        return 0.0

    risk_score.greater_is_better = False

    class Pair(fs.Metric):
        columns = ("avoided_loss", "price")
        greater_is_better = {"avoided_loss": True, "price": False}  # noqa: RUF012

    components = fs.preset("fedavg", metric=risk_score).parts
    assert direction("risk_score", components) == "min"
    assert direction("accuracy_mean", components) == "max"
    assert [direction(name, [Pair()]) for name in Pair.columns] == ["max", "min"]
    Pair.greater_is_better = "min"
    with pytest.raises(fs.ConfigError, match="use True, False"):
        fs.preset("fedavg", metric=Pair())


@pytest.mark.parametrize("function", [metrics.auc, metrics.silhouette_score])
def test_sklearn_functions_that_are_not_supervised_metrics_are_rejected(function):
    with pytest.raises(fs.ConfigError, match="does not compare labels with predictions"):
        fs.preset("fedavg", metric=function)
