"""A local sweep makes no outside connections and leaves no files behind."""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from fedscale.cluster import local, sessions
from fedscale.config import ConfigError
from fedscale.core.signals import signal_handlers
from fedscale.sweep.execution import experiment

TOOLS = ("strace", "unshare", "ip")
PRIVATE_NETWORK = """
ip link set lo up && ip link add out type veth peer name far && ip addr add 10.9.8.7/24 dev out &&
ip addr add 10.9.8.6/24 dev out &&
ip link set out up && ip link set far up && ip route add default via 10.9.8.1 && exec "$@"
"""
"""Sets up a private network namespace whose default route leads nowhere."""
CONTROL_CONNECTION = "import socket as s; s.socket(type=s.SOCK_DGRAM).connect(('10.9.8.6', 9))"
"""A connection to the namespace's own interface, which proves that tracing works."""
SWEEP = "sweep fedavg data.clients=3 data.train_size=60 data.test_size=20 rounds=1 --seeds 0"


def run_traced(folder, *command, **environ):
    """Run a command in a private network; return its result and the non-loopback addresses used."""
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)}")
    isolate = ["unshare", "-rn", "bash", "-c", PRIVATE_NETWORK, "x"]
    trace = ["strace", "-f", "-qq", "-e", "trace=connect,sendto,sendmsg", "-o", folder / "trace"]
    quick = subprocess.run([*isolate, *trace, "--seccomp-bpf", "true"], capture_output=True)
    if quick.returncode == 0 and not quick.stderr:  # faster, but not always supported
        trace.append("--seccomp-bpf")
    elif subprocess.run([*isolate, *trace, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to create a network namespace and to trace in it")
    done = subprocess.run(
        [*isolate, *trace, *command], capture_output=True, text=True, cwd=folder, env=environ
    )
    requested = re.findall(r'inet_\w+\((?:AF_INET6, )?"([^"]+)"', (folder / "trace").read_text())
    return done, {name for name in requested if not name.startswith(("127.", "::1", "::ffff:127."))}


@pytest.fixture
def short_tmp(monkeypatch):
    """A temporary directory with a path short enough for Ray's sockets."""
    with tempfile.TemporaryDirectory(prefix="a b", dir="/tmp") as folder:
        monkeypatch.delenv("RAY_TMPDIR", raising=False)
        monkeypatch.setenv("TMPDIR", folder)
        yield Path(folder)


@pytest.mark.slow
def test_local_sweep_uses_only_loopback_and_cleans_up(short_tmp):
    """Also works without a home directory, where Ray would normally write its token."""
    both = (
        f'{sys.executable} -c "{CONTROL_CONNECTION}"; exec {sys.executable} -m fedscale.cli {SWEEP}'
    )
    paths = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "TMPDIR": str(short_tmp)}
    paths["PYTHONPATH"] = str(Path(__file__).parents[2])
    environ = {**paths, "RAY_USAGE_STATS_ENABLED": "1", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1"}
    environ["RAY_worker_niceness"] = "0"  # Other tests would starve the workers.
    done, addresses = run_traced(short_tmp, "bash", "-c", both, **environ)
    assert done.returncode == 0 and done.stderr == "", done.stdout + done.stderr
    assert addresses == {"10.9.8.6"}
    assert not list(short_tmp.glob("ray/*"))


def test_only_abandoned_session_directories_are_removed(short_tmp):
    names = ("fedscale-dead", "fedscale-alive", "fedscale-starts", "session_of_a_user")
    for name in names:
        (short_tmp / "ray" / name / "logs").mkdir(parents=True)
        if name != "fedscale-starts":
            (short_tmp / "ray" / name / "lock").touch()
    with (short_tmp / "ray" / "fedscale-alive" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with local._session_directory() as directory:
            left = {path.name for path in (short_tmp / "ray").iterdir()}
            assert left == {*names[1:], directory.name}
    assert not directory.exists()


def test_other_users_cannot_enter_the_folder_that_ray_opens_to_them(short_tmp, monkeypatch):
    def start_ray(folder, **_):
        (folder / "logs").mkdir(parents=True)
        folder.chmod(0o777)

    monkeypatch.setattr(local.ray_internals, "init_local", start_ray)
    monkeypatch.setattr(local, "_shutdown", lambda: None)
    with local.session():
        (directory,) = short_tmp.glob("ray/*")
        assert list(directory.rglob("logs")) and directory.stat().st_mode & 0o777 == 0o700


@pytest.fixture
def ctrl_c_raises():
    """Tests that run in the background inherit an ignored SIGINT."""
    with signal_handlers({signal.SIGINT: signal.default_int_handler}):
        yield


@pytest.mark.usefixtures("ctrl_c_raises", "short_tmp")
@pytest.mark.parametrize(("presses", "finishes"), [(1, True), (2, False)])
def test_only_a_repeated_ctrl_c_interrupts_rays_shutdown(monkeypatch, presses, finishes):
    finished = []

    def shutdown():
        for _ in range(presses):
            signal.raise_signal(signal.SIGINT)
        finished.append(True)

    monkeypatch.setattr(local.ray_internals, "init_local", lambda folder, **_: None)
    monkeypatch.setattr(local, "_shutdown", shutdown)
    with pytest.raises(KeyboardInterrupt), local.session():
        pass
    assert bool(finished) == finishes


@pytest.mark.usefixtures("ctrl_c_raises", "short_tmp")
@pytest.mark.parametrize("temporary_folder", [local._session_directory, experiment._scratch_folder])
def test_ctrl_c_waits_until_a_temporary_folder_is_deleted(monkeypatch, temporary_folder):
    rmtree = shutil.rmtree

    def interrupted_rmtree(*arguments, **options):
        signal.raise_signal(signal.SIGINT)
        rmtree(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", interrupted_rmtree)
        with pytest.raises(KeyboardInterrupt), temporary_folder() as folder:
            pass
    assert not Path(folder).exists()


def test_ray_error_events_are_kept_until_the_next_session(short_tmp):
    with local._session_directory() as directory:
        for name, text in {"events/event_RAYLET.log": "memory", "worker.out": "x" * 99}.items():
            path = directory / "session_1" / "logs" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        (directory / "session_latest").symlink_to(directory / "session_1")
    assert {path.name for path in directory.iterdir()} == {"lock", "events.log"}
    with local._session_directory():
        assert not directory.exists()


def test_full_or_unusable_disk_is_reported(short_tmp, monkeypatch):
    assert local.root() == short_tmp / "ray"
    usage = shutil._ntuple_diskusage(10**11, 97 * 10**9, 3 * 10**9)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert f"the disk of {short_tmp} is 97 % full (3.0 GB left)" in local.disk_space_warning()
    (short_tmp / "ray").write_text("a file")
    with pytest.raises(ConfigError, match=r"set RAY_TMPDIR"), local._session_directory():
        pass


@pytest.mark.slow
def test_user_can_choose_the_ray_authentication_mode(short_tmp, monkeypatch):
    """Two consecutive sessions, with a token as written by `ray get-auth-token --generate`."""
    import ray

    class Mode:
        def get(self):
            return os.environ["RAY_AUTH_MODE"]

    (short_tmp / ".ray").mkdir()
    (short_tmp / ".ray" / "auth_token").write_text("0123456789" * 4)
    monkeypatch.setenv("HOME", str(short_tmp))
    for requested, mode in (("disabled", "disabled"), (None, "token")):
        if requested:
            monkeypatch.setenv("RAY_AUTH_MODE", requested)
        else:
            monkeypatch.delenv("RAY_AUTH_MODE")
        with sessions.session("local"):
            actor = ray.remote(Mode).options(num_cpus=0).remote()
            assert ray.get(actor.get.remote(), timeout=60) == mode
        assert os.environ.get("RAY_AUTH_MODE") == requested
