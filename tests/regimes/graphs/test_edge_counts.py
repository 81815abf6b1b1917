"""Edge lists whose first line states their size."""

import pytest

from fedscale.identity.files import file_sha256
from fedscale.regimes.graphs.edge_file import NodeNames, read_edges

EDGES = [[0, 1], [1, 2], [2, 3], [3, 0], [0, 2]]


@pytest.fixture
def read(tmp_path):
    def read(text, clients=4, names=()):
        (tmp_path / "edges").write_text(text)
        path = str(tmp_path / "edges")
        pairs, warnings = read_edges(path, file_sha256(path), "", clients, NodeNames(names))
        return pairs.tolist(), warnings

    return read


@pytest.mark.parametrize("row", ["{},{}\n", "{} {}\n", "{:5}\t{:5}\t\n"])
@pytest.mark.parametrize("first", ["4\n", "    4\n", "5\n", "4 5\n", "# a ring\n4\n"])
def test_the_counts_are_no_edge(read, first, row):
    assert read(first + "".join(row.format(*edge) for edge in EDGES)) == (EDGES, [])


def test_a_matrix_and_named_clients_may_be_counted_too(read):
    assert read("3\n0 1 0\n0 0 1\n1 0 0\n", 3) == ([[0, 1], [1, 2], [2, 0]], [])
    assert read("2\noslo,rome\nrome,oslo\n", 2, ("oslo", "rome")) == ([[0, 1], [1, 0]], [])


def test_another_number_of_nodes_gets_a_remedy_that_works(read):
    text = "7\n0 1\n1 2\n"
    with pytest.raises(ValueError, match=r"nodes as 7, but the run has 4 .* data\.clients=7"):
        read(text)
    assert read(text, 7) == ([[0, 1], [1, 2]], [])


def test_a_first_edge_that_looks_like_counts_is_kept(read):
    text = "3 2\n1 2\n2 1\n"
    assert read(text, 3, ("1", "2", "3"))[0] == [[2, 1], [0, 1], [1, 0]]
    with pytest.raises(ValueError, match="line 1 must have two client IDs from 0 to 2"):
        read(text, 3)


@pytest.mark.parametrize("first", ["2,", ",2", "2"])
def test_an_edge_that_lacks_an_end_is_no_count(read, first):
    with pytest.raises(ValueError, match="line 1 "):
        read(f"{first}\n0,1\n1,2\n")
