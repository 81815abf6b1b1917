"""Whom a sweep on one machine talks to, and what it leaves behind."""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from fedscale.config import ConfigError
from fedscale.placement import local, sessions

TOOLS = ("strace", "unshare", "ip")
ALONE = """
ip link set lo up && ip link add out type veth peer name far && ip addr add 10.9.8.7/24 dev out &&
ip link set out up && ip link set far up && ip route add default via 10.9.8.1 && exec "$@"
"""
"""A network of its own whose way out leads nowhere."""
ASK = "import socket as s; s.socket(type=s.SOCK_DGRAM).connect(('192.0.2.1', 9))"
"""A connection that the watch must see."""
SWEEP = "sweep fedavg data.clients=3 data.train_size=60 data.test_size=20 rounds=1 --seeds 0"


def watched(folder, *command, **environ):
    """Run commands in a network of their own; return what they said and every address asked."""
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)}")
    alone = ["unshare", "-rn", "bash", "-c", ALONE, "x"]
    trace = ["strace", "-f", "-qq", "-e", "trace=connect,sendto,sendmsg", "-o", folder / "trace"]
    quick = subprocess.run([*alone, *trace, "--seccomp-bpf", "true"], capture_output=True)
    if quick.returncode == 0 and not quick.stderr:  # not everywhere
        trace.append("--seccomp-bpf")
    elif subprocess.run([*alone, *trace, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make a network of its own, and to trace in it")
    done = subprocess.run(
        [*alone, *trace, *command], capture_output=True, text=True, cwd=folder, env=environ
    )
    asked = re.findall(r'inet_\w+\((?:AF_INET6, )?"([^"]+)"', (folder / "trace").read_text())
    return done, {name for name in asked if not name.startswith(("127.", "::1", "::ffff:127."))}


@pytest.fixture
def short(monkeypatch):
    """A temporary folder in which Ray's sockets have room."""
    with tempfile.TemporaryDirectory(prefix="a b", dir="/tmp") as folder:
        monkeypatch.delenv("RAY_TMPDIR", raising=False)
        monkeypatch.setenv("TMPDIR", folder)
        yield Path(folder)


def test_a_sweep_talks_to_this_machine_alone_and_leaves_nothing(short):
    """Where no folder is a home, too: Ray would write a secret there."""
    both = f'{sys.executable} -c "{ASK}"; exec {sys.executable} -m fedscale.cli {SWEEP}'
    places = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "TMPDIR": str(short)}
    environ = {**places, "RAY_USAGE_STATS_ENABLED": "1", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1"}
    done, asked = watched(short, "bash", "-c", both, **environ)
    assert done.returncode == 0 and done.stderr == "", done.stdout + done.stderr
    assert asked == {"192.0.2.1"}
    assert not list(short.glob("ray/*"))


def test_only_folders_whose_driver_died_are_removed(short):
    names = ("fedscale-dead", "fedscale-alive", "fedscale-starts", "session_of_a_user")
    for name in names:
        (short / "ray" / name / "logs").mkdir(parents=True)
        if name != "fedscale-starts":
            (short / "ray" / name / "lock").touch()
    with (short / "ray" / "fedscale-alive" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with local._folder() as own:
            left = {path.name for path in (short / "ray").iterdir()}
            assert left == {*names[1:], own.name}
    assert not own.exists()


def test_what_ray_reported_stays_until_the_next_session(short):
    with local._folder() as own:
        for name, text in {"events/event_RAYLET.log": "memory", "worker.out": "x" * 99}.items():
            path = own / "session_1" / "logs" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        (own / "session_latest").symlink_to(own / "session_1")
    assert {path.name for path in own.iterdir()} == {"lock", "events.log"}
    with local._folder():
        assert not own.exists()


def test_a_disk_without_room_is_said(short, monkeypatch):
    assert local.root() == short / "ray"
    usage = shutil._ntuple_diskusage(10**11, 97 * 10**9, 3 * 10**9)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert f"the disk of {short} is 97 % full (3.0 GB left)" in local.full_disk()
    (short / "ray").write_text("a file")
    with pytest.raises(ConfigError, match=r"RAY_TMPDIR=FOLDER names another"), local._folder():
        pass


def test_how_ray_authenticates_is_the_users_choice(short, monkeypatch):
    """One session after the other, with the token of `ray get-auth-token --generate`."""
    import ray

    class Mode:
        def get(self):
            return os.environ["RAY_AUTH_MODE"]

    (short / ".ray").mkdir()
    (short / ".ray" / "auth_token").write_text("0123456789" * 4)
    monkeypatch.setenv("HOME", str(short))
    for asked, mode in (("disabled", "disabled"), (None, "token")):
        if asked:
            monkeypatch.setenv("RAY_AUTH_MODE", asked)
        else:
            monkeypatch.delenv("RAY_AUTH_MODE")
        with sessions.session("local"):
            actor = ray.remote(Mode).options(num_cpus=0).remote()
            assert ray.get(actor.get.remote(), timeout=60) == mode
        assert os.environ.get("RAY_AUTH_MODE") == asked
