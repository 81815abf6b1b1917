"""CSV and TSV files as pandas, spreadsheets and people save them, as Arrow tables."""

from __future__ import annotations

import bz2
import csv
import gzip
import lzma
import os
import re
from collections import Counter
from collections.abc import Sequence
from io import StringIO
from typing import TYPE_CHECKING, Any

from fedscale.data.custom import parsing
from fedscale.data.custom.columns import labels_or_text
from fedscale.data.custom.table import LABELS, TEXT_COLUMNS, BadData, few, key_of

if TYPE_CHECKING:
    import pyarrow as pa

ENDINGS = (".csv", ".tsv", ".tab")
TEXTS = (".txt", ".data")
"""Endings of files that may be tables of the same kind, or have spaces between their columns."""
PACKED: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""Endings of compressed files → what opens them."""
LOOKED_AT = 1 << 18
"""Characters from which the form of a file is taken."""
_TOTAL = re.compile(
    r"(grand )?(total|sum|mean|average|avg|count|std|min|max|summe|gesamt|mittelwert)\b", re.I
)
_MARK = re.compile(r'(?m)(^|\t)"(?:[^"]|"")*"[^"\t\n]')
"""A quote at the start of a cell that ends with none."""
_NUMBER = re.compile(r"[-+]?[\d.,'’ \u00a0\u202f]*\d[.,]?([eE][-+]?\d+)?\s*%?")
_MARKS = {
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}


def ending(path: str) -> str:
    """Return the ending of a file in small letters, without that of its compression."""
    stem, end = os.path.splitext(path.lower())
    return os.path.splitext(stem)[1] if end in PACKED else end


def read(place: str, label: str = "") -> tuple[pa.Table, list[str]]:
    """Read a file; return its columns and what people should know of how they were read.

    Args:
        place: of the file.
        label: name of the column of labels, if it was given.

    Raises:
        BadData: it has no columns, none of labels, or a value that cannot be meant so.
    """
    import pyarrow as pa

    table, notes, separator = cells(place, label)
    kept: tuple[str | None, ...] = labels_or_text(table, label)[:2]
    columns = dict(zip(table.column_names, table.columns, strict=True))
    if kept[0] and parsing.has_amounts(columns[kept[0]]):
        kept = kept[1:]
    mark, remark = parsing.decimal(
        {name: column for name, column in columns.items() if name not in kept}, separator == ";"
    )
    typed = {
        name: parsing.names(column) if name in kept else parsing.typed(name, column, mark)
        for name, column in columns.items()
    }
    return pa.table(typed), [*notes, *filter(None, [remark])]


def cells(place: str, label: str = "") -> tuple[pa.Table, list[str], str]:
    """Return a file's rows as text, remarks, and what separates its columns; see `read`."""
    text, notes = _text(place)
    known = {key_of(label)} if label else {*LABELS}
    separator, names, body, left = _form(text, known)
    if left:
        notes.append(f"{left} lines above the names of the columns are left out")
    table, more = _rows(_columns(body, separator, names), known)
    return table, [*notes, *more], separator


def text_of(place: str) -> tuple[str, list[str]]:
    """Return a file's text with plain line ends, and a remark where its encoding is not known.

    Raises:
        BadData: it cannot be read, or is no text.
    """
    opened = PACKED.get(os.path.splitext(place.lower())[1], open)
    try:
        with opened(place, "rb") as stream:
            content: bytes = stream.read()
    except (OSError, EOFError, lzma.LZMAError) as error:
        raise BadData(f"cannot be read ({error})") from None
    kind = next((kind for mark, kind in _MARKS.items() if content.startswith(mark)), "")
    if not kind and content[1:400:2].count(0) > 100:
        kind = "utf-16-le"
    notes = []
    try:
        text = content.decode(kind or "utf-8")
    except UnicodeDecodeError:
        if kind:
            raise BadData("is cut short, or no text") from None
        text = content.decode("cp1252", "replace")
        notes = ["is not in UTF-8 and is read as Windows-1252: look at the names"]
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", ""), notes


def _text(place: str) -> tuple[str, list[str]]:
    """Return the text of a table, and remarks; columns between spaces get commas."""
    text, notes = text_of(place)
    if ending(place) in TEXTS and not re.search("[,;\t|]", text[:LOOKED_AT]):
        text = re.sub(r"(?m)^ +| +$", "", text)
        text = re.sub(" +", ",", text)
    return text, notes


