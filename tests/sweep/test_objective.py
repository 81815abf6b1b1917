"""Metric direction, the ranking of failed runs, and Optuna's start-up trials."""

import io
import json
import math

import optuna
import pytest
from rich.console import Console

import fedscale as fs
from fedscale.store.searches import journal
from fedscale.sweep.output.progress import Display
from fedscale.sweep.search.optuna_study import Study
from tests.support.searches import COMPLETED, dispatcher_of, make_plan

SPACE = {"x": optuna.distributions.FloatDistribution(0, 1)}
both_modes = pytest.mark.parametrize(("mode", "sign"), [("max", 1), ("min", -1)])


def make_study(folder, mode="max", **options):
    return Study(folder, SPACE, mode, 0, {"metric": "m"}, **options)


def optimize(study, count, objective=float):
    while len(study.told) < count:
        number = study.next()
        study.tell(number, objective(*study.points[number].values()))
    return study


@pytest.mark.parametrize(
    ("options", "mode"),
    [
        ({}, "max"),
        ({"metric": "accuracy_min"}, "max"),
        ({"metric": "loss"}, "min"),
        ({"metric": "consensus_error"}, "min"),
        ({"metric": "train_seconds"}, "min"),
        ({"metric": "loss", "mode": "max"}, "max"),
    ],
)
def test_direction_follows_the_metric_unless_a_mode_is_given(tmp_path, options, mode):
    plan = make_plan(tmp_path, **options)
    assert plan.mode == mode
    assert plan.study.study.direction.name.lower() == f"{mode}imize"


def test_unknown_direction_is_refused(tmp_path):
    class Noting(fs.Local):
        columns = ("wobble",)

    with pytest.raises(fs.ConfigError, match="add mode='min' or mode='max'"):
        make_plan(tmp_path, metric="wobble", local=Noting())
    assert make_plan(tmp_path, metric="wobble", mode="min", local=Noting()).mode == "min"
    sweep = fs.Sweep("fedavg", objective="wobble", local=Noting())
    with pytest.raises(fs.ConfigError, match="write wobble:min or wobble:max"):
        sweep.run(results=str(tmp_path), dry_run=True)


@pytest.mark.slow
@both_modes
def test_sampler_treats_failures_as_the_worst_possible_score(tmp_path, mode, sign):
    """The reference is plain Optuna with a penalty far beyond every real score."""

    def objective(x, failure=math.nan):
        return failure if x > 0.6 else sign * 1e12 * (x - 2)

    optimize(make_study(tmp_path, mode), 13, objective)
    study = optimize(make_study(tmp_path, mode), 25, objective)
    sampler = optuna.samplers.TPESampler(seed=0)
    reference = optuna.create_study(sampler=sampler, direction=f"{mode}imize")
    reference.optimize(lambda t: objective(t.suggest_float("x", 0, 1), -sign * 1e99), 25)
    assert study.points == [trial.params for trial in reference.trials]
    best, failed, *_ = study.findings()
    assert best.startswith(f"best of the search: x={reference.best_params['x']:.4g} ")
    assert failed.endswith(f": {sum(point['x'] > 0.6 for point in study.points)} of 25")
    assert journal.load_study(tmp_path).best_params == reference.best_params


@both_modes
def test_points_that_later_failed_do_not_set_the_pruning_median(tmp_path, mode, sign):
    study = make_study(tmp_path, mode, prune="median")
    for early, final in [(9, math.nan)] * 7 + [(1, 1)] * 5:
        number = study.next()
        assert not study.report(number, 1, sign * early)
        study.tell(number, sign * final)
    assert not study.report(study.next(), 1, sign * 2)
    assert study.report(study.next(), 1, sign * 0.5)


@both_modes
def test_best_so_far_ignores_failed_runs_and_undefined_scores(mode, sign):
    display = Display(Console(file=io.StringIO()), 5, 5, "m", mode, lambda run_id: None)
    result = {"metric": "m", "run_id": "r", "title": "r", "reason": "", "rounds_done": 1}
    completed = [("completed", value) for value in (math.nan, -7, -5, -6)]
    for status, value in [*completed, ("failed", 0), ("diverged", 0)]:
        display.measured({**result, "status": status, "score": sign * value})
    assert display.best == sign * -5


@pytest.mark.parametrize("samples", [4, 8])
def test_second_half_of_a_small_search_depends_on_the_objective(tmp_path, samples):
    up, down = (
        optimize(make_plan(tmp_path, samples, mode=mode).study, samples).points
        for mode in ("max", "min")
    )
    half = samples // 2
    assert up[:half] == down[:half] and up[half:] != down[half:]


def test_small_search_waits_for_its_startup_results(tmp_path):
    dispatcher = dispatcher_of(make_plan(tmp_path, samples=4))
    assert dispatcher.start("a") and dispatcher.start("b")
    for name in "ab":
        assert dispatcher.start("c") is None
        dispatcher.finish(name, COMPLETED)
    assert dispatcher.start("c") and dispatcher.start("d")


@pytest.mark.parametrize("stored", [{}, {"startup": 2}])
def test_resumed_search_keeps_its_stored_number_of_startup_trials(tmp_path, stored):
    sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=stored.get("startup", 10))
    reference = optuna.create_study(sampler=sampler, direction="maximize")
    reference.optimize(lambda trial: trial.suggest_float("x", 0, 1), 14)
    events = []
    for trial in reference.trials[:4]:
        events += [["ask", trial.number, trial.params], ["tell", trial.number, trial.value]]
    about = {**make_study(tmp_path).about, **stored}
    (tmp_path / "_search.json").write_text(json.dumps([{"about": about, "events": events}]))
    resumed = make_study(tmp_path, startup=7)
    assert len(resumed.told) == 4
    assert optimize(resumed, 14).points == [trial.params for trial in reference.trials]
