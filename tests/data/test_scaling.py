"""`data.scale=auto` standardizes whatever would keep a model from learning."""

import numpy as np
import pandas as pd
import pytest

import fedscale as fs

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
