"""Cluster formation: a reference implementation, planted clusters and invariances."""

import itertools
import logging
import math

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.metrics import adjusted_rand_score

from fedscale.regimes.graphs import mixing
from fedscale.regimes.ssdfl import clusters, conductance, partitions
from fedscale.regimes.ssdfl.clusters import CHOICES, COLUMNS, RULES, form_clusters
from fedscale.regimes.ssdfl.fiedler import spectrum

SEEDS = st.integers(0, 10**6)
OPTIONS = [
    {"accept": accept, "split": split, "order": order}
    for accept, split, order in itertools.product(
        CHOICES["accept"], CHOICES["split"], CHOICES["order"]
    )
]


def barbell(size, joins=1):
    graph = nx.disjoint_union(nx.complete_graph(size), nx.complete_graph(size))
    graph.add_edges_from((i, size + i) for i in range(joins))
    return graph


def ring_of_cliques(count, size):
    return nx.convert_node_labels_to_integers(nx.ring_of_cliques(count, size))


def planted(count, size, inside, outside, seed):
    graph = nx.planted_partition_graph(count, size, inside, outside, seed=seed)
    return nx.convert_node_labels_to_integers(graph)


def index(members, n):
    result = np.empty(n, int)
    for number, devices in enumerate(members):
        result[list(devices)] = number
    return result


def rand(members, truth):
    return adjusted_rand_score(truth, index(members, len(truth)))


def formed(graph, seed=0, **options):
    """Form clusters, with gradients where the rule needs them."""
    if options.get("accept") == "cycle":
        options["gradients"] = np.random.default_rng(seed).normal(size=(len(graph), 6))
    return form_clusters(graph, **options)


def metropolis(graph, devices):
    inside = graph.subgraph(devices)
    names = {device: row for row, device in enumerate(sorted(devices))}
    return mixing.metropolis(nx.relabel_nodes(inside, names))


