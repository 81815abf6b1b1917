"""Read CSV and TSV files into Arrow tables, detecting encoding, delimiter and header.

`read_cells` returns a file's cells as strings, in three steps:

1. `_detect_layout` finds the delimiter, and the header below any titles.
2. `_read_columns` parses the text below the header.
3. `_drop_non_data_rows` removes units, totals and footnotes.

`read` then gives each column a type. Both functions attach the detected `FileFormat` to the table.

Both also note whether an earlier release misread the file. That never changes the returned cells.
It only sets the format's `revision`, which keeps the results of the misread data from being reused.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import lzma
import os
import re
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import StringIO
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.data.custom import conversations, parsing
from fedscale.data.custom.columns import find_optional_label
from fedscale.data.custom.table import (
    LABELS,
    REVISION,
    TEXT_COLUMNS,
    BadDataError,
    join_first,
    name_key,
)

if TYPE_CHECKING:
    import pyarrow as pa

CSV_EXTENSIONS = (".csv", ".tsv", ".tab")
TEXT_EXTENSIONS = (".txt", ".data")
"""Extensions of files that may be delimited tables, possibly separated by spaces."""
DECOMPRESSORS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""The function that opens each supported compression format, by file extension."""
SNIFF_LENGTH = 1 << 18
"""Number of leading characters used to detect a file's layout."""
_TOTAL = re.compile(
    r"(grand )?(total|sum|mean|average|avg|count|std|min|max|summe|gesamt|mittelwert)\b", re.I
)
"""Matches the title of a summary row, in English or German."""
_STRAY_QUOTE = re.compile(r'(?m)(^|\t)"(?:[^"]|"")*"[^"\t\n]')
"""Matches a cell that starts with a quotation mark but does not end with one."""
_TAB_BETWEEN_CELLS = r"(^|[^\n\t])\t"
"""Matches a tab, unless it follows a line break or another tab and so may indent source code."""
_NUMBER = re.compile(r"[-+]?[\d.,'’ \u00a0\u202f]*\d[.,]?([eE][-+]?\d+)?\s*%?")
"""Matches a number in any common format, such as -1.5e3, 1'000, 1 234,5 or 12 %."""
_PLAIN_NUMBER = re.compile(r"[-+]?\d*[.,]?\d+([eE][-+]?\d+)?")
"""Matches a number without thousands separators or a unit, such as 12, 1,5 or -1.5e3."""
_BYTE_ORDER_MARKS = {
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}
_MAX_FOOTER_ROWS = 20
"""If this many trailing rows look like a footer, they are kept as data after all."""
_NEIGHBOUR_ROWS = 50
"""The number of adjacent rows from which a column is judged to hold numbers."""

# Each fix to the readers has a number, and a file's revision is the highest number of a fix that
# changes how this file is read. The revision enters the dataset's hash. Each constant below is the
# number of one fix, and its docstring describes the mistake that was fixed.
_HEADER_REVISION = 1
"""A row of data was taken for the header, or a repeated header was taken for data."""
_INDENTED_CELL_REVISION = 3
"""A TSV cell with a tab-indented line could be split into several rows."""
_DECIMAL_COMMA_REVISION = REVISION  # This fix shares its number with fixes to other readers.
"""A decimal comma was missed if only cells such as "1,5 €" showed it."""
_LITERAL_QUOTES_REVISION = 7
"""Quotation marks in the text of a TSV file were taken for the delimiters of cells."""


class _Layout(NamedTuple):
    """The structure of a delimited file."""

    separator: str
    names: list[str]
    """The column names, which are "1", "2", … if the file has no header."""
    body: str
    """The text of the rows below the header."""
    title_count: int
    """The number of non-empty rows above the table, such as titles."""


def file_extension(path: str) -> str:
    """Return a file's lower-case extension, ignoring a compression suffix such as .gz."""
    stem, end = os.path.splitext(path.lower())
    return os.path.splitext(stem)[1] if end in DECOMPRESSORS else end


