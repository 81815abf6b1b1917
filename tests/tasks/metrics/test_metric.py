"""Additional metrics: recording, validation and use as a search objective."""

import json

import numpy as np
import pytest
from sklearn.metrics import balanced_accuracy_score, f1_score

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.engine.problems import load_problem
from fedscale.store.parquet import packs
from fedscale.sweep.options import BAD_INPUT, run_command
from fedscale.tasks.metrics.component import F1
from tests.support.tiny_run import config, words

pytestmark = pytest.mark.usefixtures("small_transformers")


def spread(labels, predicted, logits):
    """Return the standard deviation of a client's logits."""
    return logits.std() + 0 * len(labels)


def test_f1_matches_sklearn():
    rng = np.random.default_rng(0)
    for classes in (2, 5, 40):
        labels, logits = rng.integers(0, classes, 30), rng.normal(size=(30, classes))
        predicted = logits.argmax(1)
        expected = f1_score(labels, predicted, average="macro", zero_division=0)
        assert F1().numbers(labels, logits)["f1"] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"merge.head": "local"}, {"data.eval_size": 30}])
def test_function_is_recorded_per_client(keys, tmp_path):
    c = config(metric=balanced_accuracy_score, **keys)
    run = fs.run(c, results=str(tmp_path))
    last = run.clients[run.clients["round"] == 3]
    test = load_problem(c).dataset.test
    for client in (0, 5):
        model = fs.load_model(run, client=client)
        logits = np.zeros((len(test), 40), np.float32)
        for rows, images in test.groups(np.arange(len(test))):
            logits[rows] = model(images).numpy()
        expected = balanced_accuracy_score(test.labels, logits.argmax(1))
        result = last.set_index("client")["balanced_accuracy_score"][client]
        assert result == pytest.approx(expected)
    mean = last["balanced_accuracy_score"].mean()
    assert run.summary["balanced_accuracy_score"] == pytest.approx(mean)
    for table in ("rounds", "clients"):
        stored = fs.load(tmp_path / "runs", table)
        assert stored["balanced_accuracy_score"].iloc[-1] == pytest.approx(
            getattr(run, table)["balanced_accuracy_score"].iloc[-1]
        )
    assert fs.load(tmp_path / "runs", "runs")["metric.name"].notna().all()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "promptfl", "afl"])
def test_every_model_type_provides_logits(method):
    keys = {"rounds": 1, "eval_every": 1, "data.train_size": 200, "data.test_size": 40}
    run = fs.run(fs.preset(method, "offline", {**keys, "data.clients": 5}, [], metric=spread))
    assert (run.clients["spread"] > 0).all()


def test_metric_enters_the_run_id_only_if_set():
    assert "metric" not in json.loads(config().json_text())
    named = config(**{"metric.name": "f1"})
    assert (
        named.run_id != config().run_id and json.loads(named.json_text())["metric"]["name"] == "f1"
    )


@pytest.mark.slow
def test_runs_with_and_without_a_metric_share_a_folder(tmp_path):
    fs.run(config(), results=str(tmp_path))
    fs.run(config(**{"metric.name": "f1"}), results=str(tmp_path))
    packs.pack(str(tmp_path), "runs")
    for table in ("rounds", "clients"):
        result = fs.load(tmp_path / "runs", table, {"round": 3})
        assert result["f1"].notna().any() and result["f1"].isna().any()


BAD = """
def breaks(labels, predicted):
    return 1 / 0
def text(labels, predicted):
    return "good"
def loss(labels, predicted):
    return 1.0
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("bad.py:breaks", "bad.py:3: ZeroDivisionError"),
        ("bad.py:text", "text is str, not a number"),
        ("bad.py:loss", "not already a result column"),
        ("bad.py:none", "it has breaks, text, loss"),
        ("accuracy", "f1, or a custom class as FILE.py:Metric"),
    ],
)
def test_invalid_metric_gives_one_error(name, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bad.py").write_text(BAD)
    assert run_command(cli, ["run", "dfrost", f"metric.name={name}", *words()]) == BAD_INPUT
    result = capsys.readouterr().err
    assert message in result and result.count("\n") == 1


def late(labels, predicted):
    return (labels == predicted).mean() if len(labels) > 30 else np.nan


SMALL = {"rounds": 3, "eval_every": 2, "data.train_size": 60, "data.test_size": 40}


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_nan_metric_is_stored_as_null(tmp_path):
    """A metric can be undefined on a subsample of the test set."""
    overrides = {**SMALL, "data.eval_size": 30, "metric": late}
    sweep = fs.Sweep("fedavg", name="late", metric="late", overrides=overrides, seeds=1)
    sweep.run(address="local", workers=0, results=str(tmp_path))
    result = fs.load(tmp_path / "late")
    assert result["status"].eq("completed").all()
    assert result.groupby("round")["late"].count().tolist() == [0, 0, 1]


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_search_optimizes_the_metric(tmp_path, capsys):
    sweep = fs.Sweep(
        "fedavg",
        name="by_f1",
        metric="f1",
        grid={"local.lr": fs.Axis((0.01, 0.1), low=0.01, high=1, log=True)},
        references={"plain": ("fedavg", {"local.lr": 0.001})},
        overrides={**SMALL, "metric.name": "f1"},
        search=3,
        seeds=1,
    )
    sweep.run(address="local", workers=0, results=str(tmp_path))
    message, result = capsys.readouterr().out, sweep.runs
    tried = result[result["label"] == ""]["local.lr"]
    assert len(tried) == tried.nunique() == 3 and tried.between(0.01, 1).all()
    assert len(result) == 4 and (result["status"] == "completed").all()
    last = sweep.rounds[(sweep.rounds["round"] == 3) & (sweep.rounds["label"] == "")]
    best = last.loc[last["f1"].idxmax()]
    assert f"best of the search: local.lr={best['local.lr']:.4g} (f1 {best['f1']:.4f})" in message


def test_torchmetrics_gets_advice_instead_of_a_numpy_error():
    library = {"__name__": "torchmetrics.functional"}
    exec("def accuracy(preds, target): return preds.eq(target).float().mean()", library)

    def wrapper(labels, predicted):
        return library["accuracy"](predicted, labels)

    with pytest.raises(fs.ConfigError, match="torchmetrics needs tensors"):
        fs.preset("fedavg", metric=library["accuracy"])
    with pytest.raises(ValueError, match="torchmetrics needs tensors"):
        fs.Metric.class_for(wrapper)().numbers(np.arange(2), np.eye(2))
