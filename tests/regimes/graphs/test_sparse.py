"""Sparse graphs and mixing matrices, and custom directed or weighted topologies."""

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import fedscale as fs
from fedscale.regimes.graphs import generators, mixing, rounds
from fedscale.regimes.graphs.topology import EdgeList
from tests.support import reference

SHIFT = np.roll(np.eye(6), 1, axis=1)
ONE_WAY = 0.25 * np.eye(6) + 0.75 * SHIFT
EVERYONE = np.ones(6, bool)


class Custom(fs.Graph):
    kind: str = "mixing"

    def draw(self, clients, rng):
        return {
            "mixing": ONE_WAY,
            "sparse": sparse.coo_array(ONE_WAY),
            "directed": SHIFT,
            "weighted": 3 * (SHIFT + SHIFT.T),
            "weighted_networkx": nx.from_numpy_array(3 * SHIFT),
            "adjacency": SHIFT + SHIFT.T > 0,
        }[self.kind]


def config(method="dpsgd", clients=6, **keys):
    data = {"data.name": "synthetic", "data.partition": "natural", "data.synthetic_samples": 20}
    return fs.preset(method, **data, **{"data.clients": clients, "backbone.name": "mlp"}, **keys)


@pytest.mark.slow_except("10")
@pytest.mark.parametrize("nodes", [10, 12, 66])
def test_generators_match_networkx_and_consume_the_same_random_numbers(nodes):
    for seed in range(20):
        ours, theirs = np.random.default_rng(seed), np.random.default_rng(seed)
        for actual, expected in (
            (generators.regular(nodes, 4, ours), nx.random_regular_graph(4, nodes, theirs)),
            (generators.erdos_renyi(nodes, 0.2, ours), nx.gnp_random_graph(nodes, 0.2, theirs)),
            (
                generators.geometric(nodes, 0.3, ours),
                nx.random_geometric_graph(nodes, 0.3, seed=theirs),
            ),
        ):
            assert actual.pairs.tolist() == sorted(map(sorted, expected.edges))


def test_large_erdos_renyi_graph_has_poisson_degrees():
    edges = generators.erdos_renyi(100_000, 4e-5, np.random.default_rng(0))
    assert np.array_equal(EdgeList.from_pairs(100_000, edges.pairs).pairs, edges.pairs)
    for degrees in np.split(edges.adjacency().sum(axis=1), 2):
        assert (degrees.mean(), degrees.var()) == pytest.approx((4, 4), rel=0.03)


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize("nodes", [1, 40, 600])
def test_sparse_metropolis_matches_the_reference(nodes, lazy):
    graph = nx.fast_gnp_random_graph(nodes, 3 / nodes, seed=0)
    actual, expected = mixing.sparse_metropolis(graph, lazy), reference.metropolis(graph)
    assert (
        isinstance(actual, sparse.csr_array) and actual.has_canonical_format and actual.data.all()
    )
    expected = (expected + np.eye(nodes)) / 2 if lazy else expected
    np.testing.assert_allclose(actual.toarray(), expected, rtol=0, atol=1e-15)


@pytest.mark.slow
def test_estimated_mixing_factor_is_a_close_lower_bound():
    n, rng = 600, np.random.default_rng(0)
    graphs = (
        nx.cycle_graph(n),
        nx.star_graph(n),
        generators.regular(n, 4, rng),
        generators.complete(n),
    )
    directed = (rng.random((n, n)) < 0.01) + np.eye(n)
    for W in (*map(mixing.metropolis, graphs), directed / directed.sum(axis=1, keepdims=True)):
        error = np.linalg.norm(W - W.mean(axis=0), 2) - mixing.mixing_factor(sparse.csr_array(W))
        assert -1e-12 < error < 1e-3
    disconnected = nx.disjoint_union(graphs[0], graphs[0])
    assert mixing.mixing_factor(mixing.sparse_metropolis(disconnected)) == 1


