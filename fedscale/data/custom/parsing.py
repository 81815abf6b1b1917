"""Parse numbers, dates and identifiers from string columns, in common regional formats.

The main difficulty is the decimal mark: 1,5 and 1.234,5 can only have a decimal comma, whereas the
comma in 1,234 may also separate thousands. `detect_decimal_mark` therefore decides once for a whole
file, and `parse_column` then converts each column. Patterns with the fields {0} and {1} are
templates, which `_pattern_for` fills with the two marks.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedscale.data.custom.table import BadDataError

if TYPE_CHECKING:
    import pyarrow as pa

MISSING = (
    "", "na", "n/a", "n.a.", "nan", "null", "none", "nil", "-", "--", "–", "—", "?", ".", "#n/a",
    "#na", "#ref!", "#div/0!", "#value!", "#name?", "#num!", "#null!",
)  # fmt: skip
"""Lower-case markers of a missing number. In a categorical column, only "" is missing."""
_UNAMBIGUOUS = r"^[-+]?(\d*{0}(\d{{1,2}}|\d{{4,}})|0?{0}\d{{3}}|\d{{1,3}}([{1} '’]\d{{3}})+{0}\d+)$"
"""Matches numbers in which {0} can only be the decimal mark; {1} is the other mark."""
_AMBIGUOUS = r"^[-+]?[1-9]\d{{0,2}}{0}\d{{3}}$"
"""Matches numbers in which {0} may be a decimal mark or a thousands separator."""
_NUMBER = r"^[-+]?(\d+([.,]\d+)?|\d{1,3}([,'’ ]\d{3})+(\.\d+)?|\d{1,3}([.'’ ]\d{3})+(,\d+)?)$"
"""Matches a number with any decimal mark and thousands separator."""
_GROUPED = r"^[-+]?\d{{1,3}}([{1} '’]\d{{3}})+({0}\d*)?$"
"""Matches numbers with thousands separators, given the decimal mark {0}."""
_SPACES = "[\u00a0\u2007\u2009\u202f]"
"""Matches the no-break and thin spaces that separate thousands."""
_UNIT = r"^([-+]?)\s*[€$£¥]\s*|\s*[%€$£¥]$"
"""Matches a currency or percent sign, and captures a sign before it."""
_MAX_CODES = 100
"""Number of distinct decimal labels up to which they may be class codes."""


@dataclass
class FileFormat:
    """The detected format of a delimited file, carried in its Arrow table's schema metadata.

    Attributes:
        separator: the delimiter; empty if the table did not come from a delimited file.
        numbered: the number of columns if the file has no header, or else 0.
        revision: the number of the latest reader bug fix that affects this data, or 0 if none does.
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
        return FileFormat(**json.loads((table.schema.metadata or {}).get(b"fedscale.csv", "{}")))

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
    if _decimal_comma_in_formatted(columns):
        return ",", ""
    # Each maps a mark to an example such as "column price: 1,5".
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


def _guess_mark(ambiguous: Mapping[str, str], semicolons: bool) -> tuple[str, str]:
    """Return the decimal mark and any warning for a file in which no number proves the mark.

    `ambiguous` maps a mark to an example such as "column price: 1,234", which ends with the number.
    """
    if "," in ambiguous and "." in ambiguous:
        raise BadDataError(
            f"the decimal mark is ambiguous ({ambiguous[',']}; {ambiguous['.']}); remove the "
            "thousands separators from the numbers in the file"
        )
    if "," in ambiguous:
        value = ambiguous[","].rpartition(" ")[2]
        if semicolons:
            return ",", f"{ambiguous[',']} is read as {value.replace(',', '.')}"
        return ".", f"{ambiguous[',']} is read as {value.replace(',', '')}"
    if "." in ambiguous and semicolons:
        value = ambiguous["."].rpartition(" ")[2]
        raise BadDataError(
            f"the number in {ambiguous['.']} may mean {value.replace('.', '')} or a decimal "
            f"number, because the point could be a thousands separator; write "
            f"{value.replace('.', '')} or {value.replace('.', ',')} in the file instead"
        )
    return ".", ""


def _find_marks(
    columns: Mapping[str, pa.ChunkedArray], semicolons: bool
) -> tuple[dict[str, str], dict[str, str]]:
    """Find numbers with a comma or a point, and describe one of each for messages.

    Return two dictionaries by mark: numbers such as 1,5, in which it must be the decimal mark, and
    numbers such as 1,234, in which it may separate thousands.
    """
    import pyarrow.compute as pc

    certain: dict[str, str] = {}
    ambiguous: dict[str, str] = {}
    for mark in (",", "."):
        may_use_commas = semicolons or certain or ambiguous
        if mark == "." and not may_use_commas:
            break  # The point is the default, so it needs no evidence.
        for name, column in columns.items():
            if mark in certain and mark in ambiguous:
                break  # One example of each kind is enough.
            if not pc.any(pc.match_substring(column, mark)).as_py():
                continue
            for examples, pattern in ((certain, _UNAMBIGUOUS), (ambiguous, _AMBIGUOUS)):
                if mark in examples:
                    continue
                if value := _first_match(column, _pattern_for(pattern, mark)):
                    examples[mark] = f"column {name}: {value}"
    return certain, ambiguous