def read(
    place: str, label: str = "", text: str = "", client: str = ""
) -> tuple[pa.Table, list[str]]:
    """Read a CSV or TSV file and infer its column types; return the table and any warnings.

    Args:
        place: path of the file.
        label: name of the label column; empty to use the recognized names.
        text: the value of `data.text`. Prompts and responses are never parsed as numbers or dates.
        client: name of the client column; empty to use the recognized names.

    Raises:
        BadDataError: the file is empty, has no label column, or contains an ambiguous value.
    """
    import pyarrow as pa

    table, notes, separator = read_cells(place, label)
    # `label_name` is "" if the table has no labels, and `client_name` is None if it has no IDs.
    # The third result is an error message for callers that need labels, which this one does not.
    label_name, client_name, _ = find_optional_label(table, label, client)
    file_format = parsing.FileFormat.of(table)  # `read_cells` has stored it in the table.

    # `typed` collects the converted columns. Prompts and responses stay strings, and only their
    # empty cells become nulls.
    verbatim = set(conversations.verbatim_columns(table, text)) - {label_name}
    typed = {name: parsing.mask_empty(table[name]) for name in verbatim}
    if client_name:
        # `ids_revision` is 1 if earlier releases misread these IDs, and otherwise 0.
        typed[client_name], ids_revision = parsing.parse_clients(table[client_name])
        file_format.revision = max(file_format.revision, ids_revision)
    if label_name:
        if parsing.has_decimal_labels(table[label_name]):
            # Such labels are converted below, like the other numbers. The note warns if that will
            # merge two labels, such as 1.1 and 1.10.
            notes += parsing.colliding_labels(table[label_name])
        else:
            typed[label_name] = parsing.parse_labels(table[label_name])

    remaining = {name: table[name] for name in table.column_names if name not in typed}
    converted, decimal_note = _convert_columns(remaining, separator, file_format)
    typed |= converted
    table = pa.table({name: typed[name] for name in table.column_names})
    if decimal_note:
        notes.append(decimal_note)
    return file_format.attach(table), notes


def _convert_columns(
    columns: dict[str, pa.ChunkedArray], separator: str, file_format: parsing.FileFormat
) -> tuple[dict[str, pa.ChunkedArray], str]:
    """Convert the string columns that hold numbers or dates, and store their format.

    The decimal mark and the date formats are written to `file_format`. Return all columns, and a
    warning if the decimal mark had to be guessed.
    """
    import pyarrow as pa

    has_semicolons = separator == ";"  # Files with this delimiter often have decimal commas.
    file_format.decimal, note = parsing.detect_decimal_mark(columns, has_semicolons)
    if file_format.decimal == "," and parsing._decimal_comma_in_formatted(columns):
        file_format.revision = max(file_format.revision, _DECIMAL_COMMA_REVISION)
    converted = {}
    for name, column in columns.items():
        converted[name] = parsing.parse_column(name, column, file_format.decimal)
        if pa.types.is_timestamp(converted[name].type):
            file_format.dates[name] = parsing.date_format(column)
    return converted, note


@contextmanager
def _long_fields() -> Iterator[None]:
    """Temporarily lift the `csv` module's limit of 128 kB per field."""
    previous = csv.field_size_limit(2**31 - 1)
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
    text, notes = _table_text(place)
    layout, header_was_misread = _detect_layout_for(text, label, features)
    separator, names, body, title_count = layout
    if title_count:
        notes.append(f"{title_count} lines above the header are ignored")

    table, repeats, quotes_were_misread = _read_columns(body, separator, names)
    has_indented_cell = separator == "\t" and "\n\t" in body and _any_cell_matches(table, r"\n\t")
    if repeats:
        notes.append(f"{repeats:,} repeated header rows are ignored")
    table, row_notes = _drop_non_data_rows(table, _label_keys(label, features))

    revision = _revision(quotes_were_misread, has_indented_cell, header_was_misread or repeats > 0)
    file_format = parsing.FileFormat(separator, _count_numbered_columns(names), revision)
    return file_format.attach(table), [*notes, *row_notes], separator


