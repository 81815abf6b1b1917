"""The SSD-FL protocol, checked against equations (11) and (18) on quadratics in float64."""

from dataclasses import replace
from functools import cache
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.engine.problems import load_problem
from fedscale.engine.rounds import steps
from fedscale.local import optimizers
from fedscale.regimes.graphs import mixing
from fedscale.regimes.ssdfl import formation
from fedscale.regimes.ssdfl.cycles import SDFL
from fedscale.updates.training_rounds import count_releases
from tests.support import tabular
from tests.support.tiny_run import finish

DEVICES, SIZE = 6, 4
MU = np.array([0.0, 0.3, 0.0, 0.1, 0.0, 0.0])
RHO = np.array([0.0, 0.0, 0.8, 0.0, 0.5, 0.0])
MOMENTUM = 0.8


class Quadratic:
    """A learner with loss ½ (θ − c_i)' H_i (θ − c_i), where a sample's label is its client i."""

    device = torch.device("cpu")

    def __init__(self):
        rng = np.random.default_rng(0)
        roots = rng.normal(size=(DEVICES, SIZE, SIZE))
        self.H = torch.from_numpy(roots @ roots.transpose(0, 2, 1) / SIZE + np.eye(SIZE))
        self.c = torch.from_numpy(rng.normal(size=(DEVICES, SIZE)))

    def inputs(self, images):
        return torch.zeros(len(images), 1)

    def gradients(self, payload, inputs, labels, counts, *, pad=None, chunk=None):
        gap = payload["theta"] - self.c[labels]
        g = torch.einsum("cij,cj->ci", self.H[labels], gap)
        return {"theta": g}, (g * gap).sum(1) / 2

    def evaluate(self, payload, inputs, labels, *, chunk=None):
        correct = torch.zeros(len(payload["theta"]), len(labels), dtype=torch.bool)
        return correct, payload["theta"].sum(1)


class Quadratics(fs.Backbone):
    def unused_slots(self, run):
        return ("prompts",)

    def learner(self, run, problem, precision, device):
        return Quadratic()

    def initial(self, me):
        return fs.Payload(theta=torch.zeros(len(me.ids), SIZE, dtype=torch.float64))


class OneEach(fs.Data):
    """One image for every device, with its number as the label."""

    def split(self, labels, clients, rng):
        return [np.flatnonzero(labels == device)[:1] for device in range(clients)]


class Bridge(fs.Graph):
    """Two triangles with a link between them."""

    def draw(self, clients, rng):
        return nx.Graph([(0, 1), (1, 2), (0, 2), (2, 3), (3, 4), (4, 5), (3, 5)])


class Halves(SDFL):
    def clusters(self, run):
        return [[0, 1, 2], [3, 4, 5]]


class Watched(Halves):
    """Two fixed clusters, with an evaluation after every step."""

    def steps(self, run, facts, start):
        for step in super().steps(run, facts, start):
            yield replace(step, measure=True)


def config(cycles=3, tau_a=4, tau_r=2, regime=Halves, eta=0.05, optimizer=None, **more):
    return fs.preset(
        "sdfl",
        "offline",
        {"rounds": cycles, "eval_every": 1, "local.lr": eta, **more},
        data=OneEach(name="fashion", clients=DEVICES, train_size=20, test_size=10),
        backbone=Quadratics(),
        graph=Bridge(resample=False),
        regime=regime(tau_a=tau_a, tau_r=tau_r),
        optimizer=optimizer or optimizers.Mixed(),
    )


@cache
def problem():
    return load_problem(config())


def stream(start=1, **keys):
    facts = {"cluster": np.array([0, 0, 0, 1, 1, 1])}
    return list(steps.steps(config(**keys), facts, start))


@pytest.fixture
def mixed(monkeypatch):
    """Give the clients the proximal coefficients MU and the momenta RHO."""
    kinds = [("", float(mu), float(rho)) for mu, rho in zip(MU, RHO, strict=True)]
    monkeypatch.setattr(optimizers, "assign_optimizers", lambda seed, ids: [kinds[i] for i in ids])


