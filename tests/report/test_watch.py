"""`fedscale watch`: what the records say of a sweep that is under way."""

import json
from datetime import datetime, timedelta, timezone

from fedscale.cli import cli
from fedscale.records import files, lock, provenance, store
from fedscale.report.watch import bars
from fedscale.sweep.options import run_command
from tests.support import records


def test_it_tells_what_runs_what_is_best_and_what_failed(tmp_path, capsys):
    records.write_sweep(tmp_path, epsilons=(0.1, 1.0), seeds=(0, 1))
    records.write(tmp_path, "eps", records.config(7), status="running", upto=4, accuracy=0.9)
    failed = records.write(tmp_path, "eps", records.config(8), status="failed", upto=0)
    with lock.claimed(tmp_path / "eps", lambda: None):
        assert run_command(cli, ["watch", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "eps: 8 runs: 1 running, 6 completed, 1 failed" in said
    assert "4/6" in said and f"{failed}: failed: " in said and "min left" not in said
    assert run_command(cli, ["watch", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "1 unfinished, 6 completed, 1 failed; no sweep writes here now" in said
    plan = f'{{"runs": 20, "rounds": 90, "since": "{provenance.now()}"}}'
    files.write_bytes(tmp_path / "eps", "_plan.json", plan.encode())
    assert run_command(cli, ["watch", str(tmp_path), "--sweep", "eps", "--once"]) == 0
    assert "eps: 8 of 20 runs" in capsys.readouterr().out


def test_the_time_left_counts_what_resumed_runs_had_before(tmp_path, capsys):
    """Two runs of 100 rounds, 10 minutes ago: one went on from 80, the other began."""
    now = datetime.now(timezone.utc)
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
    with lock.claimed(tmp_path / "s", lambda: None):
        assert run_command(cli, ["watch", str(tmp_path)]) == 0
    assert "about 22 min left" in capsys.readouterr().out  # 82 rounds, 38 took 10 minutes


def test_a_place_without_sweeps_is_one_line(tmp_path, capsys):
    assert run_command(cli, ["watch", str(tmp_path)]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_a_curve_is_a_row_of_bars():
    assert bars([0, 0.5, 1]) == "▁▅█" and len(bars([0.1] * 100)) == 20