def _revision(quotes_were_misread: bool, has_indented_cell: bool, header_was_misread: bool) -> int:
    """Return the number of the latest fix that affects a file's cells, or 0 if none does."""
    if quotes_were_misread:
        return _LITERAL_QUOTES_REVISION
    if has_indented_cell:
        return _INDENTED_CELL_REVISION
    if header_was_misread:
        return _HEADER_REVISION
    return 0


def _count_numbered_columns(names: Sequence[str]) -> int:
    """Return the number of columns if they are named 1, 2, …, and otherwise 0.

    `_detect_layout` gives these names to the columns of a file without a header.
    """
    return len(names) if names[0] == "1" and _is_numbering(names) else 0


def _detect_layout_for(text: str, label: str, features: Sequence[str]) -> tuple[_Layout, bool]:
    """Detect a file's layout, given the arguments `label` and `features` of `read_cells`.

    Also return whether earlier releases found a different header.
    """
    # The header is recognized by a column name that is expected in it.
    feature_keys = {name_key(name) for name in features if name and not name.isdecimal()}
    layout = _detect_layout(text, known=_label_keys(label, features) | feature_keys)

    # A `label` such as "3" may be the position of a column instead of its name. The search above
    # has still expected the name "3", and may thus have taken a data row such as "7,3,1" for the
    # header. Unless the columns are numbered anyway, the search is repeated without expected names.
    label_is_position = label.isdecimal() and 0 < int(label) <= len(layout.names)
    if label_is_position and not _is_numbering(layout.names):
        corrected = _detect_layout(text, known=set())
        return corrected, corrected.names != layout.names
    return layout, False


def _label_keys(label: str, features: Sequence[str]) -> set[str]:
    """Return the names that the label column may have, given the arguments of `read_cells`.

    Column names are always compared by their `name_key`, which ignores case and spacing.
    """
    if features:  # The file has no labels.
        return set()
    if label:
        return {name_key(label)}
    return set(LABELS)  # "label", "class", "target" and similar names


def _is_numbering(names: Sequence[str]) -> bool:
    """Return whether the column names are just consecutive numbers, starting at 0 or 1."""
    named = [name for name in names if name]
    return any(named == [str(first + n) for n in range(len(named))] for first in (0, 1))


def read_text(place: str) -> tuple[str, list[str]]:
    """Return a file's text with Unix line endings, and a warning if its encoding was guessed.

    Raises:
        BadDataError: the file cannot be read or decoded.
    """
    opener = DECOMPRESSORS.get(os.path.splitext(place.lower())[1], open)
    try:
        with opener(place, "rb") as stream:
            content: bytes = stream.read()
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise BadDataError(
            f"the file cannot be read ({error}); check that it is complete and that you have read "
            "permission"
        ) from None
    encoding = _evident_encoding(content)
    notes = []
    try:
        text = content.decode(encoding or "utf-8")
    except UnicodeDecodeError:
        if encoding:
            raise BadDataError(
                f"the file starts like {encoding} text but cannot be decoded as such; save it "
                "again as UTF-8"
            ) from None
        text = content.decode("cp1252", "replace")
        notes = ["the file is not UTF-8 and is read as Windows-1252; check accented characters"]
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", ""), notes


