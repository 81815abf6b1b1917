"""The mean R² over folds that vary little is the R² of all predictions together."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, root_mean_squared_error

import fedscale as fs
from fedscale.config import from_json

KEYS = {"data.folds": 3, "data.partition": "iid", "data.clients": 2, "rounds": 1}
KEYS |= {"backbone.name": "linear", "cpus_per_worker": 1}


def patients():
    rng = np.random.default_rng(0)
    patient = np.repeat([0, 1, 2], [10, 20, 30])
    rows = pd.DataFrame({"a": patient + 0.02 * rng.normal(size=60), "b": rng.normal(size=60)})
    rows["label"] = 50 + 10 * rows["a"] + 0.2 * rows["b"] ** 2
    return rows.assign(other=rows["label"] ** 2, patient=patient)


@pytest.mark.parametrize("targets", [["label"], ["label", "other"]])
def test_the_folds_average_to_the_pooled_r2(targets):
    rows = patients()[["a", "b", "patient", *targets]]
    keys = KEYS | {"data.group_by": "patient", "data.label": "+".join(targets)}
    config = fs.preset("fedavg", data=rows, **keys)
    predictions = np.empty((60, len(targets)))
    scores = []
    for fold in range(3):
        run = fs.run(config.replace({"data.fold": fold}))
        tested = run.config.data.load().test.rows
        predictions[tested] = np.reshape(fs.load_model(run)(rows.iloc[tested]), (len(tested), -1))
        scores.append(run.summary["r2_mean"])
        rmse = root_mean_squared_error(rows[targets].iloc[tested], predictions[tested])
        assert run.summary["rmse"] == pytest.approx(rmse, rel=1e-4)
    assert np.mean(scores) == pytest.approx(r2_score(rows[targets], predictions), abs=1e-4)
    assert from_json(config.json_text()).run_id == config.run_id


def test_other_runs_keep_their_own_variance():
    rows = patients().drop(columns="other").assign(a=np.random.default_rng(1).normal(size=60))
    shuffled = fs.preset("fedavg", data=rows.drop(columns="patient"), **KEYS)
    grouped = fs.preset("fedavg", data=rows, **KEYS, **{"data.group_by": "patient"})
    unpooled = grouped.replace({"task.pooled_variance": False})
    assert grouped.content()["task.pooled_variance"]
    for config in (shuffled, unpooled, grouped.replace({"data.validation": 0.3})):
        assert "task.pooled_variance" not in config.content()
