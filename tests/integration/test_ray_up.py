"""Run `ray up` and `ray down` with clusters/own.yaml, and check its nodes and its token.

The two nodes are loopback addresses with separate home folders (tests/support/launcher.py). They
share a network namespace, because Ray seeks its own address through a public DNS server.
test_aws.py and test_first_day.py run sweeps on a cluster that `ray up` has started.
"""

import hashlib
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

import pytest

from fedscale.cluster import sessions
from tests.support.launcher import (
    Laptop,
    create_machine,
    install_ssh,
    kill_marked,
    marked_processes,
)

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
HEAD, WORKER = "127.0.0.2", "127.0.0.3"


def cluster_file(root, name, port):
    """Return clusters/own.yaml with test addresses, port and disk filled in, and small nodes."""
    here = "--node-ip-address=$ADDRESS --num-cpus=1 --object-store-memory=100000000"
    text = (ROOT / "clusters" / "own.yaml").read_text()
    for old, new in {
        "fedscale-own": name,
        "10.0.0.1": HEAD,
        "10.0.0.2, 10.0.0.3": WORKER,
        "_workers: 2": "_workers: 1",
        "    ssh_private_key: ~/.ssh/id_ed25519\n": "",
        "    - ray stop\n": "",
        "file:///SHARED-DISK": f"file://{root}/disk",
        "--port=6379": f"--port={port} {here}",
        "$RAY_HEAD_IP:6379": f"$RAY_HEAD_IP:{port} {here}",
    }.items():
        assert old in text, old
        text = text.replace(old, new)
    return text


@pytest.fixture(scope="module")
def laptop():
    if not sys.platform.startswith("linux") or not shutil.which("rsync"):
        pytest.skip("needs Linux (/proc, 127.0.0.2 and 127.0.0.3 on the loopback) and rsync")
    root, mark = Path(tempfile.mkdtemp(prefix="up-", dir="/tmp")), f"RAY_UP_TEST_{uuid.uuid4().hex}"
    laptop = Laptop(root)
    laptop.mark, laptop.name, laptop.file = mark, f"test-{mark[-12:].lower()}", root / "own.yaml"
    install_ssh(root, mark)
    for machine in (HEAD, WORKER):
        create_machine(root, machine)
    # A copy, as Ray reads every file of the folder, and other tests may write into this one.
    ignored = (ROOT / ".gitignore").read_text().replace("/", "").split()
    shutil.copytree(ROOT, laptop.project, ignore=shutil.ignore_patterns(".git", *ignored))
    (laptop.project / ".venv").mkdir()
    with socket.socket() as any_port:
        any_port.bind((HEAD, 0))
        laptop.port = any_port.getsockname()[1]
    laptop.file.write_text(cluster_file(root, laptop.name, laptop.port))
    hold_namespace = ["unshare", "-rn", "sh", "-c", "ip link set lo up && echo ready && cat"]
    try:
        with subprocess.Popen(hold_namespace, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as net:
            if net.stdout.readline() != b"ready\n":
                pytest.skip("needs user namespaces and ip")
            laptop.prefix = f"nsenter -t {net.pid} -U -n --preserve-credentials".split()
            yield laptop
    finally:
        kill_marked(mark)
        shutil.rmtree(root, ignore_errors=True)
        folder = hashlib.sha256(laptop.name.encode()).hexdigest()[:10]  # of ssh's control sockets
        for left in Path("/tmp").glob(f"ray_ssh_*/{folder}"):
            shutil.rmtree(left, ignore_errors=True)


def test_own_machines_join_with_the_token_and_leave_again(laptop, monkeypatch):
    file = str(laptop.file)
    laptop.ray("up", "-y", file)
    assert laptop.ray("get-head-ip", file).split()[-1] == HEAD

    joined = "timeout 300 sh -c 'until ray status | grep /2.0.CPU; do sleep 1; done'"
    wrong = f"RAY_AUTH_TOKEN=wrong python sweeps/dfrost_eps.py --address {HEAD}:{laptop.port} 2>&1"
    commands = f"cd ~/fedscale && echo $FEDSCALE_RESULTS && {joined} && {wrong} || echo status $?"
    stdout = laptop.ray("exec", file, commands)
    assert f"file://{laptop.root}/disk/fedscale" in stdout
    assert "/2.0 CPU" in stdout  # of both machines
    assert "the cluster rejected the authentication token" in stdout
    assert stdout.split()[-2:] == ["status", "2"]

    token = (laptop.home / ".ray" / "auth_token").read_text()
    for machine in (HEAD, WORKER):
        home = laptop.root / machine
        assert (home / ".ray" / "auth_token").read_text() == token
        assert (home / "fedscale" / "sweeps" / "dfrost_eps.py").exists()
        assert not (home / "fedscale" / ".venv").exists()
        installed = (home / "pip.log").read_text().splitlines()[-1].split(maxsplit=1)
        assert installed[0] == f"{home}/fedscale:" and "-c constraints.txt -e ." in installed[1]

    monkeypatch.setattr(tempfile, "tempdir", str(laptop.home))
    assert "ray exec cluster.yaml 'cd ~/fedscale && python sweeps/" in sessions.unused_cluster_hint(
        "local"
    )

    laptop.ray("down", "-y", file)
    limit = time.monotonic() + 10
    while marked_processes(laptop.mark) and time.monotonic() < limit:
        time.sleep(0.2)
    assert not marked_processes(laptop.mark)
    # A cluster that was killed leaves its address behind, for which Ray itself waits minutes.
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(laptop.root / "tmp"))
    left = (laptop.root / "tmp" / "ray" / "ray_current_cluster").read_text()
    assert left == f"{HEAD}:{laptop.port}"
    assert sessions.resolve("auto") == "local"