def _evident_encoding(content: bytes) -> str:
    """Return the encoding that a file's first bytes reveal, or "" if they reveal none."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if content.startswith(mark):
            return encoding
    # In UTF-16 without a byte order mark, every second byte of Latin text is zero. This test looks
    # at 200 such bytes, of which more than half must be zero.
    if content[1:400:2].count(0) > 100:
        return "utf-16-le"
    return ""


def _table_text(place: str) -> tuple[str, list[str]]:
    """Read a delimited file's text, converting space-separated columns to comma-separated ones.

    Also return messages for the user about how the file was read.
    """
    text, notes = read_text(place)
    if file_extension(place) in TEXT_EXTENSIONS and not re.search("[,;\t|]", text[:SNIFF_LENGTH]):
        text = re.sub(r"(?m)^ +| +$", "", text)  # Strip the spaces at both ends of each line.
        text = re.sub(" +", ",", text)
    return text, notes


def _detect_layout(text: str, known: set[str]) -> _Layout:
    """Detect the delimiter and the header row of a CSV file.

    Args:
        text: the content of the file.
        known: column names that identify the header row.
    """
    beginning = text
    if len(text) > SNIFF_LENGTH:  # Examine only the first whole lines, if there are any.
        beginning = text[: text.rfind("\n", 0, SNIFF_LENGTH) + 1] or text
    excel_hint = re.match(r'"?sep=(.)"?\n', beginning)  # Excel may write a first line such as sep=;
    separator = excel_hint[1] if excel_hint else _detect_separator(beginning)
    rows, last_lines = _split_rows(beginning, separator)

    top, below = _find_top_row(rows, known)
    top_row = rows[top]
    widths = Counter(len(row) for row in below or [top_row])
    width = max(len(top_row), _most_common(widths))
    if _is_data(top_row, below, known):  # There is no header, so the columns are numbered.
        names = [str(number + 1) for number in range(width)]
        first_data_row = top
    else:
        names = _padded_names(top_row, below, width)
        first_data_row = top + 1

    # The body begins after the line on which the preceding row ends.
    lines_above_body = last_lines[first_data_row - 1] if first_data_row else 0
    body = _drop_first_lines(text + "\n", lines_above_body)

    title_count = sum(any(row) for row in rows[:top])
    if excel_hint:  # The hint was counted, but it is not a title.
        title_count -= 1
    return _Layout(separator, names, body, title_count)


def _drop_first_lines(text: str, count: int) -> str:
    """Return `text` without its first `count` lines."""
    pieces = text.split("\n", maxsplit=count)  # These are `count` lines, and then all the rest.
    return pieces[count]


def _find_top_row(rows: list[list[str]], known: set[str]) -> tuple[int, list[list[str]]]:
    """Return the index in `rows` at which the table starts, and the table's rows below that one.

    Rows that fill only a few cells, as titles do, are ignored. The first 20 other rows are searched
    for a `known` column name. If none of them has one, the table starts at the first of them.
    """
    table_indices = _find_table_rows(rows, known)

    def rows_below(top: int) -> list[list[str]]:
        return [rows[index] for index in table_indices if index > top]

    for index in table_indices[:20]:
        below = rows_below(index)
        if _is_known_header(rows[index], below, known):
            return index, below
    return table_indices[0], rows_below(table_indices[0])


def _is_known_header(cells: Sequence[str], below: Sequence[Sequence[str]], known: set[str]) -> bool:
    """Return whether the row `cells` is recognized as the header by a `known` column name."""
    # A column name must not recur below the header. Concatenated files repeat their whole header,
    # however, so the exact copies of a row are disregarded if that row has no numbers.
    has_numbers = any(map(_NUMBER.fullmatch, cells))
    other_rows = below if has_numbers else _without_copies(cells, below)
    return _has_known_name(cells, other_rows, known)


def _has_known_name(cells: Sequence[str], below: Sequence[Sequence[str]], known: set[str]) -> bool:
    """Return whether a row has a `known` column name, such as "label", that is not a value.

    A cell is a value if it recurs in its column in the rows `below`. For example, "y" may be the
    name of the labels, but it is a value in a column that is full of "y" and "n".
    """
    return any(
        name_key(cell) in known and not _recurs(cell, column, below)
        for column, cell in enumerate(cells)
    )


def _recurs(cell: str, column: int, below: Sequence[Sequence[str]]) -> bool:
    """Return whether a cell's text occurs again in its column of the rows `below`."""
    # Unlike an index, a slice also works on a row that is too short.
    return any(row[column : column + 1] == [cell] for row in below)


