"""A race leaves a bad default range, marks only promising edges, and checks its baseline."""

import math
import runpy
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.html import html_report
from fedscale.report.notes.lucky_leads import is_explained, lucky_leads
from fedscale.report.search.tuned import searches_of
from fedscale.store.run_ids import hash_settings, search_id
from fedscale.store.searches import tuning
from fedscale.sweep.tuning import edges, first_trials, race, widening
from fedscale.sweep.tuning.tuning_stage import adopt_winners
from tests.support.simulated_cluster import simulate
from tests.sweep.test_race import SMALL, no_stored_losses, plan_of, rate, selections  # noqa: F401

DEFAULT = fs.preset("fedavg").local.lr


def peak(factor):
    """Return a score that is best at `factor` times the default rate, and soon diverges above."""

    def score(run):
        distance = math.log(rate(run) / (factor * DEFAULT))
        return math.nan if distance > math.log(5) else -abs(distance)

    return score


def as_released(plan):
    return replace(plan, searches=[search.with_fixed_ranges() for search in plan.searches])


def test_a_default_range_widens_alike_on_any_cluster_and_after_kills(tmp_path):
    factor = 1 / 300
    simulate(wide := plan_of(tmp_path / "wide", grid={}), peak(factor), slots=8)
    for results in (6, 1, 3, None):  # before, among and after the probes
        simulate(killed := plan_of(tmp_path, grid={}), peak(factor), 1, results)
    (chosen,) = selections(wide)
    assert selections(killed) == [chosen]
    assert 0.5 < chosen.chosen["local.lr"] / (factor * DEFAULT) < 2
    assert len(chosen.best) == 12 and "widened to" in chosen.ranges["local.lr"]


def test_a_report_loads_the_trials_of_a_widened_range(tmp_path):
    simulate(plan := plan_of(tmp_path, grid={}), peak(300), slots=8)
    assert 0.5 < selections(plan)[0].chosen["local.lr"] / (300 * DEFAULT) < 2
    ((_, study, _),) = searches_of(str(tmp_path), "t")
    assert len(study.trials) == 12
    assert study.best_params["local.lr"] > 100 * DEFAULT


@pytest.mark.slow
def test_the_html_report_shows_rates_below_the_range_of_the_effective_rate(tmp_path, without_ray):
    ranges = {"local.lr": "0.1..0.2:log", "optimizer.momentum": "0.8..0.9"}
    board = fs.Benchmark("b", {**SMALL, "local.lr": 0.1}, ranges=ranges, tuner="race")
    fs.Sweep("fedavg", benchmark=board, tune=4, seeds=1, name="t").run(results=str(tmp_path))
    ((_, study, _),) = searches_of(str(tmp_path), "t")
    assert min(trial.params["local.lr"] for trial in study.trials) < 0.1
    page = Path(html_report.write(str(tmp_path), ["t"])).read_text()
    assert "won the race of the finalists" in page


@pytest.mark.slow
def test_later_batches_widen_further_for_a_minimized_score(tmp_path):
    plan = plan_of(tmp_path, tune=20, grid={}, request={"tune_batch": 5}, mode="min")
    simulate(plan, lambda run: -peak(1e4)(run), 8)
    (chosen,) = selections(plan)
    assert 0.5 < chosen.chosen["local.lr"] / (1e4 * DEFAULT) < 2 and not chosen.at_edge


def test_spikes_send_the_race_to_lower_rates(tmp_path, monkeypatch):
    unstable = set()

    def score(run):
        if rate(run) > DEFAULT / 50:
            unstable.add(run.run_id)
        return rate(run)

    monkeypatch.setattr(race.stability, "unstable_run_ids", lambda _: unstable)
    simulate(plan_of(tmp_path, grid={}), score, killed_after=6)
    unstable.clear()  # The first batch's runs have been removed.
    simulate(plan := plan_of(tmp_path, grid={}), score, 8)
    assert selections(plan)[0].chosen["local.lr"] < DEFAULT / 50


def test_the_server_rate_widens_too(tmp_path):
    plan = plan_of(tmp_path, "fedadam", grid={}, **{"local.lr": 0.1})
    simulate(plan, lambda run: run.server.lr, 8)
    assert selections(plan)[0].chosen["server.lr"] > 200 * plan.base.server.lr


class OwnRange(fs.Algorithm):
    def search_space(self, run):
        return {"server.lr": "0.5..2:log"}


