"""Regression with several targets agrees with a PyTorch loop and scikit-learn's metrics."""

import copy

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import mean_absolute_error, r2_score, root_mean_squared_error
from torch import nn

import fedscale as fs
from fedscale.engine.problems import partition_data
from tests.support.tabular import start
from tests.support.tiny_run import finish

pytestmark = pytest.mark.usefixtures("cache")
RNG = np.random.default_rng(0)
X = RNG.normal(size=(120, 4)).astype(np.float32)
Y = (X[:, :2] + X[:, 2:] * RNG.random((120, 2))) * [1000, 0.01] + [5000, -0.1]
SITES = np.arange(120) % 4
TRAIN, VALIDATION, TEST = slice(80), slice(80, 100), slice(100, None)
KEYS = {
    "cpus_per_worker": 1,
    "task.name": "regression",
    "data.partition": "natural",
    "data.scale": "none",
    "regime.participation": 1,
    "local.batch_size": 20,
    "local.epochs": 1,
    "local.lr": 0.2,
    "optimizer.momentum": 0,
    "rounds": 3,
    "eval_every": 1,
    "data": tuple((X[rows], Y[rows], SITES[rows]) for rows in (TRAIN, VALIDATION, TEST)),
}
RING = {"graph.name": "edge_list", "graph.directed": False, "graph.edges": "0-1 1-2 2-3 3-0"}


def make():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


def config(keys=(), method="fedavg"):
    return fs.preset(method, backbone=make, **KEYS | dict(keys))


def reference(on_ring=False, lr=0.2):
    """Return each client's predictions after three rounds of one step and an average."""
    mean, std = Y[TRAIN].mean(0), Y[TRAIN].std(0)
    x, y = torch.tensor(X), torch.tensor((Y - mean) / std).float()
    models = [make() for _ in range(4)]
    for _ in range(3):
        for site, model in enumerate(models):
            model.zero_grad()
            nn.MSELoss()(model(x[site:80:4]), y[site:80:4]).backward()
            torch.optim.SGD(model.parameters(), lr).step()
        states = [copy.deepcopy(model.state_dict()) for model in models]
        for site, model in enumerate(models):
            near = [states[(site + step) % 4] for step in (-1, 0, 1)] if on_ring else states
            model.load_state_dict({key: sum(s[key] for s in near) / len(near) for key in near[0]})
    return [model(x).detach().numpy() * std + mean for model in models]


def assert_matches(run, predictions, rows=TEST):
    np.testing.assert_allclose(fs.load_model(run, 1)(X), predictions[1], rtol=1e-4)
    for column, metric in (("r2_mean", r2_score), ("rmse", root_mean_squared_error)):
        expected = np.mean([metric(Y[rows], values[rows]) for values in predictions])
        assert run.summary[column] == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("method", "keys"),
    [("fedavg", {}), ("fedavg", {"fast_paths": False}), ("fednova", {}), ("dpsgd", RING)],
)
@pytest.mark.slow_except("fedavg-keys0")
def test_training_and_scores(method, keys):
    run = fs.run(config(keys | {"metric": mean_absolute_error}, method))
    predictions = reference(on_ring=keys == RING)
    assert_matches(run, predictions)
    errors = [mean_absolute_error(Y[TEST], values[TEST]) for values in predictions]
    assert run.summary["mean_absolute_error"] == pytest.approx(np.mean(errors), rel=1e-4)
    fs.save_model(run, "model.safetensors")
    saved = fs.load_model("model.safetensors", backbone=make)
    np.testing.assert_allclose(saved(X), predictions[0], rtol=1e-4)


@pytest.mark.slow
def test_a_resumed_run(tmp_path):
    start(config(), tmp_path).advance()
    resumed = start(config(), tmp_path, resume=True)
    assert resumed.committed == 1
    finish(resumed)
    assert_matches(fs.load_run("tiny", config().run_id, backbone=make), reference())


@pytest.mark.slow
def test_tuning(without_ray):
    keys = {key: value for key, value in KEYS.items() if key != "local.lr"}
    fs.Sweep("fedavg", name="tuned", seeds=[0], tune=2, backbone=make, **keys).run(results="out")
    for folder, rows in (("out/tuned-validation", VALIDATION), ("out/tuned", TEST)):
        for run_id in fs.load(folder, "runs")["run_id"]:
            run = fs.load_run(folder, run_id, backbone=make)
            assert_matches(run, reference(lr=run.config.local.lr), rows)


@pytest.mark.slow
def test_local_test_sets_and_early_stopping():
    run = fs.run(config({"early_stopping.monitor": "rmse", "eval_every": 1}))
    expected = root_mean_squared_error(Y[VALIDATION], reference()[0][VALIDATION])
    assert run.rounds["validation_value"].iloc[-1] == pytest.approx(expected, rel=1e-4)
    run = fs.run(config({"data.local_test": 0.25}))
    parts, _ = partition_data(run.config, run.config.data.load())
    errors = [
        root_mean_squared_error(Y[rows], fs.load_model(run)(X[rows])) for rows in parts.held_out
    ]
    assert run.summary["rmse"] == pytest.approx(np.mean(errors), rel=1e-4)


def test_targets_from_columns():
    inputs, targets = pd.DataFrame(X).add_prefix("x"), pd.DataFrame(Y, columns=["t+1", "t+2"])
    rows = inputs.join(targets)
    rows.to_csv("rows.csv", index=False, sep=";", decimal=",")
    usual = {"backbone.name": "linear", "data.clients": 2}
    for keys in [
        {"data.name": "rows.csv", "data.label": "t+1+t+2"},
        {"data": rows, "data.label": ["t+1", "t+2"]},
        {"data": (inputs, targets), "task.name": "regression"},
    ]:
        run = fs.preset("fedavg", **usual | keys)
        train = run.data.load().train
        np.testing.assert_allclose(train.targets, Y[train.rows])
        assert isinstance(run.task, fs.Regression) and run.data.dataset_metadata.shape == (4,)
    for values, cause in [
        (targets["t+2"].shift(), "1 of 120 labels are missing"),
        ("x", "numeric"),
        (1, "vary"),
    ]:
        with pytest.raises(fs.ConfigError, match=rf"t\+2.*{cause}"):
            fs.preset(
                "fedavg", data=rows.assign(**{"t+2": values}), **usual, **{"data.label": "t+1+t+2"}
            )


def test_arrays_keep_their_windows_and_name_a_missing_target():
    windows = RNG.random((120, 24, 12), np.float32)
    np.testing.assert_array_equal(
        config({"data": (windows, Y, SITES)}).data.load().train.images[0], windows
    )
    with pytest.raises(fs.ConfigError, match=r"target 1: .* missing"):
        config({"data": (X, np.where(Y > 6000, np.nan, Y), SITES)})
