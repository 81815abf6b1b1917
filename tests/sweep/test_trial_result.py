"""The driver reports the failure of a trial whose process can no longer do so."""

from types import SimpleNamespace

import pytest

import fedscale as fs
from fedscale.cluster.deaths import Death
from fedscale.sweep.execution import experiment
from fedscale.sweep.execution.outcomes import Outcome
from fedscale.sweep.execution.result import TrialResult
from fedscale.sweep.trial import TrialContext


@pytest.mark.parametrize("lacked_memory", [False, True])
@pytest.mark.parametrize(("last_result", "skipped_rounds"), [({}, 10), ({"reached": 4}, 6)])
def test_a_trial_that_keeps_dying_fails_with_the_penalty(
    tmp_path, monkeypatch, lacked_memory, last_result, skipped_rounds
):
    run = fs.preset("fedavg", rounds=10)
    trial = SimpleNamespace(trial_id="t", config={"run": run}, last_result=last_result)
    context = TrialContext(str(tmp_path), "main", "accuracy_mean", -1.0, 0, {}, {}, (), {})
    results = []
    relay = object.__new__(experiment._Relay)
    relay.stage = SimpleNamespace(context=context)
    relay.nodes = SimpleNamespace(refresh=lambda: None)
    relay.watchdog = SimpleNamespace(note_death=lambda trial_id: ([], None))
    relay.retries = SimpleNamespace(lose=lambda *_: False, crashed_nodes=lambda trial_id: ("a",))
    relay.observe = lambda trial_id, result: results.append(result)
    monkeypatch.setattr(experiment, "take_last_output", list)
    monkeypatch.setattr(experiment, "last_error", lambda *_: Death("a kill", lacked_memory))

    assert relay.handles_death(trial)

    (result,) = results
    assert result.keys() == TrialResult.__required_keys__
    assert (result["status"], result["outcome"], result["done"]) == ("failed", Outcome.CRASH, True)
    assert (result["score"], result["rounds_done"]) == (-1.0, skipped_rounds)
    assert (result["blamed"], result["lacked_memory"]) == (["a"], lacked_memory)
    assert result["reason"].endswith("most recently with: a kill")
