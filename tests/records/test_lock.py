"""One writer per folder, on disks with and without locks."""

import errno
import fcntl
import os
import subprocess
import sys
import threading

import pytest

from fedscale.records import lock

WAITING = """
import sys
from fedscale.records import claim
with claim.claimed(sys.argv[1], lambda: None):
    print("has it", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(params=["locks", "none"])
def disk(request, monkeypatch):
    """A disk with locks, and one without, as some network disks are mounted."""

    def flock(handle, kind):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    if request.param == "none":
        monkeypatch.setattr(fcntl, "flock", flock)
    return request.param


def test_the_second_writer_is_told_who_the_first_is(tmp_path, disk):
    folder = tmp_path / "s"
    assert not lock.is_locked(folder)
    with lock.claimed(folder, lambda: None):
        assert lock.is_locked(folder)
        with pytest.raises(lock.Claimed) as error, lock.claimed(folder, lambda: None):
            pass
    assert f", process {os.getpid()} on {os.uname().nodename}" in str(error.value)
    assert "\n" not in str(error.value)
    assert ("remove " in str(error.value)) == (disk == "locks")  # marks are void by themselves
    assert not lock.is_locked(folder)
    with lock.claimed(folder, lambda: None):
        pass


def test_a_killed_writer_keeps_nobody_out(tmp_path):
    command = [sys.executable, "-c", WAITING, str(tmp_path)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout.readline() == "has it\n" and lock.is_locked(tmp_path)
        with pytest.raises(lock.Claimed, match=f"process {other.pid} on"):
            lock.claimed(tmp_path, lambda: None).__enter__()
        other.kill()
    assert not lock.is_locked(tmp_path)
    with lock.claimed(tmp_path, lambda: None):
        pass


def test_a_mark_on_a_disk_is_renewed_and_a_dead_one_void(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: (_ for _ in ()).throw(OSError(errno.ENOLCK, "")))
    monkeypatch.setattr(lock, "RENEW_S", 0.05)
    dead = tmp_path / "_writer-dead"
    dead.touch()
    os.utime(dead, (1, 1))
    gone = threading.Event()
    with lock.claimed(tmp_path, gone.set):
        (mine,) = tmp_path.glob("_writer-*")
        os.utime(mine, (1, 1))
        while mine.stat().st_mtime < 2:
            pass
        assert not gone.is_set()
        mine.unlink()  # by another, who took it for dead
        assert gone.wait(20)
