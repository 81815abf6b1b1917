"""`fedscale doctor --gpu` on the simulated GPU, without Ray (see test_gpu_workers.py)."""

import pytest

from fedscale.cli import gpu_check, main
from fedscale.cluster import capacity
from fedscale.engine import client_actors
from fedscale.models.fast.vmap import VmapPasses
from fedscale.sweep.options import run_command
from tests.support.fake_gpu import simulated_gpu


class SimulatedPool:
    """Gives an in-process pool. It is a class because the engine passes it to `isinstance`."""

    def __new__(cls, **_):
        return client_actors.InlinePool(1, "cuda")


@pytest.fixture
def doctor(monkeypatch, without_ray, tmp_path):
    """Return a function that checks the given families, and returns the status and the report."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(gpu_check.SMALL, "data.train_size", 40)
    monkeypatch.setitem(gpu_check.COMMON, "data.test_size", 10)
    monkeypatch.setitem(gpu_check.LOOP, "data.train_size", 40)
    monkeypatch.setattr(gpu_check, "SHARED", {})
    monkeypatch.setattr(capacity, "live_nodes", lambda: [capacity.Machine(2, 1)])
    monkeypatch.setattr(client_actors, "RayPool", SimulatedPool)

    def check(*families):
        monkeypatch.setattr(gpu_check, "FAMILIES", {k: gpu_check.FAMILIES[k] for k in families})
        with simulated_gpu():
            status = run_command(main.cli, ["doctor", "--gpu"])
        return status, (tmp_path / "fedscale-gpu-report.txt").read_text()

    return check


@pytest.mark.usefixtures("small_transformers")
@pytest.mark.slow
def test_every_family_agrees_with_the_cpu(doctor):
    families = [*gpu_check.FAMILIES]
    status, report = doctor(*families)
    assert status == 0, report
    assert all(f"ok     {name} (" in report for name in (*families, "speed"))
    assert "torch" in report


@pytest.mark.slow
def test_wrong_gradients_and_errors_are_reported(doctor, monkeypatch):
    gradients = VmapPasses.gradients

    def wrong(self, *args, **options):
        grads, losses = gradients(self, *args, **options)
        return grads * (0.5 if losses.is_cuda else 1), losses

    monkeypatch.setattr(VmapPasses, "gradients", wrong)
    monkeypatch.setattr(gpu_check, "_compare_with_loop", lambda _: 1 / 0)
    status, report = doctor("server")
    assert status == 1
    assert "FAILED server (fedavg): the losses differ" in report
    assert "FAILED speed (fedavg): ZeroDivisionError" in report


def test_without_a_gpu_one_line_says_so(monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_ADDRESS", "local")
    monkeypatch.setattr("fedscale.cluster.sessions.local_gpus", lambda: 0)
    assert run_command(main.cli, ["doctor", "--gpu"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "no usable GPU" in line and not [*tmp_path.iterdir()]


def test_an_exclusive_gpu_is_checked_with_one_worker(doctor, monkeypatch):
    monkeypatch.setattr(gpu_check, "SHARED", {"float32": "server"})
    monkeypatch.setattr(gpu_check, "_on_worker", lambda *_: ("skipped", True))
    monkeypatch.setattr(gpu_check, "_compare_with_cpu", lambda *args: (str(args[-1]), True))
    monkeypatch.setattr("fedscale.core.machine.has_exclusive_gpu", lambda: True)
    monkeypatch.setenv("RAY_ADDRESS", "local")
    _, report = doctor("server")
    assert "1 × 1 GPU in float32 (fedavg): {'workers': 1, 'gpus_per_worker': 1.0," in report
