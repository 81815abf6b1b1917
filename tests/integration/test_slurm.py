"""On a real Slurm, Ray gets the resources of two nodes, and a sweep survives its time limit."""

import re
import shutil
import sys
import tempfile
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command
from tests.support.launcher import RAY_CLI
from tests.support.slurm import PATH, two_nodes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
METHOD = """
import os
import time

import fedscale as fs


class Slow(fs.Algorithm):
    mu: float = 1.0

    def client_update(self, client, message):
        attempt = os.environ.get("SLURM_RESTART_COUNT", "0") if "SLURM_JOB_ID" in os.environ else ""
        with open(f"rounds{attempt}", "a") as file:
            print(f"{self.mu:g}:{client.round}", file=file)
        if attempt == "0" and self.mu == 2 and client.round == 3:
            open("waiting", "w").close()
            time.sleep(1000)
        return super().client_update(client, message)
"""
SWEEP = (
    "sweep slow_method.py:Slow algorithm.mu=1,2 backbone.name=linear data.name=synthetic "
    "data.clients=4 rounds=4 eval_every=1 --seeds 0 --name limit --fresh"
)
STAND_INS = {
    "ray": """case $1 in
        status) sed "s/^/ 1 node_/" "started-$SLURM_JOB_ID" ;;
        start) echo "$SLURMD_NODENAME $*" >> "started-$SLURM_JOB_ID"; exec sleep 600 ;;
    esac""",
    "fedscale": "echo the sweep ran",
}
REQUESTS = {
    "--mem=4000": [(8, 0, 4000), (8, 0, 4000)],
    "--gpus=2 --mem-per-cpu=500": [(8, 1, 4000), (8, 1, 4000)],
    "--gpus=5 --mem-per-gpu=2000": [(8, 2, 4000), (8, 3, 6000)],
    "--gpus=small:4 --cpus-per-task=2": [(2, 2, None), (2, 2, None)],
    "--nodes=1 --nodelist=n1 --gpus=1": [(8, 1, None)],
    "--gpus-per-node=2": [(8, 2, None), (8, 2, None)],
    "--gpus-per-task=1": [(8, 1, None), (8, 1, None)],
    "--gres=gpu:small:1": [(8, 1, None), (8, 1, None)],
    # Without a request, the further nodes get as many GPUs as every node has.
    "--exclusive --mem=0 --cpus-per-task=1": [(8, 2, None), (8, 2, None)],
}
"""Options of sbatch → the CPUs, GPUs and MiB of each node; n1 has two GPUs and n2 has three."""


@pytest.fixture(scope="module")
def slurm_with_stand_ins():
    """Start Slurm with scripts in the place of Ray and the sweep."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        for program, text in STAND_INS.items():
            (folder / program).write_text(f"#!/bin/bash\n{text}\n")
            (folder / program).chmod(0o755)
        shutil.copy(ROOT / "clusters" / "slurm.sh", folder)
        with two_nodes(folder, PATH=f"{folder}:{PATH}", TMPDIR=name) as slurm:
            yield slurm


@pytest.mark.parametrize("options", REQUESTS)
def test_ray_gets_what_the_job_has_on_each_node(slurm_with_stand_ins, options):
    slurm = slurm_with_stand_ins
    job = slurm(f"sbatch --parsable {options} slurm.sh fedscale sweep fedavg").split()[-1]
    slurm.wait_until(lambda: slurm.job(job)["JobState"] in ("COMPLETED", "FAILED"), 120)
    assert (slurm.folder / f"slurm-{job}.out").read_text().endswith("the sweep ran\n"), slurm.logs()
    calls = sorted((slurm.folder / f"started-{job}").read_text().splitlines())
    for call, (cpus, gpus, mib) in zip(calls, REQUESTS[options], strict=True):
        assert f" --num-cpus={cpus} --num-gpus={gpus} " in call
        sizes = [int(size) >> 20 for size in re.findall(r"memory=(\d+)", call)]
        if mib is None:
            assert not sizes
        else:
            reserved = min(2000 if "--head" in call else 500, mib // 4)
            assert sum(sizes) == mib - reserved


@pytest.fixture
def folder(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # Sockets need a short path.
        monkeypatch.chdir(name)
        Path("slow_method.py").write_text(METHOD)
        Path("tmp").mkdir()
        Path("ray").write_text(f'#!/bin/bash\nexec "{sys.executable}" -c "{RAY_CLI}" "$@"\n')
        Path("ray").chmod(0o755)
        shutil.copy(ROOT / "clusters" / "slurm.sh", name)
        yield Path(name)


@pytest.mark.timeout(1200)
def test_a_sweep_finishes_by_itself_after_a_time_limit(folder, without_ray):
    variables = {"TMPDIR": str(folder / "tmp"), "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    variables["PATH"] = f"{folder}:{PATH}"
    variables["RAY_worker_niceness"] = "0"  # Other tests would starve the workers.
    with two_nodes(folder, RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", **variables) as slurm:
        # Ray that is confined to the loopback interface refuses to start a second node.
        options = "--parsable --nodes=1 --cpus-per-task=1 --mem=4000 --time=30"
        job = slurm(f"sbatch {options} slurm.sh fedscale {SWEEP}").split()[-1]
        assert run_command(cli, [*SWEEP.split(), "--results", "undisturbed"]) == 0

        def wait_until(condition):
            def has_ended():
                return slurm.job(job)["JobState"] in ("COMPLETED", "FAILED", "TIMEOUT")

            slurm.wait_until(lambda: condition() or has_ended())
            assert condition(), slurm.logs()

        # The limit is set only now, so that a slow machine also reaches the second run. The job
        # then gets Slurm's warning or, if a minute has already passed, meets the limit itself.
        wait_until((folder / "waiting").exists)
        slurm(f"scontrol update JobId={job} TimeLimit=1")
        wait_until(lambda: slurm.job(job)["Restarts"] == "1")
        slurm(f"scontrol update JobId={job} TimeLimit=30")
        wait_until(lambda: slurm.job(job)["JobState"] == "COMPLETED")
        assert slurm.job(job)["ExitCode"] == "0:0"
        slurm.wait_until(lambda: not any("ray" in each.name() for each in slurm.processes()), 60)

    first, _, last = (folder / f"slurm-{job}.out").read_text().partition(f"job {job}, attempt 2: ")
    assert "attempt 1: 1 node(s), the first with 1 CPUs, 0 GPUs, 4000 MiB" in first
    assert "returns to the queue" in first
    assert not re.search("error|cancelled|killed|terminated|traceback", last, re.I), last
    assert last.splitlines()[-1].startswith("next: ")
    assert {*(folder / "rounds1").read_text().split()} == {"2:3", "2:4"}, "--fresh applies once"
    assert not [path for path in (folder / "tmp").iterdir() if "torchinductor" not in path.name]
    for table in ("rounds", "clients"):
        resumed, expected = (
            fs.load(folder / name / "limit", table) for name in ("results", "undisturbed")
        )
        timings = [name for name in expected if "seconds" in name]
        pd.testing.assert_frame_equal(
            resumed.drop(columns=timings), expected.drop(columns=timings), check_exact=True
        )
        assert len(resumed) >= 8 and {*resumed["status"]} == {"completed"}