def test_stated_ranges_stay_as_they_are(tmp_path):
    def open_rates(method, **options):
        return plan_of(tmp_path, method, **options).searches[0].space.open_rates

    board = fs.Benchmark("b", {**SMALL, "local.lr": 0.1}, ranges={"local.lr": "0.01..1:log"})
    assert open_rates("fedadam", grid={}) == ("local.lr", "server.lr")
    assert open_rates("fedadam") == ("server.lr",)
    assert not open_rates("fedavg", grid={}, request={"benchmark": board, "scale": "b"})
    assert not open_rates(OwnRange, grid={}, **{"local.lr": 0.1})


@pytest.mark.slow
def test_a_search_with_a_good_default_keeps_its_values(tmp_path):
    simulate(new := plan_of(tmp_path / "new", grid={}), peak(2), 8)
    simulate(old := as_released(plan_of(tmp_path / "old", grid={})), peak(2), 8)
    assert selections(new) == selections(old)


def test_a_race_of_an_earlier_release_resumes_as_it_began(tmp_path):
    simulate(as_released(plan_of(tmp_path, grid={})), peak(300), killed_after=4)
    assert len(simulate(plan := plan_of(tmp_path, grid={}), peak(300))) == 16
    assert selections(plan)[0].chosen["local.lr"] <= 30 * DEFAULT
    plan_of(tmp_path, grid={}, request={"fresh": True}).searches[0]._forget()
    assert not plan_of(tmp_path, grid={}).searches[0].has_fixed_ranges


def test_the_default_range_surrounds_the_default_effective_rate(tmp_path):
    plan = plan_of(tmp_path, "dfedavgm", grid={"optimizer.momentum": fs.Axis(low=0, high=0.98)})
    axis = plan.searches[0].space.axes["local.lr"]
    assert (30 * axis.low, axis.high / 30) == pytest.approx([rate(plan.base)] * 2, rel=0.01)


@pytest.mark.parametrize(
    "merits, rises",
    [
        ({0.02: 90, 0.05: 89.9, 0.3: 80}, True),
        ({0.02: 90, 0.3: 70, 0.8: 89.9}, False),  # The setting hardly matters.
        ({0.08: 90, 0.01: -math.inf, 0.3: 80}, False),  # The peak lies inside.
        ({0.02: 90}, False),
    ],
)
def test_an_edge_needs_scores_that_rise_towards_it(merits, rises):
    trials = [edges.Trial(*trial) for trial in merits.items()]
    assert edges.rises_towards_end(trials[0], trials) == rises


@pytest.mark.parametrize(
    "merits, last_rate",
    [
        ([9, 1, 5, 5, 1, 1], None),
        ([1, 1, 1, 1, 1, 1], 600),
        ([1, 1, 1, 1, None, None], 0.002),
        ([None, 1, 2, 1, None, None], 0.001),
    ],
)
def test_scores_at_chance_lead_away_from_instability(merits, last_rate):
    points = [{"lr": value} for value in (1, 0.06, 0.2, 3, 10, 20)]
    results = list(map(widening.Result, points, merits))
    probes = widening.probes(results, {"lr": fs.Axis(low=0.03, high=30, log=True)})
    assert (probes[-1]["lr"] if probes else None) == pytest.approx(last_rate)


@pytest.mark.parametrize("merits, mu", [([None, None], 1), ([None, 5], 1), ([4, 5], 9)])
def test_probes_keep_the_other_defaults_unless_a_trial_has_beaten_them(merits, mu):
    results = list(map(widening.Result, [{"lr": 1, "mu": 1}, {"lr": 0.1, "mu": 9}], merits))
    probes = widening.probes(results, {"lr": fs.Axis(low=0.03, high=30, log=True)})
    assert [probe["mu"] for probe in probes] == [mu] * 3


@pytest.mark.parametrize("tuner, enough", [("race", 7), ("tpe", 3)])
def test_a_budget_without_guided_trials_gets_a_warning(tmp_path, tuner, enough):
    for trials in (enough - 1, enough):
        lines = plan_of(tmp_path, tune=trials, request={"tuner": tuner}).describe()
        assert any("too small" in line for line in lines) == (trials < enough)


class Placebo(fs.Algorithm):
    beta: float = 0.1

    def search_space(self, run):
        return {"beta": "0.01..1:log"}


LOW_RATES = {"local.lr": fs.Axis(low=0.0001, high=1, log=True)}