def _without_copies(cells: Sequence[str], below: Sequence[Sequence[str]]) -> list[Sequence[str]]:
    """Return the rows `below`, without those that equal the row `cells`."""
    return [row for row in below if row != cells]


def _padded_names(header: list[str], below: list[list[str]], width: int) -> list[str]:
    """Return `width` column names, with "" for the columns that the header does not cover."""
    padding = [""] * (width - len(header))
    # R writes row names as the first column, without a name in the header. Every row is then longer
    # than the header, and not merely because it ends with a delimiter.
    has_row_names = below and all(len(row) > len(header) and row[-1] for row in below)
    return [*padding, *header] if has_row_names else [*header, *padding]


def _split_rows(text: str, separator: str) -> tuple[list[list[str]], list[int]]:
    """Return the cells of each row, and the number of the line on which each row ends.

    Lines count from 1. A row has several lines if a quoted cell contains a line break.
    """
    rows = []
    last_lines = []
    reader = csv.reader(StringIO(text), delimiter=separator, skipinitialspace=True)
    for row in reader:
        rows.append([cell.strip().removeprefix("\ufeff") for cell in row])
        last_lines.append(reader.line_num)
    return rows, last_lines


def _find_table_rows(rows: list[list[str]], known: set[str]) -> list[int]:
    """Return the indices of the table's rows, which fill more cells than titles and footnotes."""
    filled = [sum(bool(cell) for cell in row) for row in rows]  # each row's non-empty cells
    fill_counts = Counter(count for count in filled if count)
    if not fill_counts:
        raise BadDataError("the file is empty; provide a header row and one row per sample")
    # A row of the table fills at least two cells, and at least 60 % as many as a typical row.
    min_filled = max(2, 0.6 * _most_common(fill_counts))
    if table_rows := [number for number, count in enumerate(filled) if count >= min_filled]:
        return table_rows
    # A single column is a table only if its name is recognized.
    first = next(row for row in rows if any(row))
    if name_key(first[0]) in {*TEXT_COLUMNS, *conversations.CHAT_COLUMNS, *known}:
        return [number for number, count in enumerate(filled) if count]
    # `join_first` lists the first three items, as in "a, b, c and 4 more".
    raise BadDataError(
        f"the file has only one column ({join_first(first)[:60]!r}); separate the columns with "
        "commas, tabs or semicolons, or name the column 'text' if it holds plain texts"
    )


def _most_common(counts: Counter[int]) -> int:
    [(value, _)] = counts.most_common(1)
    return value


def _detect_separator(start: str) -> str:
    """Return the delimiter that splits the most rows into the same number of columns.

    `start` is the beginning of the CSV file.
    """
    if name_key(start.partition("\n")[0]) in conversations.CHAT_COLUMNS:
        return "\t"  # The only column holds lists of messages, whose commas are not delimiters.
    best = ","
    best_share = 0.0
    for candidate in "\t;|,":
        # Count how many rows have each number of columns if `candidate` is the delimiter.
        rows_by_width = Counter(
            len(row) for row in csv.reader(StringIO(start), delimiter=candidate) if row
        )
        row_count = rows_by_width.total()
        rows_by_width.pop(1, None)  # Rows with one column do not contain the candidate.
        if not rows_by_width:
            continue
        share = max(rows_by_width.values()) / row_count
        if share > best_share:
            best = candidate
            best_share = share
    return best


