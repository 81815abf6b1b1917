"""A sweep shows the progress of storing features.

Its workers load the real transformer, so this file must not use the fixture `small_transformers`.
"""

import re

import pytest

import fedscale as fs
from fedscale.sweep.execution.watchdog import Watchdog
from tests.engine.test_stored_features import SMALL


@pytest.mark.slow
def test_a_sweep_prints_the_stored_blocks(cache, one_cpu, monkeypatch, capsys):
    def relay(watchdog, trial_id):
        watchdog._relay_progress(watchdog._watched[trial_id], now=0)

    monkeypatch.setenv("FEDSCALE_STORE_FEATURES", "1")
    monkeypatch.setattr(Watchdog, "note_result", relay)  # The run can end between two checks.
    # On a busy machine, an earlier message would otherwise hold back the last one.
    monkeypatch.setattr("fedscale.sweep.execution.watchdog.PROGRESS_S", -float("inf"))
    sweep = fs.Sweep("afl", seeds=1, overrides=SMALL | {"data.train_size": 520})
    sweep.run(address="local")
    assert re.search("stored the features of (512|520) of 520 images", capsys.readouterr().out)
