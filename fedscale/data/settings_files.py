"""Read small CSV files named in a configuration, such as device profiles and graph edge lists."""

from __future__ import annotations

import csv
import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

Line = tuple[int, list[str]]
"""A line number and the cells of that line."""


def read_lines(path: str) -> list[Line]:
    """Split a text table into cells, skipping empty lines and `#` comments.

    The delimiter is a tab, a semicolon, a comma or spaces, whichever the first line has.

    Raises:
        ValueError: the file cannot be read, is empty, or is a spreadsheet workbook.
    """
    from fedscale.data.custom.delimited import read_text

    if path.lower().endswith((".xlsx", ".xls", ".ods", ".numbers")):
        raise ValueError("spreadsheet workbooks are not supported; save the sheet as CSV")
    lines = [
        (number, line)
        for number, line in enumerate(read_text(path)[0].split("\n"), 1)
        if line.strip(' \t,;"') and not re.match(r'\s*"?(#|sep=)', line)
    ]
    if not lines:
        raise ValueError("the file is empty; add the rows of the CSV table, or choose another file")
    first = lines[0][1].partition("{")[0]  # NetworkX appends a dictionary of attributes.
    delimiter = next((mark for mark in "\t;," if mark in first), " ")
    rows = csv.reader((line for _, line in lines), delimiter=delimiter, skipinitialspace=True)
    result = []
    try:
        for row in rows:
            result.append((lines[rows.line_num - 1][0], [cell.strip() for cell in row]))
    except csv.Error as error:
        raise ValueError(
            f"the file is not a valid CSV table ({error}); correct the file or export it again"
        ) from None
    return result


def file_hash(path: str) -> str:
    """Return the SHA-256 of a file's content, or "" if it cannot be read."""
    try:
        return hashlib.sha256(Path(path).read_bytes()).hexdigest() if os.path.isfile(path) else ""
    except OSError:
        return ""


def with_file_hash(values: Any, slot: str) -> Any:
    """Return a copy of the settings `values` with an absolute `file` path and that file's `sha256`.

    Settings without a file, or with a hash already, are returned unchanged. `slot` is their
    configuration section, such as "graph", for error messages.
    """
    if not isinstance(values, Mapping) or not values.get("file") or values.get("sha256"):
        return values
    path = os.path.abspath(os.path.expanduser(str(values["file"])))
    if not (digest := file_hash(path)):
        raise ValueError(
            f"{slot}.file={values['file']}: there is no readable file at this path; check the path "
            "and the file's permissions"
        )
    return {**values, "file": path, "sha256": digest}


def read_unchanged(path: str, digest: str) -> list[Line]:
    """Read a text table's rows, raising ValueError if the file's SHA-256 is not `digest`."""
    if file_hash(path) != digest:
        raise ValueError(
            "the file has changed or is missing on this machine since the run was configured; "
            "restore the original file at the same path and retry"
        )
    return read_lines(path)
