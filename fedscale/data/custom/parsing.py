"""Numbers, dates and words as people and spreadsheets write them, read from columns of text."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from fedscale.data.custom.table import BadData

if TYPE_CHECKING:
    import pyarrow as pa

MISSING = (
    "", "na", "n/a", "n.a.", "nan", "null", "none", "nil", "-", "--", "–", "—", "?", ".", "#n/a",
    "#na", "#ref!", "#div/0!", "#value!", "#name?", "#num!", "#null!",
)  # fmt: skip
"""What stands for no number, in small letters; in a column of words only "" does."""
_SURE = r"^[-+]?(\d*{0}(\d{{1,2}}|\d{{4,}})|0?{0}\d{{3}}|\d{{1,3}}([{1} '’]\d{{3}})+{0}\d+)$"
_EITHER = r"^[-+]?[1-9]\d{{0,2}}{0}\d{{3}}$"
_AMOUNT = r"^[-+]?(\d+([.,]\d+)?|\d{1,3}([,'’ ]\d{3})+(\.\d+)?|\d{1,3}([.'’ ]\d{3})+(,\d+)?)$"
"""A number, whatever its marks are."""
_GROUPED = r"^[-+]?\d{{1,3}}([{1} '’]\d{{3}})+({0}\d*)?$"
"""Numbers whose decimal mark {0} is sure; that may be thousands; that have marks between them."""


def decimal(columns: Mapping[str, pa.ChunkedArray], semicolons: bool) -> tuple[str, str]:
    """Return the decimal mark of a file, "," or ".", and a remark where it may be the other.

    Args:
        columns: of text, by name.
        semicolons: whether these stand between columns: then spreadsheets write decimal commas.

    Raises:
        BadData: both are there, or 1.234 may be either.
    """
    import pyarrow.compute as pc

    sure: dict[str, str] = {}
    either: dict[str, str] = {}
    for mark in ",.":
        if mark == "." and not (semicolons or sure or either):
            break  # commas stand between the columns alone: a point is the decimal mark
        for name, column in columns.items():
            if len(sure) + len(either) < 4 and pc.any(pc.match_substring(column, mark)).as_py():
                for pattern, form in ((sure, _SURE), (either, _EITHER)):
                    if mark not in pattern and (value := _first(column, _form(form, mark))):
                        pattern[mark] = f"column {name}: {value}"
    if len(sure) == 2:
        raise BadData(f"has decimal commas and decimal points ({sure[',']}; {sure['.']}); use one")
    if sure:
        return next(iter(sure)), ""
    if "," in either and "." in either:
        raise BadData(f"has {either[',']} and {either['.']}: which of them is a decimal mark?")
    if "," in either:
        value = either[","].rpartition(" ")[2]
        meant = value.replace(",", "." if semicolons else "")
        return "," if semicolons else ".", f"{either[',']} is read as {meant}"
    if "." in either and semicolons:
        value = either["."].rpartition(" ")[2]
        raise BadData(
            f"{either['.']} may be {value.replace('.', '')}, or a fraction; write "
            f"{value.replace('.', '')} or {value.replace('.', ',')}"
        )
    return ".", ""


def _form(pattern: str, mark: str) -> str:
    other = "." if mark == "," else ","
    return pattern.format(r"\." if mark == "." else ",", other)


def _first(column: pa.ChunkedArray, pattern: str) -> str:
    import pyarrow.compute as pc

    row = pc.index(pc.match_substring_regex(column, pattern), True).as_py()
    return "" if row < 0 else str(column[row].as_py())


def typed(name: str, column: pa.ChunkedArray, mark: str = ".") -> pa.ChunkedArray:
    """Return a column of text as numbers, true or false, or days, if it is one; else as words.

    Args:
        name: of the column.
        column: of text without spaces around it.
        mark: the decimal one.

    Raises:
        BadData: most values are numbers, and others are neither numbers nor missing.
    """
    import pyarrow as pa
    import pyarrow.compute as pc

    if mark == "." and (numbers := _cast(column, pa.float64())) is not None:
        return numbers
    missing = pa.array(MISSING, column.type)
    text = pc.if_else(pc.is_in(pc.utf8_lower(column), missing), None, column)
    if text.null_count == len(text):
        return pa.chunked_array([pa.nulls(len(text))])
    if (numbers := _cast(_plain(text, mark), pa.float64())) is not None:
        return numbers
    if (numbers := _cast(text, pa.bool_())) is not None:
        return numbers
    if (numbers := _days(text)) is not None:
        return numbers
    _refuse_mixed(name, text, mark)
    return pc.if_else(pc.equal(column, ""), None, column)


def has_amounts(column: pa.ChunkedArray) -> bool:
    """Whether most labels are numbers, and some of them have fractions or thousands."""
    import pyarrow.compute as pc

    number = pc.match_substring_regex(column, _AMOUNT)
    marked = pc.match_substring_regex(column, r"[.,](\d*[1-9]\d*|\d{3})$")
    return (pc.mean(number).as_py() or 0) > 0.5 and bool(pc.any(pc.and_(number, marked)).as_py())


def names(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return labels or clients: numbers as such, so that 10 follows 9; 007 stays a word."""
    import pyarrow as pa
    import pyarrow.compute as pc

    if pc.all(pc.match_substring_regex(column, r"^(0|-?[1-9]\d{0,15})([.,]0+)?$")).as_py():
        return pc.replace_substring_regex(column, r"[.,]0+$", "").cast(pa.int64())
    if pc.all(pc.match_substring_regex(column, r"^-?\d*([.,]\d+)?$")).as_py():
        numbers = _cast(pc.replace_substring(column, ",", "."), pa.float64())
        if numbers is not None and pc.any(pc.not_equal(pc.floor(numbers), numbers)).as_py():
            return numbers
    return pc.if_else(pc.equal(column, ""), None, column)


