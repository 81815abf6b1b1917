"""Divide names such as voice_S017_3 into parts, which `data.group_by=name:2` can select."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedscale.data.custom.tables.frame import is_string

if TYPE_CHECKING:
    import pyarrow as pa

_PART = r"\pL*\d+|\pL+"
"""A part is a word, a number, or a word with its number."""
_MAX_PARTS = 8
_MAX_SPACES = 4
_SELECTION = re.compile(r"(.+):([1-9]\d?)")


def split_selection(selection: str) -> tuple[str, int]:
    """Return the column and the part that "name:2" selects; the part of a plain name is 0."""
    match = _SELECTION.fullmatch(selection)
    return (match[1], int(match[2])) if match else (selection, 0)


def name_part(names: pa.ChunkedArray, number: int) -> pa.ChunkedArray:
    """Return one part of each name, counted from 1, or "-" if the name has fewer."""
    import pyarrow.compute as pc

    separated = pc.replace_substring_regex(names, f"({_PART})", r"\1 ")
    pattern = rf"^(?:[^\pL\d]*[\pL\d]+ ){{{number - 1}}}[^\pL\d]*(?P<part>[\pL\d]+)"
    parts = pc.struct_field(pc.extract_regex(separated, pattern), "part")
    return pc.if_else(names.is_null(), None, parts.fill_null("-"))


def has_digits(names: pa.ChunkedArray) -> bool:
    """Return whether nearly all of the first names are short and have a digit, as codes do."""
    import pyarrow.compute as pc

    first = names[:200]
    is_short = pc.less(pc.count_substring(first, " "), _MAX_SPACES)
    is_code = pc.and_(is_short, pc.match_substring_regex(first, r"\d"))
    return bool((pc.mean(is_code).as_py() or 0) > 0.9)


def name_parts(name: str, column: pa.ChunkedArray) -> dict[str, pa.ChunkedArray]:
    """Return the parts of a column of codes by their selections, or {} for any other column."""
    import pyarrow.compute as pc

    if not (is_string(column) and has_digits(column)):
        return {}
    count = min(_MAX_PARTS, pc.max(pc.count_substring_regex(column[:200], _PART)).as_py())
    numbers = range(1, count + 1) if count > 1 else ()
    return {f"{name}:{number}": name_part(column, number) for number in numbers}
