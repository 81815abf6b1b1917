"""Warm starts on other classes, targets, groups and folds, and the marks of their warnings."""

import pickle

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.engine import problems
from fedscale.report.notes.overlap import _caveats
from fedscale.store import warning_kinds

KEYS = {"cpus_per_worker": 1, "backbone.name": "mlp", "rounds": 1, "regime.participation": 1}
KEYS |= {"data.partition": "iid", "data.clients": 2}
START = {"warm_start.path": "saved/runs"}
NEW_HEAD = START | {"warm_start.head": "new"}
UNTRAINED = {"local.lr": 1e-20}


@pytest.fixture(autouse=True)
def folder(cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def cohort(seed, classes=0, mean=120, scale=10, name="label"):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.normal(size=(200, 4)), columns=[*"abcd"])
    values = mean + scale * (rows["a"] + rows["b"])
    return rows.assign(**{name: pd.qcut(values, classes, labels=False) if classes else values})


def train(rows, keys=(), results=None):
    return fs.run(fs.preset("fedavg", data=rows, **KEYS | dict(keys)), results=results)


@pytest.mark.slow_except("3-5-all")
@pytest.mark.parametrize(
    ("before", "after", "layers"), [(3, 5, "all"), (3, 2, "head"), (3, 0, "lora"), (0, 0, "all")]
)
def test_a_new_head_is_a_cold_starts_head_on_the_saved_body(before, after, layers):
    saved = train(cohort(0, before), results="saved")
    rows = cohort(1, after, mean=1, scale=0.1)
    keys = UNTRAINED | {"backbone.train": layers}
    cold = train(rows, keys)
    run = train(rows, keys | NEW_HEAD)
    assert run.samples.get("unit") == cold.samples.get("unit")
    assert run.samples["names"] == cold.samples["names"]
    assert "differs" not in run.summary["warnings"]
    np.testing.assert_allclose(run.payload["head.weight"], cold.payload["head.weight"])
    body, _ = fs.body_and_head(fs.load_model(saved).network.requires_grad_())
    weights = fs.load_model(run).network.state_dict()
    torch.testing.assert_close({name: weights[name] for name in body}, body)


@pytest.mark.slow
def test_refusals_name_the_remedy():
    linear = {"backbone.name": "linear"}
    train(cohort(0, 3), linear, "saved")
    with pytest.raises(fs.ConfigError, match=r"set warm_start\.head=new"):
        train(cohort(1, 4), linear | START)
    with pytest.raises(fs.ConfigError, match="keeps nothing"):
        train(cohort(1, 4), linear | NEW_HEAD)


def test_only_a_clearly_different_target_gets_its_own_scale():
    saved = train(cohort(0), results="saved")
    named = START | {"data.label": "dose"}
    other = train(cohort(1, mean=1, scale=0.1, name="dose"), named)
    assert other.samples["unit"] == pytest.approx((1, 0.14), abs=0.03)
    renamed = train(cohort(1, name="dose"), named)
    assert "the target has changed" in renamed.summary["warnings"]
    other_unit = train(cohort(1, mean=1, scale=0.1), START)
    assert other_unit.summary["warning_kinds"] == "target_scale"
    assert renamed.samples["unit"] == other_unit.samples["unit"] == saved.samples["unit"]


def test_groups_are_recognized_in_another_file():
    grouped = {"data.group_by": "patient"}
    old = cohort(0, 2).assign(patient=np.arange(200) % 50)
    saved = train(old, grouped, "saved")
    trained = old["patient"][saved.config.data.load().train.rows]
    patients = 69 - np.arange(200) % 50
    cohort(1, 2).assign(patient=[f"{number:03}" for number in patients]).to_parquet("new.parquet")
    run = fs.run(fs.preset("fedavg", **KEYS | grouped | START | {"data.name": "new.parquet"}))
    tested = patients[problems.load_problem(run.config).dataset.test.rows]
    expected = f"{np.isin(tested, trained).sum()} of {len(tested)} test samples share their group"
    assert expected in run.summary["warnings"]
    assert run.summary["warning_kinds"] == "test_overlap"
    strangers = cohort(1, 2).assign(patient=100 + patients)
    assert train(strangers, grouped | START).summary["warning_kinds"] == ""
    assert train(cohort(1, 2), START).summary["warning_kinds"] == "unknown_overlap"


@pytest.mark.slow
def test_each_fold_starts_from_the_same_fold():
    rows = cohort(0, 2)
    folds = [{"data.folds": 3, "data.fold": fold} for fold in range(3)]
    train(rows, folds[0], "saved")
    with pytest.raises(fs.ConfigError, match=r"data\.fold=0"):
        train(rows, folds[1] | START)
    saved = train(rows, folds[1], "saved")
    run = train(rows, folds[1] | START | UNTRAINED)
    torch.testing.assert_close(fs.load_model(run)(rows), fs.load_model(saved)(rows))
    with pytest.raises(fs.ConfigError, match=r"no saved run has data\.fold=2"):
        train(rows, folds[2] | START)
    with pytest.raises(fs.ConfigError, match="cover several folds"):
        train(cohort(1, 2), START)


def test_a_readers_warning_keeps_its_kind_up_to_the_table():
    rows = cohort(0, 2)
    np.savez("leak.npz", x=rows.select_dtypes("number").to_numpy(float), y=rows["label"])
    run = fs.run(fs.preset("fedavg", **KEYS | {"data.name": "leak.npz"}), results="results")
    assert run.summary["warning_kinds"] == "label_leak"
    assert "One feature determines the label" in fs.compare("results").to_markdown()
    [warning] = pickle.loads(pickle.dumps(run.config.data.dataset_metadata.warnings))
    assert warning_kinds.kind_of(warning) == "label_leak"


@pytest.mark.parametrize(
    ("text", "caveat"),
    [
        ("3 of 20 test samples are among the training samples too", "Test samples"),
        ("2 of 9 early-stopping samples share their group with training samples", "Validation"),
        ("the saved run was trained on this run's validation samples", "Validation"),
        ("so test windows may overlap training windows", "Test samples"),
    ],
)
def test_only_runs_without_kinds_are_marked_by_their_text(text, caveat):
    runs = pd.DataFrame({"run_id": ["old", "new"], "warnings": text, "warning_kinds": [None, ""]})
    [(run_id, found)] = _caveats(runs).items()
    assert run_id == "old" and found.startswith(caveat)
