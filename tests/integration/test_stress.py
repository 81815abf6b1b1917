"""No results are lost when storage fills up, disappears, turns read-only or is shared."""

import errno
import glob
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest

from fedscale.store.io.files import StoreError
from fedscale.store.parquet import reading
from fedscale.sweep.execution import outage
from tests.support import records
from tests.support.inline_tune import without_table
from tests.support.small_sweeps import SMALL, after_each_round, statuses, sweep
from tests.support.tabular import config, start
from tests.support.tiny_run import finish, same, untimed

ROOT = Path(__file__).parents[2]


@pytest.fixture
def disk(tmp_path):
    """Mount a 2 MB temporary filesystem."""
    place = tmp_path / "disk"
    place.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=2000k", "tmpfs", str(place)]
    try:
        mounted = os.geteuid() == 0 and subprocess.run(command, capture_output=True).returncode == 0
    except FileNotFoundError:
        mounted = False
    if not mounted:
        pytest.skip("needs permission to mount a tmpfs")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def remount(disk, how):
    subprocess.run(["mount", "-o", f"remount,{how}", str(disk)], check=True)


def temporary_files(folder):
    return [p for p in folder.rglob("*") if p.name.startswith(".")]


@pytest.fixture(scope="module")
def baseline():
    """An uninterrupted run with three checkpoints."""
    return finish(start(config("dpsgd", rounds=3, eval_every=1)))


def assert_resume_matches(root, baseline):
    again = finish(start(baseline.config, str(root), resume=True))
    assert same(again.payload(), baseline.payload())
    assert reading.completed_run_ids(root, "tiny") == {baseline.config.run_id}
    for name in ("rounds", "clients"):
        plain = untimed(pd.DataFrame(baseline.tables[name]))
        plain = plain.where(plain.notna(), np.nan)
        stored = reading.load(root / "tiny", name)[list(plain.columns)]
        pd.testing.assert_frame_equal(stored, plain, check_dtype=False)


# Disks


@pytest.mark.slow
def test_run_resumes_after_a_full_disk(disk, baseline):
    run = start(baseline.config, str(disk))
    run.advance()
    committed = reading.load(disk / "tiny").drop(columns="status")
    free = shutil.disk_usage(disk).free
    (disk / "others").write_bytes(bytes(max(0, free - 8192)))
    with pytest.raises(StoreError, match="No space left on device") as caught:
        finish(run)
    assert "\n" not in str(caught.value) and temporary_files(disk) == []
    kept = reading.load(disk / "tiny").drop(columns="status")
    pd.testing.assert_frame_equal(kept[: len(committed)], committed)
    (disk / "others").unlink()
    assert_resume_matches(disk, baseline)


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.final_table(computed=False)
def test_sweep_reports_a_full_disk_and_resumes(disk, monkeypatch, capfd):
    def fill_disk(run, round):
        if (run.seed, round) == (1, 2):
            with (disk / "others").open("ab") as file:
                file.write(bytes(shutil.disk_usage(disk).free))

    monkeypatch.setattr(outage, "PATIENCE_S", 3)
    monkeypatch.setattr(sys, "argv", ["study.py"])
    options = f"fedavg rounds=3 eval_every=1 --seeds 0-2 --results {disk}"
    with after_each_round(fill_disk):
        assert sweep(options) == 1
    stdout, stderr = capfd.readouterr()
    assert stderr == ""
    assert re.search(r"No space left on device; retrying for up to 0.05 minutes", stdout)
    assert re.search(r"the sweep ended early: .*No space left on device", stdout)
    assert "run 4/3" not in stdout
    assert re.search(r"resume with: \S*python ", stdout)
    (disk / "others").unlink()
    assert sweep(options) == 0
    assert statuses(disk / "s") == ["completed"] * 3
    rounds = reading.load(disk / "s", "rounds")
    assert rounds.groupby("run_id")["round"].apply(list).map(lambda seen: seen == [1, 2, 3]).all()


def run_until_disk_is_full(run_config, root, capacity):
    """Run with room for `capacity` file writes, and return the number of writes."""
    count = 0

    def sync(handle):
        nonlocal count
        if os.path.isfile(handle):
            count += 1
            if count > capacity:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", sync)
        finish(start(run_config, str(root)))
    return count


@pytest.mark.slow
def test_run_resumes_after_any_failed_write(tmp_path, baseline):
    writes = run_until_disk_is_full(baseline.config, tmp_path / "unlimited", float("inf"))
    assert writes >= 9  # Rounds, clients and a checkpoint for each of three rounds.
    for capacity in range(writes):
        root = tmp_path / str(capacity)
        with pytest.raises(StoreError, match="No space left on device"):
            run_until_disk_is_full(baseline.config, root, capacity)
        assert temporary_files(root) == []
        if list(root.rglob("run~*.parquet")):
            assert list(reading.load(root / "tiny", "runs")["run_id"]) == [baseline.config.run_id]
            rounds = list(reading.load(root / "tiny")["round"])
            assert rounds == list(range(1, len(rounds) + 1))
        assert_resume_matches(root, baseline)


