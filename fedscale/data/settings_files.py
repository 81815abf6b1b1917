"""Read small CSV files named in a configuration, such as device profiles and graph edge lists.

A table is returned as a list of `Line`s, each a line number and that line's cells. The settings
store the file's hash with its path, so that a run notices if the file changes later.
"""

from __future__ import annotations

import csv
import os
import unicodedata
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from rich.filesize import decimal

from fedscale.data import utf8
from fedscale.data.size_limits import MAX_SETTINGS_FILE_BYTES
from fedscale.data.text_tables import COMMENT, Line
from fedscale.identity.files import file_sha256


def read_text(path: str) -> str:
    """Return a file's text.

    Raises:
        ValueError: the file cannot be read, is not UTF-8, or is a spreadsheet workbook.
    """
    if path.lower().endswith((".xlsx", ".xls", ".ods", ".numbers")):
        raise ValueError("spreadsheet workbooks are not supported; save the sheet as CSV")
    return utf8.read_text(path, name="the file", max_bytes=MAX_SETTINGS_FILE_BYTES)


def is_readable(path: str, digest: str) -> bool:
    """Return whether a file is on this machine, has the SHA-256 `digest`, and can be read as text.

    Checks skip any other file, so that a stored run opens without it.
    """
    return file_sha256(path) == digest and not _text_error(path, digest)


@lru_cache(maxsize=16)
def _text_error(path: str, digest: str) -> str:
    """Return why a file cannot be read as text, or "". `digest` only serves as a cache key."""
    try:
        read_text(path)
    except ValueError as error:
        return str(error)
    return ""


def read_lines(path: str, comments: bool = False) -> list[Line]:
    """Split a text table into cells, skipping empty lines and, by default, `#` comments.

    The delimiter is a tab, a semicolon, a comma, a vertical bar or spaces.

    Raises:
        ValueError: the file cannot be read as text, or is empty.
    """
    text = read_text(path)
    lines = []
    comment_lines = []
    for number, line in enumerate(unicodedata.normalize("NFKC", text).split("\n"), 1):
        if not line.strip(' \t,;"') or line.startswith("```"):  # empty cells, or a Markdown fence
            continue
        if not COMMENT.match(line):
            lines.append((number, line))
        elif comments:
            comment_lines.append((number, line))
    if not lines:
        raise ValueError("the file is empty; add the rows of the CSV table, or choose another file")

    delimiter = _detect_delimiter([line for _, line in lines[:50]])
    # Each comment is parsed alone, so that a quotation mark in it cannot swallow other lines.
    groups = [lines, *([comment] for comment in comment_lines)]
    result = []
    for group in groups:
        texts = (line.rstrip(" ") for _, line in group)
        rows = csv.reader(texts, delimiter=delimiter, skipinitialspace=True)
        try:
            for row in rows:
                number, _ = group[rows.line_num - 1]
                result.append((number, [cell.strip() for cell in row]))
        except csv.Error as error:
            number, _ = group[rows.line_num - 1]
            raise ValueError(
                f"the file is not a valid CSV table (line {number:,}: {error}); correct the file "
                "or export it again"
            ) from None
    return sorted(result)


def _detect_delimiter(lines: list[str]) -> str:
    """Return the delimiter that most lines have, or else one in the first line, or a space.

    The reader of datasets instead prefers rows of equal length. In a file with decimal commas and
    a remark in some rows, that rule would choose the comma.
    """
    lines = [line.partition("{")[0] for line in lines]  # NetworkX appends a dictionary.
    for mark in "\t;,|":
        if 2 * sum(mark in line for line in lines) > len(lines):
            return mark
    return next((mark for mark in "\t;," if mark in lines[0]), " ")


def with_file_hash(values: Any, slot: str) -> Any:
    """Return a copy of the settings `values` with an absolute `file` path and that file's `sha256`.

    Settings without a file, or with a hash already, are returned unchanged. `slot` is their
    configuration section, such as "graph", for error messages.
    """
    if not isinstance(values, Mapping) or not values.get("file") or values.get("sha256"):
        return values
    path = os.path.abspath(os.path.expanduser(str(values["file"])))
    if os.path.isfile(path) and (size := os.path.getsize(path)) > MAX_SETTINGS_FILE_BYTES:
        raise ValueError(
            f"{slot}.file={path}: the file has {decimal(size)}, but the limit is "
            f"{decimal(MAX_SETTINGS_FILE_BYTES)}; use a smaller file"
        )
    if not (digest := file_sha256(path)):
        raise ValueError(
            f"{slot}.file={values['file']}: there is no readable file at this path; check the path "
            "and the file's permissions"
        )
    if error := _text_error(path, digest):
        raise ValueError(f"{slot}.file={path}: {error}")
    return {**values, "file": path, "sha256": digest}


def read_unchanged(path: str, digest: str, comments: bool = False) -> list[Line]:
    """Read a text table's rows, raising ValueError if the file's SHA-256 is not `digest`."""
    if file_sha256(path) != digest:
        raise ValueError(
            "the file has changed or is missing on this machine since the run was configured; "
            "restore the original file at the same path and retry"
        )
    return read_lines(path, comments)
