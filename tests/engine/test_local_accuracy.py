"""Local test accuracy, which weights the test set by each client's label distribution."""

import numpy as np
import pyarrow.parquet as pq
import pytest

import fedscale
from fedscale.engine.blocks import tensors
from fedscale.engine.problems import partition_data
from fedscale.store.parquet import reading
from fedscale.tasks.metrics.local_scores import score_on_local_labels
from tests.support import records
from tests.support.tiny_run import config, finish, orchestrator, problem

pytestmark = pytest.mark.usefixtures("small_transformers")


def naive(predicted, labels, local):
    """Mean over a client's training images of the accuracy on test images of the same class."""
    by_class = {k: np.mean(predicted[labels == k] == k) for k in set(labels.tolist())}
    known = [by_class[k] for k in local.tolist() if k in by_class]
    return np.mean(known) if known else np.nan


def test_local_accuracy_matches_a_naive_computation():
    rng = np.random.default_rng(0)
    labels = rng.choice([0, 1, 2, 4], 200)  # no test image of class 3
    predicted = np.where(rng.random((5, 200)) < 0.5, labels, rng.integers(0, 5, (5, 200)))
    local = [rng.integers(0, 5, 30), np.array([2]), np.array([3, 3, 0]), np.array([3]), labels]
    correct = [np.bincount(labels[each == labels], minlength=5) for each in predicted]
    counts = [np.bincount(each, minlength=5) for each in local]
    actual = score_on_local_labels(
        np.array(correct), np.bincount(labels, minlength=5), np.array(counts)
    )
    expected = [
        naive(each, labels, selected) for each, selected in zip(predicted, local, strict=True)
    ]
    np.testing.assert_allclose(actual, expected, rtol=1e-12)
    assert np.isnan(actual[3])
    assert actual[4] == pytest.approx(np.mean(predicted[4] == labels))  # the test set's own labels


@pytest.mark.slow
def test_run_records_local_accuracy():
    run = finish(orchestrator(config(**{"merge.head": "local"})))
    worker, data = run.pool.workers[0], problem().dataset
    payload = tensors(run.payload(), "cpu")
    of_class = [worker.test_labels == k for k in range(data.num_classes)]
    expected = []
    for client, selected in enumerate(partition_data(run.config, data)[0]):
        local = payload.at(slice(client, client + 1))
        scores = [
            worker.learner.evaluate(local, worker.test_inputs[k], worker.test_labels[k])[0].sum()
            / n
            for k in of_class
            if (n := int(k.sum()))
        ]
        expected.append(np.mean([scores[k] for k in data.train.labels[selected]]))
    actual = [row["accuracy_own"] for row in run.tables["clients"][-8:]]
    np.testing.assert_allclose(actual, expected, rtol=1e-6)
    assert run.tables["rounds"][-1]["accuracy_own_mean"] == pytest.approx(np.mean(expected))


def test_data_with_clients_are_scored_on_each_clients_own_samples():
    """One writer has swapped labels, so that client's model is wrong for all others."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(400, 2)).astype(np.float32)
    writer = np.array(["ann", "bob", "cy", "dee"])[np.arange(400) % 4]
    y = (x[:, 0] > 0) ^ (writer == "cy")
    train, test = slice(300), slice(300, 400)
    test_writer = np.where(
        writer[test] == "dee", "zoe", writer[test]
    )  # zoe has no training samples
    run = fedscale.run(
        fedscale.preset(
            "fedavg",
            data=((x[train], y[train], writer[train]), (x[test], y[test], test_writer)),
            backbone="mlp",
            **{"data.partition": "natural", "local.steps": 0, "local.lr": 0.1, "rounds": 1},
            **{"merge.head": "local", "regime.participation": 1, "local.epochs": 20},
        )
    )
    last = run.clients.set_index("client")
    for client, name in enumerate(["ann", "bob", "cy"]):
        model = fedscale.load_model(run, client=client)
        selected = test_writer == name
        expected = model(x[test][selected]).argmax(1).numpy() == y[test][selected]
        assert last["accuracy_own"][client] == pytest.approx(expected.mean())
    assert last["accuracy_own"][2] > 0.9 > 0.5 > last["accuracy"][2]
    assert np.isnan(last["accuracy_own"][3])


@pytest.mark.slow
def test_personal_models_have_higher_local_than_global_accuracy():
    keys = {"rounds": 6, "eval_every": 6, "data.clients": 6, "data.train_size": 300}
    keys |= {"data.test_size": 100, "data.alpha": 0.1, "regime.participation": 1.0}
    last = fedscale.run(fedscale.preset("ditto", "offline", keys)).rounds.iloc[-1]
    assert last["accuracy_own_mean"] > last["accuracy_mean"] + 0.1


def test_older_results_load_without_local_accuracy(tmp_path):
    name = records.write(tmp_path, "old", records.config())
    for table, column in (("rounds", "accuracy_own_mean"), ("clients", "accuracy_own")):
        for path in (tmp_path / "old" / "_live" / name).glob(f"{table}*.parquet"):
            pq.write_table(pq.ParquetFile(path).read().drop_columns([column]), path)
        actual = reading.load(tmp_path / "old", table)
        assert actual[column].isna().all() and len(actual)
