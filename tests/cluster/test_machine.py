"""Container limits and out-of-memory messages."""

import os

import pytest

from fedscale.core import machine

RAY_ERROR = """Task was killed due to the node running low on memory.
Memory on the node (IP: 10.0.0.1, ID: ab) was 15.20GB used / 16.00GB limit (0.95)
Top 10 memory users: PID\tMEM(GB)\tCOMMAND
4711\t12.10\tpython other.py
4712\t0.40\tray::ClientWorkerActor"""


@pytest.fixture
def groups(tmp_path, monkeypatch):
    """Return a function that writes fake cgroup files and this process's cgroup membership."""
    monkeypatch.setattr(machine, "CGROUP_ROOT", tmp_path / "cgroup")
    monkeypatch.setattr(machine, "CGROUP_MEMBERSHIP", tmp_path / "membership")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)

    def write(files, membership="0::/\n"):
        (tmp_path / "membership").write_text(membership)
        for name, text in files.items():
            path = tmp_path / "cgroup" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")

    return write


@pytest.mark.parametrize(("share", "count"), [(0.5, 1), (1.5, 1), (2.5, 2), (8, 8), (64, 8)])
@pytest.mark.parametrize("version", [1, 2])
def test_cpu_count_follows_the_container_quota(groups, version, share, count):
    quota = int(share * 100_000)
    files = {"cpu/cpu.cfs_quota_us": quota, "cpu/cpu.cfs_period_us": 100_000}
    groups(files if version == 1 else {"cpu.max": f"{quota} 100000"})
    assert machine.cpu_count() == count


def test_smallest_nested_limit_applies(groups):
    nested = {"a/cpu.max": "300000 100000", "a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}
    groups({**nested, "a/memory.max": 2**30}, "0::/a/b\n")
    assert (machine.cpu_count(), machine.memory_limit()) == (3, 2**30)


def test_invisible_host_cgroup_falls_back_to_the_root(groups):
    old = {"cpu/cpu.cfs_quota_us": 50_000, "cpu/cpu.cfs_period_us": 100_000}
    groups(
        {**old, "memory/memory.limit_in_bytes": 2**29}, "4:memory:/docker/1f\n3:cpu:/docker/1f\n"
    )
    assert (machine.cpu_count(), machine.memory_limit()) == (1, 2**29)
    assert machine.free_memory() <= machine.total_memory() == 2**29


def test_cpu_affinity_applies_without_limits(groups):
    groups(
        {"cpu.max": "max 100000", "cpu/cpu.cfs_quota_us": -1, "memory/memory.limit_in_bytes": 2**63}
    )
    assert (machine.cpu_count(), machine.memory_limit()) == (8, 0)


def test_out_of_memory_message_names_the_largest_process(groups, monkeypatch):
    groups({"memory.events": "oom 0\noom_kill 2", "memory.max": 4 * 10**9})
    monkeypatch.setattr(machine, "INITIAL_OOM_KILLS", machine.memory_kills())
    message = machine.describe_out_of_memory(RAY_ERROR)
    assert "15.20 of 16.00 GB were in use, 12.10 GB by: python other.py" in message
    assert "cpus_per_worker=2" in message and machine.describe_out_of_memory("a crash") == ""
    groups({"memory.events": "oom 0\noom_kill 3"})
    assert "out of memory (Linux killed a process at 4.0 GB)" in machine.describe_out_of_memory(
        "a crash"
    )