def _form(text: str, known: set[str]) -> tuple[str, list[str], str, int]:
    """Return what separates columns, their names, the text below, and the lines left out above.

    Args:
        text: of the file.
        known: what the column of labels may be called.
    """
    start = text[:LOOKED_AT]
    start = start if len(start) == len(text) else start[: start.rfind("\n") + 1]
    declared = re.match(r'"?sep=(.)"?\n', start)  # for Excel
    separator = declared[1] if declared else _separator(start)
    rows, ends = [], []
    reader = csv.reader(StringIO(start), delimiter=separator, skipinitialspace=True)
    for row in reader:
        rows.append([cell.strip() for cell in row])
        ends.append(reader.line_num)
    filled = [sum(map(bool, row)) for row in rows]
    usual = Counter(filter(None, filled)).most_common(1)
    if not usual:
        raise BadData("is empty")
    wide = [n for n, count in enumerate(filled) if count >= max(2, 0.6 * usual[0][0])]
    if not wide and key_of(rows[0][0]) in TEXT_COLUMNS:  # texts alone
        wide = [n for n, count in enumerate(filled) if count]
    if not wide:
        raise BadData(f"has one column only ({few(rows[0])}); allowed: commas, tabs or semicolons")
    top = next(
        (n for n in wide[:20] if _heads(rows[n], [rows[m] for m in wide if m > n], known)), wide[0]
    )
    names, below = rows[top], [rows[n] for n in wide if n > top]
    usual = Counter(map(len, below or [names])).most_common(1)
    width = max(len(names), usual[0][0])
    if _is_data(names, below, known):
        below, end = [names, *below], ends[top - 1] if top else 0
        names = [str(number + 1) for number in range(width)]
    else:
        end = ends[top]
    if below and all(len(row) > len(names) and row[-1] for row in below):
        names = [*[""] * (width - len(names)), *names]  # as R names its rows
    names += [""] * (width - len(names))
    body = (text + "\n").split("\n", end)[end]
    left = sum(map(bool, filled[:top])) - bool(declared)
    return separator, names, body, left


def _separator(start: str) -> str:
    """Return what separates the columns of most lines."""
    best, most = ",", 0.0
    for each in "\t;|,":
        widths = Counter(len(row) for row in csv.reader(StringIO(start), delimiter=each) if row)
        rows = widths.total()  # fewer than lines where texts in quotes have several
        widths.pop(1, None)
        if widths and widths.most_common(1)[0][1] / rows > most:
            best, most = each, widths.most_common(1)[0][1] / rows
    return best


def _is_data(names: Sequence[str], below: Sequence[Sequence[str]], known: set[str]) -> bool:
    """Whether what should be names are values; pandas numbers columns that have no names."""
    numbers = [name for name in names if re.fullmatch(r"[-+]?\d*[.,]?\d+([eE][-+]?\d+)?", name)]
    if numbers and numbers == [str(n) for n in range(len(names))][: len(numbers)]:
        return False
    again = [name for place, name in enumerate(names) if name and _is_value(name, place, below)]
    if 2 * len(again) > sum(map(bool, names)):
        return True
    if not numbers or _heads(names, below, known):
        return False
    return bool({*again} - {*numbers}) or len(numbers) > len(names) / 2


def _is_value(name: str, place: int, below: Sequence[Sequence[str]]) -> bool:
    """Whether a column has a value that is written like its name."""
    return any(row[place : place + 1] == [name] for row in below)


def _heads(names: Sequence[str], below: Sequence[Sequence[str]], known: set[str]) -> bool:
    """Whether a row names the column of labels; `y` may also be an answer, yes."""
    return any(
        key_of(name) in known and not _is_value(name, place, below)
        for place, name in enumerate(names)
    )