def _decimal_comma_in_formatted(columns: Mapping[str, pa.ChunkedArray]) -> bool:
    """Return whether only numbers with units or typographic spaces show a decimal comma.

    `_find_marks` does not recognize such numbers, for example "1,5 €".
    """
    import pyarrow.compute as pc

    def shows(mark: str, column: pa.ChunkedArray) -> bool:
        """Return whether `column` has a number in which `mark` can only be the decimal mark."""
        return bool(_first_match(column, _pattern_for(_UNAMBIGUOUS, mark)))

    with_commas = [
        column for column in columns.values() if pc.any(pc.match_substring(column, ",")).as_py()
    ]
    if any(shows(",", column) for column in with_commas):
        return False  # A plain number shows the comma too.
    if any(shows(",", _plain_digits(column)) for column in with_commas):
        has_decimal_point = any(shows(".", _plain_digits(column)) for column in columns.values())
        return not has_decimal_point
    return False


def _plain_digits(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Remove the units of numbers, and replace their typographic spaces and minus signs."""
    import pyarrow.compute as pc

    column = pc.replace_substring_regex(column, _SPACES, " ")
    column = pc.replace_substring(column, "−", "-")
    return pc.replace_substring_regex(column, _UNIT, r"\1")


def _pattern_for(pattern: str, mark: str) -> str:
    """Fill a pattern's two fields with a decimal mark and with the other mark."""
    other = "." if mark == "," else ","
    return pattern.format(r"\." if mark == "." else ",", other)


def _first_match(column: pa.ChunkedArray, pattern: str) -> str:
    """Return the first value that matches `pattern`, or "" if none does."""
    import pyarrow.compute as pc

    row = pc.index(pc.match_substring_regex(column, pattern), True).as_py()
    return "" if row < 0 else str(column[row].as_py())


def parse_column(name: str, column: pa.ChunkedArray, mark: str = ".") -> pa.ChunkedArray:
    """Parse a string column as numbers, booleans or dates, or else leave it as strings.

    Args:
        name: the column's name, for error messages.
        column: strings without surrounding whitespace.
        mark: the decimal mark.

    Raises:
        BadDataError: a mostly numeric column has a value that is neither a number nor missing.
    """
    import pyarrow as pa

    if mark == "." and (numbers := _cast(column, pa.float64())) is not None:
        return numbers
    text = _mask_missing(column)
    if text.null_count == len(text):
        return pa.chunked_array([pa.nulls(len(text))])
    if (numbers := _cast(_normalize_numbers(text, mark), pa.float64())) is not None:
        return numbers
    if (booleans := _cast(text, pa.bool_())) is not None:
        return booleans
    if (dates := parse_dates(text)) is not None:
        return dates
    _reject_mixed(name, text, mark)
    return mask_empty(column)


def to_strings(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a scalar column to strings without surrounding whitespace."""
    import pyarrow as pa
    import pyarrow.compute as pc

    return pc.utf8_trim_whitespace(column.cast(pa.large_string()))


def mask_empty(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replace the empty strings in a table column by nulls."""
    import pyarrow.compute as pc

    return pc.if_else(pc.equal(column, ""), None, column)


def _mask_missing(column: pa.ChunkedArray) -> pa.ChunkedArray:
    import pyarrow as pa
    import pyarrow.compute as pc

    return pc.if_else(pc.is_in(pc.utf8_lower(column), pa.array(MISSING, column.type)), None, column)


def has_decimal_labels(column: pa.ChunkedArray) -> bool:
    """Return whether labels are mostly numeric, some with decimals or thousands separators."""
    import pyarrow.compute as pc

    column = pc.replace_substring_regex(column, _SPACES, " ")
    is_number = pc.match_substring_regex(column, _NUMBER)
    has_mark = pc.match_substring_regex(column, r"[.,](\d*[1-9]\d*|\d{3})$")  # but not 1.0
    number_share = pc.mean(is_number).as_py() or 0
    return number_share > 0.5 and bool(pc.any(pc.and_(is_number, has_mark)).as_py())


def colliding_labels(column: pa.ChunkedArray) -> list[str]:
    """Return a warning if distinct labels, such as 1.1 and 1.10, parse to the same number."""
    distinct = column.unique()
    if len(distinct) > _MAX_CODES:
        return []
    first_spelling: dict[str, str] = {}  # by the label without its trailing zeros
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

    Integer IDs become numbers, so that they sort numerically; all others stay strings. Return the
    IDs and a flag, which is 1 if earlier fedscale releases misread them and otherwise 0.
    """
    import pyarrow as pa

    parsed = parse_labels(column)
    # The flag is 1 if parsing respells a decimal ID (1.10 as 1.1) or merges distinct IDs.
    if pa.types.is_floating(parsed.type):
        is_respelled = list(map(str, parsed.unique().to_pylist())) != column.unique().to_pylist()
        return column, int(is_respelled)
    if len(parsed.unique()) == len(column.unique()):
        return parsed, 0
    return column, 1


def parse_labels(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Parse labels as numbers if possible, so that 10 sorts after 9. Codes like 007 stay text."""
    import pyarrow as pa
    import pyarrow.compute as pc

    # Integers without leading zeros, perhaps written as 3.0
    if pc.all(pc.match_substring_regex(column, r"^(0|-?[1-9]\d{0,15})([.,]0+)?$")).as_py():
        return pc.replace_substring_regex(column, r"[.,]0+$", "").cast(pa.int64())
    # Decimal numbers, of which at least one is not whole
    if pc.all(pc.match_substring_regex(column, r"^-?\d*([.,]\d+)?$")).as_py():
        numbers = _cast(pc.replace_substring(column, ",", "."), pa.float64())
        if numbers is not None and pc.any(pc.not_equal(pc.floor(numbers), numbers)).as_py():
            return numbers
    return mask_empty(column)


def _cast(column: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray | None:
    """Convert a column to the type `kind`, or return None if any value cannot be converted."""
    import pyarrow as pa

    try:
        return column.cast(kind)
    except pa.ArrowInvalid:
        return None


def _normalize_numbers(text: pa.ChunkedArray, mark: str) -> pa.ChunkedArray:
    """Rewrite number strings in plain form, for example "1.234,5 €" as "1234.5".

    `mark` is the decimal mark that the strings use.
    """
    import pyarrow.compute as pc

    text = pc.utf8_slice_codeunits(text, 0, 10_000)  # A longer cell is not a number.
    text = pc.replace_substring(pc.utf8_normalize(text, "NFKC"), "−", "-")
    text = pc.replace_substring_regex(text, _UNIT, r"\1")
    # Thousands separators are removed only from numbers that are grouped correctly.
    ungrouped = pc.replace_substring_regex(text, "[ '’.]" if mark == "," else "[ '’,]", "")
    is_grouped = pc.match_substring_regex(text, _pattern_for(_GROUPED, mark))
    text = pc.if_else(is_grouped, ungrouped, text)
    if mark == ",":
        is_number = pc.match_substring_regex(text, r"^[-+]?\d*,?\d*([eE][-+]?\d+)?$")
        text = pc.if_else(is_number, pc.replace_substring(text, ",", "."), text)
    return text


def _reject_mixed(name: str, text: pa.ChunkedArray, mark: str) -> None:
    """Raise `BadDataError` if a mostly numeric column has a non-numeric cell, such as a typo."""
    import pyarrow.compute as pc

    is_number = pc.match_substring_regex(
        _normalize_numbers(text, mark), r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"
    )
    if pc.sum(is_number).as_py() > 0.5 * (len(text) - text.null_count):
        row = pc.index(is_number, False).as_py()
        raise BadDataError(
            f"column {name}: {str(text[row].as_py())[:40]!r} in row {row + 1} is not a number, "
            "unlike most of the column; correct it or leave the cell empty"
        )


_DATES = {
    r"^\d{4}-\d{1,2}-\d{1,2}": "%Y-%m-%d",
    r"^\d{4}/\d{1,2}/\d{1,2}": "%Y/%m/%d",
    r"^\d{1,2}\.\d{1,2}\.\d{4}": "%d.%m.%Y",
    r"^\d{1,2}/\d{1,2}/\d{4}": "",
}
"""The `strptime` format for each date pattern; "" if either the day or the month may be first."""


def date_format(column: pa.ChunkedArray, default: str = "") -> str:
    """Return the `strptime` format of a column of dates, or "" if it has none.

    `default` decides between day-first and month-first dates if the values do not.
    """
    import pyarrow.compute as pc

    text = _mask_missing(to_strings(column))
    for pattern, form in _DATES.items():
        if not pc.all(pc.match_substring_regex(text, pattern)).as_py():
            continue
        if form:
            return form
        # Only a day can exceed 12.
        fields = pc.extract_regex(text, r"^(?P<first>\d+)/(?P<second>\d+)")
        first_is_day = pc.max(pc.struct_field(fields, "first").cast("int64")).as_py() > 12
        second_is_day = pc.max(pc.struct_field(fields, "second").cast("int64")).as_py() > 12
        if first_is_day == second_is_day:  # Neither field exceeds 12, or both do.
            return default
        return "%d/%m/%Y" if first_is_day else "%m/%d/%Y"
    return ""


def parse_dates(text: pa.ChunkedArray, default: str = "") -> pa.ChunkedArray | None:
    """Parse strings as dates with optional times, or return None if they are not dates."""
    import pandas as pd
    import pyarrow as pa

    if not (form := date_format(text, default)):
        return None
    values = _mask_missing(text).to_pandas()
    for candidate in (form, f"{form} %H:%M", f"{form} %H:%M:%S", "ISO8601"):
        try:
            dates = pd.to_datetime(values, format=candidate)
        except ValueError:
            continue
        return pa.chunked_array([pa.array(dates.dt.tz_localize(None), pa.timestamp("us"))])
    return None
