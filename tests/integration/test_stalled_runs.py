"""One command of a tuned sweep gets past a value that hangs and a value that kills its process."""

import ctypes
import os

import pytest

import fedscale as fs
from fedscale.engine import diagnosis
from fedscale.store.searches import tuning
from fedscale.sweep.execution import retries, watchdog
from tests.support.inline_tune import without_figures

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 2}


class Hangs(fs.Algorithm):
    size: float = 1.0

    def aggregate(self, server, updates):
        while self.size != 1.0 and server.round == 2:
            self.fail()
        super().aggregate(server, updates)

    def fail(self):
        ctypes.PyDLL(None).sleep(1000)  # This call keeps the interpreter's lock.

    def search_space(self, run):
        return {"size": "1..100:log"}


class Dies(Hangs):
    def fail(self):
        os.kill(os.getpid(), 9)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_winner_is_tested(one_cpu, tmp_path, monkeypatch, capsys):
    # Each further death would start another process.
    monkeypatch.setattr(retries, "MAX_WORKER_LOSSES", 1)
    monkeypatch.setattr(diagnosis, "MIN_CRASHES", 2)
    monkeypatch.setattr(watchdog, "START_FACTOR", 100)  # Imports are slow on a busy machine.
    sweep = fs.Sweep(
        [Hangs, Dies], tune=2, tuner="tpe", seeds=1, name="main", eval_every=1, overrides=SMALL
    )
    with without_figures():
        sweep.run(results=str(tmp_path), address="local", workers=0, max_silence=5)

    assert sweep.runs["status"].tolist() == ["completed"] * 2
    assert [selection.failed_trials for selection in tuning.read(tmp_path / "main")] == [1, 1]
    failed = fs.load(tmp_path / "main-validation", "runs").query("status == 'failed'")
    reasons = failed.set_index("method")["reason"]
    assert "at test_stalled_runs.py:" in reasons["Hangs"] and "process died" in reasons["Dies"]
    assert reasons["Hangs"] in capsys.readouterr().out
    assert "1 of 2 tuning trials failed" in fs.compare(tmp_path, "main").to_markdown()
