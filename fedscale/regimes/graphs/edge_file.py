"""Read the edges of a topology from an edge-list file or from text such as `0-1 1-2`.

Clients are given by number, from 0, or by their names in the dataset. A file may have a header, an
index column as pandas and R write it, and columns of remarks. A file that is no edge list may have
one of the formats of `graph_file`.

`read_edges` tries `_by_number` and then `_by_name`. Each of them turns the input into a
`TextTable`, which has a header, rows of (line number, cells), and notes about skipped lines. For a
file, `split_header` does that: the data starts at the first line with two numbers, and the header
is above it. `_parse` then finds the columns of an edge's two ends, sender and receiver, and reads
them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fedscale.core.lazy import nx
from fedscale.data.custom.table import join_first
from fedscale.data.partition.client_names import NameIndex
from fedscale.data.settings_files import read_text, read_unchanged
from fedscale.data.text_tables import COMMENT, Line, TextTable, split_header, to_number
from fedscale.identity.files import file_sha256
from fedscale.regimes.graphs.graph_file import missing_matrix_entry, parse_markup, parse_matrix

_SENDER_WORDS = {
    "sender", "source", "src", "from", "origin", "tail", "start", "tx", "u", "i", "1",
}  # fmt: skip
"""A title with one of these words names the sender's column, as "from node" and "node 1" do."""
_RECEIVER_WORDS = {
    "receiver", "recipient", "target", "destination", "dest", "dst", "to", "head", "end", "rx", "v",
    "j", "2",
}  # fmt: skip
"""A title with one of these words names the receiver's column, as "to node" and "node 2" do."""
_LABEL_ATTRIBUTES = ("label", "name")


class NodeNames(NamedTuple):
    """The names of the data's clients, and of those that `data.test_client` holds out."""

    training: tuple[str, ...] = ()
    held_out: tuple[str, ...] = ()


_Edges = tuple[np.ndarray, list[str]]
"""The (sender, receiver) rows of an edge list, and warnings."""


@lru_cache(maxsize=4)
def read_edges(
    path: str, digest: str, text: str, clients: int, names: NodeNames, legacy: bool = False
) -> _Edges:
    """Return the (sender, receiver) rows of the file `path`, or else of `text`, and warnings.

    `digest` is the SHA-256 that the file must have, and `clients` is the number of clients. With
    `legacy`, even node labels that repeat name clients, as in stored runs without a `correction`.
    """
    setting = f"graph.file={path}" if path else f"graph.edges={text:.40}"
    try:
        if path:
            pairs, warnings = _read_file(path, digest, clients, names, legacy)
        else:
            pairs, warnings = _by_number_or_name(text, clients, names)
    except ValueError as error:
        raise ValueError(f"{setting}: {error}") from None
    return pairs, [f"{setting}: {warning}" for warning in warnings]


@lru_cache(maxsize=4)
def graph_with_repeated_labels(path: str, digest: str) -> nx.Graph | None:
    """Return the graph of a GML or GraphML file if its node labels repeat, and otherwise None."""
    if not path or file_sha256(path) != digest:
        return None
    try:
        graph = parse_markup(read_text(path))
    except ValueError:  # `read_edges` reports this.
        return None
    return graph if graph and not _are_distinct(_node_labels(graph, _LABEL_ATTRIBUTES)) else None


@lru_cache(maxsize=16)
def differs_from_legacy(path: str, digest: str, names: NodeNames) -> bool:
    """Return whether the `legacy` reading gives other edges, because the file's labels repeat."""
    graph = graph_with_repeated_labels(path, digest)
    if graph is None:
        return False
    clients = len(names.training) or len(graph)
    try:
        legacy_pairs, _ = _edges_of_graph(graph, clients, names, legacy=True)
    except ValueError:  # No stored run has used this file.
        return False
    try:
        pairs, _ = _edges_of_graph(graph, clients, names, legacy=False)
    except ValueError:
        return True
    return not np.array_equal(np.unique(pairs, axis=0), np.unique(legacy_pairs, axis=0))


