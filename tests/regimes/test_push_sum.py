"""Push-sum on directed graphs."""

import networkx as nx
import numpy as np
import pytest

import fedscale as fs
from fedscale.regimes.graphs.directed import push_matrix
from fedscale.regimes.graphs.rounds import topology_warnings
from tests.regimes.timing.support import assert_models, models, train
from tests.support.tabular import config, start
from tests.support.tiny_run import finish

UNBALANCED = nx.DiGraph([(0, 1), (0, 2), (0, 3), (1, 2), (2, 3), (3, 0)])
PUSH = np.array([[1, 0, 0, 2], [1, 2, 0, 0], [1, 2, 2, 0], [1, 0, 2, 2]]) / 4


class Drawn(fs.Graph):
    def draw(self, clients, rng):
        return nx.DiGraph([(0, 1), (0, 2), (0, 3), (1, 2), (2, 3), (3, 0)])


@pytest.mark.parametrize(("graph", "workers"), [(UNBALANCED, 0), (Drawn(), 2)])
def test_sgp_equals_the_algorithm_with_numerators_and_weights(graph, workers):
    session = start(config("sgp", 4, graph=graph, workers=workers))
    x, w = models(session), np.ones(4)
    for _ in range(4):
        x += [train(session, u, x[u] / w[u]) - x[u] / w[u] for u in range(4)]
        x, w = np.tensordot(PUSH, x, 1), PUSH @ w
    assert_models(finish(session), x / w[:, None, None])
    assert session.last()["bytes_sent"] == 6 * (84 + 4)


@pytest.mark.slow_except("graph0-30-0")
@pytest.mark.parametrize(
    ("graph", "rounds", "drop"), [(UNBALANCED, 30, 0), (UNBALANCED, 50, 0.2), ("exponential", 2, 0)]
)
def test_push_sum_reaches_the_true_mean(graph, rounds, drop):
    keys = {"regime.train_rounds": 1, "graph.link_drop": drop, "eval_every": rounds}
    session = start(config("sgp", 4, graph=graph, rounds=rounds, **keys))
    mean = np.mean([train(session, u, model) for u, model in enumerate(models(session))], 0)
    assert_models(finish(session), mean)


def test_edge_list_files(tmp_path):
    nx.write_edgelist(UNBALANCED, tmp_path / "a.txt")
    nx.to_pandas_edgelist(UNBALANCED).to_csv(
        tmp_path / "b.csv", sep=";", index=False, encoding="utf-8-sig"
    )
    for path in tmp_path / "a.txt", tmp_path / "b.csv":
        keys = {"graph.name": "edge_list", "graph.file": str(path)}
        np.testing.assert_array_equal(push_matrix(config("sgp", 4, **keys), 1).toarray(), PUSH)
        with pytest.raises(fs.ConfigError, match=r"line \d must have two client IDs from 0 to 2"):
            config("sgp", 3, **keys)


def from_edge_file(path, content):
    path.write_text(content)
    return config("sgp", 3, **{"graph.name": "edge_list", "graph.file": str(path)})


@pytest.mark.parametrize(
    "content",
    [
        "sender,receiver\n0.0,1.0\n1.0,2.0\n2.0,0.0",
        "0.000e+00 1.000e+00\n1.000e+00 2.000e+00\n2.000e+00 0.000e+00",
        "Links of 2024\nTarget;Source;Weight\n1,0;0,0;1,0\n2;1;1\n0;2;1",
        "# ToNodeId\tFromNodeId\n1\t0\n2\t1\n0\t2",
        ",source,target\n0,0,1\n1,1,2\n2,2,0",
        "```\nfrom,to,remark\n０,1,new\n1,2,\n2,0,old\n```",
        ",0,1\n0,0,1\n1,1,2\n2,2,0",
        '"to" "from"\n"1" 1 0\n"2" 2 1\n"3" 0 2',
    ],
)
def test_edge_lists_as_other_programs_write_them(content, tmp_path):
    run = from_edge_file(tmp_path / "edges.csv", content)
    assert run.graph.arcs(3, 1).tolist() == [[0, 1], [1, 2], [2, 0]]


@pytest.mark.parametrize("cell", ["#N/A", "#REF!", "NaN", "O", "0.5", "1.000", ""])
@pytest.mark.parametrize("line", [1, 4])
def test_a_bad_client_id_is_named_in_any_line(cell, line, tmp_path):
    rows = ["0,1", "1,2", "2,0"]
    rows.insert(line - 1, f"{cell},2")
    with pytest.raises(fs.ConfigError, match=f"line {line} .* but has '{cell}'"):
        from_edge_file(tmp_path / "edges.csv", "\n".join(rows))


def test_an_unknown_header_gets_a_warning(tmp_path):
    run = from_edge_file(tmp_path / "edges.csv", "an,von\n0,1\n1,2\n2,0")
    assert "column 1 is read as the sender" in run.graph._warnings(run, None)[0]


def test_a_header_without_edges_gets_a_warning(tmp_path):
    path = tmp_path / "edges.csv"
    path.write_text("source,target\n")
    run = config(
        "dpsgd", 3, **{"graph.name": "edge_list", "graph.directed": False, "graph.file": str(path)}
    )
    assert "has only a header" in run.graph._warnings(run, None)[0]


@pytest.mark.parametrize("method", ["dpsgd", "dfrost", "ssdfl", "adpsgd"])
@pytest.mark.parametrize("graph", ["directed_ring", "exponential", UNBALANCED, Drawn()])
def test_symmetric_methods_refuse_directed_graphs(method, graph):
    with pytest.raises(fs.ConfigError, match=f"directed, but {method} .* needs symmetric weights"):
        fs.preset(method, graph=graph, **{"data.clients": 4, "data.partition": "iid"})


@pytest.mark.parametrize(
    ("edges", "pair"), [("0-1 1-0 1-2", "2 to client 0"), ("0-1 1-0 2-1", "0 to client 2")]
)
def test_graph_must_be_strongly_connected(edges, pair):
    with pytest.raises(fs.ConfigError, match=f"not strongly connected.* from client {pair}"):
        config("sgp", 3, **{"graph.name": "edge_list", "graph.edges": edges})


def test_gossip_warns_about_clients_that_an_edge_list_omits():
    assert not topology_warnings(config("dpsgd", 3, graph=nx.path_graph(3)))
    (warning,) = topology_warnings(config("dpsgd", 4, graph=nx.path_graph(3)))
    assert "client 0 and client 3" in warning
