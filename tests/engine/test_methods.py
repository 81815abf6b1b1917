"""Every method trains, evaluates, resumes and agrees across numbers of workers."""

from functools import cache

import numpy as np
import pytest

from fedscale.config import ConfigError
from fedscale.config.methods import METHODS
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem, problem_key
from fedscale.engine.worker import ClientWorker
from fedscale.store.parquet import reading
from tests.support import tiny_run
from tests.support.tiny_run import execute, finish, same

pytestmark = pytest.mark.usefixtures("small_transformers")

SMALL = {
    "precision": "float32",
    "backbone.weights": "random",
    "eval_every": 1,
    "local.epochs": 1,
}
FAMILY = {
    "prompts": {
        "rounds": 2,
        "data.clients": 8,
        "data.train_size": 40,
        "data.test_size": 10,
        "graph.degree": 3,
        "merge.steps": 5,
    },
    "cycles": {
        "rounds": 2,
        "data.train_size": 60,
        "data.test_size": 10,
        "regime.tau_a": 2,
        "backbone.channels": "4-8",
    },
    "networks": {
        "rounds": 2,
        "data.clients": 8,
        "data.train_size": 120,
        "data.test_size": 10,
        "graph.degree": 3,
        "backbone.channels": "4-8",
    },
    "oneshot": {"data.clients": 4, "data.train_size": 80, "data.test_size": 10, "graph.degree": 2},
    "distilled": {
        "data.clients": 4,
        "data.train_size": 80,
        "data.test_size": 10,
        "merge.epochs": 1,
        "merge.generator_steps": 2,
        "merge.generator_width": 4,
        "backbone.channels": "4-8",
    },
}
METHOD = {
    "dfrost": {},
    "dfrost_matched": {},
    "davg_adam_pt": {},
    "dfedavgm_pt": {},
    "dfedsam_pt": {},
    "dpsgd_pt": {},
    "dfrost_pp": {"prompts.pool": 5, "prompts.count": 2},
    "davg_adam_pp": {"prompts.pool": 5, "prompts.count": 2},
    "dfedavgm_pp": {"prompts.pool": 5, "prompts.count": 2},
    "dfedsam_pp": {"prompts.pool": 5, "prompts.count": 2},
    "dpsgd_pp": {"prompts.pool": 5, "prompts.count": 2},
    "pfpt_dec": {"merge.loops": 3},
    "pfpt": {"merge.loops": 10},
    "pfpt_pp": {"prompts.pool": 5, "prompts.count": 2},
    "ssdfl": {},
    "sdfl": {},
    "pdfl": {},
    "stc": {},
    "cstc": {},
    "tthf": {},
    "fedopal": {},
    "fedopal_restat": {},
    "fedopal_gossip": {"rounds": 3},
    "afl": {},
    "fedcgs": {},
    "fedpft": {"data.partition": "extreme", "data.train_size": 200},
    "fedavg_oneshot": {"rounds": 2},
    "local": {"rounds": 2},
    "fedprompt": {"rounds": 2},
    "promptfl": {"rounds": 2},
    "fedotp": {"rounds": 2},
    "dense": {},
    "coboosting": {},
    "fedavg": {},
    "fedavgm": {},
    "fedadam": {},
    "fedyogi": {},
    "fedadagrad": {},
    "fedbn": {"backbone.width": 5},
    "fedprox": {},
    "scaffold": {},
    "feddyn": {},
    "ditto": {},
    "dpsgd": {},
    "fedasync": {},
    "fedbuff": {},
    "adpsgd": {},
    "sgp": {},
    "centralized": {},
    "tracking": {},
    "d2": {},
    "dfedavgm": {},
    "ntkdfl": {"backbone.width": 5},
}
"""Further settings that keep each method's run small."""

_PROBLEMS = {}


def config(method, **more):
    keys = {**SMALL, **FAMILY[METHODS[method].family], **METHOD[method]}
    return tiny_run.config(method, keys, **more)


def short_config(method, **more):
    """Return a method's run with at most two local steps per round."""
    keys = {**SMALL, "local.steps": 2, **FAMILY[METHODS[method].family], **METHOD[method]}
    return tiny_run.config(method, keys, **more)


