"""Only a site's labels make its score undefined, and any other score equals scikit-learn's."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.special import softmax
from sklearn import metrics

import fedscale as fs
from fedscale.tasks.metrics import by_site
from fedscale.tasks.metrics.component import F1
from fedscale.tasks.metrics.undefined import SiteScorer

pytestmark = pytest.mark.filterwarnings("ignore")

CASES = [
    *((name, 2) for name in by_site._BINARY),
    *((name, classes) for name in (*by_site._MULTICLASS, "f1") for classes in (2, 3)),
    *((name, 0) for name in by_site._REGRESSION),
]
CURVES = ("roc_auc_score", "average_precision_score")


def reference(name, labels, logits, classes):
    """Return scikit-learn's value, or NaN by a rule that reads only the labels."""
    if not classes:
        if name == "r2_score" and (np.ptp(labels, axis=0) == 0).any():
            return np.nan
        return getattr(metrics, name)(labels, logits)
    if name == "f1":
        return metrics.f1_score(labels, logits.argmax(1), average="macro")
    if name in (*CURVES, "matthews_corrcoef") and len(set(labels)) == 1:
        return np.nan
    if name in ("f1_score", "precision_score", "recall_score") and not labels.any():
        return np.nan
    function = getattr(metrics, name)
    if name not in CURVES:
        return function(labels, logits.argmax(1))
    if classes == 2:
        return function(labels, logits[:, 1] - logits[:, 0])
    scores = softmax(logits.astype(float), axis=1)
    return np.mean([function(labels == label, scores[:, label]) for label in set(labels)])


def draw_site(rng, size, classes):
    """Return labels and logits with many ties. Either may be constant."""
    labels = rng.integers(classes, size=size) if classes else rng.integers(4, size=(size, 2)) / 2
    logits = rng.integers(3, size=(size, classes or 2)).astype(np.float32)
    if rng.random() < 0.2:
        labels[:] = labels[0]
    if rng.random() < 0.4:
        logits[:] = logits[0]
    return labels, logits


@pytest.mark.parametrize(("name", "classes"), CASES)
@settings(max_examples=12, deadline=None)
@given(seed=st.integers(0, 10**6), sizes=st.lists(st.integers(1, 20), min_size=3, max_size=6))
def test_vectorized_metrics_equal_scikit_learn(name, classes, seed, sizes):
    rng = np.random.default_rng(seed)
    sites = [draw_site(rng, size, classes) for size in sizes]
    labels, logits = map(np.concatenate, zip(*sites, strict=True))
    metric = F1() if name == "f1" else fs.Metric.class_for(getattr(metrics, name))()
    values = metric._vectorized(classes)(by_site.SiteOutputs(labels, logits, np.array(sizes)))
    expected = [reference(name, *site, classes) for site in sites]
    assert values == pytest.approx(expected, nan_ok=True, abs=1e-6)


def score(function, labels, predicted):
    """Return the value of one site, and whether it is missing because of the predictions."""
    metric = fs.Metric.class_for(function)()
    labels = np.array(labels)
    logits = np.eye(2, dtype=np.float32)[predicted]
    scorer = SiteScorer(labels, metric._on_rows(labels, logits), metric.numbers, "multiclass", (2,))
    values, has_failed = scorer.score([np.arange(len(labels))], metric.columns)
    return values[function.__name__].item(), has_failed[function.__name__].item()


def wrapped_precision(labels, predicted):
    return metrics.precision_score(labels, predicted)


def raising_precision(labels, predicted):
    return int((labels & predicted).sum()) / int(predicted.sum())


def correlation(labels, predicted):
    return np.corrcoef(labels, predicted)[0, 1]


def odds_ratio(labels, predicted):
    tn, fp, fn, tp = np.bincount(2 * labels + predicted, minlength=4).tolist()
    return tp * tn / (fp * fn)


def surprise(labels, predicted):
    return -np.log(labels == predicted).mean()


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (wrapped_precision, (0, False)),
        (metrics.cohen_kappa_score, (0, False)),
        (surprise, (np.inf, False)),
        (raising_precision, (np.nan, True)),
        (correlation, (np.nan, True)),
        (odds_ratio, (np.nan, True)),
    ],
)
def test_constant_predictions_do_not_excuse_a_site(function, expected):
    assert score(function, [0, 0, 1, 1], [0, 0, 0, 0]) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize("predicted", [[0, 0, 0], [0, 1, 0], [1, 1, 1]])
@pytest.mark.parametrize(
    "function", [wrapped_precision, raising_precision, correlation, metrics.cohen_kappa_score]
)
def test_a_site_without_positives_is_undefined_for_all_predictions(function, predicted):
    value, has_failed = score(function, [0, 0, 0], predicted)
    assert np.isnan(value) and not has_failed
