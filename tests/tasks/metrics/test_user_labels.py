"""scikit-learn's metrics take their usual options, and give what they give on the user's labels."""

from functools import partial

import numpy as np
import pytest
from sklearn import metrics

import fedscale as fs
from fedscale.config import from_json

RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(240, 3)).astype("float32")
SEVERITY = FEATURES[:, 0] + RNG.normal(size=240)
SITES = np.arange(240) % 2


def labels_of(*names):
    edges = [0.5] if len(names) == 2 else np.linspace(-1, 1, len(names) - 1)
    return np.array(names)[np.digitize(SEVERITY, edges)]


def config_of(labels, name, /, **options):
    splits = [(FEATURES[rows], labels[rows], SITES[rows]) for rows in (slice(160), slice(160, 240))]
    keys = {"backbone.name": "linear", "rounds": 2, "cpus_per_worker": 1}
    keys |= {"metric.name": f"sklearn.metrics:{name}"} if type(name) is str else {"metric": name}
    keys |= {f"metric.{key}": value for key, value in options.items()}
    return fs.preset("fedavg", data=tuple(splits), **keys)


@pytest.mark.parametrize(
    ("names", "name", "options"),
    [
        ((2, 1), "recall_score", {}),
        ((1, 2), "recall_score", {"pos_label": 2}),
        (("normal", "attack"), "f1_score", {"pos_label": "attack"}),
        (("no", "yes"), "fbeta_score", {"beta": 2, "pos_label": "yes"}),
        ((0, 1, 2, 3), "cohen_kappa_score", {"weights": "quadratic"}),
        ((0, 1, 2, 3), "precision_score", {"average": "macro", "zero_division": 0}),
        ((1, 2, 3), "recall_score", {"average": "macro", "labels": [1, 3]}),
        (("a", "b", "c"), "recall_score", {"average": "macro", "labels": ["c"]}),
        ((10, 20, 50), "mean_absolute_error", {}),
        ((2, 1), "average_precision_score", {}),
        ((0, 1), "roc_auc_score", {"max_fpr": 0.3}),
    ],
)
def test_a_run_records_the_value_of_scikit_learn(names, name, options):
    labels = labels_of(*names)
    config = config_of(labels, name, **options)
    run = fs.run(config)
    model = fs.load_model(run)
    classes = np.array(model.classes).astype(labels.dtype)
    logits = np.asarray(model(FEATURES[160:]), np.float64)
    outputs = classes[logits.argmax(1)]
    if name in ("average_precision_score", "roc_auc_score"):
        outputs = logits[:, classes == 1][:, 0] - logits[:, classes != 1][:, 0]
    score = partial(getattr(metrics, name), **options)
    last = run.rounds.iloc[-1]
    assert last[name] == pytest.approx(score(labels[160:], outputs))
    by_site = [score(labels[160:][site::2], outputs[site::2]) for site in (0, 1)]
    assert last[f"{name}_own_mean"] == pytest.approx(np.mean(by_site))
    assert from_json(config.json_text(), metric=f"sklearn.metrics:{name}").run_id == config.run_id


def test_held_out_samples_are_scored_on_the_same_class():
    def recall(names, positive):
        config = config_of(labels_of(*names), "recall_score", pos_label=positive)
        return fs.run(config.replace({"data.local_test": 0.3})).rounds["recall_score"].iloc[-1]

    assert recall((2, 1), 1) == recall((1, 0), 0) == recall(("b", "a"), "a")


@pytest.mark.parametrize("names", [("attack", "normal"), (2, 4)])
@pytest.mark.parametrize("name", ["f1_score", "average_precision_score"])
def test_an_unclear_positive_class_is_refused(names, name):
    with pytest.raises(fs.ConfigError, match=f"pos_label={names[0]} or .*pos_label={names[1]}"):
        config_of(labels_of(*names), name)


def test_a_missing_label_or_option_is_refused():
    with pytest.raises(fs.ConfigError, match=r"pos_label=0: .* choose from 1, 2"):
        config_of(labels_of(1, 2), "f1_score", pos_label=0)
    with pytest.raises(fs.ConfigError, match=r"set metric.beta="):
        config_of(labels_of(0, 1), "fbeta_score")


@pytest.mark.parametrize(
    ("names", "name", "options", "changes"),
    [
        ((0, 1), "f1_score", {}, False),
        ((-1, 1), "f1_score", {}, False),
        (("no", "yes"), "f1_score", {}, False),
        (("attack", "normal"), "f1_score", {"pos_label": 0}, False),
        (("attack", "normal"), "f1_score", {"average": "macro"}, False),
        ((1, 2), "roc_auc_score", {}, False),
        ((1, 2), "f1_score", {}, True),
        ((1, 2, 5), "mean_absolute_error", {}, True),
    ],
)
def test_only_a_changed_result_marks_the_run_id(names, name, options, changes):
    config = config_of(labels_of(*names), name, **options)
    marks = config.content().keys() & {"metric.labels_as", "metric.labels", "metric.max_fpr"}
    assert marks == ({"metric.labels_as"} if changes else set())


def test_typed_options_give_the_same_run():
    labels = labels_of(1, 2)
    typed = config_of(labels, "fbeta_score", beta="0.5", pos_label="2", zero_division="nan")
    given = config_of(labels, "fbeta_score", beta=0.5, pos_label=2, zero_division=np.nan)
    assert typed.run_id == given.run_id


def test_a_partial_and_a_custom_function_take_options():
    def scaled(labels, predicted, factor, weights=None):
        return factor * (weights or 1)

    labels = labels_of("normal", "attack")
    custom = config_of(labels, scaled, factor="2", weights=3).metric
    assert custom.numbers(np.zeros(2, int), np.eye(2)) == {"scaled": 6}
    recall = config_of(labels, partial(metrics.recall_score, pos_label="attack")).metric
    bound = recall._for_classes(("attack", "normal"))
    assert bound.numbers(np.array([0, 0, 1]), np.eye(2)[[0, 1, 1]]) == {"recall_score": 0.5}


def test_options_of_different_types_share_a_results_folder(tmp_path):
    labels = labels_of("no", "yes")
    for options in ({}, {"pos_label": "no", "zero_division": 0}):
        fs.run(config_of(labels, "recall_score", **options), results=tmp_path)
    assert set(fs.load(tmp_path / "runs", "runs")["metric.pos_label"].astype(str)) == {"1", "no"}
