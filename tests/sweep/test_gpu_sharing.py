"""Small runs share a GPU under `gpus_per_worker=auto`, and the dry run predicts it."""

import re
from dataclasses import replace

import pytest
from rich.console import Console

from fedscale.cli.main import cli
from fedscale.cluster import capacity, sessions
from fedscale.cluster.capacity import Machine
from fedscale.core import machine
from fedscale.engine.footprint import MemoryEstimate
from fedscale.sweep import Request, Sweep
from fedscale.sweep.estimates import duration
from fedscale.sweep.estimates.memory_budget import MemoryBudget
from fedscale.sweep.execution import admission
from fedscale.sweep.execution.gpu_sharing import plan_gpus
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tune_runner import TuneRunner, load_problems

GB = 10**9
SMALL = MemoryBudget(MemoryEstimate(GB, GB, 0, ""), GB, GB, 0, model_bytes=10**7)


@pytest.fixture
def server(monkeypatch, tmp_path):
    """Pretend that this machine has 32 CPUs, 64 GB of free memory and a GPU with 24 GB."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sessions, "cpu_count", lambda: 32)
    monkeypatch.setattr(sessions, "local_gpus", lambda: 1)
    monkeypatch.setattr(machine, "gpu_memory", lambda: 24 * GB)
    monkeypatch.setattr(machine, "free_memory", lambda: 64 * GB)
    monkeypatch.setattr(capacity, "live_nodes", lambda: [Machine(32, 1)])


def make_plan(runs, workers=1, **overrides):
    request = Request(address="local", seeds=tuple(range(runs)), workers=workers)
    return Plan.make(Sweep("fedavg", overrides=overrides), request)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runs", "workers", "node", "budget", "share", "parallel"),
    [
        (20, 1, Machine(32, 1), SMALL, 0.125, 8),
        (20, 4, Machine(32, 1), SMALL, 0.125, 2),
        (20, 16, Machine(32, 1), SMALL, 0.0625, 1),
        (3, 1, Machine(32, 1), SMALL, 0.3333, 3),
        (3, 1, Machine(32, 4), SMALL, 1, 4),  # Idle GPUs are used before any is shared.
        (20, 1, Machine(8, 4), SMALL, 0.5, 8),
        (20, 1, Machine(32, 2), replace(SMALL, run_bytes=16 * GB), 0.5, 4),
        (20, 1, Machine(32, 1), replace(SMALL, model_bytes=GB), 1, 1),
        (20, 1, Machine(32, 1), None, 1, 1),
        (20, 1, Machine(32, 0), SMALL, 0, 32),
    ],
)
def test_share_of_a_worker(server, runs, workers, node, budget, share, parallel):
    gpus = plan_gpus(make_plan(runs, workers), [node], budget)
    assert (gpus.share, gpus.parallel_runs) == (share, parallel)


def test_gpu_memory_and_an_explicit_share_limit_sharing(server, monkeypatch):
    assert plan_gpus(make_plan(20, gpus_per_worker=1), [Machine(32, 1)], SMALL).share == 1
    monkeypatch.setattr(machine, "gpu_memory", lambda: 8 * GB)
    assert plan_gpus(make_plan(20), [Machine(32, 1)], SMALL).share == 0.5


@pytest.mark.slow
def test_dry_run_agrees_with_the_sweep(server, monkeypatch, capsys):
    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 1}
    monkeypatch.setattr(duration, "BUDGET", 120.0)
    monkeypatch.setattr(duration, "FIRST_BUDGET", 120.0)
    monkeypatch.setattr(duration, "_time_run", lambda *_: (1.0, 1.0))
    Sweep("fedavg", seeds=20, overrides=small).run(address="local", dry_run=True)
    predicted = capsys.readouterr().out
    assert re.search(r"estimated duration: .*, 8 runs at a time", predicted)

    plan, stop = make_plan(20, **small), StopHandler(Console())
    runner = TuneRunner(plan, Console(soft_wrap=True), stop)
    runner._admit(admission.estimate_memory(plan, load_problems(plan.every, stop), runner.console))
    assert (runner.gpus_per_worker, runner.parallel_runs()) == (0.125, 8)
    announced = capsys.readouterr().out
    assert "8 workers share each GPU" in announced and announced in predicted


@pytest.mark.parametrize(("address", "status"), [("auto", 0), ("local", 2)])
def test_dry_run_of_a_sweep_that_needs_a_cluster(address, status, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sessions, "cpu_count", lambda: 2)
    monkeypatch.setattr(sessions, "resolve", lambda address: "local")
    words = ["sweep", "fedavg", "--workers", "4", "--address", address, "--dry-run"]
    assert run_command(cli, words) == status
    assert status or "needs a larger machine or a cluster: workers=4" in capsys.readouterr().out


def test_idle_cores_are_mentioned_for_a_small_model(server):
    def description(runs, budget):
        return plan_gpus(make_plan(runs), [Machine(32, 1)], budget).description

    assert "gpus_per_worker=0 trains 20 runs" in description(20, SMALL)
    assert "CPUs" not in description(8, SMALL) + description(20, replace(SMALL, model_bytes=GB))
