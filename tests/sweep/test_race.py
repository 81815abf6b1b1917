"""The race tuner, repeated searches, and the run as the unit of scheduling."""

import math
import runpy
from dataclasses import replace
from statistics import fmean, median
from types import SimpleNamespace

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.store.searches import stability, tuning
from fedscale.sweep import Request
from fedscale.sweep.estimates import dry_run
from fedscale.sweep.estimates.schedule import Schedule
from fedscale.sweep.options import run_command
from fedscale.sweep.planning import code_record
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.proposers.trials import SearchTrials
from fedscale.sweep.tuning import race
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from fedscale.sweep.tuning.tuning_stage import adopt_winners
from tests.support.simulated_cluster import simulate

RIDGE = {
    "local.lr": fs.Axis(low=0.05, high=2, log=True),
    "optimizer.momentum": fs.Axis(low=0, high=0.98),
}
SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}


@pytest.fixture(autouse=True)
def no_stored_losses(request, monkeypatch):
    """Simulated runs store no results."""
    if "without_ray" not in request.fixturenames:
        monkeypatch.setattr(race, "reading", SimpleNamespace(load=lambda *_: pd.DataFrame()))


def plan_of(folder, methods="fedavg", tune=12, request=(), **options):
    sweep = fs.Sweep(methods, tune=tune, name="t", **{"grid": RIDGE, **options})
    base = Request(results=str(folder), address="local", tune=tune, tuner="race", workers=0)
    return TuningPlan.of(Plan.make(sweep, replace(base, **dict(request))))


def rate(run):
    return run.local.lr / (1 - run.optimizer.momentum)


def ridge(run):
    return math.nan if rate(run) > 1.3 else -abs(math.log(rate(run) / 0.5)) + run.seed % 3 / 10


def selections(plan):
    return [search.select()[1] for search in plan.searches]


@pytest.mark.parametrize(
    "losses, spikes",
    [
        ([5.2, 7.2, 0.4], False),
        ([0.17, 499, 2.7, 0.1, 0.1], True),
        ([3e6, 2e6, 1e6], False),
        ([0.02, 0.5, 0.4, 0.3], False),
        ([2, 900, 900, 900], True),
        ([math.nan, 1, math.inf], True),
        ([-1, -5, -30], False),
        ([math.nan], False),
    ],
)
def test_a_spike_is_relative_to_the_runs_own_losses(losses, spikes):
    assert stability.has_spike(losses) == spikes


def test_the_choice_depends_neither_on_the_cluster_nor_on_kills(tmp_path):
    methods = ["fedprox", "fedavg"]
    waves = simulate(serial := plan_of(tmp_path / "serial", methods), ridge)
    assert len(waves) == serial.searched == 2 * 20 + 3  # FedAvg also tries the winner of FedProx.
    simulate(wide := plan_of(tmp_path / "wide", methods), ridge, slots=64)
    ended = 0
    for results in (3, 11, 12, 7, 5, None):  # These fall into both batches and both races.
        killed = plan_of(tmp_path, methods)
        ended += sum(map(len, simulate(killed, ridge, 3, results, in_step=False)))
    assert selections(serial) == selections(wide) == selections(killed) and ended == 43


@pytest.mark.slow
def test_the_choice_does_not_depend_on_an_earlier_budget(tmp_path):
    for tune in (4, 7, 8):
        simulate(grown := plan_of(tmp_path, tune=tune), ridge)
    simulate(direct := plan_of(tmp_path / "direct", tune=8), ridge)
    assert selections(grown) == selections(direct)


@pytest.mark.slow_except("request_0-*")
@pytest.mark.parametrize(
    "request_, options, sizes",
    [
        ({}, {}, [6, 6, 8]),
        ({"tune_batch": 10}, {"tune_seeds": 2}, [20, 4, 8]),
        ({"tuner": "tpe"}, {"tune_seeds": 3}, [18, *[3] * 6]),
    ],
)
def test_a_dry_run_predicts_which_runs_wait_and_which_are_reused(
    tmp_path, request_, options, sizes
):
    def predicted():
        (search,) = plan_of(tmp_path, request=request_, **options).searches
        return Schedule(searches=[dry_run._remaining_waves(search)])

    assert predicted().tuning_seconds(lambda run: 1, 64) == len(sizes)
    assert predicted().tuning_seconds(lambda run: 1, 1) == sum(sizes)
    assert [*map(len, simulate(plan_of(tmp_path, request=request_, **options), rate, 64))] == sizes
    assert predicted().tuning_seconds(lambda run: 1, 1) == 0


