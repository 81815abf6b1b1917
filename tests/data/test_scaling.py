"""`data.scale=auto` standardizes whatever would keep a model from learning."""

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom import offsets

KEYS = {"data.clients": 3, "data.partition": "iid", "backbone.name": "linear"}
KEYS |= {"regime.participation": 1, "rounds": 5, "local.lr": 0.5, "cpus_per_worker": 1}


def table():
    rows = pd.DataFrame(np.random.default_rng(0).normal(size=(300, 2)), columns=["a", "b"])
    return rows.assign(label=(rows["a"] + rows["b"] > 0).astype(int))


@pytest.mark.parametrize("value", [100.0, -2024.1, 1e30])
def test_a_large_constant_is_standardized(value):
    config = fs.preset("fedavg", data=table().assign(setting=value), **KEYS)
    assert config.data.scale == "standard"
    assert fs.run(config).summary["accuracy_mean"] > 0.9


@pytest.mark.parametrize("value", [0.0, 1e-6, 1.0, 4.0])
def test_a_small_constant_needs_no_scaling(value):
    assert fs.preset("fedavg", data=table().assign(setting=value), **KEYS).data.scale == "none"


def timestamps(start, form):
    rng = np.random.default_rng(0)
    features = rng.normal(size=(300, 2)) * [0.05, 1]
    labels = (features[:, 0] > 0.03 * features[:, 1]).astype(int)
    features[:, 0] += start
    if form == "array":
        return (features, labels), features, labels
    rows = pd.DataFrame(features, columns=["seconds", "b"])
    return rows.assign(label=labels), rows, labels


@pytest.mark.parametrize("form", ["array", "table"])
def test_a_very_large_feature_keeps_its_variation(form, tmp_path):
    data, inputs, labels = timestamps(1.7e9, form)
    run = fs.run(fs.preset("fedavg", data=data, **KEYS))
    assert run.summary["accuracy_mean"] > 0.9
    fs.save_model(run, tmp_path / "model.safetensors")
    model = fs.load_model(tmp_path / "model.safetensors")
    for samples in (inputs, np.asarray(inputs), pd.DataFrame(np.asarray(inputs))):
        assert (np.asarray(model(samples).argmax(1)) == labels).mean() > 0.9


@pytest.mark.parametrize("form", ["array", "table"])
def test_a_warm_start_shifts_features_like_its_model(form, tmp_path):
    first, _, _ = timestamps(1.7e9 + 0.49, form)
    second, inputs, _ = timestamps(1.7e9 + 0.51, form)  # Its own offset would be 1 larger.
    path = str(tmp_path / "model.safetensors")
    fs.save_model(fs.run(fs.preset("fedavg", data=first, **KEYS)), path)
    keys = KEYS | {"warm_start.path": path, "local.lr": 1e-9, "rounds": 1}
    run = fs.run(fs.preset("fedavg", data=second, **keys))
    assert run.summary["accuracy_mean"] > 0.8
    np.testing.assert_allclose(fs.load_model(run)(inputs), fs.load_model(path)(inputs), atol=1e-4)


@pytest.mark.parametrize("values", [1.7e9 + 3600.0 * np.arange(300), 2020.0 + np.arange(300) % 2])
def test_features_that_float32_holds_are_not_shifted(values):
    assert offsets.of_column(values) == 0
    assert offsets.of_column(np.full(300, 1e9 + 0.1)) == 0
