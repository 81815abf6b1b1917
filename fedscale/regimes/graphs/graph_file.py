"""Read a topology that is saved as GML, as GraphML or as an adjacency matrix.

Each reader returns a NetworkX graph, or None if the file has another format. A node's attribute
"label" or "name" is what the user calls it, and `edge_file` matches that to a client.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import product

import numpy as np

from fedscale.core.lazy import nx
from fedscale.data.size_limits import is_mostly_padding
from fedscale.data.text_tables import COMMENT, Line, to_number

_GML_START = re.compile(r"\bgraph\s*\[")
_MISSING = re.compile(r"(?i)|[-–—?x]|nan?|n/a|none|null|#.*")
"""Matches an empty cell, and what people and programs write in its place."""
_MIN_NODES = 3
"""A table with two columns is an edge list."""
_MAX_EDGE_COLUMNS = 4
"""An edge list may have an index, two clients and a weight."""


def parse_markup(text: str) -> nx.Graph | None:
    """Return the graph in a GML or GraphML text.

    Raises:
        ValueError: the text starts like one of these formats, but is malformed.
    """
    is_graphml = "<graphml" in text
    if not is_graphml and not _GML_START.search(text):
        return None
    try:
        if is_graphml:
            return nx.parse_graphml(text.strip())
        # Files from the Internet Topology Zoo repeat edges and labels without declaring it.
        return nx.parse_gml(_GML_START.sub("graph [ multigraph 1 ", text, count=1), label=None)
    except Exception as error:  # NetworkX raises many kinds of error for a malformed file.
        cause = str(error).partition("\n")[0]
        raise ValueError(
            f"NetworkX cannot read this {'GraphML' if is_graphml else 'GML'} file ({cause:.100}); "
            "export it again"
        ) from None


def parse_matrix(lines: list[Line]) -> nx.DiGraph | None:
    """Return the graph of an adjacency matrix, whose rows are the senders.

    The matrix may have a title, and labels in a header, in a first column or in both.
    """
    rows = [_trimmed(cells) for _, cells in lines if not COMMENT.match(cells[0])]
    return _square_at_end(rows, label_columns=0) or _square_at_end(rows, label_columns=1)


def missing_matrix_entry(lines: list[Line]) -> str:
    """Describe the first gap in a table that is otherwise an adjacency matrix, or return ""."""
    table = [(number, cells) for number, cells in lines if not COMMENT.match(cells[0])]
    width = max((len(cells) for _, cells in table), default=0)
    filled_width = max((len(_trimmed(cells)) for _, cells in table), default=0)
    # The matrix may have a header and a column of labels, and its last column may be all blank.
    for end, start in product((filled_width, min(width, filled_width + 1)), (0, 1)):
        size = end - start
        if size < _MIN_NODES or len(table) not in (size, size + 1):
            continue
        if is_mostly_padding(size * size, sum(len(cells) for _, cells in table)):
            continue
        entries = (
            (number, column, cells[column] if column < len(cells) else "")
            for number, cells in table[-size:]
            for column in range(start, end)
        )
        gaps = [entry for entry in entries if _entry(entry[2]) not in (0, 1)]
        if gaps and all(_MISSING.fullmatch(cell) for *_, cell in gaps):
            number, column, cell = gaps[0]
            content = repr(cell) if cell else "a blank cell"
            return f"{content} in line {number}, column {column + 1}"
    return ""


def _trimmed(cells: list[str]) -> list[str]:
    """Remove the empty cells that spreadsheets add to the end of a row."""
    end = len(cells)
    while end and not cells[end - 1]:
        end -= 1
    return cells[:end]


@lru_cache  # A matrix has many cells, but few different ones.
def _entry(cell: str) -> float | None:
    return {"true": 1.0, "false": 0.0}.get(cell.lower(), to_number(cell))


def _square_at_end(rows: list[list[str]], label_columns: int) -> nx.DiGraph | None:
    """Return the graph of the square of numbers with which `rows` end, if it is a matrix."""
    size = len(rows[-1]) - label_columns
    if not _MIN_NODES <= size <= len(rows):
        return None
    body = rows[-size:]
    numbers = [[_entry(cell) for cell in cells[label_columns:]] for cells in body]
    if any(len(row) != size or None in row for row in numbers):
        return None
    weights = np.array(numbers)
    may_be_edge_list = size <= _MAX_EDGE_COLUMNS and (weights != weights.T).any()
    if may_be_edge_list and not np.isin(weights, (0, 1)).all():
        return None

    titles = rows[:-size]
    has_header = bool(titles) and len(set(titles[-1][-size:])) == size
    header = titles.pop()[-size:] if has_header else [str(node) for node in range(size)]
    labels = [cells[0] for cells in body] if label_columns else header
    has_more_data = any(None not in map(to_number, cells[-2:]) for cells in titles)
    if has_more_data or len(set(labels)) < size:
        return None
    if set(header) == set(labels) and has_header:  # The columns may have another order.
        weights = weights[:, [header.index(label) for label in labels]]
    return nx.from_numpy_array(weights, create_using=nx.DiGraph, nodelist=labels)