@pytest.mark.slow_except("3")
@pytest.mark.parametrize("gain", [0, 3])
def test_the_baseline_tries_the_winners_rate_also_if_it_was_tuned_earlier(tmp_path, gain):
    def tuned(folder, methods):
        plan = plan_of(tmp_path / folder, methods, 4, grid=LOW_RATES)
        simulate(plan, lambda run: -abs(rate(run) - lucky) + gain * (run.method != "fedavg"), 8)
        adopt_winners(plan, plan.searches[0].final)
        return selections(plan)

    study = plan_of(tmp_path, Placebo, 4, grid=LOW_RATES).searches[0].study
    lucky = 1.25 * study.points[max(study.next(), study.next())]["local.lr"]
    _, placebo = tuned("a", ["fedavg", Placebo])
    assert placebo.baseline_check["keys"] == ["local.lr"]
    assert placebo.baseline_check["difference"] == pytest.approx(gain)
    assert is_explained(placebo.baseline_check, gain + 1) == (not gain)
    assert not is_explained(placebo.baseline_check, -1)
    tuned("b", "fedavg")
    assert tuned("b", Placebo) == [placebo]


@pytest.mark.parametrize("gain", [0, 3])
def test_tpe_compares_the_first_trials_without_further_runs(tmp_path, gain):
    plan = plan_of(tmp_path, ["fedavg", Placebo], 4, grid={}, request={"tuner": "tpe"})
    simulate(plan, lambda run: abs(rate(run) - DEFAULT) + gain * (run.method != "fedavg"), 8)
    fedavg, placebo = selections(plan)
    assert (placebo.tuner, len(placebo.trial_runs)) == ("tpe", 4)
    assert fedavg.baseline_check is None
    assert placebo.baseline_check["difference"] == pytest.approx(gain)
    other_start = replace(fedavg, defaults={"local.lr": 2 * DEFAULT})
    assert first_trials.compare(placebo, other_start, "max") is None


def test_a_failed_check_counts_for_the_winning_trial(tmp_path):
    plan = plan_of(tmp_path, ["fedavg", Placebo], 3, grid=LOW_RATES)
    _, search = plan.searches

    def score(run):
        if search._is_decided:
            return math.nan
        return -rate(run) if run.method == "fedavg" else rate(run)

    simulate(plan, score)
    _, placebo = selections(plan)
    assert [search._log.trials[run.run_id] for run in search._check.runs] == [placebo.trial] * 3
    assert placebo.baseline_check is None


@pytest.mark.slow
def test_a_table_marks_a_lead_that_a_luckier_rate_explains(tmp_path, without_ray):
    board = fs.Benchmark("b", {**SMALL, "local.lr": 1e-5}, ranges={"local.lr": "1e-5..1e-3:log"})
    options = {"tune": 3, "tuner": "race", "seeds": 1, "objective": "loss", "name": "t"}
    sweep = fs.Sweep(["fedavg", Placebo], benchmark=board, **options)
    sweep.run(results=str(tmp_path))
    fedavg, placebo = tuning.read(tmp_path / "t")
    assert placebo.chosen["local.lr"] > fedavg.chosen["local.lr"]
    caveats = sweep.table().set_index("name")["caveats.row"]
    assert "Tuning may explain the lead" in caveats["Placebo"] and not caveats["fedavg"]


@pytest.mark.parametrize("order", [1, -1])
def test_a_lead_is_checked_against_the_baseline_and_not_its_control(order):
    def winner(name, method, lr):
        content = {"method": method, "seed": 0, "local.lr": lr}
        return tuning.Selection(name, "", {"local.lr": lr}, [], "accuracy", [0.5], {}, content)

    fedavg = winner("fedavg", "fedavg", 0.1)
    control = winner("fedavg with momentum", "fedavg", 0.2)
    check = {"search": search_id(fedavg), "keys": ["local.lr"], "difference": 0.0, "mode": "max"}
    fedprox = replace(winner("fedprox", "fedprox", 0.3), baseline_check=check, tuner="race")
    rows = [(fedavg, 0.5), (fedprox, 0.6), (control, 0.7)][::order]
    winners = {hash_settings(row.content): row for row, _ in rows}
    scores = [score for _, score in rows]
    rounds = pd.DataFrame({"run_id": list(winners), "accuracy": scores})
    rounds = rounds.assign(seed=0, round=1, status="completed")

    notes = lucky_leads(rounds, rounds, winners)

    assert list(notes) == [hash_settings(fedprox.content)]
    assert "the lead over FedAvg: " in notes[hash_settings(fedprox.content)]


@pytest.mark.slow
def test_the_replay_benchmark_runs():
    replays = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/tuner_replays.py"))
    del replays["tables"]()[1:]
    assert all(row["regret"] < 10 for row in replays["regrets"](1, ["race"]))
    assert not any(row["significant and unmarked"] for row in replays["leads"](1, "race"))