def reference(graph, split, order, first, eta=0.01, B=1.0, tolerance=10.0):
    """Return the candidate partitions of Algorithms 1 and 2, for at most 14 devices."""

    def phi(devices):
        A = metropolis(graph, devices)
        return round(conductance.conductance(A, spectrum(A).order), 12)

    def pieces(devices):
        A, n = metropolis(graph, devices), len(devices)
        line = [sorted(devices)[i] for i in spectrum(A).order]
        ways = [(line[:k], line[k:]) for k in range(1, n)]
        if split == "maxmin":
            return max(ways, key=lambda w: min(phi(w[0]), phi(w[1])))  # the first of the largest
        ratios = [
            (nx.cut_size(nx.from_numpy_array(A), [sorted(devices).index(d) for d in a],
                         weight="weight") / min(len(a), len(b))) for a, b in ways
        ]  # fmt: skip
        whole = [
            min(len(a), len(b)) > 1 and all(nx.is_connected(graph.subgraph(w)) for w in (a, b))
            for a, b in ways
        ]
        ids = [i for i in range(n - 1) if whole[i] or not any(whole)]
        best = min(ids, key=lambda i: (round(ratios[i], 9), abs(2 * i + 2 - n), i))
        return ways[best]

    current = [sorted(c) for c in nx.connected_components(graph) if len(c) > 1]
    N, seen = sum(map(len, current)), []
    while True:
        limit = math.sqrt(2 * eta + 4 * eta * B * math.sqrt(N // len(current)) / tolerance)
        queue = sorted(current, key=lambda c: (phi(c), c[0]))
        done = phi(queue[0]) >= limit - 1e-12
        seen.append((sorted(current), done))
        if min(map(len, current)) == 1 or (done and order == "cure" and first):
            return seen
        pick = queue[0]
        if order == "literal" or done:
            fine = (c for c in queue if min(map(phi, pieces(c))) >= limit - 1e-12)
            pick = next(fine, pick)
        current = [c for c in current if c != pick] + [sorted(p) for p in pieces(pick)]


@pytest.mark.slow_except("score-cut-cure")
@pytest.mark.parametrize("way", OPTIONS, ids=lambda way: "-".join(way.values()))
def test_candidates_match_the_reference(way):
    first = 4 * OPTIONS.index(way)  # Each set of options gets other graphs.
    for seed in range(first, first + 8):
        rng = np.random.default_rng(seed)
        graph = nx.gnp_random_graph(int(rng.integers(3, 13)), rng.uniform(0.2, 0.7), seed=seed)
        if not graph.number_of_edges():
            continue
        isolated = [[d] for d in graph if graph.degree(d) == 0]
        expected = reference(graph, way["split"], way["order"], way["accept"] == "first")
        result = formed(graph, seed, **way)
        rows = result.candidates.to_dict("records")
        assert [row["clusters"] for row in rows] == [sorted([*c, *isolated]) for c, _ in expected]
        assert [row["feasible"] for row in rows] == [done for _, done in expected]
        good = [i for i, (_, done) in enumerate(expected) if done]
        if not good:
            lowest = [round(min(row["conductances"]), 12) for row in rows]
            best = lowest.index(max(lowest))
        elif way["accept"] == "first":
            best = good[0]
        else:
            best = min(good, key=lambda i: (rows[i]["score"], rows[i]["S"]))
        assert result.members == rows[best]["clusters"]
        assert [row["chosen"] for row in rows] == [i == best for i in range(len(rows))]


def test_rules_equal_their_individual_options():
    graph = planted(3, 8, 0.8, 0.05, 1)
    for rule, choices in RULES.items():
        one, other = form_clusters(graph, rule=rule), form_clusters(graph, **choices)
        assert one.members == other.members
        assert one.candidates.equals(other.candidates)
    assert form_clusters(graph).candidates.equals(form_clusters(graph, rule="sound").candidates)


@pytest.mark.parametrize("size", [3, 4, 8, 12, 120])
def test_two_cliques_are_two_clusters(size):
    result = form_clusters(barbell(size))
    assert result.members == [list(range(size)), list(range(size, 2 * size))]
    assert not result.warnings


@pytest.mark.parametrize("n", [2, 5, 14, 15, 40, 250])
def test_a_complete_graph_stays_whole(n):
    assert form_clusters(nx.complete_graph(n)).members == [list(range(n))]
    if n < 20:
        assert formed(nx.complete_graph(n), accept="cycle").members == [list(range(n))]


@pytest.mark.slow
def test_planted_clusters_are_recovered():
    truth = np.repeat(range(4), 10)
    worst = []
    for seed in range(5):
        graph = planted(4, 10, 0.8, 0.02, seed)
        assert rand(form_clusters(graph).members, truth) == 1.0
        worst.append(rand(form_clusters(graph, rule="literal").members, truth))
    assert max(worst) < 0.5, "the paper's literal rule does not recover planted clusters"
    result = form_clusters(ring_of_cliques(6, 5))
    assert result.members == [list(range(5 * i, 5 * i + 5)) for i in range(6)]
    large = planted(10, 30, 0.8, 0.003, 0)
    assert rand(form_clusters(large).members, np.repeat(range(10), 30)) == 1.0


def test_literal_rule_oversplits_cliques():
    assert len(form_clusters(barbell(8), rule="literal").members) == 6
    assert len(form_clusters(nx.complete_graph(12), rule="literal").members) > 3


@pytest.mark.slow
def test_more_training_per_cycle_gives_fewer_clusters():
    """The trend of appendix G-C holds with `accept="cycle"`, but not with score (28)."""
    graphs = [nx.gnp_random_graph(10, 0.3, seed=seed) for seed in range(40)]
    graphs = [graph for graph in graphs if nx.is_connected(graph)]
    mean = {
        (accept, tau_a): np.mean(
            [
                len(formed(graph, i, accept=accept, tau_a=tau_a, B=1.07).members)
                for i, graph in enumerate(graphs)
            ]
        )
        for accept in ("cycle", "score")
        for tau_a in (1, 5)
    }
    assert len(graphs) > 5
    assert mean["cycle", 5] <= mean["cycle", 1] - 0.5
    assert mean["cycle", 1] > 3
    assert mean["score", 5] == mean["score", 1]


@pytest.mark.slow
@settings(deadline=None, max_examples=8)
@given(n=st.integers(1, 16), p=st.floats(0, 0.7), seed=SEEDS, lazy=st.booleans())
def test_every_rule_partitions_every_graph(n, p, seed, lazy):
    graph = nx.gnp_random_graph(n, p, seed=seed)
    isolated = {device for device in graph if graph.degree(device) == 0}
    for way in OPTIONS:
        result = formed(graph, seed, tau_r=2, lazy=lazy, **way)
        assert tuple(result.candidates.columns) == COLUMNS
        assert sorted(d for c in result.members for d in c) == list(range(n))
        assert isolated <= {c[0] for c in result.members if len(c) == 1}
        rows = result.candidates.to_dict("records")
        assert sum(row["chosen"] for row in rows) == (len(isolated) < n)
        for row, later in itertools.pairwise(rows):
            assert later["S"] == row["S"] + 1
            assert min(row["conductances"]) > 0 or not row["feasible"]
        for row in rows:
            assert sorted(d for c in row["clusters"] for d in c) == list(range(n))
            assert row["S"] == len(row["conductances"]) == len(row["clusters"]) - len(isolated)
            assert row["score"] >= 0
            assert all(
                low <= phi + 1e-12 or phi == 0
                for low, phi in zip(row["lower_bounds"], row["conductances"], strict=True)
            )


@pytest.mark.slow
@settings(deadline=None, max_examples=10)
@given(n=st.integers(2, 16), p=st.floats(0.1, 0.9), seed=SEEDS)
def test_lazy_mixing_gives_the_same_partitions(n, p, seed):
    graph = nx.gnp_random_graph(n, p, seed=seed)
    for split, order in itertools.product(CHOICES["split"], CHOICES["order"]):
        ways = {"accept": "first", "split": split, "order": order}
        plain, lazy = (form_clusters(graph, lazy=lazy, **ways) for lazy in (False, True))
        assert plain.members == lazy.members
        if len(plain.candidates):
            assert plain.candidates["feasible"].tolist() == lazy.candidates["feasible"].tolist()


def shuffled(graph, rng):
    edges = list(graph.edges)
    result = nx.Graph()
    result.add_nodes_from(rng.permutation(len(graph)).tolist())
    for i in rng.permutation(len(edges)):
        result.add_edge(*edges[i][::-1])
    return result


def distinct(result, graph):
    """Return whether no split involved a tie in λ₂, Fiedler vector entries or conductance."""
    for row, later in itertools.pairwise(result.candidates.to_dict("records")):
        (devices,) = (c for c in row["clusters"] if c not in later["clusters"])
        A = metropolis(graph, devices)
        values, vectors = np.linalg.eigh(A)
        vector = vectors[:, -2]
        if len(devices) < 3 or values[-2] - values[-3] < 1e-7:
            return False
        if np.diff(np.sort(vector)).min() < 1e-8 or abs((vector**3).sum()) < 1e-8:
            return False
        phi = conductance.conductance(A, spectrum(A).order)
        if sum(abs(phi - other) < 1e-9 for other in row["conductances"]) > 1:
            return False
    return True


@pytest.mark.slow
def test_neither_edge_order_nor_labels_matter():
    """Relabelling is checked only on graphs without ties, which are broken by device ID."""
    compared = 0
    for seed in range(300):
        rng = np.random.default_rng(seed)
        n = int(rng.integers(5, 25))
        graph = nx.gnp_random_graph(n, rng.uniform(0.12, 0.6), seed=seed)
        result = form_clusters(graph)
        if seed < 15:
            again = form_clusters(shuffled(graph, rng))
            assert again.members == result.members
            assert again.candidates.equals(result.candidates)
        if len(result.candidates) < 2 or not distinct(result, graph):
            continue
        compared += 1
        place = rng.permutation(n)
        moved = nx.relabel_nodes(graph, dict(enumerate(place.tolist())))
        back = {frozenset(c) for c in form_clusters(moved).members}
        assert back == {frozenset(int(place[d]) for d in c) for c in result.members}
    assert compared >= 30


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "ways"),
    [
        (nx.cycle_graph(12), OPTIONS),
        (nx.grid_2d_graph(3, 4), OPTIONS),
        (nx.complete_graph(8), OPTIONS),
        (nx.star_graph(7), OPTIONS),
        (nx.gnp_random_graph(30, 0.1, seed=3), [OPTIONS[0], *RULES.values()]),
        (nx.ring_of_cliques(6, 5), list(RULES.values())),
        (nx.cycle_graph(70), list(RULES.values())),
        (nx.ring_of_cliques(24, 10), OPTIONS[:1]),
        (nx.star_graph(220), OPTIONS[:1]),
        (nx.cycle_graph(230), OPTIONS[:1]),
    ],
    ids=lambda value: f"{value}"[:40] if isinstance(value, nx.Graph) else "",
)
def test_noise_in_the_weights_does_not_matter(graph, ways, monkeypatch):
    graph = nx.convert_node_labels_to_integers(graph)
    expected = [formed(graph, **way) for way in ways]
    rng, plain = np.random.default_rng(0), partitions.metropolis

    def noisy(*arguments):
        A = plain(*arguments)
        if isinstance(A, np.ndarray):
            noise = np.triu(rng.normal(size=A.shape) * 1e-15) * (A > 0)
            return A + noise + noise.T
        A.data += rng.normal(size=A.data.shape) * 1e-15
        return (A + A.T) / 2

    monkeypatch.setattr(partitions, "metropolis", noisy)
    for way, one in zip(ways, expected, strict=True):
        result = formed(graph, **way)
        assert result.members == one.members, way
        assert result.candidates["clusters"].tolist() == one.candidates["clusters"].tolist()