def run(c, root="", resume=False):
    key = problem_key(c)
    if key not in _PROBLEMS:
        _PROBLEMS[key] = load_problem(c)
    problem = _PROBLEMS[key]
    sink = Sink(root, "tiny" if root else "")
    pool = InlinePool(1, "cpu")
    pool.workers = [ClientWorker(1, "cpu") for _ in c.blocks()]
    return RoundOrchestrator(c, problem, problem.dataset, pool, sink, resume)


@cache
def results_of(method):
    """Return the rows of `rounds` and the final state of a method's short run."""
    session = finish(run(short_config(method)))
    return session.tables["rounds"], session.payload()


def test_every_method_is_listed():
    """tests/algorithms/test_every_algorithm.py covers the methods that are an `fs.Algorithm`."""
    assert set(METHOD) == {name for name in METHODS if "algorithm" not in METHODS[name].parts}


@pytest.mark.slow_except(
    "dfrost", "dfrost_pp", "fedopal_restat", "fedpft", "dense", "coboosting", "ssdfl", "sgp"
)
@pytest.mark.parametrize("method", METHOD)
def test_method_completes(method):
    c = short_config(method)
    rounds, payload = results_of(method)
    assert [row["round"] for row in rounds] == list(range(1, c.total_steps + 1))
    last = rounds[-1]
    assert 0 <= last["accuracy_min"] <= last["accuracy_mean"] <= last["accuracy_max"] <= 1
    assert last["bytes_sent"] >= 0 and (
        last["bytes_sent"] > 0 or method in ("local", "centralized")
    )
    assert all(np.isfinite(value).all() for value in payload.values())
    assert {len(value) for value in payload.values()} == {c.data.clients}


STATEFUL = [
    "pfpt_dec",
    "dfrost_pp",
    "ssdfl",
    "cstc",
    "fedopal_gossip",
    "feddyn",
    "ditto",
    "d2",
    "tthf",
]
VARIANTS = [
    *("davg_adam_pp", "dfedavgm_pp", "dfedsam_pp", "dpsgd_pp", "pfpt_pp", "dfrost_matched"),
    *("dfedavgm_pt", "dpsgd_pt", "fedavgm", "fedyogi", "fedadagrad", "sdfl", "pdfl"),
]
"""These combine only components that another method has too."""


@pytest.mark.slow_except("dfrost", "fedopal_restat", "fedpft", "dense", "coboosting", "sgp")
@pytest.mark.parametrize("method", [name for name in METHOD if name not in STATEFUL + VARIANTS])
def test_method_is_reproducible(method):
    assert same(finish(run(short_config(method))).payload(), results_of(method)[1])


@pytest.mark.slow_except("feddyn")
@pytest.mark.parametrize("method", STATEFUL)
def test_resumed_run_matches_an_uninterrupted_one(method, tmp_path):
    c = short_config(method)
    first = run(c, str(tmp_path))
    first.advance()
    del first
    second = run(c, str(tmp_path), resume=True)
    assert 0 < second.committed < c.total_steps
    assert same(finish(second).payload(), results_of(method)[1])


@pytest.mark.slow_except("ssdfl")
@pytest.mark.parametrize(
    "method", ["ssdfl", "fedopal", "fedpft", "dense", "dfrost_pp", "pfpt_dec", "ntkdfl"]
)
def test_two_workers_match_one(method):
    parts = run(short_config(method, workers=2))
    assert len(parts.layout) == 2 and parts.config.run_id == short_config(method).run_id
    a, b = results_of(method)[1], finish(parts).payload()
    assert a.keys() == b.keys()
    for key in a:
        np.testing.assert_allclose(a[key], b[key], rtol=1e-4, atol=1e-4)


@pytest.mark.slow
def test_analytic_head_is_independent_of_the_partition():
    """FedOPAL without prompts is AFL: the same head for every partition and number of clients."""
    heads = []
    for keys in ({}, {"data.partition": "iid"}, {"data.clients": 9}):
        session = run(short_config("afl", **keys))
        session.advance()
        heads.append(session.tables["rounds"][-1]["accuracy_mean"])
    assert len({round(head, 6) for head in heads}) == 1


def test_gossiped_statistics_converge_to_the_server_head():
    server_rounds, _ = results_of("fedopal")
    long = finish(run(short_config("fedopal_gossip", rounds=40, eval_every=40)))
    assert long.tables["rounds"][-1]["accuracy_mean"] == pytest.approx(
        server_rounds[-1]["accuracy_mean"], abs=0.02
    )


