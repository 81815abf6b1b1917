"""A search scores its trials on validation data, unless the user has chosen the split."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan

RATES = {"local.lr": [1e-5, 0.1, 0.3]}
SMALL = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 2, "rounds": 5}


def plan_of(methods="fedavg", grid=RATES, request=(), **options):
    sweep = fs.Sweep(methods, grid=grid, **options)
    search = {"search": "optuna", "num_samples": 3, "seeds": (0,), "address": "local"}
    return Plan.make(sweep, Request(**search, **dict(request)))


def fractions(plan):
    return {run.data.validation for run in plan.every}


def run_ids(plan):
    return [run.run_id for run in plan.every]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.usefixtures("without_ray", "cache")
def test_inverted_test_labels_do_not_mislead_a_search(capsys):
    x = np.random.default_rng(0).normal(size=(500, 5)).astype("float32")
    y = (x.sum(1) > 0).astype(int)
    np.savez("rows.npz", x=x[:400], y=y[:400], x_test=x[400:], y_test=1 - y[400:])
    settings = SMALL | {"data.name": "rows.npz", "regime.participation": 1}
    sweep = fs.Sweep("fedavg", grid=RATES, search=3, seeds=1, overrides=settings, name="search")
    sweep.run(address="local", workers=0)
    study = fs.load_study("results/search")
    assert study.best_value > 0.8 and study.best_params["local.lr"] >= 0.1
    assert capsys.readouterr().out.count("scored on held-out training data") == 1
    assert "data.validation" not in sweep.overrides


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"methods": ["fedavg", "dpsgd"], "references": {"pooled": "centralized"}},
        {"request": {"prune": "median"}},
        {"request": {"objective": "accuracy,total_bytes_sent"}},
        {"grid": {"data.name": ["fashion", "scenes"]}},
        {"grid": {"data.partition": ["iid", "dirichlet"]}},
        {"grid": {"rounds": [1, 2]}},
        {"data.local_test": 0.25},
    ],
)
def test_a_search_has_the_runs_of_one_that_states_the_fraction(options):
    plan = plan_of(**options)
    stated = plan_of(**options, overrides={"data.validation": 0.2})
    assert fractions(plan) == {0.2} and run_ids(plan) == run_ids(stated)
    assert not any("data.validation" in note for note in stated.notes)


def test_a_stated_fraction_is_kept():
    assert fractions(plan_of(overrides={"data.validation": 0.3})) == {0.3}
    assert fractions(plan_of(request={"overrides": {"data.validation": "0.1"}})) == {0.1}
    searched = plan_of(grid={"data.validation": [0.1, 0.3]})
    assert searched.runs({"data.validation": 0.3})[0].data.validation == 0.3


def test_a_size_of_the_test_set_is_accepted():
    plan = plan_of(request={"overrides": {"data.test_size": "100"}})
    assert run_ids(plan) == run_ids(plan_of())


def test_a_stated_zero_gives_the_runs_of_the_grid_and_a_warning():
    plan = plan_of(overrides={"data.validation": 0})
    grid = Plan.make(fs.Sweep("fedavg", grid=RATES), Request(seeds=(0,), address="local"))
    assert run_ids(plan) == run_ids(grid) and fractions(grid) == {0}
    assert any("selects on the test set" in note for note in plan.notes)


def test_a_search_without_training_holds_nothing_out():
    plan = plan_of("ssdfl", {"regime.tau_r": [1, 2]}, rounds=0, metric="score")
    assert fractions(plan) == {0}


def test_too_little_data_is_refused_with_both_remedies():
    few = SMALL | {"data.name": "fashion", "data.train_size": 40}
    with pytest.raises(fs.ConfigError, match=r"use more data.*data.validation=0 selects"):
        plan_of(overrides=few)
    assert fractions(plan_of(overrides=few | {"data.validation": 0})) == {0}