@pytest.mark.parametrize(
    ("graph", "members", "warnings"),
    [
        (nx.empty_graph(3), [[0], [1], [2]], ["3 isolated"]),
        (nx.empty_graph(1), [[0]], ["1 isolated"]),
        (nx.path_graph(2), [[0, 1]], []),
        (nx.star_graph(4), [[0, 1, 2, 3, 4]], ["no partition"]),
        (nx.disjoint_union(nx.complete_graph(3), nx.empty_graph(2)), [[0, 1, 2], [3], [4]], ["2"]),
        (
            nx.disjoint_union(nx.complete_graph(3), nx.complete_graph(4)),
            [[0, 1, 2], [3, 4, 5, 6]],
            [],
        ),
        (nx.MultiGraph([(0, 1), (1, 0), (1, 1), (1, 2), (2, 0)]), [[0, 1, 2]], []),
    ],
)
def test_degenerate_graphs_are_handled(graph, members, warnings):
    # B = 3: a star of four leaves is then below its threshold, however it is split.
    result = form_clusters(graph, B=3.0)
    assert result.members == members
    assert len(result.warnings) == len(warnings)
    assert all(
        line.startswith(start) for line, start in zip(result.warnings, warnings, strict=True)
    )
    for rule in RULES:
        assert len(form_clusters(graph, rule=rule).members) >= len(members)


