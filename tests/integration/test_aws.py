"""Rehearse cluster.yaml with the real `ray up`, autoscaler v2 and `ray down` against moto.

The tests share one cluster, which the last of them shuts down. It trains on CPUs;
test_first_day.py trains on simulated GPUs.
"""

import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command
from tests.support import cloud
from tests.support.cloud import instances

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
SMALL = (
    "rounds=2 eval_every=1 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear local.batch_size=100 --seeds 0"
)
METHOD = '''
import os
import time

import fedscale as fs


class Preempted(fs.Algorithm):
    """FedAvg, whose first worker on the cluster is preempted in round 2."""

    def client_update(self, client, message):
        home = os.path.expanduser("~")
        is_worker = os.getenv("RAY_NODE_TYPE_NAME") == "gpu"
        if is_worker and client.round == 2 and not os.path.exists(f"{home}/../preempted"):
            os.mkdir(f"{home}/../preempted")
            os.mkdir(f"{home}/preempt")
            time.sleep(600)
        return super().client_update(client, message)
'''


def git(folder, *words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.check_output(["git", *identity, *words], cwd=folder, env=environment)


def create_project(folder):
    """Write a repository with cluster.yaml, whose cluster is reduced to one worker with one CPU."""
    cluster = (ROOT / "cluster.yaml").read_text()
    files = {
        "cluster.yaml": cluster.replace("workers: 8", "workers: 1").replace('CPU": 4', 'CPU": 1'),
        "mine.py": METHOD,
        ".dockerignore": (ROOT / ".dockerignore").read_text(),
        ".gitignore": "/data\n.venv\n.env\n/results\n__pycache__\n",
        **dict.fromkeys(["data/results/a.csv", ".venv/large", ".env", "results/old"], ""),
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    for command in ("init", "add .", "commit -m Start"):
        git(folder, *command.split())


@pytest.fixture(scope="module")
def laptop():
    if not cloud.is_available():
        pytest.skip(f"needs user namespaces and {', '.join(cloud.TOOLS)}")
    with (
        tempfile.TemporaryDirectory(prefix="aws", dir="/tmp", ignore_cleanup_errors=True) as root,
        cloud.account(Path(root)) as laptop,
    ):
        create_project(laptop.project)
        laptop.ray("up", "-y", "cluster.yaml")
        yield laptop


def on_head(laptop, arguments):
    """Run fedscale on the head node, and return its exit status and output."""
    command = f"cd ~/fedscale && fedscale {arguments} --results file://{laptop.root}/disk"
    log = laptop.root / "output"
    stdout = laptop.ray("exec", "cluster.yaml", f"{command} > {log} 2>&1; echo status=$?")
    return int(re.search(r"status=(\d+)", stdout)[1]), log.read_text()


@pytest.mark.usefixtures("without_ray")
def test_a_tuned_sweep_grows_the_cluster_and_survives_preemption(laptop, monkeypatch):
    assert len(instances(laptop)) == 1
    sweep = f"sweep mine.py:Preempted {SMALL} gpus_per_worker=0 --workers 0 --tune 2 --name main"
    sweep += " --tuner tpe"
    status, output = on_head(laptop, sweep)
    assert status == 0 and "waiting for the cluster to grow" in output, output
    _, lost, replacement = instances(laptop)
    assert (lost["state"], replacement["state"]) == ("terminated", "running")
    assert (lost["type"], lost["lifecycle"]) == ("g5.xlarge", "spot")
    assert "(raylet)" not in output and "infeasible" not in output, output
    autoscaler_log = laptop.root / "tmp/ray/session_latest/logs/monitor.log"
    assert "autoscaler/v2/" in autoscaler_log.read_text()

    monkeypatch.chdir(laptop.project)
    assert run_command(cli, sweep.split()) == 0
    columns = ["run_id", "round", "local.lr", "loss", "accuracy_mean"]
    for name in ("main-validation", "main"):
        remote, local = fs.load(laptop.root / "disk" / name), fs.load(f"results/{name}")
        pd.testing.assert_frame_equal(remote[columns], local[columns], check_exact=True)


def test_nodes_get_the_data_and_commit(laptop):
    describe = ["describe", "--always", "--dirty"]
    for instance in instances(laptop):
        project = laptop.root / instance["address"] / "fedscale"
        assert (project / "data/results/a.csv").exists()
        for name in (".venv", ".env", "results", ".git/config"):
            assert not (project / name).exists()
        assert git(project, *describe) == git(laptop.project, *describe)


def test_workers_outlive_a_lost_head_until_ray_down(laptop):
    head = instances(laptop)[0]
    (laptop.root / head["address"] / "preempt").touch()
    while instances(laptop)[0]["state"] != "terminated":
        time.sleep(0.1)
    assert instances(laptop)[-1]["state"] == "running"
    laptop.ray("down", "-y", "cluster.yaml")
    assert {instance["state"] for instance in instances(laptop)} == {"terminated"}