def _is_data(cells: Sequence[str], below: Sequence[Sequence[str]], known: set[str]) -> bool:
    """Return whether a table's top row, `cells`, holds data rather than column names.

    `below` holds the following rows, and `known` the column names that identify a header. The first
    of the numbered rules that applies decides.
    """
    numbers = [cell for cell in cells if _PLAIN_NUMBER.fullmatch(cell)]
    words = [cell for cell in cells if cell not in numbers]
    # 1. The numbers 0, 1, 2, … are the default column names of pandas, and so a header.
    default_names = [str(n) for n in range(len(numbers))]
    if numbers and numbers == default_names:
        return False

    # The later rules look for cells that recur below the row. If the row has a recognized column
    # name, its exact copies are the headers of concatenated files, and so do not count.
    has_column_name = any(name_key(word) in {*known, *TEXT_COLUMNS} for word in words)
    other_rows = _without_copies(cells, below) if has_column_name else below
    recurring = [
        cell for column, cell in enumerate(cells) if cell and _recurs(cell, column, other_rows)
    ]
    filled = [cell for cell in cells if cell]

    # 2. Values recur in their columns, whereas names do not. The row "red,small,yes" is thus data
    # if at least two of its three cells occur again below it.
    if 2 * len(recurring) > len(filled):
        return True
    # 3. A row without numbers, such as "height,weight,species", is a header.
    if not numbers:
        return False
    # 4. A row with a known name, such as "2019,2020,label", is a header.
    if _has_known_name(cells, other_rows, known):
        return False
    # 5. A row such as "5.1,setosa" is data if one of its words recurs, as a class name does.
    if any(cell in words for cell in recurring):
        return True
    # 6. Any other row is data if it has mostly numbers.
    return len(numbers) > len(cells) / 2


def _read_columns(body: str, separator: str, names: Sequence[str]) -> tuple[pa.Table, int, bool]:
    """Parse the CSV text below the header into a table of whitespace-trimmed strings.

    Copies of the header row, as left by concatenating files, are removed. Return the table, the
    number of such copies, and whether earlier releases misread the text's quotation marks.
    """
    import pyarrow.compute as pc

    if not body.strip(f" \n{separator}"):
        raise BadDataError(
            "the file has a header but no rows; add one row per sample below the header"
        )
    # The names may be empty or repeated, so the columns are first named by their positions.
    positions = [str(number) for number in range(len(names))]
    table = _parse(body, separator, positions)
    quotes_were_misread = False
    if separator == "\t" and _has_literal_quotes(body, table):
        if not _is_ragged(body, separator, len(names)):
            table = _parse(body, separator, positions, quotes=False)
        elif not _is_validly_quoted(body, separator):
            # A quoted cell with a tab or a line break also makes the lines look ragged, so here the
            # marks count as text only if they break the rules of quoting.
            literal = _parse(body, separator, positions, quotes=False)
            quotes_were_misread = not literal.equals(table)  # Earlier releases kept `table`.
            table = literal
    columns = [pc.utf8_trim_whitespace(column) for column in table.columns]

    # Copies of the header cannot be told from data if it has a single name or only numbers.
    repeats = 0
    if len(names) > 1 and not _is_numbering(names):
        is_header = _equals_header(columns, names)
        repeats = pc.sum(is_header).as_py() or 0
        if repeats:
            columns = [column.filter(pc.invert(is_header)) for column in columns]
    return _named_table(columns, names), repeats, quotes_were_misread


def _is_ragged(body: str, separator: str, width: int) -> bool:
    """Return whether some non-empty line does not have `width` cells, disregarding any quotes."""
    lines = filter(None, body.split("\n"))
    return any(line.count(separator) + 1 != width for line in lines)


def _is_validly_quoted(body: str, separator: str) -> bool:
    """Return whether every cell that starts with a quotation mark also ends with one."""
    try:
        for _ in csv.reader(StringIO(body), delimiter=separator, strict=True):
            pass
    except csv.Error:
        return False
    return True