@pytest.mark.slow_except("regular")
@pytest.mark.parametrize("name", ["regular", "ring", "grid", "erdos_renyi", "watts_strogatz"])
def test_large_round_needs_no_networkx_graph(name, monkeypatch):
    run = config(clients=30_000, **{"graph.name": name, "graph.link_drop": 0.1})
    monkeypatch.setattr(nx.Graph, "__init__", lambda *args: pytest.fail("built a NetworkX graph"))
    active = np.arange(30_000) % 3 > 0
    W = rounds.gossip_matrix(run, active, 1)
    assert 45_000 < W.nnz < 300_000 and (W != W.T).nnz == 0
    assert (W.diagonal()[~active] == 1).all() and np.allclose(W.sum(axis=1), 1)


@pytest.mark.parametrize("name", ["complete", "random_geometric"])
def test_too_many_edges_are_rejected(name):
    with pytest.raises(fs.ConfigError, match="use a sparser graph"):
        config(clients=100_000, **{"graph.name": name})


@pytest.mark.slow
def test_cluster_formation_is_limited_but_its_baselines_are_not():
    keys = {"clients": 20_000, "graph.name": "ring"}
    with pytest.raises(fs.ConfigError, match="at most 5,000 clients"):
        config("ssdfl", **keys)
    run = config("cstc", **keys)
    clusters = run.regime.groups(run, {}).places(20_000)
    intra, *_, inter = run.regime.steps(run.replace({"rounds": 1}), {"cluster": clusters}, 1)
    u, v = intra.mixing.matrix.nonzero()
    assert (clusters[u] == clusters[v]).all() and inter.mixing.matrix.nnz == 60_000


def test_run_uses_one_way_links_or_records_a_warning():
    run = fs.run(config(graph=Custom(), rounds=1))
    assert run.rounds["rho"].iloc[-1] == pytest.approx(np.linalg.norm(ONE_WAY - 1 / 6, 2))
    symmetric = fs.run(config(graph=Custom(kind="directed"), rounds=1))
    assert symmetric.rounds["bytes_sent"].iloc[-1] == 2 * run.rounds["bytes_sent"].iloc[-1]
    assert "made symmetric" in symmetric.summary["warnings"]


@pytest.mark.parametrize("kind", ["mixing", "sparse"])
def test_custom_mixing_matrix_is_used_as_given(kind):
    run = config(graph=Custom(kind=kind))
    assert rounds.uses_custom_weights(run) and not rounds.topology_warnings(run)
    assert np.array_equal(rounds.gossip_matrix(run, EVERYONE, 1).toarray(), ONE_WAY)
    lazy = rounds.gossip_matrix(run, EVERYONE, 1, lazy=True)
    assert np.array_equal(lazy.toarray(), (ONE_WAY + np.eye(6)) / 2)
    expected = ONE_WAY.copy()
    expected[1:3] = np.eye(6)[1:3]  # Client 2 is idle, and client 1 receives only from it.
    assert np.array_equal(rounds.gossip_matrix(run, np.arange(6) != 2, 1).toarray(), expected)
    lossy = rounds.gossip_matrix(run.replace({"graph.link_drop": 0.5}), EVERYONE, 1)
    assert set(lossy.diagonal()) == {0.25, 1} and np.allclose(lossy.sum(axis=1), 1)


@pytest.mark.parametrize(
    ("method", "kind", "warning"),
    [
        ("dpsgd", "adjacency", None),
        ("dpsgd", "directed", "made symmetric"),
        ("dpsgd", "weighted", "weights are ignored"),
        ("dpsgd", "weighted_networkx", "weights are ignored"),
        ("sdfl", "mixing", "made symmetric and edge weights are ignored"),
    ],
)
def test_ignored_directions_and_weights_are_reported(method, kind, warning):
    run = config(method, graph=Custom(kind=kind))
    assert nx.utils.edges_equal(run.graph.network(run, 1).edges, nx.cycle_graph(6).edges)
    assert not rounds.uses_custom_weights(run)
    assert [warning in line for line in rounds.topology_warnings(run)] == [True] * bool(warning)
