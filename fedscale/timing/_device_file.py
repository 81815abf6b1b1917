"""Parse the headers, units and rows of a CSV file of devices.

The files come from spreadsheets and measurement tools, so titles and units are read leniently. For
example, the title "Uplink (kbit/s)" names the column `upload`, in kilobits per second. Values are
converted to the default units of a `Device`: GFLOP/s, Mbit/s, seconds, and a fraction for the
availability.

The entry point is `read_device_file`. The functions after it read, in this order, a unit, a title
(one cell of the header), the whole header, the cells of a row, and the whole table. Notes are
warnings for the user.
"""

from __future__ import annotations

import difflib
import re
from functools import lru_cache
from typing import NamedTuple

from fedscale.data._text_tables import TextTable, split_header, to_number
from fedscale.data.settings_files import read_unchanged
from fedscale.timing.devices import Device


class DeviceFile(NamedTuple):
    """The devices in row order, their client IDs ([] if there are none), and warnings.

    `strict` is true if the title of the ID column starts with "client". The IDs must then identify
    the clients, whereas those in a column such as "name" or "host" may merely label the devices.
    """

    devices: list[Device]
    clients: list[str]
    notes: list[str]
    strict: bool


@lru_cache(maxsize=4)
def read_device_file(path: str, digest: str) -> DeviceFile:
    """Read a CSV file of devices whose SHA-256 must equal `digest`."""
    try:
        lines = read_unchanged(path, digest, comments=True)
        table = split_header(lines, _may_be_header)  # This finds the header among the first lines.
        return _parse(table)
    except ValueError as error:
        raise ValueError(f"devices.file={path}: {error}") from None


def _may_be_header(cells: list[str]) -> bool:
    """Return whether at least two of a line's cells name known columns."""
    return sum(_title(cell) is not None for cell in cells) > 1


_PREFIXES = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2**10, "mi": 2**20, "gi": 2**30}
"""The factor of each decimal or binary prefix of a unit."""
_PER_SECOND = r"(?:ps|(?:/|per)?s(?:ec(?:ond)?)?)"
"""Matches the end of a rate's unit, such as "ps", "/s" or "persecond"."""
_TIMES = {
    r"s|secs?|seconds?": 1,
    r"ms|msecs?|millis(econds?)?": 1e-3,
    r"[uµμ]s|microseconds?": 1e-6,
}
"""The length in seconds of each unit of time, by the pattern of its names."""


def _factor(name: str, unit: str) -> float | None:
    """Return the factor from `unit` to the default unit of the column `name`; None if unknown.

    For example, the column "latency" and the unit "ms" give 0.001, because its default is seconds.
    """
    unit = unit.replace(" ", "")
    lower = unit.lower()
    if not unit:
        return 1
    if name == "client":  # Client IDs have no unit.
        return None
    if name == "availability":
        return 0.01 if lower in ("%", "percent", "pct") else None
    if name in ("latency", "round trip"):
        return next((factor for key, factor in _TIMES.items() if re.fullmatch(key, lower)), None)
    if name == "speed":
        flops = re.fullmatch(rf"([kmgt]?)flops?{_PER_SECOND}?", lower)
        return _PREFIXES[flops[1]] / 1e9 if flops else None
    return _bandwidth_factor(unit)  # The remaining columns are bandwidths.


def _bandwidth_factor(unit: str) -> float | None:
    """Return the factor from `unit` to Mbit/s; None if the unit is unknown or ambiguous."""
    lower = unit.lower()
    rate = re.fullmatch(rf"({'|'.join(_PREFIXES)})(bits?|bytes?|b){_PER_SECOND}", lower)
    if not rate:
        return None
    prefix, quantity = rate.groups()  # For "kbit/s", these are "k" and "bit".
    if quantity != "b":
        is_bytes = quantity.startswith("byte")
    elif _has_mixed_case(unit):
        # The case of the letter decides: "MB/s" means bytes, and "Mb/s" means bits.
        letter_as_written = unit[rate.start(2) : rate.end(2)]
        is_bytes = letter_as_written == "B"
    elif lower.endswith("ps"):  # "mbps" and "MBPS" are read as bits.
        is_bytes = False
    else:  # "mb/s" and "MB/S" may mean either.
        return None
    return _PREFIXES[prefix] * (8 if is_bytes else 1) / 1e6


def _has_mixed_case(text: str) -> bool:
    """Return whether a text has both capital and small letters."""
    return text not in (text.lower(), text.upper())


