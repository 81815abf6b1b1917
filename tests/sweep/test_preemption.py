"""A run survives any number of preemptions as long as it makes progress between them."""

from unittest.mock import Mock

import pytest
from ray.exceptions import ActorDiedError
from ray.tune.experiment import Trial

import fedscale as fs
from fedscale.engine import client_actors
from fedscale.engine.worker_group import MAX_WORKER_LOSSES
from fedscale.sweep.execution.recovery import Recovery
from fedscale.sweep.output.progress import Display
from tests.support.inline_tune import inline_tune


def test_only_consecutive_failures_end_a_run(tmp_path, monkeypatch):
    monkeypatch.setattr(Trial, "local_path", str(tmp_path))  # for Tune's file of errors
    trial = Trial("any", stub=True, max_failures=MAX_WORKER_LOSSES)
    for _ in range(3 * MAX_WORKER_LOSSES):
        trial.handle_error(ActorDiedError())
        assert trial.should_recover()
        Recovery().on_trial_result(None, trial, {})
    for _ in range(MAX_WORKER_LOSSES):
        trial.handle_error(ActorDiedError())
        assert trial.should_recover()
    trial.handle_error(ActorDiedError())
    assert not trial.should_recover()


def test_only_the_last_failure_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(Trial, "local_path", str(tmp_path))
    monkeypatch.setattr(Display, "active", display := Mock())
    trial = Trial("any", stub=True, max_failures=1)
    trial.set_status(Trial.RUNNING)
    for reports in (0, 1):
        trial.handle_error(ActorDiedError())
        Recovery().on_trial_error(None, trial)
        assert trial.config["restarted"] and display.failed.call_count == reports


def test_a_single_worker_gets_its_own_process_only_after_a_restart(tmp_path):
    from fedscale.sweep import trial

    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
    shared = trial.TrialContext(str(tmp_path), "s", "", 0.0, 0, {}, {}, (), {})
    with inline_tune(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_actors, "make_pool", make_pool := Mock(wraps=client_actors.make_pool))
        for restarts in (0, 1):
            run = fs.preset("fedavg", rounds=1, workers=1, seed=restarts, **small)
            actor = trial.Trial.__new__(trial.Trial)
            actor.setup({"run": run, "restarted": bool(restarts)}, shared)
            assert actor.step()["status"] == "completed" and make_pool.call_count == restarts
            actor.cleanup()
