"""Regression: parsing, training on and evaluating continuous labels."""

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.config import ConfigError, from_json
from fedscale.tasks import measures
from fedscale.tasks.regression import Regression

KEYS = {"backbone.name": "mlp", "data.partition": "iid", "data.clients": 4, "rounds": 3}


def samples(count=300):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count, 4)).astype(np.float32)
    return x, 40 + 10 * (x @ [1, -2, 0.5, 0]) + rng.normal(size=count)


@pytest.fixture
def write_csv(tmp_path, monkeypatch):
    """Return a function that writes a CSV file with the given labels and returns its path."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def write(labels, name="table.csv", mark=","):
        rows = [mark.join(["a", "b", "c", "d", "label"])]
        rows += [
            mark.join(
                [*(f"{value:.3f}".replace(".", "." if mark == "," else ",") for value in x), y]
            )
            for x, y in zip(samples(len(labels))[0], labels, strict=True)
        ]
        (tmp_path / name).write_text("\n".join(rows))
        return str(tmp_path / name)

    return write


def preset(data, method="fedavg", **keys):
    return fs.preset(method, "offline", {**KEYS, "data.name": data, **keys}, spare=[])


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "scaffold", "dpsgd"])
def test_fractional_labels_select_regression(write_csv, method):
    run = preset(write_csv([f"{v:.2f}" for v in samples()[1]]), method, **{"graph.degree": 2})
    assert run.task == Regression() and "the task is regression" in "".join(
        run.data.dataset_metadata.notes
    )
    assert from_json(run.json_text()) == run
    done = fs.run(run)
    last = done.rounds.iloc[-1]
    assert last["r2_mean"] > 0.8 and last["accuracy_mean"] is None
    assert last["rmse"] == pytest.approx(done.clients["rmse"].tail(4).mean())
    test = run.data.load().test
    truth = test.targets
    result = fs.load_model(done)(test.images[0][test.rows]).numpy()
    error = np.square(result - truth)
    assert np.sqrt(error.mean()) == pytest.approx(done.clients["rmse"].iloc[-4], rel=1e-3)
    assert 1 - error.mean() / truth.var() == pytest.approx(done.clients["r2"].iloc[-4], rel=1e-3)


def test_integer_labels_can_be_regression_targets(write_csv):
    path = write_csv([f"{v:.0f}" for v in samples()[1]])
    classes = preset(path, **{"task.name": "classification"})
    assert classes.task.key == "classes"
    run = preset(path, **{"task.name": "numbers"})
    assert run.data.load().num_classes == 10 and len(run.data.load().test) > 50
    assert preset(path, **{"task.name": "regression"}).run_id == run.run_id
    assert run.run_id != classes.run_id and classes.data.amounts is False
    assert run.replace({"task.name": "classes"}).run_id == classes.run_id
    assert fs.run(run).rounds["r2_mean"].iloc[-1] > 0.8


def test_negative_integer_targets(write_csv):
    x, y = samples()
    data = x, (y - 40).round().astype(int)
    keys = {key: value for key, value in KEYS.items() if key != "data.name"}
    run = fs.preset("fedavg", "offline", keys, data=data, task="numbers")
    assert fs.run(run).rounds["r2_mean"].iloc[-1] > 0.8
    with pytest.raises(ConfigError, match=r"labels are negative.*task.name=regression"):
        fs.preset("fedavg", "offline", keys, data=data)


def test_rescaled_targets_change_the_run_id():
    x, y = samples()
    keys = {key: value for key, value in KEYS.items() if key != "data.name"}
    for labels in (y, y.round().astype(int)):
        runs = [
            fs.preset("fedavg", "offline", keys, data=(x, each), task="numbers")
            for each in (labels, 2 * labels)
        ]
        means = [run.data.load().train.targets.mean() for run in runs]
        assert runs[0].run_id != runs[1].run_id and means[1] == pytest.approx(2 * means[0])


def test_formatted_and_missing_labels(write_csv):
    labels = [f"{v:.2f}" for v in samples()[1]]
    assert preset(write_csv([*labels[:-1], '"1,234.50"'])).data.load().train.targets.max() == 1234.5
    with pytest.raises(ConfigError, match="1 of 300 labels are missing"):
        preset(write_csv([*labels[:-1], "n/a"], "gap.csv"))
    with pytest.raises(ConfigError, match="'cheap' in row 300 is not a number"):
        preset(write_csv([*labels[:-1], "cheap"], "word.csv"))
    path = write_csv([f'"{1000 + v:,.0f}"' for v in samples()[1]], "thousands.csv")
    whole = preset(path, **{"task.name": "classification"})
    assert "1040" in whole.data.dataset_metadata.classes


def test_decimal_commas(write_csv):
    labels = [f"{v:.2f}" for v in samples()[1]]
    result = [
        preset(write_csv([v.replace(".", p) for v in labels], f"{n}.csv", mark))
        .data.load()
        .train.targets
        for n, (mark, p) in enumerate([(",", "."), (";", ",")])
    ]
    assert result[0] == pytest.approx(result[1])


def test_label_leakage_is_reported():
    x, y = samples()
    run = fs.preset("fedavg", "offline", {"backbone.name": "mlp"}, data=(np.c_[x, 2 * y], y))
    assert "copy among the inputs (feature 5)" in "".join(run.data.dataset_metadata.notes)


def test_invalid_configurations_are_rejected(write_csv):
    whole = write_csv(["7.5"] * 300)
    with pytest.raises(ConfigError, match=r"all labels are 7.5: there is nothing to predict"):
        preset(whole)
    with pytest.raises(ConfigError, match=r"task.name=\w+: the labels .* are classes"):
        fs.preset("fedavg", "offline", {"task.name": "numbers"})
    path = write_csv([f"{v:.2f}" for v in samples()[1]], "other.csv")
    with pytest.raises(ConfigError, match=r"task.name=\w+: the labels .* have fractions"):
        preset(path, **{"task.name": "classes"})
    for key, value in (("head.name", "ridge"), ("metric.name", "f1"), ("merge.name", "ntk")):
        with pytest.raises(ConfigError, match=f"{key}={value}: needs .*task.name=class"):
            preset(path, **{key: value})


def test_padding_has_no_loss():
    labels = torch.tensor([1.0, float("nan")])
    outputs = torch.tensor([[3.0], [5.0]], requires_grad=True)
    losses = Regression().padded(outputs, labels)
    losses.sum().backward()
    assert losses.tolist() == [4, 0] and outputs.grad.tolist() == [[4], [0]]


def test_metrics_are_derived_from_settings():
    assert [each.name for each in measures.task_metrics({"task.measures": "r2 rmse"})] == [
        "r2",
        "rmse",
    ]
    assert measures.score({}).mean == "accuracy_mean" and measures.score({}).factor == 100
    assert measures.score({"task.measures": "top_5"}).label == "top 5"


class Huber(fs.Regression):
    """A user's loss."""

    delta: float = 1.0

    def losses(self, outputs, labels):
        assert labels.isfinite().all()  # also where batches are padded
        error = outputs[..., 0] - labels
        return torch.nn.functional.huber_loss(error, 0 * error, reduction="none", delta=self.delta)


def test_custom_loss(write_csv):
    path = write_csv([f"{v:.2f}" for v in samples()[1]])
    keys = {key: value for key, value in KEYS.items() if key != "data.name"}
    keys |= {"data.name": path, "local.batch_size": 7, "data.partition": "dirichlet"}
    small, large = (
        fs.run(fs.preset("fedavg", "offline", keys, task=Huber(delta=delta)))
        for delta in (0.1, 1e6)
    )
    plain = fs.run(fs.preset("fedavg", "offline", keys))
    assert small.config.run_id != plain.config.run_id
    assert small.rounds["r2_mean"].iloc[-1] > 0
    first = large.rounds["loss"].iloc[0] / plain.rounds["loss"].iloc[0]
    assert 0.4 < first < 0.8  # With a large delta, the Huber loss is half the squared error.
