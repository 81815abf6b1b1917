"""How long a sweep takes, as `--dry-run` says it."""

import io

import pytest
from rich.console import Console

import fedscale as fs
from fedscale.sweep import Axis, Request, Sweep, duration, progress
from fedscale.sweep.plan import Plan
from tests.support.tiny_run import KEYS, config, finish, orchestrator


def plan(place, seeds):
    sweep = Sweep("dfrost", name="tiny")
    return Plan.make(sweep, Request(results=str(place), overrides=KEYS, seeds=seeds, workers=0))


def test_two_rounds_tell_where_nothing_is_recorded(tmp_path, monkeypatch):
    monkeypatch.setattr(duration, "BUDGET", 60.0)
    there, rest = duration.preview(plan(tmp_path, (0, 1)))
    assert there == "0 of the runs are there already"
    assert "seconds" in rest and "(from two rounds tried now)" in rest
    assert not [*tmp_path.iterdir()]


def test_earlier_runs_tell_and_are_not_counted_again(tmp_path):
    finish(orchestrator(config(workers=0), str(tmp_path)))
    there, rest = duration.preview(plan(tmp_path, (0, 1, 2)))
    assert there == "1 of the runs are there already"
    assert rest.endswith("(from earlier runs)")
    assert duration.preview(plan(tmp_path, (0,)))[1] == "nothing is left to run"
    assert duration.expected(plan(tmp_path, (1, 2))) == [rest]


def test_a_sweep_begins_without_trying_rounds(tmp_path):
    assert duration.expected(plan(tmp_path, (0,))) == []


@pytest.mark.parametrize(
    "low, high, text",
    [
        (0.5, 0.9, "about 1 second"),
        (20, 30, "20 to 30 seconds"),
        (61, 70, "61 to 70 seconds"),
        (180, 290, "3 to 5 minutes"),
        (3600, 5000, "60 to 84 minutes"),
        (7200, 7300, "about 2 hours"),
    ],
)
def test_a_range_is_as_people_say_it(low, high, text):
    assert duration._span(low, high) == text


def test_a_search_announces_no_more_runs_than_there_are_points(tmp_path):
    def count(**axes):
        sweep = Sweep("dfrost", grid=axes)
        asked = {"search": "optuna", "num_samples": 6, "seeds": (0, 1), "address": "local"}
        return Plan.make(sweep, Request(results=str(tmp_path), workers=0, **asked)).count

    assert count(**{"merge.epsilon": (0.1, 0.2, 0.3, 0.4)}) == 4 * 2
    assert count(**{"merge.epsilon": Axis(low=0.1, high=1)}) == 6 * 2
    assert count(**{"local.epochs": Axis(low=1, high=3)}) == 3 * 2


def test_a_log_tells_what_is_left_once_a_minute(monkeypatch):
    now, out = iter([0, 30, 100, 100, 100]), io.StringIO()
    monkeypatch.setattr(progress.time, "monotonic", lambda: next(now))
    shown = progress.Display(Console(file=out), 50, 1, "accuracy", "max", lambda run: None)
    for _ in range(2):
        shown.measured(
            {"latest": 0.5, "status": "running", "metric": "accuracy", "rounds_done": 10}
        )
    assert out.getvalue().splitlines() == [
        "1 runs, 50 rounds in all ...",
        "run 0/1: 20/50 rounds · 1:40, 2:30 left",
    ]


def test_work_grows_with_pictures_rounds_and_gradients():
    def work(method="dfrost", **keys):
        return duration._work(fs.preset(method, overrides=keys))

    assert work(rounds=12) * 2 == work() and work("dfedsam_pt") == 2 * work("dpsgd_pt")
    epochs = {"local.steps": 0, "local.epochs": 3, "rounds": 1, "data.name": "fashion"}
    assert work(**epochs, **{"data.train_size": 700}) == 3 * 700
