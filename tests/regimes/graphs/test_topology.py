import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedscale.config import ConfigError, preset
from fedscale.config.settings import choices
from fedscale.regimes.graphs import topology
from fedscale.regimes.graphs.base import Graph

SEEDS = st.integers(0, 2**32)


def draw(name, n, *, seed, **settings):
    """Sample a graph from the named family."""
    return choices(Graph)[name](**settings).draw(n, np.random.default_rng(seed))


@given(st.integers(1, 60), SEEDS)
@settings(deadline=None, max_examples=40)
def test_every_topology_has_the_nodes_in_order_and_no_self_loops(n, seed):
    for name in ("ring", "grid", "complete"):
        graph = draw(name, n, seed=seed)
        assert list(graph) == list(range(n))
        assert nx.number_of_selfloops(graph) == 0
        assert nx.is_connected(graph)


def test_ring_grid_and_complete_are_what_the_paper_describes():
    ring = draw("ring", 6, seed=0)
    assert nx.is_isomorphic(ring, nx.cycle_graph(6))
    for n, rows in ((50, 5), (40, 5), (36, 6), (7, 1), (2, 1)):
        grid = draw("grid", n, seed=0)
        assert nx.is_isomorphic(grid, nx.grid_2d_graph(rows, n // rows))
    assert draw("complete", 9, seed=0).number_of_edges() == 36


@given(st.integers(2, 40), st.data())
@settings(deadline=None, max_examples=40)
def test_regular_gives_every_node_its_degree(n, data):
    degree = data.draw(st.integers(1, n - 1).filter(lambda d: n * d % 2 == 0 or n == 2))
    graph = draw("regular", n, seed=data.draw(SEEDS), degree=degree)
    assert list(graph) == list(range(n))
    assert {d for _, d in graph.degree} == {degree}


@pytest.mark.timeout(20)
def test_dense_regular_graphs_do_not_hang():
    for degree in (40, 45, 48, 49):
        graph = draw("regular", 50, seed=1, degree=degree)
        assert {d for _, d in graph.degree} == {degree}


@pytest.mark.slow
def test_regular_draws_every_pair_equally_often():
    counts = sum(nx.to_numpy_array(draw("regular", 8, seed=seed, degree=3)) for seed in range(700))
    # Each pair is an edge with probability 3/7: 300 of 700, standard deviation 13.
    assert np.abs(counts[np.triu_indices(8, 1)] - 300).max() < 65


def test_erdos_renyi_has_the_expected_degree():
    edges = [draw("erdos_renyi", 50, seed=seed, degree=5).number_of_edges() for seed in range(200)]
    assert abs(np.mean(edges) - 125) < 4
    few = draw("erdos_renyi", 5, seed=0, probability=1e-9)
    assert (len(few), few.number_of_edges()) == (5, 0)
    assert draw("erdos_renyi", 5, seed=0, probability=1.0).number_of_edges() == 10


def test_equal_seeds_give_equal_graphs_and_others_differ():
    for name in choices(Graph).keys() - {"complete", "directed_ring", "exponential", "edge_list"}:
        one, same, other = (sorted(draw(name, 30, seed=seed).edges) for seed in (1, 1, 2))
        assert one == same
        assert one != other


def networks(rounds=30, **graph):
    """The graphs of a run's first rounds, on 12 clients."""
    keys = {f"graph.{name}": value for name, value in graph.items()}
    run = preset("dpsgd_pt", "offline", {"data.clients": 12, **keys})
    return [run.graph.network(run, round) for round in range(1, rounds + 1)]


def edges(graph):
    return sorted(tuple(sorted(edge)) for edge in graph.edges)


def test_resample_redraws_until_connected_or_raises():
    # Two-regular graphs on 12 nodes are unions of cycles, often more than one.
    alone = networks(degree=2)
    whole = [nx.is_connected(graph) for graph in alone]
    assert any(whole) and not all(whole)
    drawn = networks(degree=2, connect="resample")
    assert all(nx.is_connected(graph) for graph in drawn)
    for connected, first, last in zip(whole, alone, drawn, strict=True):
        assert (edges(first) == edges(last)) == connected, "a connected draw stays as it is"
    assert len({tuple(edges(graph)) for graph in drawn}) > 1
    again = networks(degree=2, connect="resample")
    assert [edges(graph) for graph in again] == [edges(graph) for graph in drawn]
    sparse = {"name": "erdos_renyi", "probability": 0.01, "connect": "resample"}
    for asked, text in (
        (sparse, "graph.connect=resample: none of 100 draws of erdos_renyi on 12 clients"),
        ({"connect": "join"}, "graph.connect=join: input should be 'allow', 'bridge' or 'resamp"),
    ):
        with pytest.raises(ConfigError) as error:
            networks(**asked)
        assert text in str(error.value) and "\n" not in str(error.value)


def test_bridge_connects_every_round_and_only_adds_edges():
    alone, joined = networks(degree=2), networks(degree=2, connect="bridge")
    assert all(nx.is_connected(graph) for graph in joined)
    assert all(set(edges(a)) <= set(edges(b)) for a, b in zip(alone, joined, strict=True))


@pytest.mark.parametrize(
    ("name", "clients", "settings", "message"),
    [
        ("regular", 5, {"degree": 3}, "graph.degree=3: no regular graph on 5 clients"),
        ("regular", 4, {"degree": 4}, "graph.degree=4: with 4 clients, no client can"),
        ("regular", 4, {"degree": 0}, "graph.degree=0"),
        ("regular", 4, {"degree": 1.5}, "graph.degree=1.5"),
        ("regular", 1, {"degree": 1}, "data.clients=1: the topology graph.name=regular needs"),
        ("erdos_renyi", 10, {"degree": 10}, "graph.degree=10: with 10 clients"),
        ("erdos_renyi", 10, {"probability": float("nan")}, "graph.probability=nan"),
        ("watts_strogatz", 3, {}, "data.clients=3: graph.name=watts_strogatz needs more than 3"),
        ("watts_strogatz", 9, {"neighbours": 9}, "data.clients=9"),
        ("watts_strogatz", 9, {"rewiring": 1.5}, "graph.rewiring=1.5"),
        ("random_geometric", 9, {"radius": float("inf")}, "graph.radius=inf"),
        ("barabasi_albert", 9, {"attachments": 9}, "graph.attachments=9: a Barabási–Albert graph"),
        ("star", 10, {}, "graph.name=star: unknown name; "),
    ],
)
def test_impossible_graphs_are_refused_in_one_line(name, clients, settings, message):
    keys = {f"graph.{key}": value for key, value in settings.items()}
    keys |= {"graph.name": name, "data.clients": clients, "data.partition": "iid"}
    with pytest.raises(ConfigError) as error:
        preset("dpsgd_pt", "offline", keys)
    assert message in str(error.value)
    assert "\n" not in str(error.value)


def test_grid_placement_differs_between_draws():
    grids = [draw("grid", 12, seed=seed) for seed in range(5)]
    assert all(list(graph) == list(range(12)) for graph in grids)
    assert len({tuple(sorted(graph.edges)) for graph in grids}) > 1


def test_drop_links_fails_each_edge_with_its_probability_and_keeps_the_nodes():
    graph = draw("complete", 10, seed=0)
    kept = [
        topology.drop_links(graph, 0.4, np.random.default_rng(s)).number_of_edges()
        for s in range(300)
    ]
    # 45 edges, 27 kept on average, standard deviation of the mean 0.19.
    assert abs(np.mean(kept) - 27) < 1
    assert sorted(topology.drop_links(graph, 0.0, np.random.default_rng(0)).edges) == sorted(
        graph.edges
    )
    empty = topology.drop_links(graph, 1.0, np.random.default_rng(0))
    assert (list(empty), empty.number_of_edges()) == (list(range(10)), 0)
    shuffled = nx.Graph(reversed([(v, u) for u, v in graph.edges]))
    one, same = (
        sorted(topology.drop_links(g, 0.4, np.random.default_rng(3)).edges)
        for g in (graph, shuffled)
    )
    assert one == same


def test_induced_keeps_the_edges_between_active_clients_only():
    graph = draw("complete", 6, seed=0)
    active = np.array([True, False, True, True, False, False])
    assert sorted(topology.induced(graph, active).edges) == [(0, 2), (0, 3), (2, 3)]
    assert len(topology.induced(graph, active)) == 6


@given(st.integers(1, 40), st.integers(1, 4), SEEDS)
@settings(deadline=None, max_examples=40)
def test_preferential_attachment_adds_its_edges_per_node(n, attachments, seed):
    if attachments >= max(n, 2):
        return
    graph = draw("barabasi_albert", n, seed=seed, attachments=attachments)
    assert list(graph) == list(range(n)) and nx.is_connected(graph)
    # A star of m + 1 nodes to begin with, then m edges for every node that joins.
    assert graph.number_of_edges() == (attachments * (n - attachments) if n > 1 else 0)
    if attachments == 1:
        assert nx.is_tree(draw("barabasi_albert", n, seed=seed))


def test_preferential_attachment_prefers_high_degrees():
    largest = [
        max(dict(draw("barabasi_albert", 60, seed=seed).degree).values()) for seed in range(40)
    ]
    uniform = [
        max(dict(nx.random_labeled_tree(60, seed=seed).degree).values()) for seed in range(40)
    ]
    assert np.mean(largest) > 2 * np.mean(uniform)


def test_random_geometric_graphs_grow_with_their_radius():
    sizes = [
        draw("random_geometric", 30, seed=3, radius=radius).number_of_edges()
        for radius in (0, 0.1, 0.2, 0.5, 2)
    ]
    assert sizes == sorted(sizes) and sizes[0] == 0 and sizes[-1] == 30 * 29 // 2
    default = draw("random_geometric", 30, seed=3)
    assert default.number_of_edges() == sizes[2]
    # E = pairs × share of the square within 0.2: π r² − 8/3 r³ + r⁴/2 = 0.1059.
    mean = np.mean([draw("random_geometric", 30, seed=s).number_of_edges() for s in range(200)])
    assert abs(mean - 435 * 0.1059) < 3


def small_world(n, neighbours, rewiring, seed):
    return draw("watts_strogatz", n, seed=seed, neighbours=neighbours, rewiring=rewiring)


@given(st.integers(2, 60), st.integers(0, 9), SEEDS)
@settings(deadline=None, max_examples=80)
def test_watts_strogatz_supports_even_and_odd_degrees(n, k, seed):
    if k >= n:
        return
    regular = small_world(n, k, 0.0, seed)
    degrees = sorted(d for _, d in regular.degree)
    short = 1 if n * k % 2 else 0
    assert degrees == [k - 1] * short + [k] * (n - short)
    assert nx.is_connected(regular) or k < 2
    for u, v in regular.edges:
        assert min(v - u, n - v + u) <= max(k // 2, 2 * (k // 2) + 1), "links are short"
    rewired = small_world(n, k, 0.5, seed)
    assert list(rewired) == list(range(n))
    assert rewired.number_of_edges() == regular.number_of_edges()
    assert nx.number_of_selfloops(rewired) == 0


def test_watts_strogatz_matches_networkx_lattice_and_rewiring_rate():
    for k in (2, 4, 6):
        ours, theirs = small_world(20, k, 0, 0), nx.watts_strogatz_graph(20, k, 0)
        assert sorted(ours.edges) == sorted(tuple(sorted(edge)) for edge in theirs.edges)
    regular = set(small_world(60, 3, 0, 0).edges)
    moved = [len(regular - set(draw("watts_strogatz", 60, seed=seed).edges)) for seed in range(100)]
    # 90 links, each rewired with probability 0.2: 18, standard deviation of the mean 0.38.
    assert abs(np.mean(moved) - 18) < 2
    assert draw("watts_strogatz", 60, seed=1, rewiring=0.0).number_of_edges() == 90
    four = draw("watts_strogatz", 60, seed=1, neighbours=4, rewiring=0.0)
    assert {d for _, d in four.degree} == {4}


@given(st.integers(1, 30), st.floats(0, 0.3), SEEDS)
@settings(deadline=None, max_examples=40)
def test_bridges_are_the_fewest_edges(n, p, seed):
    graph = nx.gnp_random_graph(n, p, seed=seed)
    joined = topology.bridged(graph, np.random.default_rng(seed))
    parts = nx.number_connected_components(graph)
    assert nx.is_connected(joined)
    assert joined.number_of_edges() == graph.number_of_edges() + parts - 1
    assert set(map(frozenset, graph.edges)) <= set(map(frozenset, joined.edges))
    assert sorted(joined.edges) == sorted(
        topology.bridged(graph, np.random.default_rng(seed)).edges
    )
    assert topology.bridged(joined, np.random.default_rng(seed)) is joined