def _read_file(path: str, digest: str, clients: int, names: NodeNames, legacy: bool) -> _Edges:
    """Read a file as an edge list if that is possible, and otherwise in another graph format."""
    lines = _without_counts(read_unchanged(path, digest, comments=True), clients, names)
    matrix_graph = parse_matrix(lines)
    try:
        pairs, warnings = _by_number_or_name(lines, clients, names)
    except ValueError:
        graph = matrix_graph or parse_markup(read_text(path))
        if graph:
            return _edges_of_graph(graph, clients, names, legacy)
        if entry := missing_matrix_entry(lines):
            raise ValueError(
                f"the adjacency matrix has {entry}; fill every cell with 0 or 1"
            ) from None
        raise
    if matrix_graph or missing_matrix_entry(lines):
        warnings.append(
            "the file is read as an edge list, although it may be an adjacency matrix; if it is "
            "one, put zeros on its diagonal"
        )
    return pairs, warnings


def _without_counts(lines: list[Line], clients: int, names: NodeNames) -> list[Line]:
    """Remove a first line that states the number of nodes, of edges, or of both.

    Raises:
        ValueError: the line has a single number, which counts neither the clients nor the edges.
    """
    (line_number, cells), *below = [line for line in lines if not COMMENT.match(line[1][0])]
    words = " ".join(cells).split()
    if not below or not all(word.isdecimal() and to_number(word) is not None for word in words):
        return lines
    counts = list(map(int, words))
    is_above_edges = sum(to_number(cell) is not None for cell in below[0][1]) > 1
    if len(counts) == 1:
        # A smaller number may be a client, in an edge that lacks its other end.
        is_no_client = counts[0] >= clients
        known_counts = clients, clients + len(names.held_out), len(below)
        has_counts = is_no_client and counts[0] in known_counts
        if is_above_edges and len(cells) == 1 and not has_counts:
            raise ValueError(
                f"line {line_number} gives the number of nodes as {counts[0]}, but the run has "
                f"{clients} clients; set data.clients={counts[0]}, or remove the line"
            )
    else:
        # Where clients count from 0, none has the number `clients`, so the line is no edge.
        has_counts = (
            counts == [clients, len(below)]
            and any("0" in row[:2] for _, row in below)
            and NameIndex([*names.training, *names.held_out]).find(words[0]) is None
        )
    return [line for line in lines if line[0] != line_number] if has_counts else lines


def _edges_of_graph(graph: nx.Graph, clients: int, names: NodeNames, legacy: bool) -> _Edges:
    """Return the edges of a file's graph, in both directions if it is undirected."""
    for *_, weight in graph.edges(data="weight", default=1):
        if to_number(str(weight)) != 1:
            raise ValueError(
                f"the graph or adjacency matrix has the edge weight {weight!s:.40}; make every "
                "weight 1, or return your mixing matrix from the draw() of an fs.Graph"
            )
    labels = _node_labels(graph, _LABEL_ATTRIBUTES)
    if legacy or _are_distinct(labels):
        return _edges_by_label(graph, labels, clients, names)

    # Labels that repeat, such as the nodes' groups, identify no client.
    labels = _node_labels(graph, ["name"])
    if not _are_distinct(labels):
        labels = _node_labels(graph, [])
    note = "the nodes' labels repeat, so their names or IDs identify the clients"
    try:
        pairs, warnings = _edges_by_label(graph, labels, clients, names)
    except ValueError as error:
        raise ValueError(f"{note}: {error}") from None
    return pairs, [note, *warnings]


def _node_labels(graph: nx.Graph, keys: Sequence[str]) -> dict[Hashable, str]:
    """Return for each node the first of the attributes `keys` that it has, or else its ID."""
    return {
        node: str(next((attributes[key] for key in keys if key in attributes), node))
        for node, attributes in graph.nodes(data=True)
    }


def _are_distinct(labels: dict[Hashable, str]) -> bool:
    return len(set(labels.values())) == len(labels)