def _has_literal_quotes(body: str, table: pa.Table) -> bool:
    """Return whether the quotation marks of a TSV file are text, rather than delimiters of cells.

    `table` is the file's `body` as parsed with quoting.
    """
    if '"' not in body:
        return False
    if _STRAY_QUOTE.search(body):
        return True
    # An unmatched quotation mark makes the parser join several cells, so the tabs between them end
    # up inside one cell, as in "inch<tab>3". Such a tab reveals that the mark was text.
    return _any_cell_matches(table, _TAB_BETWEEN_CELLS)


def _equals_header(columns: Sequence[pa.ChunkedArray], names: Sequence[str]) -> pa.ChunkedArray:
    """Return a Boolean mask of the rows in which every cell equals its column's name."""
    import pyarrow.compute as pc

    # Each concatenated file may start with a byte order mark. A quoted cell after that mark also
    # keeps its quotation marks.
    is_header = pc.equal(pc.utf8_trim(columns[0], '\ufeff"'), names[0])
    for name, column in zip(names[1:], columns[1:], strict=True):
        is_header = pc.and_(is_header, pc.equal(column, name))
    return is_header


def _named_table(columns: Sequence[pa.ChunkedArray], names: Sequence[str]) -> pa.Table:
    """Build a table with unique names, leaving out columns that have neither a name nor values."""
    import pyarrow as pa
    import pyarrow.compute as pc

    kept: dict[str, pa.ChunkedArray] = {}
    for name, column in zip(names, columns, strict=True):
        if name or pc.any(pc.not_equal(column, "")).as_py():
            unique_name = name
            while unique_name in kept:
                unique_name += ".1"
            kept[unique_name] = column
    return pa.table(kept)


def _any_cell_matches(table: pa.Table, pattern: str) -> bool:
    import pyarrow.compute as pc

    return any(
        pc.any(pc.match_substring_regex(column, pattern)).as_py() for column in table.columns
    )


def _parse(body: str, separator: str, positions: Sequence[str], quotes: bool = True) -> pa.Table:
    """Parse CSV text into string columns named `positions`, with Arrow's fast parser if it can."""
    import pyarrow as pa
    import pyarrow.csv as pcsv

    quotes = quotes and '"' in body
    if quotes and f'{separator} "' in body:  # Arrow cannot skip spaces before quotes.
        return _parse_ragged(body, separator, positions, quotes)
    try:
        return pcsv.read_csv(
            pa.BufferReader(body.encode()),
            pcsv.ReadOptions(column_names=positions, block_size=1 << 24),
            pcsv.ParseOptions(
                delimiter=separator, quote_char='"' if quotes else False, newlines_in_values=quotes
            ),
            pcsv.ConvertOptions(column_types=dict.fromkeys(positions, pa.string())),
        )
    except pa.ArrowInvalid:  # Arrow rejects rows with too few or too many cells.
        return _parse_ragged(body, separator, positions, quotes)


def _parse_ragged(body: str, separator: str, positions: Sequence[str], quotes: bool) -> pa.Table:
    """Parse CSV text with Python's slower parser, padding short rows with empty cells."""
    import pyarrow as pa

    rows: list[list[str]] = []
    reader = csv.reader(
        StringIO(body),
        delimiter=separator,
        skipinitialspace=True,
        quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE,
    )
    try:
        for row in reader:
            if any(cell.strip() for cell in row[len(positions) :]):
                raise BadDataError(
                    f"row {len(rows) + 1} has {len(row)} values for {len(positions)} columns "
                    f"({separator.join(row)[:60]!r}); put double quotes around values that contain "
                    "the delimiter"
                )
            padded = row + [""] * len(positions)
            rows.append(padded[: len(positions)])
    except csv.Error as error:
        raise BadDataError(
            f"row {len(rows) + 1} cannot be parsed ({error}); check that row for unbalanced quotes"
        ) from None
    columns = [pa.array(column) for column in zip(*rows, strict=True)]
    return pa.table(dict(zip(positions, columns, strict=True)))