@pytest.mark.slow
@pytest.mark.parametrize("trials, warnings", [(2, 1), (3, 0)])
def test_a_setting_that_no_trial_varied_is_reported(tmp_path, trials, warnings):
    plan = plan_of(tmp_path, methods=["fedavg", "fedsam"], tune=trials, grid={})
    simulate(plan, rate, 8)
    final = plan.searches[0].final
    adopt_winners(plan, final)
    findings = final.progress.findings
    assert sum("only one value of algorithm.rho" in line for line in findings) == warnings


@pytest.mark.slow
def test_the_effective_rate_and_one_minus_momentum_are_log_uniform(tmp_path):
    plan = plan_of(tmp_path, tune=60, request={"tune_batch": 60})
    runs = simulate(plan, rate, 60)[0]
    assert all(0.0499 < rate(run) < 2.001 for run in runs)
    assert 0.2 < median(map(rate, runs)) < 0.5
    assert 0.07 < median(1 - run.optimizer.momentum for run in runs) < 0.28
    assert "local.lr" in selections(plan)[0].at_edge


@pytest.mark.slow_except("1-0-1.25", "-1-0-1.25")
@pytest.mark.parametrize("steps, factor", [(0, 1.25), (5, 1)])
@pytest.mark.parametrize("sign", [1, -1])
def test_the_best_stable_finalist_wins(tmp_path, monkeypatch, steps, factor, sign):
    runs = {}

    def score(run):
        runs[run.run_id] = run
        return sign * rate(run)

    def stored_losses(folder, table, where):
        """The best trial spikes with its own seed, and the second best with a further seed."""
        *_, second, best = sorted(rate(run) for run in runs.values() if run.seed == 1000)
        limits = {1000: best, 1001: math.inf, 1002: second * factor}
        rows = []
        for run in map(runs.get, where["run_id"]):
            peak = 50 if rate(run) > limits[run.seed] - 1e-9 else 2
            rows += [(run.run_id, number, loss) for number, loss in enumerate([1, peak, 1])]
        return pd.DataFrame(rows, columns=["run_id", "round", "loss"])

    monkeypatch.setattr(race.reading, "load", stored_losses)
    plan = plan_of(tmp_path, mode="max" if sign > 0 else "min", **{"local.steps": steps})
    simulate(plan, score)
    winner, selection = plan.searches[0].select()
    third = sorted(rate(run) for run in runs.values() if run.seed == 1000)[-3]
    assert rate(winner) == third and not winner.data.validation
    assert sorted(each["stable"] for each in selection.finalists) == [False, True, True, True]
    assert selection.validation_score == pytest.approx(sign * third * fmean([1, factor, factor]))


class Parent(fs.Algorithm):
    pass


class Child(Parent):
    pass


@pytest.mark.slow
def test_a_method_tries_the_winner_of_its_baseline_at_the_same_grid_point(tmp_path):
    grid = {**RIDGE, "data.alpha": [0.1, 1.0]}
    plan = plan_of(tmp_path, [Child, Parent, "fedavg"], 3, grid=grid)
    simulate(plan, lambda run: -abs(rate(run) - run.data.alpha) if run.method == "fedavg" else 0, 8)
    chosen = selections(plan)
    assert [each.inherited_from for each in chosen[::2]] == ["Parent", "fedavg", ""]
    assert chosen[4].chosen != chosen[5].chosen
    for search, own, baseline in zip(plan.searches, chosen, chosen[2:], strict=False):
        assert search._scored_trials()[2][0] == baseline.chosen
        assert search.runs(baseline.chosen)[0].run_id in own.trial_runs
        assert len(own.best) == 3 and own.finalists[-1]["trial"] == 2


@pytest.mark.slow
def test_a_method_that_is_added_later_is_tuned_as_if_it_were_listed_with_its_baseline(tmp_path):
    grid = {**RIDGE, "local.epochs": [1, 2]}

    def tuned(folder, methods, **settings):
        plan = plan_of(tmp_path / folder, methods, 3, grid=grid, **settings)
        simulate(plan, lambda run: rate(run) * (-1) ** run.local.epochs, 8)
        adopt_winners(plan, plan.searches[0].final)
        return selections(plan)

    together = tuned("a", ["fedavg", Parent])
    assert together[0].chosen != together[1].chosen
    assert tuned("b", "fedavg") + tuned("b", Parent) == together
    assert not tuned("b", Parent, **{"data.name": "scenes"})[0].inherited_from