def _edges_by_label(
    graph: nx.Graph, labels: dict[Hashable, str], clients: int, names: NodeNames
) -> _Edges:
    """Return a graph's edges between the clients that its nodes' `labels` name or number."""
    ends = [*graph.to_directed().edges()]
    index = NameIndex([*names.training, *names.held_out])
    is_numbered = sorted(labels.values()) == sorted(map(str, range(len(graph))))
    if not is_numbered and any(index.find(label) is not None for label in labels.values()):
        client_of = {node: index.number(label) for node, label in labels.items()}
        pairs = _as_pairs([[client_of[u], client_of[v]] for u, v in ends])
        return _among_training_clients(pairs, clients, names), []

    if len(graph) != clients:
        raise ValueError(
            f"the graph or adjacency matrix has {len(graph)} nodes, but the run has {clients} "
            f"clients; set data.clients={len(graph)}"
        )
    nodes = [*graph]
    if all(label.isdecimal() for label in labels.values()):
        nodes.sort(key=lambda node: int(labels[node]))
    client_of = {node: client for client, node in enumerate(nodes)}
    pairs = _as_pairs([[client_of[u], client_of[v]] for u, v in ends])
    order = join_first([repr(labels[node]) for node in nodes], 3)
    return pairs, [] if is_numbered else [f"the nodes {order} are the clients 0, 1, 2 and so on"]


def _as_pairs(edges: list[list[int]]) -> np.ndarray:
    return np.array(edges, np.int64).reshape(-1, 2)  # Without edges, the shape is (0, 2).


def _by_number_or_name(content: list[Line] | str, clients: int, names: NodeNames) -> _Edges:
    """Read the clients as numbers if that is possible, and otherwise as names."""
    try:
        pairs, warnings = _by_number(content, clients)
    except ValueError as number_error:
        if not names.training:  # The dataset's clients have no names.
            raise
        try:
            return _by_name(content, clients, names)
        except ValueError:
            if _has_mostly_numbers(content, names):
                raise number_error from None
            raise
    if names.training and _names_give_other_edges(pairs, content, clients, names):
        warnings.append(
            "the IDs are read as client numbers from 0, although they are also the names of "
            "other clients; `fedscale data show` lists both"
        )
    return pairs, warnings


def _has_mostly_numbers(content: list[Line] | str, names: NodeNames) -> bool:
    """Return whether more cells are client numbers than names, which shows what the user meant."""
    if isinstance(content, str):
        cells = re.split(r"[\s-]+", content)
    else:
        cells = [cell for _, line in content for cell in line]
    index = NameIndex([*names.training, *names.held_out])
    values = [value for value in map(to_number, cells) if value is not None]
    number_count = sum(0 <= value < len(names.training) for value in values)
    return number_count > sum(index.find(cell) is not None for cell in cells)


def _names_give_other_edges(
    pairs: np.ndarray, content: list[Line] | str, clients: int, names: NodeNames
) -> bool:
    """Return whether the numbers can also be read as names, which gives other edges."""
    try:
        pairs_by_name, _ = _by_name(content, clients, names)
    except ValueError:
        return False
    return not np.array_equal(pairs, pairs_by_name)


def _by_number(content: list[Line] | str, clients: int) -> _Edges:
    """Read the edges of a file's lines or of a text, with clients numbered 0 to `clients` − 1."""

    def to_clients(end_cells: list[str]) -> list[int]:
        numbers = []
        for cell in end_cells:
            # `to_number` also reads forms such as "3.0" and "3,0"; it returns None for other text.
            value = int(cell) if cell.isdecimal() and len(cell) < 20 else to_number(cell)
            is_ambiguous = _may_be_thousands(cell, end_cells)
            if is_ambiguous or value is None or value % 1 or not 0 <= value < clients:
                raise ValueError(
                    f"must have two client IDs from 0 to {clients - 1}, but has {cell[:40]!r}; "
                    "number the clients with integers from 0, or change data.clients"
                )
            numbers.append(int(value))
        return numbers

    if isinstance(content, str):
        rows = [(n, edge.split("-")) for n, edge in enumerate(content.split(), 1)]
        return _parse(TextTable(header=[], rows=rows, notes=[]), to_clients, "edge")
    # The preferred header is a line with the sender's and the receiver's title.
    table = split_header(content, is_header=_end_columns)
    if table.rows:
        return _parse(table, to_clients, "line")
    if _is_header_alone(table):
        warning = "the file has only a header, so it links no clients; add one line per edge"
        return _as_pairs([]), [warning]
    raise ValueError(
        f"no line has two client IDs from 0 to {clients - 1}; save the graph as text (an edge "
        "list, a matrix of zeros and ones, GML or GraphML), and if an edge list names the clients "
        "of your data, set data.partition=natural"
    )