def trajectory(**keys):
    """Return all clients' parameters after every step of a run."""
    run = config(regime=Watched, **keys)
    session = RoundOrchestrator(run, problem(), problem().dataset, InlinePool(1, "cpu"))
    trace = []
    while not session.done:
        session.advance()
        trace.append(session.payload()["theta"])
    return np.array(trace)


def dense(mu, rho, cycles=3, tau_a=4, tau_r=2, eta=0.05, carry=False):
    """Compute the reference trajectory from equations (6)–(11) and (18)."""
    model = Quadratic()
    H, c = model.H.numpy(), model.c.numpy()
    network = Bridge().draw(DEVICES, None)
    A = mixing.metropolis(network)
    inside = network.copy()
    inside.remove_edge(2, 3)
    tilde = mixing.metropolis(inside)
    theta, past, trace = np.zeros((DEVICES, SIZE)), [], []
    for _ in range(cycles):
        anchor = theta
        past = past if carry else []
        for _ in range(tau_a):
            g = np.einsum("ijk,ik->ij", H, theta - c)
            past = [*past, g]
            step = mu[:, None] * (theta - anchor)
            for age, old in enumerate(reversed(past)):
                step = step + rho[:, None] ** age * old
            theta = tilde @ theta - eta * step
            trace.append(theta)
        for _ in range(tau_r):
            theta = A @ theta
            trace.append(theta)
    return np.array(trace)


@pytest.mark.slow_except("1-1")
@pytest.mark.parametrize(("tau_a", "tau_r"), [(1, 1), (4, 2), (3, 0)])
def test_cycles_match_the_equations(tau_a, tau_r, mixed):
    actual = trajectory(tau_a=tau_a, tau_r=tau_r)
    expected = dense(MU, RHO, tau_a=tau_a, tau_r=tau_r)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-10)


@pytest.mark.slow_except("1-1-False")
@pytest.mark.parametrize("carry", [False, True])
@pytest.mark.parametrize(("tau_a", "tau_r"), [(1, 1), (4, 2), (3, 0)])
def test_momentum_persists_across_cycles_only_with_carry(tau_a, tau_r, carry):
    actual = trajectory(
        tau_a=tau_a, tau_r=tau_r, optimizer=optimizers.SGD(momentum=MOMENTUM, carry=carry)
    )
    same = np.full(DEVICES, MOMENTUM)
    expected = dense(np.zeros(DEVICES), same, tau_a=tau_a, tau_r=tau_r, carry=carry)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-10)


def test_mixed_optimizers_reject_carry():
    with pytest.raises(fs.ConfigError, match=r"optimizer\.carry=True: optimizer\.name=mixed"):
        config(optimizer=optimizers.Mixed(carry=True))


def test_mixing_keeps_the_mean_and_its_bound_holds(mixed):
    """Equation (32): τ_r mixings leave at most λ₂^{τ_r − 1} of the gap (here even λ₂^{τ_r})."""
    trace, taken = trajectory(tau_r=5), stream(tau_r=5)
    A = mixing.metropolis(Bridge().draw(DEVICES, None))
    rate = np.abs(np.linalg.eigvalsh(A - 1 / DEVICES)).max()
    for index, step in enumerate(taken):
        if step.phase == "inter" and taken[index - 1].phase == "intra":
            start = trace[index - 1]
            gap = np.linalg.norm(start - start.mean(0))
            for more in range(5):
                now = trace[index + more]
                np.testing.assert_allclose(now.mean(0), start.mean(0), atol=1e-12)
                assert np.linalg.norm(now - now.mean(0)) <= rate ** (more + 1) * gap + 1e-12


@pytest.mark.slow
def test_devices_come_near_the_optimum(mixed):
    model = Quadratic()
    H, c = model.H.numpy(), model.c.numpy()
    best = np.linalg.solve(H.sum(0), np.einsum("ijk,ik->j", H, c))
    last = fs.run(config(cycles=100, tau_a=1, tau_r=3, eta=0.03, eval_every=100)).payload["theta"]
    assert np.linalg.norm(last.mean(0) - best) < 0.15 * np.linalg.norm(best)


