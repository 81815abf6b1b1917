"""Read CSV and TSV files into Arrow tables, detecting the delimiter and the header.

`read_cells` returns a file's cells as strings, in three steps:

1. `detect_structure` finds the delimiter, and the header below any titles.
2. `parse_body` parses the text below the header.
3. `drop_non_data_rows` removes units, totals and footnotes.

`read` then gives each column a type. Both functions attach the detected `FileFormat` to the table.

Both also set the format's `revision`, which enters the dataset's hash and never changes the cells.
"""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedscale.data import utf8
from fedscale.data.custom.table import (
    COLUMNS_REVISION,
    LABELS,
    PATH_LABEL,
    REVISION,
    client_keys,
    name_key,
)
from fedscale.data.custom.tables import parsing
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion
from fedscale.data.custom.tables.columns import (
    find_column,
    find_optional_label,
    joined_label_columns,
)
from fedscale.data.custom.tables.csv_body import any_cell_matches, parse_body
from fedscale.data.custom.tables.csv_header import NUMBER, Structure, detect_structure, is_numbering
from fedscale.data.custom.tables.csv_non_data_rows import drop_non_data_rows
from fedscale.data.custom.text import conversations
from fedscale.data.size_limits import MAX_ROW_BYTES, check_cells

if TYPE_CHECKING:
    import pyarrow as pa

CSV_EXTENSIONS = (".csv", ".tsv", ".tab")
TEXT_EXTENSIONS = (".txt", ".data")
"""Extensions of files that may be delimited tables, possibly separated by spaces."""
SNIFF_LENGTH = 1 << 18
"""Number of leading characters used to detect a file's structure."""
_MAX_CHARACTER_BYTES = 4

# A file's revision is the highest of these numbers that applies to it.
_HEADER_REVISION = 1
"""Marks a file that repeats its header, or whose first row of data looks like one."""
_INDENTED_CELL_REVISION = 3
"""Marks a TSV file in which a cell has a tab-indented line."""
_DECIMAL_COMMA_REVISION = REVISION
"""Marks a file in which only cells such as "1,5 €" show the decimal comma."""
_LITERAL_QUOTES_REVISION = 7
"""Marks a TSV file whose text has quotation marks that delimit no cell."""
_TERMINATORS_REVISION = 11
"""Marks a file with another delimiter whose lines end with semicolons."""
_OTHER_DELIMITER = re.compile("[,\t|]")


def read(
    place: str,
    label: str = "",
    text: str = "",
    client: str = "",
    _exclusion: Exclusion = NO_EXCLUSION,
) -> tuple[pa.Table, list[str]]:
    """Read a CSV or TSV file and infer its column types; return the table and any warnings.

    Args:
        place: path of the file.
        label: name of the label column; empty to use the recognized names.
        text: the value of `data.text`. Prompts and responses are never parsed as numbers or dates.
        client: name of the client column; empty to use the recognized names.
        _exclusion: drops the columns of `data.exclude_columns`.

    Raises:
        BadDataError: the file is empty, has no label column, or contains an ambiguous value.
    """
    import pyarrow as pa

    table, notes, separator = read_cells(place, label)
    table = _exclusion.apply(table)
    check_cells(table)
    # `label_name` is "" if the table has no labels, and `client_name` is None if it has no IDs.
    # The third result is an error message for callers that need labels, which this one does not.
    if label == PATH_LABEL:  # The caller adds this column.
        label_name = ""
        client_name = find_column(table.column_names, client_keys(client))
    else:
        label_name, client_name, _ = find_optional_label(table, label, client)
    file_format = parsing.FileFormat.of(table)  # `read_cells` has stored it in the table.

    # Prompts and responses stay strings, and only their empty cells become nulls.
    verbatim_names = set(conversations.verbatim_columns(table, text)) - {label_name}
    typed_columns = {name: parsing.mask_empty(table[name]) for name in verbatim_names}
    if client_name:
        typed_columns[client_name], ids_revision = parsing.parse_clients(table[client_name])
        file_format.revision = max(file_format.revision, ids_revision)
    if label_name and len(joined_label_columns(table.column_names, label)) <= 1:
        if parsing.has_decimal_labels(table[label_name]):
            # Such labels are converted below, like the other numbers. The note warns if that will
            # merge two labels, such as 1.1 and 1.10.
            notes += parsing.colliding_labels(table[label_name])
        else:
            typed_columns[label_name] = parsing.parse_labels(table[label_name])

    string_columns = {name: table[name] for name in table.column_names if name not in typed_columns}
    converted, decimal_note = _convert_and_record_formats(string_columns, separator, file_format)
    typed_columns |= converted
    table = pa.table({name: typed_columns[name] for name in table.column_names})
    if decimal_note:
        notes.append(decimal_note)
    return file_format.attach(table), notes