def test_inactive_clients_keep_their_model_and_optimizer_state():
    c = short_config(
        "dfedavgm_pt", rounds=2, **{"regime.participation": 0.5, "optimizer.carry": True}
    )
    session = run(c)
    session.advance()
    before, step = session.payload(), next(session.steps)
    assert any(key.startswith("kept.moments.") for key in before)
    execute(session, step)
    after = session.payload()
    for key, value in before.items():
        assert np.array_equal(value[~step.active], after[key][~step.active])
    steps = "kept.moments.0.steps"
    assert (before[steps][~step.active] == after[steps][~step.active]).all()
    assert (before[steps][step.active] < after[steps][step.active]).all()


@pytest.mark.slow
def test_idle_clients_keep_their_prompts_under_pfpt():
    session = run(short_config("pfpt_dec", **{"regime.participation": 0.5}))
    session.advance()
    before, step = session.payload(), next(session.steps)
    execute(session, step)
    after = session.payload()
    for client in np.flatnonzero(~step.active):
        count = int(before["sent.rows.prompts"][client])
        assert after["sent.rows.prompts"][client] == count
        assert np.array_equal(after["prompts"][client, :count], before["prompts"][client, :count])


@pytest.mark.slow
@pytest.mark.parametrize("participation", [0.5, 1.0])
def test_pfpts_server_keeps_one_pool_of_prompts_for_all(participation):
    keys = {"regime.participation": participation, "local.prompt_lr": 0.002, "rounds": 2}
    session = finish(run(short_config("pfpt", **keys)))
    payload = session.payload()
    for name in ("prompts", "sent.rows.prompts"):
        assert (payload[name] == payload[name][:1]).all()
    count = [row["prompts_mean"] for row in session.tables["rounds"]]
    assert session.config.prompts.count < count[-1] <= session.config.data.clients * count[0]


def test_diagnostics_are_recorded_and_the_bounds_hold():
    session = finish(run(short_config("dfrost", diagnostics=True)))
    for row in session.tables["rounds"]:
        assert np.isfinite(row["merge_objective"])
        assert 0 <= row["merge_delta"] <= row["merge_bound"]
    plain_rounds, plain_payload = results_of("dfrost")
    assert same(plain_payload, session.payload())
    assert plain_rounds[0]["merge_objective"] is None


@pytest.mark.slow
@pytest.mark.parametrize("method, more", [("ssdfl", {}), ("afl", {"regime.restat": True})])
def test_runs_whose_steps_are_not_rounds_are_complete(method, more, tmp_path):
    c = short_config(method, **more)
    assert c.total_steps != c.rounds
    finish(run(c, str(tmp_path)))
    assert reading.completed_run_ids(tmp_path, "tiny") == {c.run_id}


def test_zero_rounds_only_form_clusters(tmp_path):
    c = short_config("ssdfl", rounds=0)
    session = run(c, str(tmp_path))
    chosen = session.last()["clusters"]
    assert session.done and sorted(d for each in chosen for d in each) == list(
        range(c.data.clients)
    )
    assert reading.completed_run_ids(tmp_path, "tiny") == {c.run_id}
    table = reading.load(tmp_path / "tiny", "clusters")
    assert table["chosen"].sum() == 1 and (table["thresholds"].map(len) == table["S"]).all()
    trained = run(short_config("ssdfl"))
    again = [row["clusters"] for row in trained.tables["clusters"] if row["chosen"]]
    assert again == [chosen], "clusters do not depend on what follows"
    with pytest.raises(ConfigError, match=r"rounds=0: must be at least 1 when regime.name=sdfl"):
        short_config("sdfl", rounds=0)


@pytest.mark.parametrize("method", ["sdfl", "pdfl", "cstc"])
def test_clusters_of_baselines_are_recorded(method, tmp_path):
    c = short_config(method)
    run(c, str(tmp_path))
    row = reading.load(tmp_path / "tiny", "clusters").iloc[0]
    members = [list(each) for each in row["clusters"]]
    assert sorted(d for each in members for d in each) == list(range(c.data.clients))
    assert {"sdfl": 1, "pdfl": c.data.clients}.get(method, row["S"]) == row["S"] == len(members)
    assert row["conductances"] is None and row["chosen"]
