"""Client sampling in gossip."""

import json
from functools import partial

import numpy as np
import pytest

import fedscale as fs
from fedscale.config import from_json, preset
from fedscale.engine.rounds import steps
from fedscale.regimes.graphs import topology
from tests.support import records


def sampled_degrees(participation, **keys):
    """Return a configuration and the degrees of the active clients in every round."""
    keys = {"data.clients": 50, "graph.degree": 5, "rounds": 40, **keys}
    run = preset("dfrost", "offline", {**keys, "regime.participation": participation}, spare=[])
    rounds = list(steps.steps(run, {}, 1))
    for step in rounds:
        assert np.array_equal(step.weights[~step.active], np.eye(len(step.active))[~step.active])
        assert np.array_equal(step.weights, step.weights.T)
        np.testing.assert_allclose(step.weights.sum(1), 1)
    return run, [((step.weights > 0).sum(1) - 1)[step.active].tolist() for step in rounds]


@pytest.mark.slow_except("0.2-neighbours0")
@pytest.mark.parametrize(
    ("participation", "neighbours"),
    # No regular graph has both an odd size and an odd degree, so the degree grows by one.
    [(0.2, [5] * 10), (0.6, [5] * 30), (0.22, [6] * 11), (0.08, [3] * 4), (0.01, [0])],
)
def test_active_clients_have_the_configured_degree(participation, neighbours):
    assert sampled_degrees(participation)[1] == [neighbours] * 40


def test_a_ring_stays_one_ring_and_a_random_graph_keeps_its_expected_degree():
    assert sampled_degrees(0.2, **{"graph.name": "ring"})[1] == [[2] * 10] * 40
    means = np.mean(
        [np.mean(each) for each in sampled_degrees(0.4, **{"graph.name": "erdos_renyi"})[1]]
    )
    assert abs(means - 5) < 0.4  # standard deviation 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"graph.resample": False},
        {"graph.name": "complete"},
        {"graph.name": "erdos_renyi", "graph.probability": 0.2},
        {"graph.name": "barabasi_albert"},
    ],
)
def test_static_and_independent_links_give_the_induced_subgraph(keys):
    run, degrees = sampled_degrees(0.4, **keys)
    whole = run.replace({"regime.participation": 1.0})
    for step, each in zip(steps.steps(run, {}, 1), degrees, strict=True):
        left = topology.induced(whole.graph.network(whole, step.round), step.active)
        assert [left.degree(u) for u in np.flatnonzero(step.active)] == each


def test_results_from_before_the_correction_are_superseded(tmp_path, monkeypatch):
    run = preset("dfrost", "offline", {"regime.participation": 0.5, "rounds": 2})
    assert from_json(run.json_text()) == run and from_json(run.json_text()).run_id == run.run_id
    now = json.loads(run.json_text())
    before = {**now, "regime": {key: v for key, v in now["regime"].items() if key != "code"}}
    assert from_json(json.dumps(before)).run_id == run.run_id  # Reruns get the current ID.
    old = records.write(tmp_path, "s", before, accuracy=0.3)
    later = partial(records.run_record, start="2026-02-01T00:00:00+00:00")
    monkeypatch.setattr(records, "run_record", later)
    new = records.write(tmp_path, "s", now, accuracy=0.6)
    assert {*fs.load(tmp_path / "s")["run_id"]} == {new}
    assert {*fs.load(tmp_path / "s", replaced=True)["run_id"]} == {old, new}
