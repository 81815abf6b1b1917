"""One writer per folder, on disks with and without locks."""

import errno
import fcntl
import os
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from fedscale.store.io import lock

WAITING = """
import sys
from fedscale.store.io import lock
with lock.hold_lock(sys.argv[1], lambda: None):
    print("has it", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(params=["locks", "none"])
def disk(request, monkeypatch):
    """Simulate filesystems with and without file locks."""

    def flock(handle, kind):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    if request.param == "none":
        monkeypatch.setattr(fcntl, "flock", flock)
    return request.param


def test_second_writer_gets_an_error_naming_the_first(tmp_path, disk):
    folder = tmp_path / "s"
    assert not lock.is_locked(folder)
    with lock.hold_lock(folder, lambda: None):
        assert lock.is_locked(folder)
        with pytest.raises(lock.SweepLockedError) as error, lock.hold_lock(folder, lambda: None):
            pass
    assert f", process {os.getpid()} on {os.uname().nodename}" in str(error.value)
    assert "\n" not in str(error.value)
    assert ("remove " in str(error.value)) == (disk == "locks")  # Leases expire automatically.
    assert not lock.is_locked(folder)
    with lock.hold_lock(folder, lambda: None):
        pass


def test_lock_is_released_when_its_holder_is_killed(tmp_path):
    command = [sys.executable, "-c", WAITING, str(tmp_path)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout.readline() == "has it\n" and lock.is_locked(tmp_path)
        with pytest.raises(lock.SweepLockedError, match=f"process {other.pid} on"):
            lock.hold_lock(tmp_path, lambda: None).__enter__()
        other.kill()
    assert not lock.is_locked(tmp_path)
    with lock.hold_lock(tmp_path, lambda: None):
        pass


def test_lease_is_renewed_and_expired_leases_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: (_ for _ in ()).throw(OSError(errno.ENOLCK, "")))
    monkeypatch.setattr(lock, "RENEW_SECONDS", 0.05)
    dead = tmp_path / "_writer-dead"
    dead.touch()
    os.utime(dead, (1, 1))
    lost = threading.Event()
    with lock.hold_lock(tmp_path, lost.set):
        (lease,) = tmp_path.glob("_writer-*")
        os.utime(lease, (1, 1))
        while lease.stat().st_mtime < 2:
            pass
        assert not lost.is_set()
        lease.unlink()  # Another process considered the lease expired.
        assert lost.wait(20)


@pytest.mark.parametrize("disk", ["none"], indirect=True)
@pytest.mark.parametrize("is_alive", [False, True])
def test_a_slurm_job_waits_for_the_lease_of_a_killed_sweep(tmp_path, disk, monkeypatch, is_alive):
    lease, waited = tmp_path / "_writer-other", []
    lease.touch()

    def sleep(seconds):
        waited.append(seconds)
        os.utime(lease, (0, time.time() - (0 if is_alive else sum(waited))))

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(lock, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: sum(waited)))
    refusal = pytest.raises(lock.SweepLockedError, match="another sweep is writing")
    with refusal if is_alive else nullcontext(), lock.hold_lock(tmp_path, lambda: None):
        assert not lease.exists()
    assert lock.LEASE_SECONDS - 10 <= sum(waited) <= lock.LEASE_SECONDS + 10
    assert [*tmp_path.glob("_writer-*")] == [lease] * is_alive