@pytest.mark.slow
def test_run_resumes_after_a_read_only_disk(disk, baseline):
    run = start(baseline.config, str(disk))
    run.advance()
    remount(disk, "ro")
    with pytest.raises(StoreError, match="Read-only file system") as caught:
        finish(run)
    assert "\n" not in str(caught.value)
    assert list(reading.load(disk / "tiny")["round"]) == [1]
    remount(disk, "rw")
    assert_resume_matches(disk, baseline)


@pytest.mark.slow
def test_run_restarts_after_its_folder_is_deleted(tmp_path, baseline):
    run = start(baseline.config, str(tmp_path / "r"))
    run.advance()
    shutil.rmtree(tmp_path / "r")
    with pytest.raises(StoreError, match="was the results folder removed"):
        finish(run)
    assert reading.load(tmp_path / "r" / "tiny", "runs")["status"].tolist() == ["failed"]
    assert_resume_matches(tmp_path / "r", baseline)


# Concurrent writers

WRITER = """
import sys, time
sys.path.insert(0, sys.argv[1])
from tests.support import records
from fedscale.store.parquet import packs, reading, store
root, first, limit = sys.argv[2], int(sys.argv[3]), time.monotonic() + float(sys.argv[4])
turn = 0
while turn < 4 or time.monotonic() < limit:  # the fourth packs
    turn += 1
    config = records.config(seed=first + turn % 3, rounds=8, **{f"extra{first}": turn % 3})
    name = records.write(root, "s", config, status="running")
    for table, rows in (
        ("rounds", [records.round_row(r) for r in range(1, 9)]),
        ("clients", [records.client_row(r, k) for r in range(1, 9) for k in range(4)]),
    ):
        store.write_rows(root, "s", name, table, rows)
    store.write_run(root, "s", records.run_record(config))
    if turn % 2:
        store.delete_live_run(root, "s", name)
    elif turn % 4 == 0:
        packs.pack(root, "s", [name], alone=True)
print(turn)
"""


def writer(root, first, seconds):
    command = [sys.executable, "-c", WRITER, str(ROOT), str(root), str(first), str(seconds)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


@pytest.mark.slow
def test_reads_are_consistent_during_concurrent_writes(tmp_path):
    stays = records.write(tmp_path, "s", records.config(seed=1), status="completed")
    writers = [writer(tmp_path, first, 2) for first in (10, 20)]
    reads = 0
    while any(process.poll() is None for process in writers):
        # glob.glob, for Path.glob fails when a folder that it has listed is gone
        if len(glob.glob(f"{tmp_path}/s/_live/*/run.parquet")) < 3:
            continue
        reads += 1
        assert stays in set(reading.load(tmp_path / "s", "runs")["run_id"])
        for table in ("rounds", "clients"):
            frame = reading.load(tmp_path / "s", table)
            keys = ["run_id", "round"] + (["client"] if table == "clients" else [])
            assert not frame.duplicated(keys).any()
        reading.completed_run_ids(tmp_path, "s")
    turns = [int(process.communicate()[0]) for process in writers]
    assert all(process.returncode == 0 for process in writers)
    assert reads and min(turns) >= 4, (reads, turns)
    columns = pq.read_schema(tmp_path / "s" / "all-columns.parquet").names
    assert {"merge.extra10", "merge.extra20"} <= set(columns)
    assert temporary_files(tmp_path) == []


FIRST_SWEEP = """
import fedscale as fs

fs.Sweep("fedavg", name="first", report=lambda results, name: []).main()
"""


@pytest.mark.slow
def test_only_sweeps_with_different_names_run_concurrently(tmp_path, capsys):
    """The other sweep starts a second Ray session on this machine."""
    options = f"eval_every=1 --results {tmp_path} --address local --workers 0 --seeds 0"
    first = subprocess.Popen(
        [sys.executable, "-c", FIRST_SWEEP, *f"rounds=100 {options} {SMALL}".split()],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    limit = time.monotonic() + 120
    while not list(tmp_path.glob("first/_live/*/rounds-*")) and time.monotonic() < limit:
        time.sleep(0.05)
    first.send_signal(signal.SIGSTOP)  # It could otherwise end before the second one has started.
    try:
        before = {path.name for path in tmp_path.glob("first/_live/*")}
        assert sweep(f"fedavg rounds=100 {options}", name="first") == 2
        (error,) = capsys.readouterr().err.splitlines()
        assert "another sweep is writing to" in error
        assert before and before <= {path.name for path in tmp_path.glob("first/_live/*")}
        with without_table():
            assert sweep(f"fedavg rounds=1 {options}", name="other") == 0
        assert capsys.readouterr().err == "" and first.poll() is None
    finally:
        first.send_signal(signal.SIGCONT)
    assert first.communicate(timeout=280)[1] == ""
    assert first.returncode == 0
    for name in ("first", "other"):
        runs = reading.load(tmp_path / name, "runs")
        assert (runs["status"] == "completed").all()
        assert reading.completed_run_ids(tmp_path, name) == set(runs["run_id"])