def _columns(body: str, separator: str, names: Sequence[str]) -> pa.Table:
    """Return the rows as columns of text without spaces around it; empty ones are left out."""
    import pyarrow as pa
    import pyarrow.compute as pc

    if not body.strip(f" \n{separator}"):
        raise BadData("has names of columns, but no rows")
    places = [str(number) for number in range(len(names))]
    table = _parsed(body, separator, places)
    if separator == "\t" and '"' in body:
        swallowed = (pc.any(pc.match_substring(c, "\t")).as_py() for c in table.columns)
        if _MARK.search(body) or any(swallowed):  # they are marks in a text, and enclose no cell
            table = _parsed(body, separator, places, quotes=False)
    columns = [pc.utf8_trim_whitespace(column) for column in table.columns]
    kept: dict[str, pa.ChunkedArray] = {}
    for name, column in zip(names, columns, strict=True):
        if name or pc.any(pc.not_equal(column, "")).as_py():
            while name in kept:
                name = f"{name}.1"
            kept[name] = column
    return pa.table(kept)


def _parsed(body: str, separator: str, places: Sequence[str], quotes: bool = True) -> pa.Table:
    import pyarrow as pa
    import pyarrow.csv as pcsv

    quotes = quotes and '"' in body
    try:
        if quotes and f'{separator} "' in body:
            raise pa.ArrowInvalid("spaces before quotes")
        return pcsv.read_csv(
            pa.BufferReader(body.encode()),
            pcsv.ReadOptions(column_names=places, block_size=1 << 24),
            pcsv.ParseOptions(
                delimiter=separator, quote_char='"' if quotes else False, newlines_in_values=quotes
            ),
            pcsv.ConvertOptions(column_types=dict.fromkeys(places, pa.string())),
        )
    except pa.ArrowInvalid:
        return _uneven(body, separator, places)


def _uneven(body: str, separator: str, places: Sequence[str]) -> pa.Table:
    """Read rows some of which have more or fewer cells than others."""
    import pyarrow as pa

    rows: list[list[str]] = []
    try:
        for row in csv.reader(StringIO(body), delimiter=separator, skipinitialspace=True):
            if any(cell.strip() for cell in row[len(places) :]):
                raise BadData(
                    f"row {len(rows) + 1} has {len(row)} values for {len(places)} columns: "
                    f"{separator.join(row)[:60]}"
                )
            rows.append((row + [""] * len(places))[: len(places)])
    except csv.Error as error:
        raise BadData(f"cannot be read at row {len(rows) + 1} ({error})") from None
    return pa.table(dict(zip(places, map(pa.array, zip(*rows, strict=True)), strict=True)))


def _rows(table: pa.Table, known: set[str]) -> tuple[pa.Table, list[str]]:
    """Leave out empty rows, units below the names, and totals or remarks below the data."""
    import pyarrow.compute as pc

    empty = pc.equal(table[0], "")
    if pc.any(empty).as_py():
        for column in table.columns[1:]:
            empty = pc.and_(empty, pc.equal(column, ""))
        table = table.filter(pc.invert(empty))
    notes = []
    label = next((n for n, name in enumerate(table.column_names) if key_of(name) in known), None)
    if len(table) > 2:
        first = [column[0].as_py() for column in table.columns]
        bare = label is not None and not first[label] and not any(map(_has_digits, first))
        if bare or _differs(table, 0):
            notes.append(f"the row below the names is left out ({_told(table, 0)})")
            table = table.slice(1)
    end = len(table)
    while end > max(2, len(table) - 20):
        cells = [column[end - 1].as_py() for column in table.columns]
        total = any(_TOTAL.match(cell) for cell in cells) and _differs(table, end - 1)
        if not total and (label is None or cells[label]):
            break
        end -= 1
    if end < len(table) and len(table) - end < 20:
        notes.append(
            f"the last {len(table) - end} rows are left out, which have no label "
            f"({_told(table, end)})"
        )
        table = table.slice(0, end)
    return table, notes


def _told(table: pa.Table, row: int) -> str:
    return few([cell for column in table.columns if (cell := column[row].as_py())])


def _differs(table: pa.Table, row: int) -> bool:
    """Whether a row has words, and no numbers, where the rows beside it have numbers."""
    beside = table.slice(row + 1, 50) if row == 0 else table.slice(max(0, row - 50), min(50, row))
    words = 0
    for name, column in zip(beside.column_names, beside.columns, strict=True):
        cell = table[name][row].as_py()
        if cell and all(map(_number, column.to_pylist())):
            if _number(cell) and row == 0:
                return False
            words += not _number(cell)
    return words > 0


def _has_digits(cell: str) -> bool:
    return any(map(str.isdigit, cell))


def _number(cell: str) -> bool:
    return cell.lower() in parsing.MISSING or bool(_NUMBER.fullmatch(cell))