def _may_be_thousands(cell: str, end_cells: list[str]) -> bool:
    """Return whether `cell`, one of an edge's two `end_cells`, may have a thousands separator.

    In the edge ("1.000", "2.000"), both clients are written as floats, so they are 1 and 2. In the
    edge ("1.000", "999"), the other client is a plain integer, so "1.000" may also mean 1000.
    """
    ends_in_three_zeros = bool(re.fullmatch(r"[1-9]\d{0,2}[.,]000", cell))
    return ends_in_three_zeros and any(map(str.isdecimal, end_cells))


def _is_header_alone(table: TextTable) -> bool:
    """Return whether a table without rows comes from a file with only a line like "source,target".

    Such a file is a valid list of no edges. A file of clients' names also gives a table without
    rows, because no line has two numbers, and `split_header` then takes a line of names for the
    header. This function tells the two apart.
    """
    if table.notes:  # The notes report skipped lines, so the file has more than a header.
        return False
    if re.search(r"\d", "".join(table.header)):  # A line like "client_1,client_2" may be an edge.
        return False
    return bool(_end_columns(table.header))


def _by_name(content: list[Line] | str, clients: int, names: NodeNames) -> _Edges:
    """Read the edges of a file's lines or of a text, with clients given by name."""
    # `index.find` returns a name's position in this list, or None for an unknown name.
    index = NameIndex([*names.training, *names.held_out])

    def to_clients(end_cells: list[str]) -> list[int]:
        numbers = []
        for cell in end_cells:
            client_id = index.find(cell)
            if client_id is None:
                raise ValueError(
                    f"has {cell[:40]!r}, which is no client's name; use only the names "
                    f"({join_first(index.names, 12)}) or only the numbers 0 to {clients - 1}"
                )
            numbers.append(client_id)
        return numbers

    def is_header(cells: list[str]) -> bool:
        # The line "client_1,client_2" looks like a header, but is an edge if these are names.
        return bool(_end_columns(cells)) and all(index.find(cell) is None for cell in cells)

    def as_number(cell: str) -> float | None:
        # Names count as numbers, so that the data can start with a line like "oslo,rome".
        client_id = index.find(cell)
        return to_number(cell) if client_id is None else client_id

    if isinstance(content, str):
        rows = [(n, _split_names(edge, index)) for n, edge in enumerate(content.split(), 1)]
        pairs, warnings = _parse(TextTable(header=[], rows=rows, notes=[]), to_clients, "edge")
    else:
        pairs, warnings = _parse(split_header(content, is_header, as_number), to_clients, "line")
    if not len(pairs):
        raise ValueError(f"no line names two clients; choose from {join_first(index.names, 12)}")
    return _among_training_clients(pairs, clients, names), warnings


def _split_names(edge: str, index: NameIndex) -> list[str]:
    """Split an edge such as new-york-oslo at the one hyphen that separates two names."""
    halves = ([edge[: at.start()], edge[at.end() :]] for at in re.finditer("-", edge))
    valid = [ends for ends in halves if None not in map(index.find, ends)]
    return valid[0] if len(valid) == 1 else edge.split("-")


def _among_training_clients(pairs: np.ndarray, clients: int, names: NodeNames) -> np.ndarray:
    """Return the edges whose two ends are both among the run's `clients` training clients.

    `pairs` holds positions in the list of all names, in which the held-out clients come last.
    """
    # The positions are the run's client numbers only if the run trains every client in
    # `names.training`. If it trains 10 of 50, for example, its seed decides which name is client 0.
    if len(names.training) != clients:
        raise ValueError(
            f"the edges name clients, but each seed trains another {clients:,} of the "
            f"{len(names.training):,}; remove data.clients and data.unseen_clients, or use numbers"
        )
    both_ends_train = (pairs < clients).all(axis=1)
    return pairs[both_ends_train]


