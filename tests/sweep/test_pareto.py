"""Grids and searches with two objectives."""

import math

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report.options import ReportOptions
from fedscale.report.search.pareto.front import trade_off
from fedscale.store.searches import journal
from fedscale.store.searches.dominance import non_dominated
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.pareto_study import ParetoStudy
from tests.support import grids
from tests.support.inline_tune import without_figures
from tests.support.summaries import figures_of

BOTH = "accuracy,total_bytes_sent"
SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}


def brute_force(points):
    """Return the keys of the (score, cost) pairs that no other pair dominates."""
    return {
        key
        for key, own in points.items()
        if not any(o[0] >= own[0] and o[1] <= own[1] and o != own for o in points.values())
    }


def stored_points(folder, keys):
    rounds = fs.load(folder)
    points = {}
    for values, runs in fs.load(folder, "runs").groupby(keys):
        if (runs["status"] == "completed").all():
            by_run = rounds[rounds["run_id"].isin(runs["run_id"])].groupby("run_id")
            accuracy = by_run["accuracy_mean"].last().astype(float).mean()
            points[values] = accuracy, by_run["bytes_sent"].sum().mean()
    return points


def test_rounding_errors_do_not_decide_the_front():
    points = {"cheap": (0.3, 1), "costly": (0.1 + 0.2, 2), "better": (0.30001, 3)}
    assert non_dominated(points, ["max", "min"]) == ["cheap", "better"]


def test_the_front_prefers_smaller_models(tmp_path):
    for width, accuracy in ((1, 0.5), (2, 0.7), (3, 0.6)):
        grids.write(tmp_path, {"backbone.width": width}, 0, accuracy, trained_weights=10.0 * width)
    options = ReportOptions(objective="accuracy,trained_weights")
    compared = trade_off(fs.load(tmp_path / "s"), fs.load(tmp_path / "s", "runs"), options=options)
    assert compared.front["backbone.width"].tolist() == [1, 2]


def test_the_front_equals_a_brute_force_one_with_ties():
    for pairs in np.random.default_rng(0).integers(0, 5, (100, 8, 2)):
        points = dict(enumerate(pairs.tolist()))
        assert set(non_dominated(points, ["max", "min"])) == brute_force(points)


@pytest.mark.parametrize(
    "words, message",
    [
        (f"{BOTH} --tune 8", "remove --tune"),
        (f"{BOTH} --until 1", "remove --until"),
        (f"{BOTH} local.lr=0.1..1 --search optuna --prune", "remove --prune"),
        (f"{BOTH},loss", "one or two objectives"),
        ("accuracy,", "one or two objectives"),
        ("accuracy,accuracy_mean", "the same column"),
        ("accuracy,sim_seconds", "do not record"),
        ("accuracy,prompt_spread", "prompt_spread:min"),
    ],
)
def test_unusable_objectives_get_one_line(words, message, tmp_path, capsys):
    command = ["sweep", "fedavg", "--results", str(tmp_path), "--objective", *words.split()]
    assert run_command(cli, command) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def search_plan(method, grid, objective=BOTH, **settings):
    sweep = fs.Sweep(method, grid=grid, search=24, objective=objective, **settings)
    return Plan.make(sweep, sweep._request())


def test_a_cost_is_minimized_and_never_ranks_the_table():
    plan = search_plan("fedavg", {"privacy.epsilon": [1, 8]}, ["total_gradient_steps", "accuracy"])
    assert plan.ranking == "accuracy_mean:max,total_gradient_steps:min"


@pytest.mark.parametrize("objective, rounds", [(BOTH, 6), ("accuracy", 12)])
def test_only_two_objectives_equalize_the_training(objective, rounds):
    plan = search_plan("ssdfl", {"regime.tau_a": fs.Axis(low=1, high=10)}, objective, rounds=12)
    assert plan.runs({"regime.tau_a": 2 * plan.base.regime.tau_a})[0].rounds == rounds


def test_the_sampler_follows_the_second_objective_and_resumes(tmp_path, monkeypatch):
    def values(study, number):
        return [0.5, study.points[number]["local.lr"]]

    def rates(name, stops):
        for stop in stops:
            study = search_plan("fedavg", {"local.lr": fs.Axis(low=0.01, high=1)}, name=name).study
            while (number := study.next()) < stop:
                study.tell(number, math.nan if study.points[number]["local.lr"] > 0.7 else 0.5)
        return [point["local.lr"] for point in study.points]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ParetoStudy, "_stored_values", values)
    direct = rates("direct", [20])
    assert direct == rates("resumed", [13, 20])
    assert np.median(direct[10:]) < 0.25


class Fragile(fs.Algorithm):
    """With one round, the cheapest configuration, it diverges at one of the seeds."""

    def client_update(self, client, message):
        if client.config.rounds == 1 and client.config.seed == 1:
            for weight in client.model.parameters():
                weight.data.fill_(math.nan)
        return super().client_update(client, message)


@pytest.mark.slow
@pytest.mark.parametrize("budgets", [[0], [3, 6]], ids=["grid", "resumed search"])
@pytest.mark.final_table(computed=False)
def test_a_sweeps_front_equals_that_of_its_stored_runs(budgets, tmp_path, without_ray, capsys):
    grid = {"rounds": [1, 2, 4], "local.lr": [0.001, 0.1]}
    settings = {key: value for key, value in SMALL.items() if key not in grid}
    for trials in budgets:
        sweep = fs.Sweep(
            Fragile, grid=grid, search=trials, objective=BOTH, seeds=2, name="p", **settings
        )
        sweep.run(results=str(tmp_path))
    assert (sweep.runs["status"] == "diverged").sum() == 2
    points = stored_points(tmp_path / "p", list(grid))
    front = sweep.pareto_front().set_index(list(grid))
    assert set(front.index) == brute_force(points) < set(points)
    for values, row in front.iterrows():
        assert (row["accuracy_mean"], row["total_bytes_sent"]) == pytest.approx(points[values])
    assert len(sweep.figure("pareto").axes[1].texts) == len(front)

    if trials:
        study = journal.load_study(tmp_path / "p")
        told = sorted(trial.values for trial in study.trials if trial.values)
        assert np.allclose(told, sorted(points.values()))
        assert len(figures_of(study)) == 1
    else:
        with without_figures():
            assert not run_command(cli, ["report", str(tmp_path)])
        assert f"Pareto front, {len(front)} of 4" in capsys.readouterr().out
        saved = pd.read_csv(tmp_path / "figures/p_pareto.csv")
        assert saved["total_bytes_sent"].tolist() == front["total_bytes_sent"].tolist()
