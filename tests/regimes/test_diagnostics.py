"""SSD-FL diagnostics: the measurements are correct and satisfy the paper's bounds."""

import networkx as nx
import numpy as np
import pytest

import fedscale as fs
from fedscale.local.optimizers import SGD
from fedscale.regimes.graphs import mixing
from fedscale.regimes.ssdfl.bounds import Bounds
from tests.engine.test_methods import config, run
from tests.support.tiny_run import finish, same

pytestmark = pytest.mark.usefixtures("small_transformers")

ETA, DEVICES, WIDTH = 0.005, 6, 5
CLUSTERS = [[0, 1, 2], [3, 4, 5]]


class Barbell(fs.Graph):
    def draw(self, clients, rng):
        return nx.barbell_graph(clients // 2, 0)


def quadratics(B=1.0, gamma=1.0, loss=0.0):
    """Return the configuration, steps and client statistics of a two-cluster SGD run."""
    keys = {"tau_a": 3, "tau_r": 2, "lazy": True, "bound": B, "gamma": gamma}
    c = fs.preset(
        "ssdfl",
        "offline",
        {"rounds": 4, "data.clients": DEVICES, "local.lr": ETA, "local.steps": 1},
        graph=Barbell(resample=False),
        optimizer=SGD(),
        **{f"regime.{key}": value for key, value in keys.items()},
    )
    facts = {
        "cluster": np.array([0, 0, 0, 1, 1, 1]),
        "samples": np.full(DEVICES, 16),
        "labels": np.ones((DEVICES, 10), dtype=int),
        "pixels": np.zeros((DEVICES, 0, 0), dtype=np.uint8),
        "gradient": np.zeros((DEVICES, WIDTH)),
        "loss": np.broadcast_to(loss, DEVICES),
    }
    return c, c.regime.steps(c, facts, 1), facts


def test_the_step_is_the_effective_gradient():
    """(14): θ' = θ − η ∇F̃, where ∇F̃ = G̃ + (I − Ã)θ/η; and (16) is θᵀ(I − Ã)θ."""
    rng = np.random.default_rng(0)
    theta, gradient = rng.normal(size=(2, DEVICES, WIDTH))
    c, steps, facts = quadratics()
    step = next(steps)
    after = step.weights @ theta - ETA * gradient
    actual = Bounds(c, CLUSTERS, facts).watch(step, {"x": theta}, {"x": after})
    effective = gradient + (np.eye(DEVICES) - step.weights) @ theta / ETA
    for index, group in enumerate(CLUSTERS):
        assert actual["squares"][index] == pytest.approx(np.square(effective[group]).sum())
        block = step.weights[np.ix_(group, group)]
        pairs = sum(
            block[i, j] * np.square(theta[group[i]] - theta[group[j]]).sum() / 2
            for i in range(3)
            for j in range(3)
        )
        assert actual["coupling"][index] == pytest.approx(pairs / (2 * ETA))
        deviation = after[group] - after[group].mean(axis=0)
        assert actual["cluster_gaps"][index] == pytest.approx(np.linalg.norm(deviation))
    assert actual["gap"] == pytest.approx(np.linalg.norm(after - after.mean(axis=0)))


@pytest.mark.parametrize("seed", range(5))
def test_bounds_hold_on_quadratics(seed):
    """f_i = c_i‖θ − a_i‖²/2 by plain SGD with exact gradients: (28), (31) and (32)."""
    rng = np.random.default_rng(seed)
    curvature, centre = rng.uniform(0.5, 2, DEVICES), rng.normal(size=(DEVICES, WIDTH))
    theta = rng.normal(size=(1, WIDTH)).repeat(DEVICES, 0)

    def gradient(x):
        return curvature[:, None] * (x - centre)

    def losses(x):
        return curvature * np.square(x - centre).sum(axis=1) / 2

    B = 2 * np.linalg.norm(gradient(theta), axis=1).max()
    c, steps, facts = quadratics(B, curvature.max(), losses(theta))
    bounds = Bounds(c, CLUSTERS, facts)
    checked = 0
    for step in steps:
        before = theta
        theta = step.weights @ theta - (ETA * gradient(theta) if step.train else 0)
        assert np.linalg.norm(gradient(theta), axis=1).max() <= B
        watched = bounds.watch(step, {"x": before}, {"x": theta})
        rho = mixing.mixing_factor(step.weights)
        seen = {"loss": losses(before)} if bounds.surveys(step) else None
        row = bounds.columns(step, watched, rho, seen)
        for name in ("gap", "cluster_gap", "stationarity"):
            if row[f"{name}_bound"] is not None:
                assert row[name] <= row[f"{name}_bound"] * (1 + 1e-9)
                checked += 1
    assert checked == 4 * (3 + 3 + 2)


def test_diagnostics_are_recorded_without_changing_the_run():
    keys = {"local.steps": 1, "local.lr": 0.01, "regime.tau_r": 2}
    watched = finish(run(config("ssdfl", diagnostics=True, **keys)))
    for row in watched.tables["rounds"]:
        if row["phase"] == "inter":
            assert row["gap"] <= row["gap_bound"] * (1 + 1e-6) + 1e-9
            assert row["stationarity"] is row["cluster_gap"] is None
        else:
            assert 0 < row["stationarity"] <= row["stationarity_bound"]
            assert 0 <= row["cluster_gap"] <= row["cluster_gap_bound"]
    cycle = [row for row in watched.tables["rounds"] if row["cycle"] == 1 and row["stationarity"]]
    chosen = next(row for row in watched.tables["clusters"] if row["chosen"])
    assert cycle[-1]["stationarity_bound"] == pytest.approx(chosen["score"])
    plain = finish(run(config("ssdfl", **keys)))
    assert same(plain.payload(), watched.payload())
    assert plain.tables["rounds"][0]["gap"] is None


@pytest.mark.slow_except("stc-keys0")
@pytest.mark.parametrize(
    "method, keys", [("stc", {}), ("ssdfl", {"graph.link_drop": 0.3}), ("ssdfl", {})]
)
def test_no_bound_is_claimed_where_its_premises_fail(method, keys):
    small = {"local.lr": 0.01, "local.batch_size": 2}
    actual = finish(run(config(method, diagnostics=True, **small, **keys)))
    rows = [row for row in actual.tables["rounds"] if row["phase"] == "intra"]
    assert all(row["stationarity"] > 0 for row in rows)
    assert all(row["stationarity_bound"] is None for row in rows), "an epoch is many steps"
    fixed = method == "ssdfl" and not keys
    assert [row["cluster_gap_bound"] is not None for row in rows] == [fixed] * len(rows)
