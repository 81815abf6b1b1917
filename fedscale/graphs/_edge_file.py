"""Read the edges of a topology from an edge-list file or from text such as `0-1 1-2`."""

from __future__ import annotations

import re
from functools import lru_cache

import numpy as np

from fedscale.data._text_tables import TextTable, split_header, to_number
from fedscale.data.settings_files import read_unchanged

_ENDS = (
    {"sender", "source", "src", "from", "origin", "tail", "start", "tx", "u", "i", "1"},
    {"receiver", "recipient", "target", "destination", "dest", "dst", "to", "head", "end", "rx"}
    | {"v", "j", "2"},
)
"""The words that name the sender's column and the receiver's column."""


@lru_cache(maxsize=4)
def read_edges(path: str, digest: str, text: str, clients: int) -> tuple[np.ndarray, list[str]]:
    """Return the (sender, receiver) rows of the file `path`, or else of `text`, and warnings."""
    source = f"graph.file={path}" if path else f"graph.edges={text:.40}"
    try:
        table = TextTable([], [(n, edge.split("-")) for n, edge in enumerate(text.split(), 1)], [])
        if path:
            table = split_header(read_unchanged(path, digest, comments=True), _end_columns)
        pairs = _parse(table, clients, "line" if path else "edge")
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None
    return pairs, [f"{source}: {note}" for note in table.notes]


def _end_columns(header: list[str]) -> list[int]:
    """Return the positions of the sender's and the receiver's column; [] if they are not named."""
    words = [{*re.findall(r"[a-z]+|\d+", _split_camel_case(title))} for title in header]
    found = [
        [n for n, title in enumerate(words) if title & end and not header[n].isdecimal()]
        for end in _ENDS
    ]
    return [*found[0], *found[1]] if [*map(len, found)] == [1, 1] and found[0] != found[1] else []


def _split_camel_case(title: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", title).lower()


def _parse(table: TextTable, clients: int, unit: str) -> np.ndarray:
    """Return the edges of a table, and add to its notes if the header is not understood."""
    header, rows, notes = table
    if rows and rows[0][1] == ["", "0", "1"]:  # pandas numbers unnamed columns
        header, rows = ["", "sender", "receiver"], rows[1:]
    if header and rows and all(len(cells) == len(header) + 1 for _, cells in rows):
        numbered = [cells[0] for _, cells in rows] == [str(n + 1) for n in range(len(rows))]
        header = ["", *header] if numbered else header  # R writes no header for its row names
    indexed = len(header) > 2 and header[0].lower() in ("", "id", "index", "unnamed: 0")
    if not (ends := _end_columns(header)):
        ends = [1, 2] if indexed else [0, 1]
        if header:
            notes.append(
                f"the header {', '.join(header)[:60]!r} is not understood, so column {ends[0] + 1} "
                f"is read as the sender and column {ends[1] + 1} as the receiver; name them so"
            )
    remarks = [  # Columns of text cannot be weights.
        n
        for n in range(indexed, len(header))
        if n not in ends and not any(re.search(r"\d", "".join(row[n : n + 1])) for _, row in rows)
    ]
    if titles := [repr(header[n]) for n in remarks if header[n]]:
        notes.append(f"these columns are ignored: {', '.join(titles):.200}")
    pairs, understood = [], {*ends, *remarks, *range(indexed)}
    for number, cells in rows:
        ids = [cells[n] if n < len(cells) else "" for n in ends]
        for cell in ids:
            value = int(cell) if cell.isdecimal() else to_number(cell)
            if re.fullmatch(r"[1-9]\d{0,2}[.,]000", cell) and any(map(str.isdecimal, ids)):
                value = None  # Next to a plain integer, 1.000 may mean a thousand.
            if value is None or value % 1 or not 0 <= value < clients:
                raise ValueError(
                    f"in the edge list, {unit} {number} must have two client IDs from 0 to "
                    f"{clients - 1}, but has {cell[:40]!r}; number the clients with integers from "
                    "0, or change data.clients"
                )
            pairs.append(int(value))
        for n, cell in enumerate(cells):
            if n not in understood and cell not in ("", "{}") and to_number(cell) != 1:
                column = f" in the column {header[n]!r}" if n < len(header) else ""
                raise ValueError(
                    f"in the edge list, {unit} {number} has more than two values ({cell[:40]!r}"
                    f"{column}); remove weights and attributes, and keep only the two client IDs"
                )
    return np.array(pairs, np.int64).reshape(-1, 2)
