"""Read dates that have the English name of their month, such as 16 Feb 2024 or May 3rd, 2024."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedscale.data.custom.tables import parsing
from fedscale.data.custom.tables.string_columns import Distinct, convert_all

if TYPE_CHECKING:
    import pyarrow as pa

REVISION = 10
"""Marks tables with a column of such dates."""
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*[., ]+)?"
_DAY = r"(?P<day>\d{1,2})(?:st|nd|rd|th)?"
_MONTH = rf"(?P<month>{'|'.join(_MONTHS)})(?:r?uary|ch|il|e|y|ust|t|t?ember|ober)?"
_YEAR = r"(?P<year>\d{4})"
_GAP = r"[ ,./-]*"
_TIME = r"(?:,? (?P<time>\d{1,2}:\d{2}(?::\d{2})?))?"
_ORDERS = (
    _GAP.join((_DAY, _MONTH, _YEAR)),
    _GAP.join((_MONTH, _DAY, rf"\b{_YEAR}")),
    _GAP.join((_YEAR, _MONTH, _DAY)),
)


def parse_dates(text: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Parse strings as such dates with optional times, or return None unless all of them are."""
    distinct = Distinct(text)
    iso_dates = convert_all(distinct.values, _all_to_iso)
    dates = None if iso_dates is None else parsing.parse_dates(iso_dates)
    return None if dates is None else distinct.by_row(dates)


def _all_to_iso(text: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Rewrite dates in any of the orders, or return None if some cell has none of them."""
    import pyarrow.compute as pc

    text = pc.utf8_lower(pc.utf8_normalize(text, "NFKC"))  # NFKC replaces no-break spaces.
    text = parsing.mask_missing(text)
    iso_dates = pc.coalesce(*(_to_iso(text, order) for order in _ORDERS))
    return None if iso_dates.null_count > text.null_count else iso_dates


def _to_iso(text: pa.ChunkedArray, order: str) -> pa.ChunkedArray:
    """Rewrite the dates that match the pattern `order` as 2024-2-16 10:30; others become null."""
    import pyarrow as pa
    import pyarrow.compute as pc

    fields = pc.extract_regex(text.cast(pa.string()), f"^{_WEEKDAY}{order}{_TIME}$")
    year, month, day, time = (
        pc.struct_field(fields, name) for name in ("year", "month", "day", "time")
    )
    month_number = pc.add(pc.index_in(month, pa.array(_MONTHS)), 1).cast(pa.string())
    date = pc.binary_join_element_wise(year, month_number, day, "-")
    return pc.utf8_rtrim_whitespace(pc.binary_join_element_wise(date, time, " "))


def looks_like_date(cell: str) -> bool:
    """Return whether a short cell starts like such a date, even one that `parse_dates` rejects."""
    start = rf"{_WEEKDAY}(\d{{1,4}}{_GAP})?{_MONTH}{_GAP}\d+"
    return len(cell) < 40 and bool(re.match(rf"{start}([ ,:+-]+\d.*)?$", cell.lower()))
