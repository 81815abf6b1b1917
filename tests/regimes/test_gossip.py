import itertools

import numpy as np
import pytest

from fedscale.config import ConfigError, preset
from fedscale.config.settings import choices
from fedscale.engine.rounds import steps
from fedscale.regimes.graphs import mixing
from fedscale.regimes.graphs.base import Graph
from fedscale.regimes.graphs.directed import Directed

BASE = {"data.clients": 12, "rounds": 7, "eval_every": 3, "graph.degree": 3, "seed": 5}
LOSSY = {"graph.link_drop": 0.3, "regime.participation": 0.5}


def stream(changes=None, start=1):
    run = preset("dpsgd_pt", "offline", {**BASE, **(changes or {})}, spare=[])
    return list(steps.steps(run, {}, start))


def edges(step):
    off = step.weights - np.diag(np.diagonal(step.weights))
    return {(int(u), int(v)) for u, v in np.argwhere(off > 0)}


def same(one, other):
    return (
        (one.round, one.phase, one.train, one.measure)
        == (other.round, other.phase, other.train, other.measure)
        and np.array_equal(one.active, other.active)
        and np.array_equal(one.weights, other.weights)
    )


def test_rounds_start_at_one_and_the_last_is_evaluated():
    steps = stream()
    assert [step.round for step in steps] == [1, 2, 3, 4, 5, 6, 7]
    assert [step.round for step in steps if step.measure] == [3, 6, 7]
    assert all(step.train and step.active.all() and step.phase == "gossip" for step in steps)
    assert [step.round for step in stream({"eval_every": 100}) if step.measure] == [7]


@pytest.mark.parametrize(
    "graph", [name for name, kind in choices(Graph).items() if not issubclass(kind, Directed)]
)
def test_every_round_is_doubly_stochastic(graph):
    for step in stream({"graph.name": graph, **LOSSY, "regime.participation": 0.7}):
        assert np.array_equal(step.weights, step.weights.T)
        assert np.abs(step.weights.sum(axis=1) - 1).max() < 1e-12


@pytest.mark.parametrize("graph", ["ring", "grid", "regular", "erdos_renyi"])
def test_resample_redraws_and_otherwise_the_graph_stays(graph):
    fresh, static = (stream({"graph.name": graph, "graph.resample": on}) for on in (True, False))
    assert len({frozenset(edges(step)) for step in fresh}) > 4
    assert len({frozenset(edges(step)) for step in static}) == 1
    shapes = {tuple(sorted(np.diagonal(step.weights).round(9))) for step in fresh}
    assert (len(shapes) == 1) == (graph != "erdos_renyi")


@pytest.mark.parametrize("start", [1, 4, 7, 8])
def test_resumed_steps_match_the_uninterrupted_ones(start):
    whole, late = stream(LOSSY), stream(LOSSY, start)
    assert len(late) == 8 - start
    assert all(same(*pair) for pair in zip(whole[start - 1 :], late, strict=True))


def test_the_stream_depends_on_the_seed_alone():
    one, again, other = (stream({**LOSSY, "seed": seed}) for seed in (5, 5, 6))
    assert all(same(*pair) for pair in zip(one, again, strict=True))
    assert not any(same(*pair) for pair in zip(one, other, strict=True))


def test_a_longer_run_begins_like_a_shorter_one():
    short, long = stream(), stream({"rounds": 20})
    assert all(np.array_equal(a.weights, b.weights) for a, b in zip(short, long[:7], strict=True))


@pytest.mark.parametrize(
    ("participation", "sampled"), [(1.0, 12), (0.5, 6), (0.2, 2), (0.29, 3), (1e-9, 1), (0.97, 12)]
)
def test_participation_samples_a_fraction_of_the_clients(participation, sampled):
    for step in stream({"regime.participation": participation}):
        assert step.active.sum() == sampled


@pytest.mark.slow
def test_ten_of_fifty_clients_are_sampled_uniformly():
    sampled = {"regime.participation": 0.2, "rounds": 100, "eval_every": 100}
    rounds = stream({"data.clients": 50, "graph.degree": 5, **sampled})
    counts = sum(step.active.astype(int) for step in rounds)
    assert {int(step.active.sum()) for step in rounds} == {10}
    # Each client is drawn 20 times of 100 on average, standard deviation 4.
    assert np.abs(counts - 20).max() < 20


def test_static_graph_loses_only_the_links_of_inactive_clients():
    static = {"graph.resample": False}
    some = stream({**static, "regime.participation": 0.5})
    for whole, part in zip(stream(static), some, strict=True):
        idle = ~part.active
        assert np.array_equal(part.weights[idle], np.eye(12)[idle])
        assert np.array_equal(part.weights[:, idle], np.eye(12)[:, idle])
        inside = {(u, v) for u, v in edges(whole) if part.active[u] and part.active[v]}
        assert edges(part) == inside
        active = np.flatnonzero(part.active)
        block = part.weights[np.ix_(active, active)]
        assert np.abs(block.sum(axis=1) - 1).max() < 1e-12


@pytest.mark.slow
def test_link_drop_removes_edges_independently_per_round():
    full, dropped = (stream({"rounds": 150, "graph.link_drop": p}) for p in (0.0, 0.4))
    kept = [len(edges(d)) / len(edges(f)) for f, d in zip(full, dropped, strict=True)]
    assert all(edges(d) <= edges(f) for f, d in zip(full, dropped, strict=True))
    # 18 edges per round, 150 rounds: standard deviation of the mean 0.01.
    assert abs(np.mean(kept) - 0.6) < 0.04
    fixed = {"graph.name": "complete", "graph.link_drop": 0.4, "graph.resample": False}
    static = [edges(step) for step in stream(fixed)]
    assert all(a != b for a, b in itertools.pairwise(static))


def test_connect_resample_gives_connected_graphs():
    thin = {"graph.degree": 2, "rounds": 40}
    loose, tight = stream(thin), stream({**thin, "graph.connect": "resample"})
    assert max(mixing.mixing_factor(step.weights) for step in loose) > 1 - 1e-9
    assert max(mixing.mixing_factor(step.weights) for step in tight) < 1 - 1e-3


def test_a_single_client_is_a_legal_run():
    alone = {"data.name": "mnist", "data.clients": 1, "graph.name": "complete"}
    for step in stream(alone):
        assert np.array_equal(step.weights, np.ones((1, 1)))


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("data.clients", 11, r"graph\.degree=3: no regular graph on 11 clients .* an even degree"),
        ("rounds", 0, "rounds=0"),
        ("eval_every", 0, "eval_every=0"),
        ("graph.link_drop", 1.5, r"graph\.link_drop=1\.5"),
        ("graph.link_drop", float("nan"), r"graph\.link_drop=nan"),
        ("regime.participation", 0.0, r"regime\.participation=0\.0"),
        ("regime.participation", 10, r"regime\.participation=10"),
        ("regime.participation", float("nan"), r"regime\.participation=nan"),
    ],
)
def test_bad_settings_are_refused_before_anything_starts(key, value, message):
    with pytest.raises(ConfigError, match=f"^{message}"):
        stream({key: value})


def test_lazy_gossip_halves_the_weights_of_the_neighbours():
    run = preset("dpsgd", "offline", {"data.clients": 6, "graph.name": "ring", "regime.lazy": True})
    weights = next(steps.steps(run, {}, 1)).weights
    np.testing.assert_allclose(np.diagonal(weights), 2 / 3)
    np.testing.assert_allclose(np.sort(weights), [[0, 0, 0, 1 / 6, 1 / 6, 2 / 3]] * 6)
