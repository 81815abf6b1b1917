"""Ray actors train on fractions of a simulated GPU, driven from a head node without one."""

import os
import re
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.cli import gpu_check
from fedscale.cli.main import cli
from fedscale.cluster import local, sessions
from fedscale.sweep.options import run_command
from tests.support import gpu_workers
from tests.support.cluster import SMALL_NODE, private_cluster
from tests.support.small_sweeps import SMALL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

HIDDEN_GPUS = {"CUDA_VISIBLE_DEVICES": "", "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1"}
"""With these variables, PyTorch finds no GPU even on a machine that has one."""


@pytest.fixture(scope="module")
def limits(tmp_path_factory):
    """Return the folder in which workers record their memory limits."""
    return tmp_path_factory.mktemp("limits")


@pytest.fixture(scope="module")
def cluster(limits):
    """Start a head and one node with a declared GPU."""
    sessions.import_ray()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
        patch.setenv("GPU_LIMITS", str(limits))
        patch.setenv("RAY_enable_worker_prestart", "0")
        patch.setenv("RAY_prestart_worker_first_driver", "0")
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        with local.loopback_only(), private_cluster(num_cpus=0, num_gpus=0) as started:
            started.add_node(num_cpus=4, num_gpus=1, memory=16 * 10**9, **SMALL_NODE)
            patch.setenv("RAY_ADDRESS", started.address)
            yield started


@pytest.fixture
def simulation(cluster):
    """Connect to the cluster with a job whose workers get the simulated GPU."""
    options = {"runtime_env": {"worker_process_setup_hook": f"{gpu_workers.__name__}.set_up"}}
    with sessions._connect(cluster.address, options):
        yield


def test_a_sweep_shares_the_gpu_according_to_its_memory(simulation, limits, tmp_path, capsys):
    data = {"data.name": "synthetic", "data.synthetic_samples": 400, "data.clients": 4}
    keys = data | {"backbone.name": "linear", "local.batch_size": 100, "precision": "float32"}
    keys |= {"graph.name": "ring", "rounds": 2}
    sweep = fs.Sweep("dpsgd", seeds=2, overrides=keys, report=lambda *_: [])
    sweep.run(workers=2, results=f"file://{tmp_path}")
    assert "2 workers share each GPU" in capsys.readouterr().out, "8 GB do not hold four"
    assert sweep.runs["device"].tolist() == ["simulated"] * 2
    assert {path.read_text() for path in limits.iterdir()} == {f"0 {(4 - 0.5) / 8}"}
    on_cpu = fs.run(fs.preset("dpsgd", gpus_per_worker=0, **keys)).rounds
    np.testing.assert_allclose(sweep.rounds.query("seed == 0")["loss"], on_cpu["loss"], rtol=1e-4)


def test_doctor_checks_sharing_and_bfloat16(simulation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    family = gpu_check.SHARED["bfloat16"]
    monkeypatch.setattr(gpu_check, "FAMILIES", {family: gpu_check.FAMILIES[family]})
    monkeypatch.setattr(gpu_check, "SHARED", {"bfloat16": family})
    monkeypatch.setitem(gpu_check.SMALL, "data.train_size", 20)
    monkeypatch.setitem(gpu_check.SMALL, "rounds", 1)
    monkeypatch.setitem(gpu_check.COMMON, "data.test_size", 10)
    monkeypatch.setitem(gpu_check.LOOP, "data.train_size", 40)
    status = run_command(cli, ["doctor", "--gpu"])
    report = Path("fedscale-gpu-report.txt").read_text()
    assert status == 0, report
    assert "ok     worker: simulated with 8.0 GB" in report
    assert "ok     2 × 0.5 GPU in bfloat16 (dfrost)" in report


def test_the_first_worker_with_an_unusable_gpu_stops_the_sweep(cluster, tmp_path, capfd):
    sweep = f"sweep fedavg,fedprox {SMALL} rounds=2 cpus_per_worker=4 --seeds 0 --tune 2"
    with sessions._connect(cluster.address, {"runtime_env": {"env_vars": HIDDEN_GPUS}}):
        status = run_command(cli, [*sweep.split(), "--results", f"file://{tmp_path}"])
    output = "".join(capfd.readouterr())
    assert status == 2, output
    assert re.search(r"node \S+ cannot use its GPU: .*gpus_per_worker=0", output.splitlines()[-1])
    assert "run 2/" not in output and "Traceback" not in output, output
