"""Duration estimates and progress lines."""

import io
import signal
import time

import pytest
import torch
from rich.console import Console

import fedscale as fs
from fedscale.core.durations import format_duration, format_range
from fedscale.engine.problems import load_problem
from fedscale.sweep import Axis, Request, Sweep
from fedscale.sweep.estimates import duration, miniature, timing
from fedscale.sweep.output import progress
from fedscale.sweep.planning.plan import Plan
from tests.support.tiny_run import KEYS, config, finish, orchestrator


def plan(results, seeds):
    sweep = Sweep("dfrost", name="tiny")
    return Plan.make(sweep, Request(results=str(results), overrides=KEYS, seeds=seeds, workers=0))


@pytest.mark.slow
def test_estimate_times_a_few_steps_without_saved_runs(tmp_path, monkeypatch, small_transformers):
    monkeypatch.setattr(duration, "BUDGET", 60.0)
    completed, estimate = duration.preview(plan(tmp_path, (0, 1)))
    assert completed == "0 of the runs are already complete"
    assert "second" in estimate and "(from timing a few steps)" in estimate
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_estimate_uses_saved_runs_and_skips_completed_ones(tmp_path, small_transformers):
    finish(orchestrator(config(workers=0), str(tmp_path)))
    completed, estimates = duration.preview(plan(tmp_path, (0, 1, 2)))
    estimate, computing = estimates.splitlines()[:2]
    assert completed == "1 of the runs are already complete"
    assert computing.startswith("estimated computing for 2 runs")
    assert estimate.endswith("(from earlier runs)")
    assert duration.preview(plan(tmp_path, (0,)))[1] == "nothing is left to run"
    assert duration.expected(plan(tmp_path, (1, 2))) == [estimate]


def test_real_sweep_does_not_time_rounds_first(tmp_path):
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
def test_time_range_formatting(low, high, text):
    assert format_range(low, high) == text


def test_a_duration_has_the_largest_unit_that_shows_it_well():
    texts = [format_duration(seconds) for seconds in (1, 89, 90, 19 * 3600, 1500 * 86400)]
    assert texts == ["1 second", "89 seconds", "2 minutes", "19 hours", "1,500 days"]
    assert format_duration(100, decimals=1) == "1.7 minutes"


def test_search_size_is_limited_by_its_distinct_points(tmp_path):
    def count(**axes):
        sweep = Sweep("dfrost", grid=axes)
        options = {"search": "optuna", "num_samples": 6, "seeds": (0, 1), "address": "local"}
        return Plan.make(sweep, Request(results=str(tmp_path), workers=0, **options)).count

    assert count(**{"merge.epsilon": (0.1, 0.2, 0.3, 0.4)}) == 4 * 2
    assert count(**{"merge.epsilon": Axis(low=0.1, high=1)}) == 6 * 2
    assert count(**{"local.epochs": Axis(low=1, high=3)}) == 3 * 2


def test_log_shows_remaining_time_once_a_minute_without_the_start_of_the_workers(monkeypatch):
    now, out = 0, io.StringIO()
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)
    display = progress.Display(Console(file=out), 500, 1, "accuracy", "max", lambda run: None)
    for now in range(70, 151, 10):  # noqa: B007
        display.measured(
            {"score": 0.5, "status": "running", "metric": "accuracy", "rounds_done": 10}
        )
        display.log_overview(list)
    assert out.getvalue().splitlines() == [
        "1 runs, 500 rounds in total ...",
        "run 0/1: 10/500 rounds · 1:10",
        "run 0/1: 80/500 rounds · 2:20, 7:00 left",
    ]


def test_work_scales_with_samples_rounds_and_gradients():
    def work(method="dfrost", **keys):
        return duration.gradient_count(fs.preset(method, overrides=keys))

    assert work(rounds=12) * 2 == work() and work("dfedsam_pt") == 2 * work("dpsgd_pt")
    epochs = {"local.steps": 0, "local.epochs": 3, "rounds": 1, "data.name": "fashion"}
    assert work(**epochs, **{"data.train_size": 700}) == 3 * 700


@pytest.mark.parametrize("steps", [0, 5])
@pytest.mark.parametrize(
    "cohort", [{"regime.clients_per_round": 10}, {"regime.participation": 0.1}]
)
def test_work_scales_with_the_sampled_clients(steps, cohort):
    keys = {"data.clients": 100, "data.train_size": 1000, "local.steps": steps}
    everyone = fs.preset("fedavg", overrides={**keys, "regime.participation": 1})
    sampled = fs.preset("fedavg", overrides={**keys, **cohort})
    assert duration.gradient_count(everyone) == 10 * duration.gradient_count(sampled) > 0


def test_untimed_runs_are_scaled_by_their_work_and_each_method_is_timed_first(monkeypatch):
    now = [0.0]

    def time_run(run, problem, limit):
        now[0] += 12
        return 3, {"sdfl": 52, "fedavg": 10}[run.method]

    monkeypatch.setattr(duration, "BUDGET", 8.0)
    monkeypatch.setattr(duration, "_time_run", time_run)
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    short = fs.preset("sdfl", rounds=10, eval_every=5)
    examples = {"short": short, "long": short.replace({"regime.tau_a": 6})}
    examples |= {name: fs.preset(name) for name in ("fedavg", "scaffold")}
    seconds, source, _ = duration._time_examples(examples, lambda run: None)
    assert seconds.pop("scaffold") > 3
    assert seconds == pytest.approx({"short": 3 + 52, "long": 3 + 2 * 52, "fedavg": 13})
    assert source == "from timing a few steps of only sdfl, fedavg"


