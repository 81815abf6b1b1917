"""`graph.file` reads GML, GraphML and adjacency matrices, and edge lists stay edge lists."""

import json
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import fedscale as fs
from fedscale.config.recorded import from_json
from fedscale.identity.files import file_sha256
from fedscale.regimes.graphs.edge_file import NodeNames, read_edges
from tests.support.tabular import config

# The nodes are not inserted in order, so their positions in a file differ from their numbers.
GRAPH = nx.DiGraph([(2, 0), (0, 1), (1, 2), (2, 3), (3, 4), (4, 0)])
CITIES = ("oslo", "new york", "rome", "lima", "bern")
NAMED = nx.relabel_nodes(GRAPH, dict(enumerate(CITIES)))
MATRIX = nx.to_numpy_array(GRAPH, range(5))
FRAME = nx.to_pandas_adjacency(GRAPH, dtype=int)
UNDIRECTED = {"graph.directed": False}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text=None, clients=5, names=(), held_out=()):
    if text is not None:
        Path("file").write_text(text)
    pairs, warnings = read_edges(
        "file", file_sha256("file"), "", clients, NodeNames(names, held_out)
    )
    return {*map(tuple, pairs.tolist())}, warnings


@pytest.mark.parametrize(
    "write",
    [
        lambda: nx.write_gml(GRAPH, "file"),
        lambda: nx.write_graphml(GRAPH, "file"),
        lambda: Path("file").write_text("\r\n".join(nx.generate_graphml(GRAPH)), "utf-8-sig"),
        lambda: np.savetxt("file", MATRIX, header="the links"),
        lambda: np.savetxt("file", MATRIX, "%d", ",", header="Links,,,,", comments=""),
        lambda: FRAME.to_csv("file"),
        lambda: FRAME.astype(bool).to_csv("file"),
        lambda: FRAME.to_csv("file", index=False),
        lambda: FRAME.to_csv("file", header=False),
        lambda: FRAME.to_csv("file", index_label=False, sep=" "),
        lambda: FRAME.sort_index(axis=1).to_csv("file"),
        lambda: FRAME.astype(float).to_csv("file", sep=";", decimal=",", encoding="utf-8-sig"),
    ],
)
def test_each_format_gives_the_graphs_edges(write):
    write()
    assert read() == ({*GRAPH.edges}, [])


@pytest.mark.parametrize(
    "write",
    [nx.write_gml, nx.write_graphml, lambda g, path: nx.to_pandas_adjacency(g).to_csv(path)],
)
def test_labels_are_clients_names_or_else_count_in_the_files_order(write):
    write(NAMED, "file")
    assert read(names=CITIES) == ({*GRAPH.edges}, [])
    assert read(None, 4, CITIES[:4], CITIES[4:])[0] == {*GRAPH.subgraph(range(4)).edges}
    with pytest.raises(ValueError, match="no client is named 'bern'"):
        read(names=(*CITIES[:4], "graz"))
    edges, (warning,) = read()
    assert edges == {*nx.convert_node_labels_to_integers(NAMED).edges}
    assert "'rome', 'oslo', 'new york' and 2 more are the clients 0, 1, 2" in warning


def test_nodes_that_count_from_one_keep_their_order():
    nx.write_gml(nx.relabel_nodes(GRAPH, lambda node: node + 1), "file")
    assert read()[0] == {*GRAPH.edges}


def test_gml_may_repeat_edges_and_labels():
    nodes = " ".join(f'node [ id {node} label "None" ]' for node in range(3))
    edges = "edge [ source 0 target 1 distance 3.5 ] " * 2
    assert read(f'Creator "x"\ngraph\n[ {nodes} {edges} ]', 3)[0] == {(0, 1), (1, 0)}


def test_a_run_has_the_same_graph_from_each_format():
    ring = nx.cycle_graph(5)
    nx.write_gml(ring, "a.gml")
    np.savetxt("b.txt", nx.to_numpy_array(ring) + np.eye(5))
    for file in ("a.gml", "b.txt"):
        settings = {"graph.name": "edge_list", "graph.file": file, "graph.directed": False}
        run = config("dpsgd", 5, **settings)
        assert nx.utils.edges_equal(run.graph.network(run).edges, ring.edges)
        with pytest.raises(fs.ConfigError, match=r"has 5 nodes, .* set data.clients=5"):
            config("dpsgd", 6, **settings)


def test_a_square_edge_list_stays_an_edge_list():
    assert read("0 1 1\n1 2 1\n2 0 1", 3) == ({(0, 1), (1, 2), (2, 0)}, [])
    assert read("1 1\n0 1", 2) == ({(1, 1), (0, 1)}, [])
    edges, (warning,) = read("0 1 1\n1 0 1\n1 1 1", 3)
    assert edges == {(0, 1), (1, 0), (1, 1)} and "may be an adjacency matrix" in warning


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("0 .5 .5\n.5 0 .5\n.5 .5 0", "matrix has the edge weight 0.5"),
        ("0 1 0.5\n1 2 0.5\n2 0 0.5", "line 1 has more than two values"),
        ("0 1 0 1\n1 0 1 0\n0 1 0 1", "square adjacency matrix"),
        ("0 1 0\n1 0 1\n0 1 0\n1 0 0", "square adjacency matrix"),
        ("graph [ node [ id 0 ] edge [ source 0 target 0 weight 2 ] ]", "edge weight 2"),
        ("graph [ node [ id 0 ]", "cannot read this GML file"),
        ("NUMPY\x01", "save the graph as text"),
        ("graph [ node 3 ]", "cannot read this GML file"),
        ("<graphml><graph>", "cannot read this GraphML file"),
    ],
)
def test_a_refusal_names_the_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        read(text, 3)


@pytest.mark.parametrize("attribute", ["label", "name"])
@pytest.mark.parametrize(("graph", "names"), [(GRAPH, ()), (NAMED, CITIES)])
def test_repeated_labels_name_no_clients(graph, names, attribute):
    graph = graph.copy()
    nx.set_node_attributes(graph, {node: row % 2 for row, node in enumerate(graph)}, attribute)
    nx.write_graphml(graph, "file")
    edges, (warning,) = read(names=names)
    assert edges == {*GRAPH.edges} and "labels repeat" in warning


@pytest.mark.parametrize(("groups", "was_misread"), [("01010", True), ("00011", False)])
def test_only_a_misread_graph_gets_a_new_run_id(groups, was_misread):
    path = nx.path_graph(5)
    nx.set_node_attributes(path, dict(enumerate(groups)), "label")
    nx.write_graphml(path, "file")
    run = config("dpsgd", 5, **{"graph.name": "edge_list", "graph.file": "file"} | UNDIRECTED)
    stored = json.loads(run.json_text())
    stored["graph"]["code"] = ""
    released = from_json(json.dumps(stored))
    assert (released.run_id != run.run_id) == was_misread
    assert nx.utils.edges_equal(released.graph.network(released).edges, path.edges) != was_misread


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("0,1,0,1\n1,0,,0\n0,1,0,1\n1,0,1,0", "a blank cell in line 2, column 3"),
        ("0,1,0\n1,0,1\n0,1,", "a blank cell in line 3, column 3"),
        (",a,b,c\na,,1,0\nb,1,,1\nc,0,1,", "a blank cell in line 2, column 2"),
        ("a;b;c\n0;1;0\n1;0;1\n0;#N/A;0", "'#N/A' in line 4, column 2"),
    ],
)
def test_a_gap_in_an_adjacency_matrix_is_named(text, place):
    with pytest.raises(ValueError, match=f"the adjacency matrix has {place}; fill"):
        read(text, 4)