def _convert_and_record_formats(
    columns: dict[str, pa.ChunkedArray], separator: str, file_format: parsing.FileFormat
) -> tuple[dict[str, pa.ChunkedArray], str]:
    """Convert the string columns that hold numbers or dates, and store their format.

    The decimal mark and the date formats are written to `file_format`. Return all columns, and a
    warning if the decimal mark had to be guessed.
    """
    import pyarrow as pa

    has_semicolons = separator == ";"  # Files with this delimiter often have decimal commas.
    file_format.decimal, note = parsing.detect_decimal_mark(columns, has_semicolons)
    if file_format.decimal == "," and parsing.decimal_comma_in_formatted(columns):
        file_format.revision = max(file_format.revision, _DECIMAL_COMMA_REVISION)
    converted = {}
    for name, column in columns.items():
        converted[name] = parsing.parse_column(name, column, file_format.decimal)
        if pa.types.is_timestamp(converted[name].type):
            file_format.dates[name] = parsing.date_format(column)
    return converted, note


@contextmanager
def _long_fields() -> Iterator[None]:
    """Temporarily raise the `csv` module's limit of 128 kB per field to that of a row."""
    previous = csv.field_size_limit(MAX_ROW_BYTES)
    try:
        yield
    finally:
        csv.field_size_limit(previous)


@_long_fields()
def read_cells(
    place: str, label: str = "", features: Sequence[str] = ()
) -> tuple[pa.Table, list[str], str]:
    """Read a CSV or TSV file with all cells as strings; return (table, warnings, delimiter).

    Args:
        place: path of the file.
        label: name of the label column, or its position if the file has no header.
        features: for a file without labels, the column names that identify its header.
    """
    content = _table_content(place)
    has_terminators = _has_terminators(_start(content))
    if has_terminators:
        content = bytearray(b"\n").join(line.rstrip(b"; ") for line in content.split(b"\n"))
    structure, header_revision = _find_structure(_start(content), label, features)
    separator, column_names, lines_above_body, title_count, _ = structure
    body = _cut_to_body(content, lines_above_body)
    notes = []
    if title_count:
        notes.append(f"{title_count} lines above the header are ignored")

    table, num_repeated_headers, has_stray_quotes = parse_body(body, separator, column_names)
    has_indented_cell = separator == "\t" and b"\n\t" in body and any_cell_matches(table, r"\n\t")
    if num_repeated_headers:
        notes.append(f"{num_repeated_headers:,} repeated header rows are ignored")
    table, row_notes = drop_non_data_rows(table, _label_keys(label, features))

    has_unusual_header = header_revision > 0 or num_repeated_headers > 0
    revision = _revision(has_stray_quotes, has_indented_cell, has_unusual_header)
    if has_terminators:
        revision = _TERMINATORS_REVISION
    revision = max(revision, header_revision)
    file_format = parsing.FileFormat(separator, _count_numbered_columns(column_names), revision)
    return file_format.attach(table), [*notes, *row_notes], separator


def _table_content(path: str) -> bytearray:
    """Read a delimited file's text, converting space-separated columns to comma-separated ones."""
    content = utf8.read_content(path, max_line_bytes=MAX_ROW_BYTES)
    may_have_spaces = file_extension(path) in TEXT_EXTENSIONS
    if not may_have_spaces or re.search("[,;\t|]", _start(content)[:SNIFF_LENGTH]):
        return content
    text = re.sub(b"  +", b" ", content).strip(b" ")
    return bytearray(text.replace(b"\n ", b"\n").replace(b" \n", b"\n").replace(b" ", b","))


