"""Losing a Ray worker at any stage of a round does not change the results."""

import signal
import sys
from functools import cache

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cluster import sessions
from fedscale.engine import worker_group
from fedscale.engine.client_actors import RayPool, WorkerLostError
from fedscale.engine.diagnosis import diagnose
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem
from fedscale.store.parquet import reading
from tests.algorithms.examples import Noisy, network
from tests.support import tabular
from tests.support.tiny_run import ONE_DOMAIN, config, finish, same, untimed

SAMPLED = {"workers": 2, "regime.clients_per_round": 5}
FEW_IMAGES = {**ONE_DOMAIN, "data.clients": 4, "data.train_size": 20}
RUNS = {
    "dfrost": lambda: config(rounds=4, eval_every=2, workers=2, **FEW_IMAGES),
    "scaffold": lambda: tabular.config("scaffold", **SAMPLED),
    "averaged": lambda: tabular.config("dpsgd", workers=2, **{"weight_averaging.name": "swa"}),
    "algorithm": lambda: tabular.config(algorithm=Noisy(), backbone=network, **SAMPLED),
    "fedbuff": lambda: tabular.config("fedbuff", workers=2),
    "adpsgd": lambda: tabular.config("adpsgd", workers=2),
}


@pytest.fixture(scope="module")
def pool():
    with sessions.session("local"):
        workers = RayPool(2, 1, 0.0)
        yield workers
        workers.close()


def start(pool, run, root=""):
    import ray

    problem = load_problem(run)
    return RoundOrchestrator(run, ray.put(problem), problem.dataset, pool, Sink(str(root), "tiny"))


@cache
def undisturbed(method):
    """Return a finished run whose two workers are in this process."""
    return finish(tabular.start(RUNS[method]()))


def kill_before(monkeypatch, pool, stage):
    """Kill the next worker that is asked to execute `stage`; return a list that records it."""
    import ray

    killed, call = [], pool.call

    def fatal_call(index, method, *args, **options):
        if getattr(method, "__name__", method) == stage and not killed:
            killed.append(pool.workers[index])
            ray.kill(killed[0])
        return call(index, method, *args, **options)

    monkeypatch.setattr(pool, "call", fatal_call)
    return killed


@pytest.mark.slow
@pytest.mark.parametrize(
    "method, commits, stage",
    [
        ("dfrost", 0, "send"),
        ("dfrost", 1, "evaluate"),
        ("scaffold", 1, "train_cohort"),
        ("scaffold", 1, "inventory"),
        ("algorithm", 1, "update_server"),
        ("averaged", 1, "update_averages"),
        ("fedbuff", 1, "apply_updates"),
        ("adpsgd", 1, "mix_peers"),
    ],
)
def test_killed_worker_changes_nothing(pool, method, commits, stage, tmp_path, monkeypatch):
    expected = undisturbed(method)
    run = start(pool, expected.config, tmp_path)
    for _ in range(commits):
        run.advance()
    killed = kill_before(monkeypatch, pool, stage)
    assert same(finish(run).payload(), expected.payload())
    assert killed and killed[0] not in pool.workers
    for table in ("rounds", "clients"):
        frames = (untimed(pd.DataFrame(each.tables[table])) for each in (run, expected))
        pd.testing.assert_frame_equal(*frames, check_exact=True)
    assert reading.load(tmp_path / "tiny")["round"].tolist() == [1, 2, 3, 4]


@pytest.mark.slow
def test_rounds_are_replayed_if_all_workers_die_without_a_checkpoint(pool):
    import ray

    run = start(pool, RUNS["scaffold"]())
    run.advance()
    for worker in pool.workers:
        ray.kill(worker)
    assert same(finish(run).payload(), undisturbed("scaffold").payload())


@pytest.mark.slow
def test_switch_to_the_dense_layout_with_rounds_in_flight(pool, tmp_path):
    class Late(fs.Merge):
        def merge(self, near):
            return near.mean(near.received.trained if near.step.round > 2 else None)

    run = finish(start(pool, tabular.config("scaffold", merge=Late(), **SAMPLED), tmp_path))
    assert "reads neighbourhood.received" in run.past["dense"]
    tabular.assert_close(run.payload(), undisturbed("scaffold").payload(), 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("replaced", [[], [0]], ids=["during a round", "during replacement"])
def test_repeated_losses_fail_the_run_with_the_cause(monkeypatch, tmp_path, replaced):
    run = tabular.start(tabular.config("dpsgd"), tmp_path)

    def lost(answer):
        error = WorkerLostError("ActorDiedError: it died")
        error._lacked_memory = True
        raise error

    monkeypatch.setattr(run.pool, "get", lost)
    monkeypatch.setattr(run.pool, "replace", lambda: replaced)
    monkeypatch.setattr("fedscale.cluster.capacity.live_nodes", list)  # Ray may not be running.
    with pytest.raises(
        WorkerLostError, match=f"{worker_group.MAX_WORKER_LOSSES + 1} times in a row"
    ) as raised:
        run.advance()
    assert diagnose(raised.value).lacked_memory
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "failed" and "it died" in row["reason"]


def exits(worker):
    sys.exit("the labels are wrong")


def is_terminated(worker):
    print("last words")
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])  # A local session blocks it.
    signal.raise_signal(signal.SIGTERM)


@pytest.mark.slow
def test_sys_exit_keeps_a_worker_alive_but_sigterm_does_not(pool, capsys):
    pool.wait()
    with pytest.raises(ClientFailedError, match=r"^test_worker_loss.py:\d+: SystemExit: the label"):
        pool.get(pool.call(1, exits))
    assert pool.replace() == []

    with pytest.raises(WorkerLostError, match="SIGTERM"):
        pool.get(pool.call(1, is_terminated))
    assert "[worker 1] last words\n" in capsys.readouterr().err
    assert pool.replace() == [1]
