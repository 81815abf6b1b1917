"""The race is the default tuner, unless pruning or the stored results need `tpe`."""

from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest

import fedscale as fs
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning import race
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from tests.support.simulated_cluster import simulate

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}


@pytest.fixture
def plan_of(tmp_path, monkeypatch):
    monkeypatch.setattr(race, "reading", SimpleNamespace(load=lambda *_: pd.DataFrame()))

    def make(methods="fedavg", name="main", grid=None, **options):
        sweep = fs.Sweep(methods, tune=4, name=name, grid=grid, **SMALL)
        request = Request(results=str(tmp_path), address="local", tune=4)
        return TuningPlan.of(Plan.make(sweep, replace(request, **options)))

    return make


def tuner(plan):
    return "race" if plan._races else "tpe"


def notes(plan):
    return " ".join(plan.searches[0].final.notes)


def score(run):
    return -abs(run.local.lr - 0.3)


def test_only_pruning_selects_tpe(plan_of):
    assert tuner(plan_of()) == tuner(plan_of(tune_batch=2)) == "race"
    assert tuner(plan_of(prune="median")) == tuner(plan_of(tuner="tpe")) == "tpe"
    with pytest.raises(fs.ConfigError, match="remove --tune-batch or --prune"):
        plan_of(prune="median", tune_batch=2)


def test_a_benchmark_may_state_the_tuner(plan_of):
    settings = SMALL | {"local.lr": 0.1}
    for stated, expected in ({}, "race"), ({"tuner": "tpe"}, "tpe"):
        benchmark = fs.Benchmark("ours", settings, **stated)
        assert tuner(plan_of(benchmark=benchmark, scale="ours")) == expected


def test_a_folder_keeps_tpe_until_the_race_is_requested(plan_of):
    simulate(plan_of(tuner="tpe"), score)
    repeated = plan_of()
    assert tuner(repeated) == "tpe" and not repeated.searches[0].remaining
    assert "the tuner is tpe" in notes(repeated) and "--tuner race" in notes(repeated)
    assert tuner(plan_of("scaffold")) == "tpe", "a further row is tuned like the others"
    assert tuner(plan_of(name="other")) == tuner(plan_of(fresh=True)) == "race"

    simulate(plan_of("scaffold", tuner="race"), score)
    assert (tuner(plan_of("fedavg")), tuner(plan_of("scaffold"))) == ("tpe", "race")
    simulate(plan_of(tuner="race"), score)
    assert tuner(plan_of()) == "race" and "tpe" not in notes(plan_of())


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_the_parts_of_a_job_array_are_gathered_with_their_tuner(tmp_path):
    part = fs.Sweep("fedavg", tune=2, tuner="tpe", seeds=1, name="part", **SMALL)
    part.run(address="local", workers=0, results=str(tmp_path))
    whole = fs.Sweep("fedavg", tune=2, seeds=1, name="whole", **SMALL)
    whole.run(address="local", workers=0, results=str(tmp_path), train=False)
    assert list(whole.runs["run_id"]) == list(part.runs["run_id"])


def test_an_attack_is_tuned_only_to_do_more_harm(plan_of):
    options = {
        "grid": {"attack.scale": fs.Axis(low=1, high=10)},
        "overrides": {"attack.name": "sign_flip", "attack.fraction": 0.25, "local.lr": 0.1},
    }
    with pytest.raises(fs.ConfigError, match=r"weakest attack.*--objective accuracy_mean:min"):
        plan_of(**options)
    (search,) = plan_of(**options, objective="accuracy_mean:min").searches
    assert list(search.space.axes) == ["attack.scale"]
