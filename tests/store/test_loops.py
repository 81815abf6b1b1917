"""Loops that reuse a path lose no run, and no deletion breaks a fine-tuned model."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.config.setting_columns import setting_types
from fedscale.store.checkpoints import checkpoint
from tests.store.test_sharing import merges, record, statuses
from tests.support.edited_project import SMALL, fedscale, sweep, write_method
from tests.support.shared_project import TABLE, copy_over, other_rounding, write_rows

MLP = SMALL | {"backbone.name": "mlp", "rounds": 1}
INPUTS = np.ones((1, 60), "f4")
pytestmark = pytest.mark.usefixtures("project")


def train(results, source="", method="fedavg", **settings):
    start = {"warm_start.path": source} if source else {}
    return fs.run(fs.preset(method, **MLP | start | settings), results=results)


def models_after_cleaning(results):
    assert fedscale(f"runs clean {results} --yes") == 0
    return len(list(Path(results).glob("*/_state/*.safetensors")))


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_source_that_gains_seeds_is_no_new_version():
    runs = []
    for seed in range(2):
        train("first", seed=seed)
        runs.append(train("second", "first/runs", seed=seed))
    configs = [run.config for run in runs]
    assert fs.load("second/runs")["version_status"].tolist() == ["current"] * 2
    cell = fs.compare("second/runs", values="loss").to_frame().to_numpy(float).item()
    assert cell == pytest.approx(np.mean([run.summary["loss"] for run in runs]))
    assert models_after_cleaning("second") == 2

    for path in Path("second/runs/_versions").iterdir():  # as release 0.9 wrote them
        use = json.loads(path.read_text())
        del use["source_digests"], use["continues"]
        path.write_text(json.dumps(use))
    repeated = train("second", "first/runs", seed=0).config
    assert statuses("second/runs", *configs, repeated) == "superseded current current"
    with pytest.warns(UserWarning, match="leaves out 1 superseded run"):
        assert fs.load("second/runs")["seed"].tolist() == [0, 1]


@pytest.mark.slow
def test_a_source_that_was_also_retrained_is_a_new_version():
    train("first")
    old = train("second", "first/runs").config
    with other_rounding():
        train("first")
    train("first", seed=1)
    new = train("second", "first/runs", seed=1).config
    assert statuses("second/runs", old, new) == "stale current"


@pytest.mark.slow
def test_seeds_and_phases_may_share_one_model_file():
    for seed in range(2):
        run = train(None, seed=seed)
        for _ in range(2):
            fs.save_model(run, "model.safetensors")
            run = train("results", "model.safetensors", seed=seed)
    with pytest.warns(UserWarning, match="earlier version of the weights from model"):
        loaded = fs.load("results/runs").sort_values("seed")
    assert loaded["version_status"].tolist() == ["stale"] * 2 + ["current"] * 2
    assert models_after_cleaning("results") == 4


@pytest.mark.slow
def test_a_warm_start_names_a_file_that_changed_between_its_saved_seeds():
    for seed in range(2):
        write_rows(seed)
        settings = TABLE | {"rounds": 1, "seed": seed}
        fs.run(fs.preset("fedavg", **settings), results="first")
        settings["warm_start.path"] = "first/runs"
        fs.run(fs.preset("fedavg", **settings), results="second")
    stored = fs.load("second/runs", "runs").sort_values("seed")["warnings"]
    assert ["different contents of rows.csv" in str(text) for text in stored] == [False, True]


def test_folds_in_one_file_are_named_and_never_cleaned():
    for fold in range(3):
        write_rows(fold)
        fs.run(fs.preset("fedavg", **TABLE | {"rounds": 1}), results="results")
    with pytest.warns(UserWarning, match=r"leaves out 2 .* of rows\.csv.* replaced=True"):
        assert len(fs.load("results/runs")) == 1
    assert len(fs.load("results/runs", replaced=True)) == models_after_cleaning("results") == 3
    assert "leaves out 2" in repr(fs.compare("results/runs"))

    shutil.rmtree("results/runs/_versions")  # Release 0.8 recorded no versions of files.
    with pytest.warns(UserWarning, match=r"different contents of rows\.csv"):
        assert fs.load("results/runs")["version_status"].tolist() == ["current"] * 3
    assert len(fs.compare("results/runs").to_frame()) == 3


def test_a_changed_file_replaces_all_seeds_once_it_repeats_one():
    write_rows(1)
    old = [record("a/s", base=TABLE, seed=seed) for seed in (0, 1)]
    write_rows(2)
    record("a/s", base=TABLE, seed=2)
    assert statuses("a/s", *old) == "stale stale"
    record("a/s", base=TABLE, seed=0)
    assert statuses("a/s", *old) == "superseded superseded"


@pytest.mark.slow
def test_warm_starts_that_were_repeated_after_an_edit_keep_their_models():
    for factor in (1, 2):
        write_method(factor)
        train("results", method="mine.py:Mine")
        train("results", "results/runs", **{"warm_start.run": "Mine"})
    assert models_after_cleaning("results") == 4


def fine_tune(results, source):
    """Train a head, and return a function that checks its model in a results folder."""
    run = train(results, source, **{"backbone.train": "head"})
    expected = fs.load_model(run)(INPUTS)

    def check(folder):
        assert fs.load_model(f"{folder}/runs", run=run.config.run_id)(INPUTS).equal(expected)

    return check


def test_a_fine_tuned_model_survives_a_copy_with_other_rounding(capsys):
    base = train("a").config
    check = fine_tune("a", "a/runs")
    with other_rounding():
        train("b")
    copy_over("a", "b")
    shutil.rmtree("a")  # The stored path is on the co-author's machine.
    check("b")
    assert models_after_cleaning("b") == 3 and "duplicate" not in capsys.readouterr().out
    check("b")
    assert fedscale("runs remove b backbone.train=head --yes") == 0
    assert checkpoint.saved_runs("b", "runs") == {base.run_id} and models_after_cleaning("b") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["runs", "main"])
def test_a_fine_tuned_model_survives_the_retraining_of_its_source(name):
    def pretrain():
        if name == "runs":
            train("results")
        else:
            assert sweep("fedavg backbone.name=mlp --seeds 0 --fresh") == 0

    pretrain()
    check = fine_tune("results", f"results/{name}")
    for _ in range(2):
        with other_rounding():
            pretrain()
        check("results")
    assert models_after_cleaning("results") == 3, "equal copies are stored once"
    check("results")


@pytest.mark.slow_except("runs")
@pytest.mark.parametrize("name", ["runs", "main"])
def test_pandas_sees_the_settings_of_both_merged_copies(name):
    if name == "runs":
        train("a", method="fedprox", **{"local.mu": 0.25})
        train("b", method="fedlc", **{"algorithm.tau": 0.5})
    else:
        assert sweep("fedprox local.mu=0.25 --seeds 0 --results a") == 0
        assert sweep("fedlc algorithm.tau=0.5 --seeds 0 --results b") == 0
    for root in merges():
        runs = pd.read_parquet(f"{root}/{name}/runs")
        assert runs[["local.mu", "algorithm.tau"]].sum().tolist() == [0.25, 0.5]
        assert runs["data.clients"].dtype == int


def test_the_settings_of_all_algorithms_are_listed_in_setting_columns():
    for name in fs.Algorithm._lazy_names():
        for key, field in fs.Algorithm.class_for(name).model_fields.items():
            kind = float if type(field.default) is int else type(field.default)
            assert setting_types()[f"algorithm.{key}"] is kind
