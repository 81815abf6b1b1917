"""What a container leaves of its machine, and what is said when memory was full."""

import os

import pytest

from fedscale import machine

TOLD = """Task was killed due to the node running low on memory.
Memory on the node (IP: 10.0.0.1, ID: ab) was 15.20GB used / 16.00GB limit (0.95)
Top 10 memory users: PID\tMEM(GB)\tCOMMAND
4711\t12.10\tpython other.py
4712\t0.40\tray::ClientWorkerActor"""


@pytest.fixture
def groups(tmp_path, monkeypatch):
    """Write control groups, as {file: text}, for a process in the groups that `own` names."""
    monkeypatch.setattr(machine, "GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(machine, "OWN", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)

    def write(files, own="0::/\n"):
        (tmp_path / "own").write_text(own)
        for name, text in files.items():
            path = tmp_path / "cgroup" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")

    return write


@pytest.mark.parametrize(("share", "count"), [(0.5, 1), (1.5, 1), (2.5, 2), (8, 8), (64, 8)])
@pytest.mark.parametrize("version", [1, 2])
def test_the_quota_of_a_container_counts_not_its_host(groups, version, share, count):
    quota = int(share * 100_000)
    files = {"cpu/cpu.cfs_quota_us": quota, "cpu/cpu.cfs_period_us": 100_000}
    groups(files if version == 1 else {"cpu.max": f"{quota} 100000"})
    assert machine.cpu_count() == count


def test_the_smallest_limit_around_a_process_holds(groups):
    nested = {"a/cpu.max": "300000 100000", "a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}
    groups({**nested, "a/memory.max": 2**30}, "0::/a/b\n")
    assert (machine.cpu_count(), machine.memory_limit()) == (3, 2**30)


def test_a_group_of_the_host_that_a_container_does_not_see_is_its_root(groups):
    old = {"cpu/cpu.cfs_quota_us": 50_000, "cpu/cpu.cfs_period_us": 100_000}
    groups(
        {**old, "memory/memory.limit_in_bytes": 2**29}, "4:memory:/docker/1f\n3:cpu:/docker/1f\n"
    )
    assert (machine.cpu_count(), machine.memory_limit()) == (1, 2**29)


def test_without_limits_the_affinity_counts(groups):
    groups(
        {"cpu.max": "max 100000", "cpu/cpu.cfs_quota_us": -1, "memory/memory.limit_in_bytes": 2**63}
    )
    assert (machine.cpu_count(), machine.memory_limit()) == (8, 0)


def test_full_memory_is_named_with_who_took_it(groups, monkeypatch):
    groups({"memory.events": "oom 0\noom_kill 2", "memory.max": 4 * 10**9})
    monkeypatch.setattr(machine, "KILLS", machine.memory_kills())
    said = machine.full_memory(TOLD)
    assert "15.20 of 16.00 GB were taken, 12.10 of them by: python other.py" in said
    assert "cpus_per_worker=2" in said and machine.full_memory("a crash") == ""
    groups({"memory.events": "oom 0\noom_kill 3"})
    assert "memory was full (Linux ended a process at 4.0 GB)" in machine.full_memory("a crash")