class Clocked(torch.nn.Linear):
    """Advances a simulated clock by 30 ms per training sample and by 10 ms per test sample."""

    def forward(self, x):
        time.advance(len(x) * (0.03 if self.training else 0.01))
        return super().forward(x)


def clocked(shape, num_classes):
    model = Clocked(shape[0], num_classes)
    model.register_forward_hook(lambda *_: None)  # The plain path calls it in every step.
    return model


class OwnLoop(fs.Algorithm):
    """Reads neither `local.steps` nor `local.epochs`, and has a fixed cost on the server."""

    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        for x, y in client.loader():
            optimizer.zero_grad()
            client.loss(client.model(x), y).backward()
            optimizer.step()
        return {"model": client.model.state_dict()}

    def aggregate(self, server, updates):
        time.advance(2.0)
        super().aggregate(server, updates)


GOSSIP = {"regime.name": "gossip", "graph.name": "ring"}
CASES = {
    "fedavg": ("fedavg", {"regime.participation": 0.5}),
    "own loop": (OwnLoop, {"regime.participation": 0.5, "local.epochs": 3}),
    "limited steps": ("fedavg", {"local.steps": 3, "eval_every": 1, "data.eval_size": 100}),
    "gossip": ("dpsgd", {**GOSSIP, "regime.mix_after": "batch", "eval_every": 1}),
    "fine-tuning": ("fedavg_ft", {"data.local_test": 0.2, "eval_every": 1}),
    "personal": ("ditto", {"regime.participation": 1, "eval_every": 1}),
}


@pytest.mark.slow_except("own loop")
@pytest.mark.parametrize("case", CASES)
def test_a_few_steps_predict_a_whole_run_on_a_simulated_clock(case, monkeypatch):
    now, (method, keys) = [0.0], CASES[case]
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    monkeypatch.setattr(time, "advance", lambda s: now.append(now.pop() + s), raising=False)
    monkeypatch.setattr(miniature, "REPEAT_SECONDS", 0.0)
    x = torch.randn(2400, 4).numpy()
    y = (x[:, 0] > 0).astype(int)
    keys = {"data": ((x[:1600], y[:1600]), (x[1600:], y[1600:])), "backbone": clocked, **keys}
    keys |= {"data.partition": "iid", "data.clients": 8, "local.batch_size": 10, "rounds": 3}
    run = fs.preset(method, overrides=keys | {"data.train_size": 0, "data.test_size": 0})
    estimate = sum(timing.estimate(run, load_problem(run), deadline=30))
    assert now[0] < 30
    assert estimate == pytest.approx(fs.run(run).summary["seconds"], rel=0.25)


@pytest.mark.slow
def test_the_time_limit_is_not_taken_for_a_clients_failure(monkeypatch):
    expired = []

    def expire(seconds):
        if is_limited[0]:
            expired.append(seconds)
            signal.raise_signal(signal.SIGALRM)

    def report(row):
        is_limited[0] = True

    is_limited = [False]
    monkeypatch.setattr(time, "advance", expire, raising=False)
    keys = {"data.name": "synthetic", "data.clients": 4, "regime.participation": 1}
    run = fs.preset("fedavg", backbone=clocked, rounds=2, eval_every=1, **keys)
    with pytest.raises(TimeoutError, match="longer than 600 seconds"), duration.time_limit(600):
        fs.run(run, on_measure=report)
    assert len(expired) == 1


def test_a_dry_run_prints_the_duration_first(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(duration, "BUDGET", 8.0)
    monkeypatch.setattr(duration, "_time_run", lambda *_: (0.0, 3600.0))
    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
    Sweep("fedavg", seeds=1, overrides=small).run(results=str(tmp_path), dry_run=True)
    lines = capsys.readouterr().out.splitlines()
    heading = lines.index("sweep fedavg at scale offline")
    assert lines[heading + 1].startswith("estimated duration: 1 to 2 hours")


def test_runs_that_differ_only_in_learning_rates_are_timed_once(monkeypatch):
    timed = []

    def time_run(run, *_):
        timed.append(run.local.batch_size)
        return 1.0, run.local.batch_size

    monkeypatch.setattr(duration, "BUDGET", 60.0)
    monkeypatch.setattr(duration, "_time_run", time_run)
    examples = {
        f"{size} {rate}": fs.preset("fedavg", **{"local.batch_size": size, "local.lr": rate})
        for rate in (0.1, 0.2)
        for size in (4, 8)
    }
    seconds, _, _ = duration._time_examples(examples, lambda run: None)
    assert timed == [4, 8]
    assert seconds == {"4 0.1": 5.0, "8 0.1": 9.0, "4 0.2": 5.0, "8 0.2": 9.0}
