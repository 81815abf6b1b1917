"""Parse numbers, dates and identifiers from string columns, in common regional formats.

The main difficulty is the decimal mark: 1,5 and 1.234,5 can only have a decimal comma, whereas the
comma in 1,234 may also separate thousands. `detect_decimal_mark` therefore decides once for a whole
file, and `parse_column` then converts each column. Labels, client IDs and dates have parsers of
their own.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables.string_columns import (
    FIRST_ROWS,
    Distinct,
    convert_all,
    may_contain,
    trim,
)

if TYPE_CHECKING:
    import pyarrow as pa

MISSING = (
    "", "na", "n/a", "n.a.", "nan", "null", "none", "nil", "-", "--", "–", "—", "?", ".", "#n/a",
    "#na", "#ref!", "#div/0!", "#value!", "#name?", "#num!", "#null!",
)  # fmt: skip
"""Lower-case markers of a missing number. In a categorical column, only "" is missing."""
PLAIN_NUMBER = r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"
"""Matches a number as Python writes it, such as 1, 1.5, .5 or 1e-3."""

# The next three patterns are templates for `str.format`, so their literal braces are doubled.
# `_pattern_for` fills in a decimal mark and the other mark. In the examples, {mark} is the comma.
_UNAMBIGUOUS = (
    r"^[-+]?("
    r"\d*{mark}(\d{{1,2}}|\d{{4,}})"  # 1,5 or 1,2345: a group of thousands would have three digits.
    r"|0?{mark}\d{{3}}"  # 0,123 or ,123: there are no thousands to separate.
    r"|\d{{1,3}}([{other} '’]\d{{3}})+{mark}\d+"  # 1.234,567: the thousands are separated.
    r")$"
)
"""Matches numbers in which {mark} can only be the decimal mark."""
_AMBIGUOUS = r"^[-+]?[1-9]\d{{0,2}}{mark}\d{{3}}$"
"""Matches numbers such as 1,234, in which {mark} may be a decimal mark or separate thousands."""
_GROUPED = r"^[-+]?\d{{1,3}}([{other} '’]\d{{3}})+({mark}\d*)?$"
"""Matches numbers with thousands separators, such as 1.234.567 or 1 234,5."""

_NUMBER = (
    r"^[-+]?("
    r"\d+([.,]\d+)?"  # 1234, 1234.5 or 1234,5
    r"|\d{1,3}([,'’ ]\d{3})+(\.\d+)?"  # 1,234.5
    r"|\d{1,3}([.'’ ]\d{3})+(,\d+)?"  # 1.234,5
    r")$"
)
"""Matches a number with any decimal mark and thousands separator."""
_SPACES = "[\u00a0\u2007\u2009\u202f]"
"""Matches the no-break and thin spaces that separate thousands."""
_UNIT = r"^([-+]?)\s*[€$£¥]\s*|\s*[%€$£¥]$"
"""Matches a leading currency symbol, or a trailing currency symbol or percent sign.

The group captures a plus or minus sign, so that replacing the match by it turns "-$5" into "-5".
"""
_WORD = r"^.{0,20}[a-df-zA-DF-Z]"
"""Matches a cell with an early letter, other than that of an exponent."""
_MAX_NUMBERED_CATEGORIES = 20
_ROWS_PER_CATEGORY = 4
_MAX_CODES = 100
"""With more distinct labels than this, labels such as 1.10 are not suspected to be class codes."""


@dataclass
class FileFormat:
    """The detected format of a delimited file, carried in its Arrow table's schema metadata.

    Attributes:
        separator: the delimiter; empty if the table did not come from a delimited file.
        numbered: the number of columns if the file has no header, or else 0.
        revision: the number with which this file marks the dataset's hash, or 0.
        decimal: the decimal mark.
        dates: the `strptime` format of each date column.
    """

    separator: str = ""
    numbered: int = 0
    revision: int = 0
    decimal: str = "."
    dates: dict[str, str] = field(default_factory=dict)

    @staticmethod
    def of(table: pa.Table) -> FileFormat:
        """Return the CSV format stored in an Arrow table's schema metadata, or the default one."""
        metadata = table.schema.metadata or {}
        return FileFormat(**json.loads(metadata.get(b"fedscale.csv", "{}")))

    def attach(self, table: pa.Table) -> pa.Table:
        """Return the Arrow table with this CSV format stored in its schema metadata."""
        metadata = {**(table.schema.metadata or {}), b"fedscale.csv": json.dumps(vars(self))}
        return table.replace_schema_metadata(metadata)