_NAMES = {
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
"""Matches the words that may accompany a column's name without changing its meaning."""


def _title(title: str) -> tuple[str, str] | None:
    """Split a title into the known column that it names and its unit, or return None.

    For example, "Uplink (MB/s)" gives ("upload", "MB/s"), and "ping" gives ("round trip", "").
    """
    text = _WORD_BOUNDARY.sub(" ", title)
    for name, pattern in _NAMES.items():
        if match := re.search(rf"(?i)\b(?:{pattern})\b", text):
            # Whatever remains of the title without the name and its qualifiers must be a unit.
            # For "mean uplink speed Mbps", the name is "uplink" and the unit is "Mbps".
            without_name = f"{text[: match.start()]} {text[match.end() :]}"
            unit = _QUALIFIERS.sub("", without_name).strip()
            if _factor(name, unit):
                return name, unit
    return None


def _match_titles(header: list[str]) -> dict[str, tuple[int, str]]:
    """Return the position and the unit of the columns that the header names, by key of `_NAMES`.

    Raises:
        ValueError: A column occurs twice, has an unknown unit, or seems to be misspelled.
    """
    columns: dict[str, tuple[int, str]] = {}
    for position in _reading_order(header):
        title = header[position]
        found = _title(title)
        if found is None:
            _reject_mistyped_title(title)  # Any other unknown title is ignored.
            continue
        column, unit = found
        if column not in columns:
            columns[column] = (position, unit)
            continue
        # The column already has a title. A further alias, such as "uplink" after "upload", is
        # ignored, and so is a further column of IDs. A second "upload" is an error.
        if _first_word(title) == column and column != "client":
            raise ValueError(f"the CSV file has two {column} columns; remove one")
    return columns


def _reading_order(header: list[str]) -> list[int]:
    """Return the positions of all titles, starting with those that begin with a key of `_NAMES`.

    The first title that is read for a column wins. In the header ["uplink", "upload"], the order
    [1, 0] thus prefers the column's own name to its alias.
    """
    first_words = [_first_word(title) for title in header]
    with_own_name = [position for position, word in enumerate(first_words) if word in _NAMES]
    others = [position for position, word in enumerate(first_words) if word not in _NAMES]
    return with_own_name + others


_EXAMPLES = {"speed": "GFLOP/s", "latency": "s or ms", "round trip": "s or ms", "availability": "%"}
"""The units that an error message suggests for the columns that are not bandwidths."""


def _reject_mistyped_title(title: str) -> None:
    """Raise a ValueError if a title that is not understood seems to be meant for a known column."""
    word = _first_word(title)
    # In "upload (packets)", the first word names a quantity, so the unit must be at fault.
    if word in _NAMES and word != "client":
        raise ValueError(
            f"the CSV column {title!r} has an unknown unit; use one such as "
            f"{_EXAMPLES.get(word, 'Mbit/s or MB/s')}"
        )
    # In "uplaod", the first word is close to the name of a field of `Device`.
    if close := difflib.get_close_matches(word, Device._fields, n=1, cutoff=0.75):
        raise ValueError(f"the CSV column {title!r} is unknown; did you mean {close[0]}?")


def _first_word(title: str) -> str:
    """Return a title's first run of letters and digits in lower case, or "" if it has none."""
    words = re.findall(r"[^\W_]+", title.lower())
    return words[0] if words else ""


def _columns(header: list[str], notes: list[str]) -> dict[str, tuple[int, str]]:
    """Return the position and the unit of each known column, and add a note on the others."""
    columns = _match_titles(header)
    # "bandwidth" and "round trip" only stand in for more specific columns that are missing.
    if bandwidth := columns.pop("bandwidth", None):
        columns = {"upload": bandwidth, "download": bandwidth} | columns
    if "latency" in columns:
        columns.pop("round trip", None)
    used = {position for position, _ in columns.values()}
    unused = ", ".join(repr(title) for n, title in enumerate(header) if title and n not in used)
    required = ("speed", "upload", "download")  # The other fields of a `Device` have defaults.
    if missing := [name for name in required if name not in columns]:
        not_understood = f" (not understood: {unused:.200})" if unused else ""
        raise ValueError(
            f"the column {missing[0]} is missing from the CSV file{not_understood}; its header "
            "must contain 'speed' and either 'bandwidth' or both 'upload' and 'download'"
        )
    if unused:
        notes.append(
            f"these columns are ignored: {unused:.200} (a device has {', '.join(Device._fields)})"
        )
    if capitals := [unit for _, unit in columns.values() if unit.endswith("BPS")]:
        notes.append(f"{capitals[0]} is read as bits per second; write Mbit/s or MB/s to be exact")
    return columns


def _is_row_of_units(cells: list[str]) -> bool:
    """Return whether a row has no digits and no spreadsheet errors, such as #N/A."""
    return not re.search(r"\d|#", "".join(cells))


def _append_units(header: list[str], units: list[str]) -> list[str]:
    """Merge a row of units into the header above it.

    For example, the title "latency" above "(ms)" becomes "latency (ms)". A title that already has
    that unit stays as it is.
    """
    padded_units = units + [""] * len(header)  # The row of units may be shorter than the header.
    titles = []
    for title, unit in zip(header, padded_units, strict=False):
        found = _title(title)
        unit_in_title = found[1] if found else ""
        already_has_unit = unit_in_title == unit.strip("()[]")
        titles.append(title if already_has_unit else f"{title} {unit}")
    return titles


def _join_bracketed_units(header: list[str]) -> None:
    """Join, in place, titles such as "latency" and "(ms)" that a space-separated file has split."""
    position = 1
    while position < len(header):
        if header[position].startswith(("(", "[")):
            unit = header.pop(position)
            header[position - 1] += f" {unit}"
        else:
            position += 1


_END_OF_NUMBER = re.compile(
    r"(?<=\d)\s*(?=[^\d\s.,'’]+$|$)"  # after the last digit, if one word or nothing follows
    r"|$"  # otherwise the end of the cell
)
"""Matches the place where a cell is split into its number and its unit.

The word after the number must have no digits and none of the separators that occur within numbers.
For example, "1'500 kbit/s" splits into "1'500" and "kbit/s", and "20" into "20" and "". A cell
without such a place, such as "fast", splits into itself and "".
"""


def _is_ambiguous(digits: str, decimal_commas: bool) -> bool:
    """Return whether a number's only separator may be a decimal mark or a thousands separator.

    "1,500" may be 1.5 or 1500. In a file that has decimal commas, the same is true of "1.500".
    """
    separator = "[,.]" if decimal_commas else ","
    return bool(re.fullmatch(r"[1-9]\d{0,2}" + separator + r"\d{3}", digits))


def _value(name: str, cell: str, unit: str, decimal_commas: bool) -> float:
    """Convert a cell to the column's default unit. A unit in the cell replaces the header's."""
    digits, own_unit = _END_OF_NUMBER.split(cell, maxsplit=1)
    if _is_ambiguous(digits, decimal_commas):
        raise ValueError(
            f"the device's {name} is {cell!r}, which is ambiguous; write the number without a "
            "thousands separator, such as 1500 or 1.5 instead of 1,500"
        )
    number = to_number(digits)
    factor = _factor(name, own_unit or unit)
    if number is None or factor is None:
        raise ValueError(
            f"the device's {name} is {cell!r} but must be a number; correct this cell of the CSV "
            "file"
        )
    return factor * number


def _device(cells: list[str], columns: dict[str, tuple[int, str]], decimal_commas: bool) -> Device:
    """Return the validated device that one row describes."""
    values = {
        name: _value(name, cells[position], unit, decimal_commas)
        for name, (position, unit) in columns.items()
    }
    round_trip = values.pop("round trip", 0)
    values.setdefault("latency", round_trip / 2)  # The latency is one-way.
    device = Device(**values)
    device.validate()
    return device


def _parse(table: TextTable) -> DeviceFile:
    """Convert a table, whose rows are (line number, cells) pairs, to devices."""
    header, rows, notes = table
    first_cells = rows[0][1] if rows else []
    if rows and _is_row_of_units(first_cells):
        header = _append_units(header, units=first_cells)
        rows = rows[1:]
    _join_bracketed_units(header)
    columns = _columns(header, notes)
    if not rows:
        raise ValueError("the CSV file of devices has only a header; add one row per device")
    # The client IDs are read separately, so that `columns` has only the quantities of a device.
    client_position = columns.pop("client")[0] if "client" in columns else None

    devices = []
    clients = []
    line_numbers = []
    has_decimal_commas = any(re.fullmatch(r"\d+,\d+", cell) for _, cells in rows for cell in cells)
    for number, row in rows:
        cells = row + [""] * len(header)  # The padding fills the last columns of a short row.
        is_summary = re.fullmatch(r"(?i)(grand )?(total|sum|mean|average|median):?", cells[0])
        if is_summary:
            notes.append(f"line {number} ({cells[0]}) is not a device and is ignored")
            continue
        try:
            _reject_extra_cells(row, header)
            devices.append(_device(cells, columns, has_decimal_commas))
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        clients.append("" if client_position is None else cells[client_position])
        line_numbers.append(number)

    id_title = "" if client_position is None else header[client_position]
    ids_must_identify_clients = id_title.lower().startswith("client")
    if ids_must_identify_clients:
        _reject_missing_id(clients, line_numbers)
    notes += _latency_notes(devices, columns)
    return DeviceFile(
        devices, clients if any(clients) else [], notes, strict=ids_must_identify_clients
    )


def _reject_extra_cells(row: list[str], header: list[str]) -> None:
    """Raise a ValueError if a row has a non-empty cell beyond the header's last column."""
    if any(row[len(header) :]):
        raise ValueError(
            "this row of the CSV file has more cells than columns; write decimals with a "
            "point (1.5, not 1,5) and give every column a header"
        )


def _reject_missing_id(clients: list[str], line_numbers: list[int]) -> None:
    """Raise a ValueError if one row has a number as its client ID and another has no ID."""
    if "" in clients and any(to_number(client) is not None for client in clients):
        line_number = line_numbers[clients.index("")]
        raise ValueError(
            f"line {line_number} of the CSV file has no client ID; fill it in, or "
            "remove the client column to assign the devices in row order"
        )


def _latency_notes(devices: list[Device], columns: dict[str, tuple[int, str]]) -> list[str]:
    """Return a warning if latencies without a unit are so long that they may be milliseconds."""
    longest = max((device.latency for device in devices), default=0)
    latency_column = columns.get("latency") or columns.get("round trip")
    unit = latency_column[1] if latency_column else ""
    if longest >= 5 and not unit:
        return [
            f"the latencies are read as up to {longest:g} seconds; add (ms) or (s) to the header"
        ]
    return []