def test_a_stored_winner_keeps_its_effective_rate_under_server_momentum(tmp_path):
    board = fs.config.benchmarks.find("fmnist-server-v3")
    request = {"benchmark": board, "scale": board.name}
    grid = {"local.lr": fs.Axis(low=0.001, high=50, log=True)}
    (search,) = plan_of(tmp_path, "fedavgm", request=request, grid=grid).searches
    run = search.pending_runs()[0]
    effective = rate(run) * run.server.lr / (1 - run.server.momentum)
    assert effective == pytest.approx(rate(fs.preset("fedavg", benchmark=board)))


def test_a_lost_node_leaves_the_race_open_and_divergence_ends_it(tmp_path):
    simulate(plan := plan_of(tmp_path, tune=2), lambda run: None if run.seed == 1002 else 1)
    assert plan.searches[0].remaining
    assert len(simulate(plan_of(tmp_path, tune=2), rate)) == 2
    simulate(plan := plan_of(tmp_path / "nan", ["fedprox", "fedavg"], 2), lambda run: math.nan)
    assert [(each.remaining, each.select()) for each in plan.searches] == [(0, None)] * 2


@pytest.mark.slow
def test_searches_with_the_same_runs_never_train_one_twice_at_once(tmp_path):
    plan = plan_of(tmp_path, tune=2, grid={**RIDGE, "rounds": [5, 9]}, tune_overrides={"rounds": 2})
    simulate(plan, rate, 64)
    first, second = selections(plan)
    assert first.trial_runs == second.trial_runs


@pytest.mark.slow_except("tpe")
@pytest.mark.parametrize("tuner", ["tpe", "race"])
def test_repeats_share_no_seed(tmp_path, tuner):
    request = {"tuner": tuner, "tune_repeats": 3, "seeds": (0, 1, 2, 3, 4, 1001)}
    simulate(plan := plan_of(tmp_path, tune=3, request=request), rate, 8)
    adopt_winners(plan, final := plan.searches[0].final)
    saved = tuning.read(final.folder)
    assert [each.seeds for each in saved] == [[0, 3], [1, 4], [2, 1001]]
    seeds = [seed for each in saved for seed in {name.split("-")[1] for name in each.trial_runs}]
    assert len(seeds) == len(set(seeds)) and "s1001" not in seeds
    rates = {seed: each.chosen["local.lr"] for each in saved for seed in each.seeds}
    assert {run.seed: run.local.lr for run, _ in final.grid} == rates
    assert len({*rates.values()}) == 3


def test_tuned_sweeps_add_up_by_method_and_dataset(tmp_path):
    def saved_after(methods, tune, **settings):
        simulate(plan := plan_of(tmp_path, methods, tune, {"tuner": "tpe"}, **settings), rate)
        adopt_winners(plan, plan.searches[0].final)
        return [(each.name, len(each.best)) for each in tuning.read(tmp_path / "t")]

    saved_after(["fedavg", Parent], 1)
    edited = type(
        "Parent", (fs.Algorithm,), {"__annotations__": {"x": int}, "x": 1, "__module__": __name__}
    )
    assert saved_after(edited, 2) == [("fedavg", 1), ("Parent", 2)]
    assert len(saved_after("fedavg", 2, **{"data.name": "scenes"})) == 3
    assert saved_after("fedavg", 3) == [("Parent", 2), ("fedavg", 2), ("fedavg", 3)]