def detect_decimal_mark(
    columns: Mapping[str, pa.ChunkedArray], semicolons: bool
) -> tuple[str, str]:
    """Return a CSV file's decimal mark, "," or ".", and a warning if it had to be guessed.

    Args:
        columns: the string columns, by name.
        semicolons: whether the delimiter is a semicolon, which suggests decimal commas.

    Raises:
        BadDataError: the file uses both marks, or a value such as 1.234 is ambiguous.
    """
    if decimal_comma_in_formatted(columns):  # Only values such as "1,5 €" show the mark.
        return ",", ""
    # `certain` has the marks that some number proves to be decimal marks, and `ambiguous` those
    # that might separate thousands. Both map the mark to an example such as "column price: 1,5".
    certain, ambiguous = _find_marks(columns, semicolons)
    if len(certain) == 2:
        raise BadDataError(
            f"the file mixes decimal commas and decimal points ({certain[',']}; "
            f"{certain['.']}); use one decimal mark throughout the file"
        )
    if certain:
        (mark,) = certain
        return mark, ""
    return _guess_mark(ambiguous, semicolons)


def _find_marks(
    columns: Mapping[str, pa.ChunkedArray], has_semicolons: bool
) -> tuple[dict[str, str], dict[str, str]]:
    """Find numbers with a comma or a point, and describe one of each for messages.

    Return two dictionaries by mark: numbers such as 1,5, in which it must be the decimal mark, and
    numbers such as 1,234, in which it may separate thousands.
    """
    certain: dict[str, str] = {}
    ambiguous: dict[str, str] = {}
    for mark in (",", "."):
        certain_example, ambiguous_example = _first_examples(columns, mark)
        if certain_example:
            certain[mark] = certain_example
        if ambiguous_example:
            ambiguous[mark] = ambiguous_example
        # The point is the default, so it needs to be examined only if the comma competes with it.
        may_use_commas = has_semicolons or certain or ambiguous
        if not may_use_commas:
            break
    return certain, ambiguous


def _first_examples(columns: Mapping[str, pa.ChunkedArray], mark: str) -> tuple[str, str]:
    """Describe the first certain and the first ambiguous use of `mark`. Either may be ""."""
    certain = ambiguous = ""
    for name, column in columns.items():
        if certain and ambiguous:
            break
        if not may_contain(column, mark):
            continue
        if not certain and (value := _first_match(column, _pattern_for(_UNAMBIGUOUS, mark))):
            certain = f"column {name}: {value}"
        if not ambiguous and (value := _first_match(column, _pattern_for(_AMBIGUOUS, mark))):
            ambiguous = f"column {name}: {value}"
    return certain, ambiguous


def _guess_mark(ambiguous: Mapping[str, str], has_semicolons: bool) -> tuple[str, str]:
    """Return the decimal mark and any warning for a file in which no number proves the mark.

    `ambiguous` maps a mark to an example such as "column price: 1,234", which ends with the number.
    """
    if "," in ambiguous and "." in ambiguous:
        raise BadDataError(
            f"the decimal mark is ambiguous ({ambiguous[',']}; {ambiguous['.']}); remove the "
            "thousands separators from the numbers in the file"
        )
    if "," in ambiguous:
        number = ambiguous[","].rpartition(" ")[2]
        # Semicolons are the usual delimiter in regions that write decimal commas.
        if has_semicolons:
            return ",", f"{ambiguous[',']} is read as {number.replace(',', '.')}"
        return ".", f"{ambiguous[',']} is read as {number.replace(',', '')}"
    if "." in ambiguous and has_semicolons:
        number = ambiguous["."].rpartition(" ")[2]
        raise BadDataError(
            f"the number in {ambiguous['.']} may mean {number.replace('.', '')} or a decimal "
            f"number, because the point could be a thousands separator; write "
            f"{number.replace('.', '')} or {number.replace('.', ',')} in the file instead"
        )
    return ".", ""


