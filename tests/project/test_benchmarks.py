"""All benchmarks import, and the GPU benchmark runs in its CPU mode."""

import runpy
from pathlib import Path

import pytest
from rich.console import Console

from fedscale.cluster import sessions

FOLDER = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.parametrize("script", sorted(path.name for path in FOLDER.glob("*.py")))
def test_every_benchmark_imports(script, monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    assert runpy.run_path(str(FOLDER / script), run_name="benchmark")["__doc__"]


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    import gpu

    return gpu


def assert_section_passes(gpu, name):
    rows = list(gpu.SECTIONS[name][1](True))
    assert gpu.print_section(Console(), name, rows) == 0
    assert len(rows) > 1 or name == "workers"


@pytest.mark.slow
@pytest.mark.parametrize("model", ["nano", "dinov2_224", "distilgpt2"])
def test_gpu_benchmark_times_training_steps(gpu, model):
    assert_section_passes(gpu, model)


@pytest.mark.slow
def test_gpu_benchmark_times_workers_and_sweeps(gpu):
    with sessions.session("local"):
        for name in ("workers", "sweep"):
            assert_section_passes(gpu, name)


@pytest.mark.slow
def test_wrong_gradients_and_timeouts_are_reported(gpu, capsys):
    passing = {"variant": "loop", "error": 0.01, "allowed": 0.05}
    for error in (0.06, float("nan")):
        assert (
            gpu.print_section(Console(width=200), "nano", [passing, passing | {"error": error}])
            == 1
        )
        assert "WRONG nano, loop: gradient error against float64 is" in capsys.readouterr().out
    rows = gpu.run_section("nano", True, 0.1)
    assert gpu.print_section(Console(width=200), "nano", rows) == 2
    assert "FAILED nano, nano: took longer than" in capsys.readouterr().out
