"""`fedscale watch`: the status of a running sweep."""

import json
import re
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from rich.console import Console

from fedscale.cli.main import cli
from fedscale.report import watch
from fedscale.report.watch import sparkline
from fedscale.store import live_progress
from fedscale.store.history import provenance
from fedscale.store.io import files, lock, throttle
from fedscale.store.parquet import packs, store, tables
from fedscale.sweep.options import run_command
from tests.support import records


def test_status_lists_running_best_and_failed_runs(tmp_path, capsys):
    records.write_sweep(tmp_path, epsilons=(0.1, 1.0), seeds=(0, 1))
    records.write(tmp_path, "eps", records.config(7), status="running", upto=4, accuracy=0.9)
    failed = records.write(tmp_path, "eps", records.config(8), status="failed", upto=0)
    with lock.hold_lock(tmp_path / "eps", lambda: None):
        assert run_command(cli, ["watch", str(tmp_path), "--once"]) == 0
    output = capsys.readouterr().out
    assert "eps: 8 runs: 1 running, 6 completed, 1 failed" in output
    assert "4/6" in output and f"{failed}: failed: " in output and " left" not in output
    assert run_command(cli, ["watch", str(tmp_path)]) == 0
    output = capsys.readouterr().out
    assert "1 unfinished, 6 completed, 1 failed; the sweep is not running" in output
    plan = f'{{"runs": 20, "rounds": 90, "since": "{provenance.now()}"}}'
    files.write_bytes(tmp_path / "eps", "_plan.json", plan.encode())
    assert run_command(cli, ["watch", str(tmp_path), "--sweep", "eps", "--once"]) == 0
    assert "eps: 8 of 20 runs" in capsys.readouterr().out


def test_a_refresh_reads_only_the_files_that_changed(tmp_path, monkeypatch, capsys):
    records.write(tmp_path, "s", records.config(0))
    packs.pack(tmp_path, "s")
    name = records.write(tmp_path, "s", records.config(1), status="running", upto=4)
    read, opened, changed = tables._read_parquet, [], []

    def finish_the_run(seconds):
        if changed:
            raise KeyboardInterrupt
        rows = [records.round_row(5), records.round_row(6, 0.987)]
        changed.append(store.write_rows(tmp_path, "s", name, "rounds", rows))
        changed.append(store.write_run(tmp_path, "s", records.run_record(records.config(1))))
        opened.clear()

    monkeypatch.setattr(
        tables, "_read_parquet", lambda *args: opened.append(args[1]) or read(*args)
    )
    monkeypatch.setattr(watch, "time", SimpleNamespace(sleep=finish_the_run))
    monkeypatch.setattr(watch, "Console", lambda: Console(force_terminal=True, width=120))
    monkeypatch.setenv("TERM", "xterm")
    with pytest.raises(KeyboardInterrupt):
        watch.watch(tmp_path, ["s"], every=1, once=False)
    output = capsys.readouterr().out
    assert sorted(opened) == sorted(changed) and "2 completed" in output and "98.7" in output


def test_a_piped_log_follows_the_sweep_until_it_ends(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(throttle, "LOCAL_INTERVAL_S", 0)
    names = [
        records.write(tmp_path, "s", records.config(seed), status="running", upto=4)
        for seed in range(watch.MAX_ROWS + 1)
    ]
    writer = live_progress.ProgressWriter(str(tmp_path / "s"), names[-1])
    with ExitStack() as sweep:
        sweep.enter_context(lock.hold_lock(tmp_path / "s", lambda: None))
        events = [
            lambda: None,
            lambda: writer.update(live_progress.LiveProgress(5, 1.8e22)),
            sweep.close,
        ]
        monkeypatch.setattr(watch, "time", SimpleNamespace(sleep=lambda _: events.pop(0)()))
        assert run_command(cli, ["watch", str(tmp_path)]) == 0
    first, second, last = capsys.readouterr().out.split("s: 9 runs")[1:]
    assert all(name in first for name in names) and "5/6" not in first
    assert re.search(rf"{names[-1]} .* 5/6 +│ 1.8e\+22 ", second)
    assert "the sweep is not running" in last and "5/6" not in last


def test_time_estimate_excludes_rounds_before_resume(tmp_path, capsys):
    """Two runs of 100 rounds started 10 minutes ago, one of them by resuming from round 80."""
    now = datetime.now(UTC)
    since = (now - timedelta(minutes=10)).isoformat(timespec="seconds")
    begun = {}
    for seed, start, done in ((0, "2026-01-01T00:00:00+00:00", 98), (1, since, 20)):
        record = records.run_record(records.config(seed, 100), "running", start=start)
        store.write_run(tmp_path, "s", record)
        rows = [records.round_row(number, 0.5) for number in range(1, done + 1)]
        store.write_rows(tmp_path, "s", record["run_id"], "rounds", rows)
        begun |= {record["run_id"]: 80} if done == 98 else {}
    plan = {"runs": 2, "rounds": 120, "begun": begun, "since": since}
    files.write_bytes(tmp_path / "s", "_plan.json", json.dumps(plan).encode())
    with lock.hold_lock(tmp_path / "s", lambda: None):
        assert run_command(cli, ["watch", str(tmp_path), "--once"]) == 0
    assert "about 22 minutes left" in capsys.readouterr().out  # 82 rounds, 38 took 10 minutes


def test_folder_without_sweeps_gives_one_error(tmp_path, capsys):
    assert run_command(cli, ["watch", str(tmp_path)]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_sparkline():
    assert sparkline([0, 0.5, 1]) == "▁▅█" and len(sparkline([0.1] * 100)) == 20
    assert sparkline([-3.0, -0.2, 7.0]) == "▁▁█"