def _cast(column: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray | None:
    import pyarrow as pa

    try:
        return column.cast(kind)
    except pa.ArrowInvalid:
        return None


def _plain(text: pa.ChunkedArray, mark: str) -> pa.ChunkedArray:
    """Return numbers as computers write them; all else stays as it is."""
    import pyarrow.compute as pc

    text = pc.replace_substring(pc.utf8_normalize(text, "NFKC"), "−", "-")
    text = pc.replace_substring_regex(text, r"^([-+]?)\s*[€$£¥]\s*|\s*[%€$£¥]$", r"\1")
    bare = pc.replace_substring_regex(text, "[ '’.]" if mark == "," else "[ '’,]", "")
    text = pc.if_else(pc.match_substring_regex(text, _form(_GROUPED, mark)), bare, text)
    if mark == ",":
        number = pc.match_substring_regex(text, r"^[-+]?\d*,?\d*([eE][-+]?\d+)?$")
        text = pc.if_else(number, pc.replace_substring(text, ",", "."), text)
    return text


def _refuse_mixed(name: str, text: pa.ChunkedArray, mark: str) -> None:
    """Refuse a column of numbers in which a few values are none: no word is meant."""
    import pyarrow.compute as pc

    number = pc.match_substring_regex(
        _plain(text, mark), r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"
    )
    if pc.sum(number).as_py() > 0.5 * (len(text) - text.null_count):
        row = pc.index(number, False).as_py()
        raise BadData(
            f"column {name}: {str(text[row].as_py())[:40]!r} in row {row + 1} is no number, as "
            "others are; mend it or leave it empty"
        )


_DATES = {
    r"^\d{4}-\d{1,2}-\d{1,2}": "%Y-%m-%d",
    r"^\d{4}/\d{1,2}/\d{1,2}": "%Y/%m/%d",
    r"^\d{1,2}\.\d{1,2}\.\d{4}": "%d.%m.%Y",
    r"^\d{1,2}/\d{1,2}/\d{4}": "",
}
"""How days are written → how they are read; "" = the day or the month may be first."""


def _days(text: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Return a column of days as such, with the time of day; None: these are none."""
    import pandas as pd
    import pyarrow as pa
    import pyarrow.compute as pc

    for pattern, form in _DATES.items():
        if not pc.all(pc.match_substring_regex(text, pattern)).as_py():
            continue
        if not form:
            first, second = (
                _cast(
                    pc.struct_field(pc.extract_regex(text, r"^(?P<a>\d+)/(?P<b>\d+)"), k), "int64"
                )
                for k in "ab"
            )
            late = [pc.max(part).as_py() > 12 for part in (first, second)]
            if late[0] == late[1]:
                return None
            form = "%d/%m/%Y" if late[0] else "%m/%d/%Y"
        values = text.to_pandas()
        for end in ("", " %H:%M", " %H:%M:%S", "ISO8601"):
            try:
                days = pd.to_datetime(values, format=end if end == "ISO8601" else form + end)
            except ValueError:
                continue
            return pa.chunked_array([pa.array(days.dt.tz_localize(None), pa.timestamp("us"))])
    return None