def test_warnings_are_logged_and_on_the_result(caplog):
    with caplog.at_level(logging.INFO, "fedscale"):
        result = form_clusters(barbell(5), B=1e4)
        bound = form_clusters(barbell(5), eta=0.05, B=50.0, accept="score", tolerance=1e6)
    assert [line.split()[0] for line in result.warnings] == ["no"]
    rows = result.candidates.to_dict("records")
    assert not any(row["feasible"] for row in rows)
    lowest = [min(row["conductances"]) for row in rows]
    assert rows[int(np.argmax(lowest))]["chosen"]
    assert np.isinf(bound.candidates["score"]).all()
    assert [line[:21] for line in bound.warnings] == ["the convergence bound"]
    chosen = bound.candidates[bound.candidates["chosen"]].iloc[0]
    assert chosen["S"] == bound.candidates[bound.candidates["feasible"]]["S"].min()
    assert all(line in caplog.text for line in (*result.warnings, *bound.warnings))


def test_without_a_feasible_partition_ties_go_to_the_fewest_clusters():
    # A path of 4 and a star of 5 leaves both have Φ = 1/6; only the path's halves are better.
    result = form_clusters(nx.disjoint_union(nx.path_graph(4), nx.star_graph(5)), B=1e4)
    lowest = [min(row) for row in result.candidates["conductances"]]
    assert lowest == pytest.approx([1 / 6, 1 / 6, 0, 0])
    assert result.candidates["chosen"].tolist() == [True, False, False, False]


@pytest.mark.slow
def test_wide_clusters_are_split_at_the_smallest_cuts_only(caplog):
    graph = planted(2, 40, 0.6, 0.02, 0)
    with caplog.at_level(logging.INFO, "fedscale"):
        result = form_clusters(graph, rule="literal")
    assert "16 of 79 prefixes" in caplog.text
    assert len(result.candidates) > 10


def test_above_14_devices_the_gap_must_certify_the_threshold():
    """(35): 1 − λ₂ ≥ Φ_S^min²/2, since a swept Φ may lie above the true one; lazily doubled."""

    def holds(phi, exact, lambda2, limit, scale=1.0):
        part = partitions.Subgraph((0, 1), phi, exact, lambda2, 0.0, np.arange(2))
        return clusters._meets_threshold(part, limit, scale)

    assert holds(0.4, True, 0.999, 0.4) and not holds(0.4, False, 0.999, 0.4)
    assert holds(0.4, False, 1 - 0.08, 0.4) and not holds(0.4, False, 1 - 0.0799, 0.4)
    assert holds(0.2, False, 1 - 0.04, 0.4, scale=2.0) and not holds(0.2, False, 0.96, 0.4)
    assert holds(0.4 - 5e-13, True, 0.0, 0.4) and not holds(0.4 - 5e-12, True, 0.0, 0.4)
    # Cheeger's proof bounds the sweep itself, so on real clusters the first condition decides.
    for seed in range(40):
        A = mixing.metropolis(nx.random_regular_graph(3, 16 + 2 * seed, seed=seed))
        swept, gap = conductance.conductance(A, spectrum(A).order), 1 - np.linalg.eigvalsh(A)[-2]
        assert swept**2 / 2 <= gap + 1e-12


