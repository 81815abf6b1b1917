"""The benchmark of GPUs, which has to work on the first day that there is one."""

import runpy
from pathlib import Path

import pytest
from rich.console import Console

from fedscale.placement import sessions

FOLDER = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.parametrize("script", sorted(path.name for path in FOLDER.glob("*.py")))
def test_every_benchmark_finds_what_it_uses(script, monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    runpy.run_path(str(FOLDER / script), run_name="benchmark")


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    import gpu

    return gpu


def works(gpu, name):
    rows = list(gpu.PARTS[name][1](True))
    assert gpu.told(Console(), name, rows) == 0
    assert len(rows) > 1 or name == "workers"


@pytest.mark.parametrize("network", ["nano", "dinov2_56", "distilgpt2"])
def test_the_steps_of_the_gpu_benchmark_run(gpu, network):
    works(gpu, network)


@pytest.mark.slow
def test_the_runs_of_the_gpu_benchmark_run(gpu):
    with sessions.session("local"):
        for name in ("workers", "sweep"):
            works(gpu, name)


def test_a_wrong_gradient_and_a_part_without_end_are_told(gpu, capsys):
    fine = {"way": "loop", "error": 0.01, "allowed": 0.05}
    for error in (0.06, float("nan")):
        assert gpu.told(Console(width=200), "nano", [fine, fine | {"error": error}]) == 1
        assert "WRONG nano, loop: gradients differ from float64 by" in capsys.readouterr().out
    rows = gpu.supervised("nano", True, 0.1)
    assert gpu.told(Console(width=200), "nano", rows) == 2
    assert "FAILED nano, nano: took longer than" in capsys.readouterr().out
