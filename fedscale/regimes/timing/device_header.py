"""Find the known columns and their units in the header of a CSV file of devices.

The files come from spreadsheets and measurement tools, so the header is read leniently. A title is
one of its cells. For example, the title "Uplink (kbit/s)" names the column "upload", in kilobits
per second. `find_columns` is the main function.
"""

from __future__ import annotations

import difflib
import re
from typing import NamedTuple

from fedscale.regimes.timing.device_units import unit_factor
from fedscale.regimes.timing.devices import Device

_ALIASES = {
    "upload": "upload|uplink|upstream|up|ul",
    "download": "download|downlink|downstream|down|dl",
    "bandwidth": "bandwidth|bw|(?:network|link|connection) (?:speed|throughput)|bit ?rate",
    # The lookahead accepts a title that is only a unit, such as "GFLOPS", without consuming it.
    "speed": "speed|compute|(?=[kmgt]?flop)",
    "round trip": "round trip|rtt|ping",
    "latency": "latency|delay",
    "availability": "availability|uptime|online",
    "client": "clients?|id|name|device|site|user|writer|hospital|node|host",
}
"""Maps each known column to a pattern of its name and aliases. They are tried in this order."""
_WORD_BOUNDARY = re.compile(
    r"[\s_()\[\],:.-]+"  # white space and punctuation
    r"|(?<=[a-z]{3})(?=[A-Z])"  # the capital in "uploadSpeed", but not that in "kB" or "MiB"
    r"|(?<=[a-z]{4})/"  # the slash in "latency/ms", but not that in "MB/s"
)
"""Matches what separates the words of a title."""
_QUALIFIERS = re.compile(
    r"(?i)\b(network|link|device|client|cpu|gpu|mean|average|avg|one way|in|id|name|time|rate|"
    r"speed|bandwidth|bw|latency|delay|compute|probability|fraction)\b"
)
"""Matches the words that may accompany a column's name without changing its meaning.

The words in `_NO_RATE` and `_NO_LATENCY` are exceptions for some columns.
"""
_RATES = ("speed", "upload", "download", "bandwidth")
_NO_RATE = re.compile(r"(?i)\b(time|duration|latency|delay|probability|fraction)\b")
"""Matches the words that make a title such as "upload time" another quantity than a rate."""
_NO_LATENCY = re.compile(r"(?i)\b(compute|cpu|gpu|probability|fraction)\b")
"""Matches the words that make a title such as "GPU latency" another quantity than a link's."""
_SUGGESTED_UNITS = {
    "speed": "GFLOP/s",
    "latency": "s or ms",
    "round trip": "s or ms",
    "availability": "%",
}
"""The units that an error message suggests for the columns that are not bandwidths."""


class Column(NamedTuple):
    """A known column's position in the header, and its unit as written there, or ""."""

    position: int
    unit: str


def find_columns(header: list[str], legacy: bool) -> tuple[dict[str, Column], list[str]]:
    """Return the known columns by name, and warnings about ignored columns and unclear units.

    With `legacy`, a title such as "upload time" names a rate, as in stored runs without a
    `correction`.
    """
    columns = _match_titles(header, legacy)
    # "bandwidth" and "round trip" only stand in for more specific columns that are missing.
    if bandwidth := columns.pop("bandwidth", None):
        columns = {"upload": bandwidth, "download": bandwidth} | columns
    if "latency" in columns:
        columns.pop("round trip", None)
    used = {column.position for column in columns.values()}
    unused_titles = [title for n, title in enumerate(header) if title and n not in used]
    required = ("speed", "upload", "download")  # The other fields of a `Device` have defaults.
    if missing := [name for name in required if name not in columns]:
        raise ValueError(_missing_column_message(missing, unused_titles))
    notes = []
    if unused := ", ".join(map(repr, unused_titles)):
        notes.append(
            f"these columns are ignored: {unused:.200} (a device has {', '.join(Device._fields)})"
        )
    if capitals := [unit for _, unit in columns.values() if unit.endswith("BPS")]:
        notes.append(f"{capitals[0]} is read as bits per second; write Mbit/s or MB/s to be exact")
    return columns, notes


def _missing_column_message(missing: list[str], unused_titles: list[str]) -> str:
    """Explain which titles the header needs, starting with one that is probably meant for them."""
    for name in missing:
        for title in unused_titles:
            if unit := _rate_unit_in(title, name):
                return (
                    f"the column {name} is missing from the CSV file, because {title!r} is not "
                    f"understood; if that is the column, call it '{name} ({unit})'"
                )
    unused = ", ".join(map(repr, unused_titles))
    not_understood = f" (not understood: {unused:.200})" if unused else ""
    has_durations = any(map(_names_other_quantity, unused_titles))
    advice = " instead of durations" if has_durations else ""
    return (
        f"the column {missing[0]} is missing from the CSV file{not_understood}; its header must "
        "contain 'speed' in GFLOP/s, and either 'bandwidth' or both 'upload' and 'download' in "
        f"Mbit/s{advice}, unless a title states another unit, as 'upload (kbit/s)' does"
    )


