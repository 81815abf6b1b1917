"""A search's log is rewritten at a limited rate, and is complete when its stage ends."""

import threading
import time

import numpy as np
import pytest
from optuna.distributions import FloatDistribution

import fedscale as fs
from fedscale.store.searches import journal
from fedscale.sweep.execution import paced_writes
from fedscale.sweep.search.optuna_study import Study


@pytest.fixture(autouse=True)
def short_interval(monkeypatch):
    monkeypatch.setattr(paced_writes, "INTERVAL_S", 0.05)


def test_writes_are_spaced_and_the_last_one_is_kept(tmp_path, monkeypatch):
    times, write = [], journal.write

    def timed_write(*args):
        assert threading.current_thread() is not threading.main_thread()
        times.append(time.monotonic())
        write(*args)

    study = Study(tmp_path, {"x": FloatDistribution(0, 1)}, "max", 0, {})
    monkeypatch.setattr(journal, "write", timed_write)
    with paced_writes.pacing():
        for _ in range(14):
            study.tell(study.next(), 0.5)
            time.sleep(0.01)
    assert (np.diff(times) >= 0.05).all()
    assert journal.read(tmp_path)[0]["events"] == study.events and len(study.events) == 28


def test_a_failed_write_is_raised():
    def fail():
        raise fs.StoreError("down")

    with pytest.raises(fs.StoreError, match="down"), paced_writes.pacing():
        paced_writes.rewrite("log", fail)