def test_steps_of_a_cycle():
    actual = stream(cycles=3, tau_a=2, tau_r=1, eval_every=2)
    assert [s.phase for s in actual[:3]] == ["intra", "intra", "inter"]
    assert [s.remember for s in actual[:4]] == [True, False, False, True]
    assert [s.cycle for s in actual] == [1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert [s.round for s in actual if s.measure] == [6, 9]
    inside = actual[0].weights
    assert not inside[:3, 3:].any() and actual[2].weights[2, 3] > 0
    for s in actual:
        np.testing.assert_allclose(s.weights.sum(0), 1)
        np.testing.assert_allclose(s.weights.sum(1), 1)


def test_privacy_accounting_counts_only_the_training_steps_of_an_unfinished_cycle():
    run = config(cycles=2, tau_a=2, tau_r=3, regime=SDFL)
    counts = [count_releases(run, step) for step in range(1, 11)]
    assert counts == [1, 2, 2, 2, 2, 3, 4, 4, 4, 4]


def test_lazy_mixing_applies_within_clusters_and_across():
    run = config(cycles=1)
    facts = {"cluster": np.array([0, 0, 0, 1, 1, 1])}
    lazy_steps = steps.steps(run.replace({"regime.lazy": True}), facts, 1)
    for plain, lazy in zip(steps.steps(run, facts, 1), lazy_steps, strict=True):
        np.testing.assert_allclose(lazy.weights, (np.eye(DEVICES) + plain.weights) / 2)


def test_the_constants_of_the_bounds_are_those_of_the_quadratics():
    """At θ = 0 the gradient is g = −H c, and a step along it changes it at the rate ‖H g‖ / ‖g‖."""
    run = config(cycles=1, diagnostics=True)
    session = RoundOrchestrator(run, problem(), problem().dataset, InlinePool(1, "cpu"))
    constants = formation.bound_constants(run, finish(session).client_stats)

    model = Quadratic()
    gradients = -torch.einsum("cij,cj->ci", model.H, model.c)
    changes = torch.einsum("cij,cj->ci", model.H, gradients)
    norms = gradients.norm(dim=1)
    assert constants["B"] == pytest.approx(norms.max().item())
    np.testing.assert_allclose(constants["gamma"], changes.norm(dim=1) / norms, rtol=1e-5)


def test_a_training_step_keeps_each_devices_own_batch_statistics():
    model = torch.nn.Sequential(
        torch.nn.BatchNorm1d(tabular.FEATURES, momentum=1.0),
        torch.nn.Linear(tabular.FEATURES, tabular.CLASSES),
    )
    keys = {"rounds": 1, "regime.tau_a": 1, "regime.tau_r": 0, "local.epochs": 1}
    run = tabular.config("sdfl", 4, backbone=model, **keys)
    payload = finish(tabular.start(run)).payload()
    (running_means,) = (payload[name] for name in payload if name.endswith("running_mean"))

    train = load_problem(run).dataset.train
    partition = run.data.rows(train.labels, train.domains, run.seed)
    own_means = [next(train.groups(rows))[1].mean(axis=0) for rows in partition]
    np.testing.assert_allclose(running_means, own_means, atol=1e-6)


def test_links_fail_within_clusters_and_across():
    whole, some = stream(cycles=9), stream(cycles=9, **{"graph.link_drop": 0.5})
    for training in (True, False):
        same = [
            np.array_equal(a.weights, b.weights)
            for a, b in zip(whole, some, strict=True)
            if a.train == training
        ]
        assert not all(same)


def links(step):
    return {(int(u), int(v)) for u, v in np.argwhere(np.triu(step.weights, 1))}


@pytest.mark.parametrize(
    ("method", "link_drop", "share_in_training"),
    [("stc", 0, 0.5), ("cstc", 0, 0.5), ("ssdfl", 0.3, 0.7)],
)
def test_training_uses_a_share_of_the_links_within_clusters_and_none_across(
    method, link_drop, share_in_training
):
    run = fs.preset(method, "offline", {"rounds": 60, "graph.link_drop": link_drop})
    cluster = np.arange(run.data.clients) % 2
    all_links = {tuple(sorted(edge)) for edge in run.graph.network(run).edges}
    within = {(u, v) for u, v in all_links if cluster[u] == cluster[v]}
    assert within and within != all_links

    planned = list(steps.steps(run, {"cluster": cluster}, 1))
    in_training = [links(step) for step in planned if step.train]
    assert set().union(*in_training) == within
    mean_count = np.mean([len(used) for used in in_training])
    assert mean_count / len(within) == pytest.approx(share_in_training, abs=0.05)

    in_gossip = [links(step) for step in planned if not step.train]
    assert set().union(*in_gossip) == all_links
    assert all(used == all_links for used in in_gossip) == (link_drop == 0)


def test_resumed_steps_match_an_uninterrupted_run():
    lossy = {"graph.link_drop": 0.4}
    whole, tail = stream(**lossy), stream(start=8, **lossy)
    assert [s.round for s in tail] == [s.round for s in whole[7:]]
    for a, b in zip(whole[7:], tail, strict=True):
        assert np.array_equal(a.weights, b.weights)
    assert any(
        not np.array_equal(a.weights, b.weights) for a, b in pairwise(whole) if a.train and b.train
    )


@pytest.mark.parametrize(
    ("key", "value"), [("regime.tau_a", 0), ("regime.tau_r", -1), ("rounds", -1)]
)
def test_invalid_setting_error_names_the_key(key, value):
    with pytest.raises(fs.ConfigError, match=f"^{key}={value}"):
        fs.preset("sdfl", "offline", {key: value})


@pytest.mark.parametrize("clusters", [[[0]], [[0, 1, 2], [2, 3, 4, 5]], [[0, 1, 2, 3, 4, 5, 6]]])
def test_clusters_hold_each_device_once(clusters):
    class Odd(SDFL):
        def clusters(self, run):
            return clusters

    with pytest.raises(ClientFailedError, match=r"before round 1, regime\.name=.*Odd: "):
        fs.run(config(regime=Odd))


def test_random_clusters_cover_all_devices():
    sizes = set()
    for seed in range(30):
        run = fs.preset("cstc", "offline", {"data.clients": 7, "seed": seed})
        actual = run.regime.clusters(run)
        assert sorted(d for c in actual for d in c) == list(range(7))
        sizes.add(len(actual))
    assert len(sizes) > 3


@pytest.mark.parametrize("method", ["ssdfl", "sdfl", "pdfl", "stc", "cstc", "tthf"])
def test_presets_bridge_disconnected_graphs(method):
    sparse = {"data.clients": 10, "graph.probability": 0.1}  # of 40 draws none is connected
    for seed in range(5):
        joined = fs.preset(method, seed=seed, **sparse)
        plain = joined.replace({"graph.connect": "allow"})
        whole, drawn = (run.graph.network(run) for run in (joined, plain))
        assert nx.is_connected(whole) and set(drawn.edges) < set(whole.edges)
        missing = nx.number_connected_components(drawn) - 1
        assert len(whole.edges) - len(drawn.edges) == missing > 0
        assert joined.run_id != plain.run_id, "different results need different run IDs"


def test_connect_does_not_change_run_ids_of_connected_families():
    for graph in ("ring", "grid", "complete", "barabasi_albert"):
        run = fs.preset("ssdfl", **{"graph.name": graph})
        assert run.run_id == run.replace({"graph.connect": "allow"}).run_id
    run = fs.preset("ssdfl", **{"graph.name": "watts_strogatz"})
    assert run.run_id != run.replace({"graph.connect": "allow"}).run_id


@pytest.mark.slow
def test_disconnected_graph_is_reported():
    small = {"rounds": 1, "data.train_size": 40, "data.test_size": 10, "graph.probability": 0.1}
    actual = fs.run(fs.preset("sdfl", **small, **{"graph.connect": "allow"}))
    assert "disconnected components; graph.connect=bridge" in actual.summary["warnings"]
    assert "disconnected" not in fs.run(fs.preset("sdfl", **small)).summary["warnings"]