def _rate_unit_in(title: str, name: str) -> str:
    """Return the word of a title that is a unit of the rate `name`, or "" if it has none.

    A title that names the opposite direction, as "DL_bitrate (kbps)" does for "upload", gives "".
    """
    text = _WORD_BOUNDARY.sub(" ", title)
    opposite = {"upload": "download", "download": "upload"}.get(name)
    if opposite and re.search(rf"(?i)\b(?:{_ALIASES[opposite]})\b", text):
        return ""
    return next((word for word in text.split() if unit_factor(name, word)), "")


def _match_titles(header: list[str], legacy: bool) -> dict[str, Column]:
    """Return the columns that the header names, by key of `_ALIASES`.

    Raises:
        ValueError: A column occurs twice, has an unknown unit, or seems to be misspelled.
    """
    columns: dict[str, Column] = {}
    for position in _reading_order(header):
        title = header[position]
        if not legacy and _names_other_quantity(title):
            continue
        found = _parse_title(title)
        if found is None:
            _reject_mistyped_title(title)  # Any other unknown title is ignored.
            continue
        column, unit = found
        if column not in columns:
            columns[column] = Column(position, unit)
            continue
        # The column already has a title. A further alias, such as "uplink" after "upload", is
        # ignored, and so is a further column of IDs. A second "upload" is an error.
        if _first_word(title) == column and column != "client":
            raise ValueError(f"the CSV file has two {column} columns; remove one")
    return columns


def _reading_order(header: list[str]) -> list[int]:
    """Return the positions of all titles, starting with those that begin with a key of `_ALIASES`.

    The first title that is read for a column wins. In the header ["uplink", "upload"], the order
    [1, 0] thus prefers the column's own name to its alias.
    """
    first_words = [_first_word(title) for title in header]
    with_own_name = [position for position, word in enumerate(first_words) if word in _ALIASES]
    others = [position for position, word in enumerate(first_words) if word not in _ALIASES]
    return with_own_name + others


def _parse_title(title: str) -> tuple[str, str] | None:
    """Split a title into the known column that it names and its unit, or return None.

    For example, "Uplink (MB/s)" gives ("upload", "MB/s"), and "ping" gives ("round trip", "").
    """
    text = _WORD_BOUNDARY.sub(" ", title)
    for name, pattern in _ALIASES.items():
        if match := re.search(rf"(?i)\b(?:{pattern})\b", text):
            # Whatever remains of the title without the name and its qualifiers must be a unit.
            # For "mean uplink speed Mbps", the name is "uplink" and the unit is "Mbps".
            without_name = f"{text[: match.start()]} {text[match.end() :]}"
            unit = _QUALIFIERS.sub("", without_name).strip()
            if unit_factor(name, unit):
                return name, unit
    return None


def _names_other_quantity(title: str) -> bool:
    """Return whether a title has a known column's name but another meaning, as "upload time" does.

    The unit of a rate settles the meaning, whatever the other words say.
    """
    text = _WORD_BOUNDARY.sub(" ", title)
    column, unit = _parse_title(title) or (_first_word(title), "")
    if column in _RATES:
        return not unit and bool(_NO_RATE.search(text))
    return column in ("latency", "round trip") and bool(_NO_LATENCY.search(text))


def _reject_mistyped_title(title: str) -> None:
    """Raise a ValueError if a title that is not understood seems to be meant for a known column."""
    word = _first_word(title)
    # In "upload (packets)", the first word names a quantity, so the unit must be at fault.
    if word in _ALIASES and word != "client":
        raise ValueError(
            f"the CSV column {title!r} has an unknown unit; use one such as "
            f"{_SUGGESTED_UNITS.get(word, 'Mbit/s or MB/s')}"
        )
    # In "uplaod", the first word is close to the name of a field of `Device`.
    if close := difflib.get_close_matches(word, Device._fields, n=1, cutoff=0.75):
        raise ValueError(f"the CSV column {title!r} is unknown; did you mean {close[0]}?")


def _first_word(title: str) -> str:
    """Return a title's first run of letters and digits in lower case, or "" if it has none."""
    words = re.findall(r"[^\W_]+", title.lower())
    return words[0] if words else ""


def may_be_header(cells: list[str]) -> bool:
    """Return whether at least two of a line's cells name known columns."""
    return sum(_parse_title(cell) is not None for cell in cells) > 1


def append_units(header: list[str], units: list[str]) -> list[str]:
    """Merge a row of units into the header above it.

    For example, the title "latency" above "(ms)" becomes "latency (ms)". A title that already has
    that unit stays as it is.
    """
    padded_units = units + [""] * len(header)  # The row of units may be shorter than the header.
    titles = []
    for title, unit in zip(header, padded_units, strict=False):
        found = _parse_title(title)
        unit_in_title = found[1] if found else ""
        already_has_unit = unit_in_title == unit.strip("()[]")
        titles.append(title if already_has_unit else f"{title} {unit}")
    return titles


def join_bracketed_units(header: list[str]) -> list[str]:
    """Join titles such as "latency" and "(ms)" that a space-separated file has split."""
    titles: list[str] = []
    for cell in header:
        if titles and cell.startswith(("(", "[")):
            titles[-1] += f" {cell}"
        else:
            titles.append(cell)
    return titles
