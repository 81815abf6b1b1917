"""Memory estimates in dry runs, refusal of oversized runs, and limits on parallel runs."""

import re
import time
from unittest.mock import Mock

import pandas as pd
import pytest
from rich.console import Console

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.cluster import capacity, sessions
from fedscale.cluster.capacity import Machine
from fedscale.core import machine
from fedscale.sweep import Request, Sweep
from fedscale.sweep.estimates import duration
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tune_runner import TuneRunner

SMALL = {"data.clients": 4, "data.train_size": 40, "data.test_size": 10, "rounds": 1}
SMALL |= {"backbone.name": "linear"}
ARGUMENTS = ["fedavg", "--address", "local", *(f"{key}={value}" for key, value in SMALL.items())]


@pytest.fixture(autouse=True)
def probing(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(duration, "BUDGET", 120.0)
    monkeypatch.setattr(duration, "FIRST_BUDGET", 120.0)


@pytest.mark.parametrize("command", ["run", "sweep"])
def test_dry_run_shows_the_estimate(command, monkeypatch, capsys):
    monkeypatch.setattr(machine, "free_memory", lambda: 10**9)
    assert run_command(cli, [command, *ARGUMENTS, "--dry-run"]) == 0
    stdout = capsys.readouterr().out
    number, unit = re.search(r"estimated memory: ([\d.]+) ([MG]B) per run", stdout).groups()
    assert 0.3 < float(number) / {"MB": 1000, "GB": 1}[unit] < 2
    assert command == "run" or ", 1 runs at a time" in stdout


@pytest.mark.parametrize("command", [["sweep"], ["sweep", "--dry-run"], ["run", "--dry-run"]])
def test_run_that_cannot_fit_is_refused_before_ray_starts(command, monkeypatch, capsys):
    monkeypatch.setattr(machine, "total_memory", lambda: 10**8)
    monkeypatch.setattr(sessions, "session", pytest.fail)
    assert run_command(cli, [*command, *ARGUMENTS]) == 2
    assert re.fullmatch(r"error: .* only 100\.0 MB .*; .+\n", capsys.readouterr().err)


class Slow(fs.Local):
    def train(self, me):
        time.sleep(1)
        return super().train(me)


@pytest.mark.slow
def test_runs_do_not_overlap_if_only_one_fits(monkeypatch, capsys):
    """The references run as a grid and the other points as a search, so both paths are covered."""

    monkeypatch.setattr(machine, "free_memory", lambda: 10**9)
    references = {f"lr {lr}": ("fedavg", {"local.lr": lr}) for lr in (0.3, 0.4)}
    options = {"references": references, "search": 2, "seeds": 1, "local": Slow()}
    options["data.validation"] = 0.25
    sweep = Sweep("fedavg", grid={"local.lr": (0.1, 0.2)}, **options, **SMALL)
    sweep.run(address="local", workers=0)
    assert machine.cpu_count() == 1 or "memory limits the sweep to 1 " in capsys.readouterr().out
    runs = sweep.runs.sort_values("start")
    assert runs["status"].tolist() == ["completed"] * 4
    gaps = pd.to_datetime(runs["start"]).diff().dropna().dt.total_seconds()
    durations = (runs["seconds"].to_numpy()[:-1] - 0.1) // 1  # Start times are whole seconds.
    assert (gaps.to_numpy() >= durations.clip(min=1)).all()


@pytest.mark.parametrize(("workers", "expected"), [(1, 12), (2, 8), (3, 6), (5, 3), (6, 0)])
def test_memory_per_worker_respects_node_boundaries(workers, expected):
    nodes = [Machine(0, memory=99), Machine(4, memory=12), Machine(1, memory=8)]
    assert capacity.max_worker_memory(nodes, workers, 1, 0) == expected


@pytest.mark.parametrize(
    ("gpus", "memory", "runs"), [(1, 0, 1), (0.25, 0, 4), (0, 0, 64), (0, 3, 5)]
)
def test_adaptive_seeds_count_gpus_and_memory(monkeypatch, gpus, memory, runs):
    plan = Plan.make(Sweep("fedavg"), Request(address="local", until=0.0))
    runner = TuneRunner(plan, Console(), StopHandler(Console()))
    runner.gpus_per_worker, runner.memory_per_worker = gpus, memory
    monkeypatch.setattr(capacity, "live_nodes", lambda: [Machine(64, 1, memory=16)])
    batches = []
    monkeypatch.setattr(runner.adaptive_seeds, "next", lambda n: batches.append(n) or [])
    runner.progress = Mock()
    assert runner._next_seeds() == [] and batches == [runs]