@settings(deadline=None, max_examples=40)
@given(n=st.integers(2, 30), p=st.floats(0, 1), seed=SEEDS, lazy=st.booleans())
def test_weights_of_a_cluster_are_metropolis(n, p, seed, lazy):
    graph = nx.gnp_random_graph(n, p, seed=seed)
    devices = np.flatnonzero(np.random.default_rng(seed).random(n) < 0.7).tolist() or [0]
    result = partitions.Partitions(graph, lazy).weights(tuple(devices))
    inside = nx.convert_node_labels_to_integers(graph.subgraph(devices), ordering="sorted")
    np.testing.assert_allclose(result, mixing.metropolis(inside, lazy), atol=1e-14)


def test_large_clusters_have_the_same_weights_sparse():
    graph = nx.gnp_random_graph(260, 0.03, seed=0)
    result = partitions.Partitions(graph, False).weights(tuple(range(260)))
    np.testing.assert_allclose(result.toarray(), mixing.metropolis(graph), atol=1e-14)


K4 = nx.complete_graph(4)
PIXELS = [np.full((3, 2), 0.5)] * 4


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"rule": "best"}, "rule='best': this clustering rule is unknown; choose from sound"),
        ({"accept": "last"}, "accept='last': this clustering option does not accept"),
        ({"speed": "1"}, "speed='1': form_clusters() has no option"),
        ({"eta": 0.0}, "eta=0.0"),
        ({"eta": float("nan")}, "eta=nan"),
        ({"eta": "fast"}, "eta='fast'"),
        ({"B": -1.0}, "B=-1.0"),
        ({"tolerance": math.inf}, "tolerance=inf"),
        ({"tau_a": 0}, "tau_a=0: this number of steps must be a positive integer"),
        ({"tau_a": 1.5}, "tau_a=1.5"),
        ({"tau_r": 0, "accept": "cycle"}, "tau_r=0"),
        ({"gamma": [1.0, 2.0]}, "gamma: the array of shape (2,)"),
        ({"gamma": math.nan}, "gamma: the array of shape ()"),
        ({"loss": -1.0}, "loss: the array of shape ()"),
        ({"labels": [np.zeros(3, int)]}, "labels: this list has 1 entries, but the graph has 4"),
        ({"labels": [np.zeros((3, 1), int)] * 4}, "labels: a client's class labels"),
        ({"labels": [np.full(3, 0.5)] * 4}, "labels: a client's class labels"),
        ({"samples": PIXELS[:3]}, "samples: this list has 3 entries"),
        ({"samples": [*PIXELS[:3], np.zeros((2, 2))]}, "samples: the clients' arrays"),
        ({"samples": [np.zeros((0, 2))] * 4}, "samples: the clients' arrays"),
        ({"samples": [np.full((3, 2), 255.0)] * 4}, "samples: pixel values must"),
        ({"samples": [np.full((3, 2), np.nan)] * 4}, "samples: pixel values must"),
        ({"optimizers": [("sgd", 0.0, 0.0)]}, "optimizers: this list has 1 entries"),
        ({"optimizers": [("sgd", math.nan, 0.0)] * 4}, "optimizers: a client's proximal"),
        ({"accept": "cycle"}, "gradients=None: the clustering option accept='cycle' needs"),
        ({"accept": "cycle", "gradients": np.zeros(4)}, "gradients: the array of shape (4,)"),
        (
            {"accept": "cycle", "gradients": np.zeros((3, 2))},
            "gradients: the array of shape (3, 2)",
        ),
        (
            {"accept": "cycle", "gradients": np.full((4, 2), np.inf)},
            "gradients: the array of shape (4, 2)",
        ),
    ],
)
def test_invalid_arguments_raise_one_line_errors(options, text):
    with pytest.raises(ValueError) as caught:
        form_clusters(K4, **options)
    assert str(caught.value).startswith(text) and "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "graph", [nx.DiGraph([(0, 1)]), nx.Graph([("a", "b")]), nx.empty_graph(0), None, np.eye(30)]
)
def test_invalid_graphs_raise_one_line_errors(graph):
    with pytest.raises(ValueError, match=r"graph=.*cluster") as caught:
        form_clusters(graph)
    assert "\n" not in str(caught.value)