def decimal_comma_in_formatted(columns: Mapping[str, pa.ChunkedArray]) -> bool:
    """Return whether the file has decimal commas, but only in formatted numbers such as "1,5 €".

    A formatted number has a unit, a typographic space or a typographic minus sign. `_find_marks`
    recognizes only plain numbers, so it would miss the decimal comma in such a file.
    """

    def proves(mark: str, column: pa.ChunkedArray) -> bool:
        """Return whether `column` has a plain number in which `mark` must be the decimal mark."""
        return bool(_first_match(column, _pattern_for(_UNAMBIGUOUS, mark)))

    with_commas = [column for column in columns.values() if may_contain(column, ",")]
    has_plain_comma = any(proves(",", column) for column in with_commas)
    if has_plain_comma:
        return False
    # `_plain_digits` removes the formatting.
    has_formatted_comma = any(proves(",", _plain_digits(column)) for column in with_commas)
    if not has_formatted_comma:
        return False
    # The comma does not count if another number, formatted or not, has a decimal point.
    has_decimal_point = any(proves(".", _plain_digits(column)) for column in columns.values())
    return not has_decimal_point


def _plain_digits(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return the cells that may be numbers, without units or typographic spaces and signs."""
    import pyarrow.compute as pc

    column = Distinct(column).values
    column = column.filter(pc.invert(pc.match_substring_regex(column, _WORD)))
    column = pc.replace_substring_regex(column, _SPACES, " ")
    column = pc.replace_substring(column, "−", "-")
    return pc.replace_substring_regex(column, _UNIT, r"\1")


def _pattern_for(pattern: str, mark: str) -> str:
    """Fill a pattern's two fields with a decimal mark and with the other mark."""
    other = "." if mark == "," else ","
    # Only `mark` needs escaping, because the patterns use `other` inside square brackets.
    escaped_mark = r"\." if mark == "." else ","
    return pattern.format(mark=escaped_mark, other=other)


def _first_match(column: pa.ChunkedArray, pattern: str) -> str:
    """Return the first value that matches `pattern`, or "" if none does."""
    import pyarrow.compute as pc

    for rows in (column[:FIRST_ROWS], column[FIRST_ROWS:]):
        row = pc.index(pc.match_substring_regex(rows, pattern), True).as_py()
        if row >= 0:
            return str(rows[row].as_py())
    return ""


def parse_column(name: str, column: pa.ChunkedArray, mark: str = ".") -> pa.ChunkedArray:
    """Parse a string column as numbers, booleans or dates, or else leave it as strings.

    Args:
        name: the column's name, for error messages.
        column: strings without surrounding whitespace.
        mark: the decimal mark.

    Raises:
        BadDataError: a column of many numbers has a value that is neither a number nor missing.
    """
    import pyarrow as pa

    # Plain numbers need no cleaning. `_cast` returns None unless it can convert every value.
    if mark == "." and (numbers := _cast(column, pa.float64())) is not None:
        return numbers
    distinct = Distinct(column)
    text = mask_missing(distinct.values)
    if text.null_count == len(text):
        return pa.chunked_array([pa.nulls(len(column))])
    if (numbers := convert_all(text, partial(_parse_numbers, mark=mark))) is not None:
        return distinct.by_row(numbers)
    if (booleans := _cast(text, pa.bool_())) is not None:
        return distinct.by_row(booleans)
    if (dates := parse_dates(text)) is not None:
        return distinct.by_row(dates)
    if _has_few_values(column):  # such as 0, 1, 2 and 3+
        return mask_empty(column)
    if may_contain(text, "+") and (numbers := _cast(without_open_ends(text), pa.float64())):
        return distinct.by_row(numbers)
    _reject_mixed(name, distinct, text, mark)
    return mask_empty(column)


def _has_few_values(column: pa.ChunkedArray) -> bool:
    """Return whether a column repeats so few values that its numbers may be categories."""
    limit = min(_MAX_NUMBERED_CATEGORIES, len(column) / _ROWS_PER_CATEGORY)
    return len(column[:FIRST_ROWS].unique()) <= limit and len(column.unique()) <= limit


def without_open_ends(text: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replace each open-ended number, such as the age 90+, by its bound."""
    import pyarrow.compute as pc

    return pc.replace_substring_regex(text, r"^(\d+)\+$", r"\1")


def concatenate(tables: Sequence[pa.Table]) -> pa.Table:
    """Join tables, of which only some may have a category such as 3+ among a column's numbers.

    Raises:
        ArrowException: the types of another column differ.
    """
    import pyarrow as pa

    types: dict[str, set[pa.DataType]] = defaultdict(set)
    for schema in {table.schema.remove_metadata() for table in tables}:
        for column in schema:
            types[column.name].add(column.type)
    for name, own_types in types.items():
        has_strings = own_types & {pa.string(), pa.large_string()}
        has_numbers = own_types & {pa.int64(), pa.float64()}
        if has_strings and has_numbers and all(name in table.column_names for table in tables):
            tables = _with_common_categories(tables, name)
    return pa.concat_tables(tables, promote_options="permissive")


def _with_common_categories(tables: Sequence[pa.Table], name: str) -> Sequence[pa.Table]:
    """Convert a column to strings if it has a few values, and mostly integers in every table."""
    import pyarrow as pa
    import pyarrow.compute as pc

    columns = [to_strings(table[name]) for table in tables]
    shares = [pc.mean(pc.match_substring_regex(own, r"^-?\d+$")).as_py() or 0 for own in columns]
    joined = pa.chunked_array([chunk for column in columns for chunk in column.chunks])
    if min(shares) <= 0.5 or not _has_few_values(joined):
        return tables
    return [
        table.set_column(table.column_names.index(name), name, column)
        for table, column in zip(tables, columns, strict=True)
    ]


def _parse_numbers(text: pa.ChunkedArray, mark: str) -> pa.ChunkedArray | None:
    """Parse numbers in any format, or return None if some cell is not a number."""
    import pyarrow as pa
    import pyarrow.compute as pc

    numbers = None
    if mark == ".":
        numbers = _cast(text, pa.float64())
    elif not may_contain(text, "."):  # A point would separate thousands.
        numbers = _cast(pc.replace_substring(text, ",", "."), pa.float64())
    return _cast(_normalize_numbers(text, mark), pa.float64()) if numbers is None else numbers


def _cast(column: pa.ChunkedArray, arrow_type: pa.DataType) -> pa.ChunkedArray | None:
    """Convert a column to `arrow_type`, or return None if any value cannot be converted."""
    import pyarrow as pa

    try:
        return convert_all(column, lambda rows: rows.cast(arrow_type))
    except pa.ArrowInvalid:
        return None


def mask_missing(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replace the markers in `MISSING`, in any letter case, by nulls."""
    import pyarrow as pa
    import pyarrow.compute as pc

    is_missing = pc.is_in(pc.utf8_lower(column), pa.array(MISSING, column.type))
    return _mask(column, is_missing)


def _mask(column: pa.ChunkedArray, is_missing: pa.ChunkedArray) -> pa.ChunkedArray:
    import pyarrow.compute as pc

    return pc.if_else(is_missing, None, column) if pc.any(is_missing).as_py() else column


def _normalize_numbers(text: pa.ChunkedArray, mark: str) -> pa.ChunkedArray:
    """Rewrite number strings in plain form, for example "1.234,5 €" as "1234.5".

    `mark` is the decimal mark that the strings use.
    """
    import pyarrow.compute as pc

    text = pc.utf8_slice_codeunits(text, 0, 10_000)  # A longer cell is not a number.
    # NFKC turns no-break spaces and full-width digits into ASCII, but not the typographic minus.
    text = pc.replace_substring(pc.utf8_normalize(text, "NFKC"), "−", "-")
    text = pc.replace_substring_regex(text, _UNIT, r"\1")
    # Thousands separators are removed only from numbers that are grouped correctly.
    thousands_separators = "[ '’.]" if mark == "," else "[ '’,]"
    ungrouped = pc.replace_substring_regex(text, thousands_separators, "")
    is_grouped = pc.match_substring_regex(text, _pattern_for(_GROUPED, mark))
    text = pc.if_else(is_grouped, ungrouped, text)
    if mark == ",":  # The comma becomes a point in numbers such as 1,5 or 1,5e-3, but not in text.
        is_number = pc.match_substring_regex(text, r"^[-+]?\d*,?\d*([eE][-+]?\d+)?$")
        text = pc.if_else(is_number, pc.replace_substring(text, ",", "."), text)
    return text


def _reject_mixed(name: str, distinct: Distinct, text: pa.ChunkedArray, mark: str) -> None:
    """Raise `BadDataError` if a mostly numeric column has a non-numeric cell, such as a typo.

    `text` has the `distinct` values, with nulls for the missing ones.
    """
    import pyarrow.compute as pc

    is_word = distinct.by_row(pc.match_substring_regex(text, _WORD))
    if pc.mean(is_word).as_py() >= 0.5:
        return
    numbers = _normalize_numbers(text, mark)
    is_number = distinct.by_row(pc.match_substring_regex(numbers, PLAIN_NUMBER))
    if pc.mean(is_number).as_py() > 0.5:
        row = pc.index(is_number, False).as_py()
        cell = distinct.by_row(text)[row].as_py()
        raise BadDataError(
            f"column {name}: {cell[:40]!r} in row {row + 1} is not a number, "
            "unlike most of the column; correct it or leave the cell empty"
        )


def to_strings(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a scalar column to strings without surrounding whitespace."""
    import pyarrow as pa

    return trim(column.cast(pa.large_string()))


def mask_empty(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replace the empty strings in a table column by nulls."""
    import pyarrow.compute as pc

    return _mask(column, pc.equal(column, ""))


def has_decimal_labels(column: pa.ChunkedArray) -> bool:
    """Return whether labels are mostly numeric, some with decimals or thousands separators."""
    import pyarrow.compute as pc

    distinct = Distinct(column)
    labels = pc.replace_substring_regex(distinct.values, _SPACES, " ")
    is_number = pc.match_substring_regex(labels, _NUMBER)
    # The last mark must be followed by a non-zero fraction, as in 1.5, or by three digits, as in
    # 1,000. Labels such as 1.0 and 1.00 do not match, because they are plain integers.
    has_mark = pc.match_substring_regex(labels, r"[.,](\d*[1-9]\d*|\d{3})$")
    number_share = pc.mean(distinct.by_row(is_number)).as_py() or 0
    return number_share > 0.5 and bool(pc.any(pc.and_(is_number, has_mark)).as_py())


def colliding_labels(column: pa.ChunkedArray) -> list[str]:
    """Return a warning if distinct labels, such as 1.1 and 1.10, parse to the same number."""
    distinct = column.unique()
    if len(distinct) > _MAX_CODES:
        return []
    # This maps a label without its trailing zeros, such as "1.1", to the first way it was written.
    first_spelling: dict[str, str] = {}
    for label in distinct.to_pylist():
        if "." not in label:
            continue
        other = first_spelling.setdefault(label.rstrip("0"), label)
        if other != label:
            return [
                f"the labels {other} and {label} are read as the same number; if they are class "
                "codes, prefix all labels with a letter"
            ]
    return []


def parse_clients(column: pa.ChunkedArray) -> tuple[pa.ChunkedArray, int]:
    """Parse a string column of client IDs without merging distinct IDs such as 1 and 01.

    Integer IDs become numbers, so that they sort numerically; all others stay strings.

    Returns:
        The IDs, and a value for `FileFormat.revision`. It is 1 if parsing the IDs like labels would
        change the spelling of a decimal ID or merge two IDs, and otherwise 0.
    """
    import pyarrow as pa

    as_labels = parse_labels(column)
    if pa.types.is_floating(as_labels.type):
        # Decimal IDs stay strings. As a number, an ID such as "1.10" would be spelled "1.1".
        spelled_as_numbers = [str(number) for number in as_labels.unique().to_pylist()]
        is_respelled = spelled_as_numbers != column.unique().to_pylist()
        return column, int(is_respelled)
    merges_ids = len(as_labels.unique()) != len(column.unique())  # as with "3" and "3.0"
    if merges_ids:
        return column, 1
    return as_labels, 0


def parse_labels(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Parse labels as numbers if possible, so that 10 sorts after 9. Codes like 007 stay text."""
    import pyarrow as pa
    import pyarrow.compute as pc

    distinct = Distinct(column)
    labels = distinct.values
    # The labels are integers if all have at most 16 digits and no leading zero. A fraction of
    # zeros, as in 3.0, is allowed and removed.
    if pc.all(pc.match_substring_regex(labels, r"^(0|-?[1-9]\d{0,15})([.,]0+)?$")).as_py():
        return distinct.by_row(pc.replace_substring_regex(labels, r"[.,]0+$", "").cast(pa.int64()))
    # The labels are floats if all are decimal numbers and at least one of them is not whole.
    if pc.all(pc.match_substring_regex(labels, r"^-?\d*([.,]\d+)?$")).as_py():
        numbers = _cast(pc.replace_substring(labels, ",", "."), pa.float64())
        if numbers is not None and pc.any(pc.not_equal(pc.floor(numbers), numbers)).as_py():
            return distinct.by_row(numbers)
    return mask_empty(column)


_DATES = {
    r"^\d{4}-\d{1,2}-\d{1,2}": "%Y-%m-%d",
    r"^\d{4}/\d{1,2}/\d{1,2}": "%Y/%m/%d",
    r"^\d{1,2}\.\d{1,2}\.\d{4}": "%d.%m.%Y",
}
"""The `strptime` format for each date pattern in which the order of day and month is known."""
_SLASHED_DATE = r"^\d{1,2}/\d{1,2}/\d{4}"
"""Matches dates such as 3/4/2020, in which either the day or the month may be first."""
_DATE_START = r"^\d+[-/.]\d+[-/.]"
"""Matches every cell that one of those patterns matches."""


def date_format(column: pa.ChunkedArray, default: str = "") -> str:
    """Return the `strptime` format of a column of dates, or "" if it has none.

    `default` decides between day-first and month-first dates if the values do not.
    """
    import pyarrow.compute as pc

    first_rows = mask_missing(to_strings(column[:FIRST_ROWS]))
    if not pc.all(pc.match_substring_regex(first_rows, _DATE_START), min_count=0).as_py():
        return ""
    text = mask_missing(Distinct(to_strings(column)).values)
    for pattern, strptime_format in _DATES.items():
        if pc.all(pc.match_substring_regex(text, pattern)).as_py():
            return strptime_format
    if not pc.all(pc.match_substring_regex(text, _SLASHED_DATE)).as_py():
        return ""

    # Only a day can exceed 12.
    fields = pc.extract_regex(text, r"^(?P<first>\d+)/(?P<second>\d+)")
    first_is_day = pc.max(pc.struct_field(fields, "first").cast("int64")).as_py() > 12
    second_is_day = pc.max(pc.struct_field(fields, "second").cast("int64")).as_py() > 12
    if first_is_day == second_is_day:  # Neither field exceeds 12, or both do.
        return default
    return "%d/%m/%Y" if first_is_day else "%m/%d/%Y"


def parse_dates(text: pa.ChunkedArray, default: str = "") -> pa.ChunkedArray | None:
    """Parse strings as dates with optional times, or return None if they are not dates."""
    import pandas as pd
    import pyarrow as pa

    if not (strptime_format := date_format(text, default)):
        return None
    values = mask_missing(text).to_pandas()
    for candidate in (
        strptime_format,
        f"{strptime_format} %H:%M",
        f"{strptime_format} %H:%M:%S",
        "ISO8601",
    ):
        try:
            dates = pd.to_datetime(values, format=candidate)
        except ValueError:
            continue
        return pa.chunked_array([pa.array(dates.dt.tz_localize(None), pa.timestamp("us"))])
    return None
