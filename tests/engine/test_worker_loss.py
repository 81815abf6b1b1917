"""A worker that dies at any moment costs time only."""

import threading
import time

import pandas as pd
import pytest

from fedscale.engine import worker_group
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.pools import RayPool, WorkerLostError
from fedscale.placement import sessions
from fedscale.records import reading
from tests.support.tiny_run import config, orchestrator, problem, same, untimed

KEYS = {"rounds": 4, "eval_every": 2, "workers": 2}


@pytest.fixture(scope="module", autouse=True)
def session():
    with sessions.session("local"):
        yield


def run(root="", **more):
    c = config(**{**KEYS, **more})
    import ray

    pool = RayPool(2, 1, 0.0)
    sink = Sink(root, "tiny" if root else "")
    shared = ray.put(problem())
    return RoundOrchestrator(c, shared, problem().dataset, pool, sink)


def finish(found):
    while not found.done:
        found.advance()
    found.pool.close()
    return found


@pytest.fixture(scope="module")
def undisturbed():
    return finish(run())


def tables(found):
    return {name: untimed(pd.DataFrame(rows)) for name, rows in found.tables.items()}


@pytest.mark.parametrize("delay", [0.0, 0.3, 0.8])
def test_killed_workers_change_nothing(undisturbed, delay, tmp_path):
    import ray

    found = run(str(tmp_path))

    def kill():
        time.sleep(delay)
        ray.kill(found.pool.workers[int(delay * 100) % 2])

    killer = threading.Thread(target=kill)
    killer.start()
    while not found.done:
        found.advance()
    killer.join()
    found.pool.close()
    assert same(found.saved, undisturbed.saved)
    for name, frame in tables(found).items():
        pd.testing.assert_frame_equal(frame, tables(undisturbed)[name], check_exact=True)
    stored = reading.load(tmp_path / "tiny")
    assert stored["round"].tolist() == [1, 2, 3, 4]


def test_a_worker_killed_between_rounds_is_replaced(undisturbed):
    import ray

    found = run()
    found.advance()
    for worker in found.pool.workers:
        ray.kill(worker)
    assert same(finish(found).saved, undisturbed.saved)


@pytest.mark.parametrize("replaced", [[], [0]], ids=["at work", "while they are replaced"])
def test_losses_without_end_fail_the_run_with_the_reason(monkeypatch, tmp_path, replaced):
    found = orchestrator(config(), str(tmp_path))

    def lost(answer):
        raise WorkerLostError("ActorDiedError: it died")

    monkeypatch.setattr(found.pool, "get", lost)
    monkeypatch.setattr(found.pool, "replace", lambda: replaced)
    with pytest.raises(
        WorkerLostError, match=f"{worker_group.MAX_WORKER_LOSSES + 1} losses in a row"
    ):
        found.advance()
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "failed" and "it died" in row["reason"]
