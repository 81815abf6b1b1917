"""Losing a cluster node during a run does not change the results."""

import threading
import time
from functools import cache, partial

import pandas as pd
import pytest

import fedscale
from fedscale.cluster import local, sessions
from fedscale.engine import client_actors
from fedscale.sweep import Request, Sweep, trial
from fedscale.sweep.execution import running
from fedscale.sweep.output.progress import Display
from fedscale.sweep.planning.plan import Plan
from tests.support import tabular
from tests.support.cluster import SMALL_NODE, private_cluster
from tests.support.tiny_run import finish, untimed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

NODE = {"num_cpus": 1, **SMALL_NODE}
FAST_HEALTH_CHECKS = {
    "health_check_initial_delay_ms": 0,
    "health_check_period_ms": 500,
    "health_check_timeout_ms": 1000,
    "health_check_failure_threshold": 4,
}
KEYS = {
    "data.name": "synthetic",
    "data.synthetic_samples": 400,
    "data.clients": 8,
    "graph.name": "ring",
    "backbone.name": "linear",
    "rounds": 8,
    "eval_every": 1,
}
RUN = fedscale.preset("dpsgd", workers=2, **KEYS)
REPLACEMENT_TIMEOUT_S = 2
"""How long an impatient trial waits for a worker's replacement, instead of three minutes."""


@pytest.fixture(scope="module", autouse=True)
def loopback():
    """Restrict all nodes to the loopback interface, and start no idle worker processes."""
    with local.loopback_only(), local.environment_variable("RAY_enable_worker_prestart", "0"):
        yield


@pytest.fixture
def later():
    """The seconds until a spare node joins after the loss; with 0, it is there from the start."""
    return 0


@pytest.fixture(scope="module")
def cluster(loopback):
    """Start a head without CPUs. The nodes that survive one test serve the next."""
    with private_cluster(num_cpus=0, _system_config=FAST_HEALTH_CHECKS) as started:
        yield started


@pytest.fixture
def nodes(cluster, later):
    """Connect to the cluster once it has two one-CPU nodes for workers, and possibly a spare."""
    for node in [*cluster.worker_nodes]:
        if not node.remaining_processes_alive():  # A busy machine can fail the health checks.
            cluster.remove_node(node, allow_graceful=False)
    count = 2 if later else 3
    for node in [*cluster.worker_nodes][count:]:
        cluster.remove_node(node)
    while len(cluster.worker_nodes) < count:
        cluster.add_node(**NODE)
    with sessions.session(sessions.resolve(cluster.address)):
        yield cluster


def nodes_hosting(name):
    """Return the IDs of the nodes that host live actors of a class."""
    from ray._private import state

    return {
        actor["Address"]["NodeID"]
        for actor in state.actors().values()
        if actor["ActorClassName"].endswith(name) and actor["State"] == "ALIVE"
    }


def lose(nodes, node_id):
    """Kill a node, and wait until its worker is dead. It could otherwise finish a short run."""
    node = next(n for n in nodes.worker_nodes if n.node_id == node_id)
    nodes.remove_node(node, allow_graceful=False)
    while node_id in nodes_hosting("ClientWorkerActor"):
        time.sleep(0.1)


@cache
def undisturbed(run):
    """Return the tables of a run whose two workers are in this process."""
    return finish(tabular.start(run)).tables


def assert_undisturbed(actual, run, table):
    expected = untimed(pd.DataFrame(undisturbed(run)[table]))
    actual = actual[list(expected)]
    pd.testing.assert_frame_equal(actual, expected.astype(actual.dtypes), check_exact=True)


def test_run_survives_the_loss_of_a_worker_node(nodes):
    lost = []

    def measured(record):
        if record["round"] == 3:
            lost.append(sorted(nodes_hosting("ClientWorkerActor") - nodes_hosting("_Session"))[0])
            lose(nodes, lost[0])
        if record["round"] == RUN.rounds:
            assert len(nodes_hosting("ClientWorkerActor")) == 2, "the worker is replaced"

    result = fedscale.run(RUN, address=nodes.address, on_measure=measured)
    assert lost and result.summary["status"] == "completed"
    for name in ("rounds", "clients"):
        assert_undisturbed(getattr(result, name), RUN, name)


def make_trials_impatient(monkeypatch, marker):
    """Make trials soon give up on a lost worker and then create `marker`.

    `trial.Trial` itself stays in place, because Ray would otherwise send workers a copy of it.
    """
    from ray import tune

    class ImpatientTrial(trial.Trial):
        def step(self):
            client_actors.make_pool = partial(client_actors.make_pool, room_s=REPLACEMENT_TIMEOUT_S)
            try:
                return super().step()
            except client_actors.WorkerStartError:
                marker.touch()
                raise

    bind = tune.with_parameters
    monkeypatch.setattr(tune, "with_parameters", lambda _, **given: bind(ImpatientTrial, **given))


@pytest.mark.parametrize("later", [5])
def test_sweep_survives_the_late_replacement_of_a_node(nodes, tmp_path, monkeypatch, later):
    """The new node joins only after the trial has stopped waiting for its second worker."""
    sweep = Sweep("dpsgd", name="small", report=lambda results, name: [])
    lost, whole, timed_out = [], Display.measured, tmp_path / "timed out"

    def add_node_later():
        time.sleep(later)
        while not timed_out.exists():
            time.sleep(0.2)
        nodes.add_node(**NODE)

    late_node = threading.Thread(target=add_node_later, daemon=True)

    def measured(display, result):
        whole(display, result)
        if not lost and fedscale.load(tmp_path / "small")["round"].max() >= 3:
            trials = nodes_hosting("ResourceTrainable")
            hosts = nodes_hosting("ClientWorkerActor") - trials
            lost.append(min(hosts))
            lose(nodes, lost[0])
            late_node.start()

    make_trials_impatient(monkeypatch, timed_out)
    monkeypatch.setattr(Display, "measured", measured)
    request = Request(
        address=nodes.address,
        results=str(tmp_path),
        workers=2,
        seeds=(0,),
        overrides=KEYS,
        shared_path=True,
    )
    assert running.run(Plan.make(sweep, request)) == 0
    assert lost and timed_out.exists()
    late_node.join()
    assert_undisturbed(fedscale.load(tmp_path / "small"), RUN, "rounds")