def _start(content: bytearray) -> str:
    """Decode more than `SNIFF_LENGTH` characters, or all if these do not include a whole line."""
    start = content[: _MAX_CHARACTER_BYTES * (SNIFF_LENGTH + 1)].decode(errors="ignore")
    return start if "\n" in start[:SNIFF_LENGTH] else content.decode()


def _cut_to_body(content: bytearray, lines_above_body: int) -> bytearray:
    """End a text with a line break and remove its first lines, in place because it may be large."""
    content += b"\n"
    for _ in range(lines_above_body):
        del content[: content.index(b"\n") + 1]
    return content


def _has_terminators(text: str) -> bool:
    """Return whether semicolons merely end the lines of a file with another delimiter.

    They do if they follow numbers, or if they also end the first line. After other text, such as
    source code, they belong to the cells.
    """
    start = text[:SNIFF_LENGTH]
    if ";" not in start:
        return False
    lines = [line.rstrip(" ") for line in start.split("\n") if line.strip()]
    if ";" in lines[0].rstrip("; "):
        return False
    stripped = [line.rstrip("; ") for line in lines if line.endswith(";")]
    rows = [_OTHER_DELIMITER.split(line) for line in stripped if ";" not in line]
    last_cells = [row[-1].strip() for row in rows if len(row) > 1]
    is_first_terminated = lines[0].endswith(";") and _OTHER_DELIMITER.search(lines[0])
    if not is_first_terminated:
        last_cells = [cell for cell in last_cells if not cell or NUMBER.fullmatch(cell)]
    return len(last_cells) > len(lines) / 2


def _find_structure(text: str, label: str, feature_names: Sequence[str]) -> tuple[Structure, int]:
    """Detect a file's structure, given the column names that `read_cells` expects.

    Also return the revision for a `label` that is a position and has changed the header, or 0.
    """
    # The header is recognized by a column name that is expected in it.
    feature_keys = {name_key(name) for name in feature_names if name and not name.isdecimal()}
    target_keys = {name_key(name) for name in label.split("+") if name and not name.isdecimal()}
    known = _label_keys(label, feature_names) | feature_keys | target_keys
    structure = detect_structure(text, known, SNIFF_LENGTH)

    # A `label` such as "3" may be the position of a column instead of its name. The search above
    # has still expected the name "3", and may thus have taken a data row such as "7,3,1" for the
    # table's start. Unless a header numbers the columns, the search is repeated without names.
    label_is_position = label.isdecimal() and 0 < int(label) <= len(structure.names)
    if not label_is_position or (structure.has_header and is_numbering(structure.names)):
        return structure, 0
    corrected = detect_structure(text, known=set(), sniff_length=SNIFF_LENGTH)
    if corrected == structure:
        return structure, 0
    return corrected, _HEADER_REVISION if corrected.names != structure.names else COLUMNS_REVISION


def _label_keys(label: str, feature_names: Sequence[str]) -> set[str]:
    """Return the names that the label column may have, given the arguments of `read_cells`.

    Column names are always compared by their `name_key`, which ignores case and spacing.
    """
    if feature_names or label == PATH_LABEL:  # The file has no labels.
        return set()
    if label:
        return {name_key(label)}
    return set(LABELS)  # "label", "class", "target" and similar names


def _revision(has_stray_quotes: bool, has_indented_cell: bool, has_unusual_header: bool) -> int:
    """Return the revision of a file's cells, or 0 if none applies."""
    if has_stray_quotes:
        return _LITERAL_QUOTES_REVISION
    if has_indented_cell:
        return _INDENTED_CELL_REVISION
    if has_unusual_header:
        return _HEADER_REVISION
    return 0


def _count_numbered_columns(names: Sequence[str]) -> int:
    """Return the number of columns if they are named 1, 2, …, and otherwise 0.

    `detect_structure` gives these names to the columns of a file without a header.
    """
    return len(names) if names[0] == "1" and is_numbering(names) else 0


def file_extension(path: str) -> str:
    """Return a file's lower-case extension, ignoring a compression suffix such as .gz."""
    stem, end = os.path.splitext(path.lower())
    return os.path.splitext(stem)[1] if end in utf8.DECOMPRESSORS else end