def _parse(table: TextTable, to_clients: Callable[[list[str]], list[int]], row_noun: str) -> _Edges:
    """Return the edges of a table, and the table's notes as warnings.

    `to_clients` converts the sender's and the receiver's cell of one row to client numbers. Error
    messages call a row `row_noun`: "line" in a file, and "edge" in a text.
    """
    header, rows, notes = table
    header, rows = _complete_header(header, rows)
    columns = _choose_columns(header, rows)
    pairs = []
    understood = {*columns.ends, *columns.ignored}
    for line_number, cells in rows:
        end_cells = [cells[position] if position < len(cells) else "" for position in columns.ends]
        try:
            pairs.append(to_clients(end_cells))
        except ValueError as error:
            raise ValueError(f"in the edge list, {row_noun} {line_number} {error}") from None
        for position, cell in enumerate(cells):
            if position not in understood and not _is_harmless(cell):
                column = f" in the column {header[position]!r}" if position < len(header) else ""
                raise ValueError(
                    f"in the edge list, {row_noun} {line_number} has more than two values "
                    f"({cell[:40]!r}{column}); remove weights and attributes, and keep only the "
                    "two client IDs, or give a square adjacency matrix of zeros and ones"
                )
    return _as_pairs(pairs), [*notes, *columns.warnings]


def _is_harmless(cell: str) -> bool:
    """Return whether a further cell is empty, NetworkX's empty attributes or a weight of 1."""
    return cell in ("", "{}") or to_number(cell) == 1


def _complete_header(header: list[str], rows: list[Line]) -> tuple[list[str], list[Line]]:
    """Return the header and the rows of a table, with the titles that pandas and R leave out."""
    # pandas writes the header ",0,1" for unnamed columns. That line has two numbers, so it has been
    # taken for the first row of data.
    first_cells = rows[0][1] if rows else []
    if first_cells == ["", "0", "1"]:
        header = ["", "sender", "receiver"]
        rows = rows[1:]
    # R starts each row with its number, from 1, and writes no title for that column.
    if header and rows and all(len(cells) == len(header) + 1 for _, cells in rows):
        row_numbers = [str(index + 1) for index in range(len(rows))]
        if [cells[0] for _, cells in rows] == row_numbers:
            header = ["", *header]
    return header, rows


class _Columns(NamedTuple):
    """The roles of an edge list's columns, which are given by position."""

    ends: list[int]
    """The sender's and the receiver's column."""
    ignored: list[int]
    """The index column and the columns of remarks."""
    warnings: list[str]


def _choose_columns(header: list[str], rows: list[Line]) -> _Columns:
    """Decide from the titles and the cells which columns hold the edges, and which are ignored."""
    warnings = []
    has_index = len(header) > 2 and header[0].lower() in ("", "id", "index", "unnamed: 0")
    index_columns = [0] if has_index else []
    ends = _end_columns(header)
    if not ends:
        ends = [1, 2] if has_index else [0, 1]
        if header:
            warnings.append(
                f"the header {', '.join(header)[:60]!r} is not understood, so column {ends[0] + 1} "
                f"is read as the sender and column {ends[1] + 1} as the receiver; name them so"
            )

    # A column without digits cannot hold weights, so it is safe to ignore.
    remarks = set(range(len(header))) - {*ends, *index_columns}
    for _, cells in rows:
        if not remarks:
            break
        remarks -= {n for n, cell in enumerate(cells) if n in remarks and re.search(r"\d", cell)}
    remark_columns = sorted(remarks)
    if titles := [repr(header[position]) for position in remark_columns if header[position]]:
        warnings.append(f"these columns are ignored: {', '.join(titles):.200}")
    return _Columns(ends, index_columns + remark_columns, warnings)


def _end_columns(header: list[str]) -> list[int]:
    """Return the positions of the sender's and the receiver's column; [] if they are not named."""
    title_words = [set(re.findall(r"[a-z]+|\d+", _split_camel_case(title))) for title in header]

    def columns_with(end_words: set[str]) -> list[int]:
        # The title "node 1" names an end, but a bare "1" is a client.
        return [
            position
            for position, words in enumerate(title_words)
            if words & end_words and not header[position].isdecimal()
        ]

    senders = columns_with(_SENDER_WORDS)
    receivers = columns_with(_RECEIVER_WORDS)
    is_unambiguous = len(senders) == len(receivers) == 1 and senders != receivers
    return [*senders, *receivers] if is_unambiguous else []


def _split_camel_case(title: str) -> str:
    """Return a title in lower case, with its words separated: "fromNode" becomes "from node"."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", title).lower()