def _drop_non_data_rows(table: pa.Table, label_keys: set[str]) -> tuple[pa.Table, list[str]]:
    """Drop a CSV table's empty rows, a row of units, and trailing totals or footnotes.

    `label_keys` holds the possible names of the label column. Return the table and warnings about
    the dropped rows.
    """
    table = _drop_empty_rows(table)
    notes = []
    label_index = next(
        (n for n, name in enumerate(table.column_names) if name_key(name) in label_keys), None
    )
    if len(table) > 2 and _starts_with_units(table, label_index):
        notes.append(f"the row below the header is not data and is ignored ({_preview(table, 0)})")
        table = table.slice(1)
    end = _footer_start(table, label_index)
    footer_rows = len(table) - end
    if 0 < footer_rows < _MAX_FOOTER_ROWS:
        notes.append(
            f"the last {footer_rows} rows are totals or have no label, and are ignored "
            f"({_preview(table, end)})"
        )
        table = table.slice(0, end)
    return table, notes


def _drop_empty_rows(table: pa.Table) -> pa.Table:
    import pyarrow.compute as pc

    empty = pc.equal(table[0], "")
    if not pc.any(empty).as_py():  # The first column usually shows that no row is empty.
        return table
    for column in table.columns[1:]:
        empty = pc.and_(empty, pc.equal(column, ""))
    return table.filter(pc.invert(empty))


def _starts_with_units(table: pa.Table, label_index: int | None) -> bool:
    """Return whether the first row holds units, such as "cm" and "kg", rather than data."""
    cells = [column[0].as_py() for column in table.columns]
    lacks_label = label_index is not None and not cells[label_index]
    if lacks_label and not any(map(_has_digits, cells)):
        return True
    # Units are words in all of the numeric columns in which the row has a cell.
    in_numeric_columns = _cells_in_numeric_columns(table, 0, table.slice(1, _NEIGHBOUR_ROWS))
    return bool(in_numeric_columns) and not any(map(_is_number, in_numeric_columns))


def _footer_start(table: pa.Table, label_index: int | None) -> int:
    """Return the index at which the trailing totals and rows without a label begin."""
    # Move up from the end, by at most `_MAX_FOOTER_ROWS` rows. The table's first two rows are
    # never a footer.
    earliest = max(2, len(table) - _MAX_FOOTER_ROWS)
    end = len(table)
    while end > earliest:
        row = end - 1
        cells = [column[row].as_py() for column in table.columns]
        is_total = any(_TOTAL.match(cell) for cell in cells) and _has_word_below_numbers(table, row)
        lacks_label = label_index is not None and not cells[label_index]
        if not is_total and not lacks_label:
            break
        end -= 1
    return end


def _has_word_below_numbers(table: pa.Table, row: int) -> bool:
    """Return whether a row has a word, such as "Total", in a column that has numbers above it."""
    above = table.slice(max(0, row - _NEIGHBOUR_ROWS), min(_NEIGHBOUR_ROWS, row))
    return not all(map(_is_number, _cells_in_numeric_columns(table, row, above)))


def _cells_in_numeric_columns(table: pa.Table, row: int, neighbours: pa.Table) -> list[str]:
    """Return a row's non-empty cells in the columns where the `neighbours` have only numbers."""
    cells = []
    for name, column in zip(neighbours.column_names, neighbours.columns, strict=True):
        cell = table[name][row].as_py()
        if cell and all(map(_is_number, column.to_pylist())):
            cells.append(cell)
    return cells


def _preview(table: pa.Table, row: int) -> str:
    """Return the first non-empty cells of a row, shortened for a message."""
    cells = [column[row].as_py() for column in table.columns]
    return join_first([cell[:40] for cell in cells if cell])


def _has_digits(cell: str) -> bool:
    return any(map(str.isdigit, cell))


def _is_number(cell: str) -> bool:
    """Return whether a cell fits a numeric column: it holds a number or marks a missing value."""
    return cell.lower() in parsing.MISSING or bool(_NUMBER.fullmatch(cell))