@pytest.mark.parametrize(
    "words, message",
    [
        ("--tuner race", "applies only to tuning"),
        ("--tune 4 --tuner tpe --tune-batch 2", "only a race has batches"),
        ("--tune 4 --tuner race --prune", "would depend on timing"),
        ("--tune 4 --tune-repeats 2", "at least 3 repeats"),
        ("--tune 4 --tune-repeats 5", "use --seeds 0-4"),
        ("--tune 4 --tune-repeats 3 --until 1", "remove --until"),
    ],
)
def test_conflicting_options_get_one_line(words, message, tmp_path, capsys):
    assert run_command(cli, ["sweep", "fedavg", *words.split(), "--results", str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def test_a_saved_script_keeps_the_tuner(tmp_path):
    words = "sweep fedavg --address local --tune 4 --tuner race --tune-batch 4 --tune-repeats 3"
    assert run_command(cli, [*words.split(), "--save", str(tmp_path / "s.py")]) == 0
    saved = runpy.run_path(str(tmp_path / "s.py"))["SWEEP"]
    assert (saved.tuner, saved.tune_batch, saved.tune_repeats) == ("race", 4, 3)


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
def test_a_real_race_is_reused_and_copied(tmp_path, without_ray, capsys):
    def run(name, **flags):
        sweep = fs.Sweep(["fedprox", "fedavg"], tune=2, tuner="race", seeds=1, name=name, **SMALL)
        sweep.run(results=str(tmp_path), **flags)
        return tuning.read(tmp_path / name)

    chosen = run("a")
    assert "run 12/15" in capsys.readouterr().out  # Equal winners need no check of the baseline.
    finals = fs.load(tmp_path / "a-validation", where={"round": 2, "method": "fedavg"})
    trial_rates = finals["local.lr"] / finals["seed"].map({1000: 1, 1001: 1.25, 1002: 1.25})
    means = finals.groupby(trial_rates.round(9))["accuracy_mean"].mean()
    assert chosen[1].chosen["local.lr"] == pytest.approx(means.idxmax(), abs=1e-8)
    assert chosen[1].validation_score == pytest.approx(means.max())
    run("a", dry_run=True)
    assert "nothing is left to run" in capsys.readouterr().out
    assert run("b", train=False) == chosen


def test_a_reference_with_other_settings_is_not_the_nearest_baseline(tmp_path):
    references = {"IID": ("fedavg", {"data.partition": "iid"})}
    _, fedavg, fedprox = plan_of(tmp_path, ["fedavg", "fedprox"], references=references).searches
    assert fedprox.baseline is fedavg


def test_a_reference_is_also_the_baseline_of_a_method_that_is_added_later(tmp_path):
    plan = plan_of(tmp_path, "fedprox", 2, references={"Plain": ("fedavg", {})})
    simulate(plan, rate)
    adopt_winners(plan, plan.searches[0].final)
    (added,) = plan_of(tmp_path, Parent, 2).searches
    assert added.baseline.name == plan.searches[1].baseline.name == "Plain"


def test_a_plan_is_still_a_dataclass(tmp_path):
    tuning_plan = plan_of(tmp_path)
    plan = tuning_plan.searches[0].final
    shorter = replace(plan, grid=plan.grid[:1])
    assert (len(plan.grid), len(shorter.progress.grid), shorter.run_ids) == (3, 1, plan.run_ids)
    assert replace(plan) == plan != shorter
    assert replace(tuning_plan, notes=("a",)).searches == tuning_plan.searches
    built = Plan(plan.sweep, plan.request, plan.base, None, "local", [], {"a"}, {"a": "A"})
    assert (built.progress.run_ids, built.labels, built.started) == ({"a"}, {"a": "A"}, set())


def test_a_search_scores_its_trials_if_a_seed_is_listed_twice(tmp_path):
    request = Request(results=str(tmp_path), search="optuna", num_samples=2, seeds=(0, 0, 3))
    plan = Plan.make(fs.Sweep("fedavg", grid=RIDGE), replace(request, address="local"))
    trials = SearchTrials(plan, width=lambda: 1)
    while run := trials.propose():
        trials.finish(run, run.seed)
    assert plan.study.told == {0: 1, 1: 1}


@pytest.mark.slow_except("options0")
@pytest.mark.parametrize(
    "options",
    [
        {"tune_seeds": 2},
        {"tune_overrides": {"rounds": 1}},
        {"metric": "loss"},
        {"request": {"tune_batch": 2}},
        {"request": {"ranges": {"local.lr": fs.Axis(low=0.1, high=1)}}},
    ],
)
def test_a_sweep_does_not_take_the_runs_of_another_search_for_its_own(tmp_path, options):
    def final(**options):
        return plan_of(tmp_path, **options).searches[0].final

    with code_record.record(plan := final()):
        pass
    assert code_record.earlier_run_ids(final()) == plan.run_ids
    assert not code_record.earlier_run_ids(final(**options))
