"""Read a CSV file with one device per row.

The files come from spreadsheets and measurement tools, so they are read leniently. The units may
stand in the header, in a row below it, or in the cells. Values are converted to the default units
of a `Device`: GFLOP/s, Mbit/s, seconds, and a fraction for the availability.

The entry point is `read_device_file`. Notes are warnings for the user.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

from fedscale.data.settings_files import read_unchanged
from fedscale.data.text_tables import Line, TextTable, split_header, to_number
from fedscale.regimes.timing.device_header import (
    Column,
    append_units,
    find_columns,
    join_bracketed_units,
    may_be_header,
)
from fedscale.regimes.timing.device_units import is_impossible, unit_factor
from fedscale.regimes.timing.devices import Device

_END_OF_NUMBER = re.compile(
    r"(?<=\d)\s*(?=[^\d\s.,'’]+$|$)"  # after the last digit, if one word or nothing follows
    r"|$"  # otherwise the end of the cell
)
"""Matches the place where a cell is split into its number and its unit.

The word after the number must have no digits and none of the separators that occur within numbers.
For example, "1'500 kbit/s" splits into "1'500" and "kbit/s", and "20" into "20" and "". A cell
without such a place, such as "fast", splits into itself and "".
"""
_MAX_USUAL_BANDWIDTH = 10_000
"""A larger bandwidth without a unit is more likely in kbit/s than in Mbit/s."""
_IMPLAUSIBLE_LATENCY = 5
"""Such a latency without a unit is more likely in milliseconds than in seconds."""
_LIKELY_UNITS = {"speed": ("GFLOP/s", "(FLOP/s) or (MFLOP/s)"), "latency": ("s", "(ms)")}
"""The default unit of the columns that are no bandwidths, and the units of larger values."""


class DeviceFile(NamedTuple):
    """The devices in row order, their client IDs ([] if there are none), and warnings.

    The IDs must identify the clients if the title of their column starts with "client". Those in a
    column such as "name" or "host" may merely label the devices. `unit_problem` says why a new run
    cannot use the file, if a value's unit is unclear.
    """

    devices: list[Device]
    clients: list[str]
    notes: list[str]
    ids_must_identify_clients: bool
    unit_problem: str


@lru_cache(maxsize=4)
def read_device_file(path: str, digest: str, _legacy: bool = False) -> DeviceFile:
    """Read a CSV file of devices whose SHA-256 must equal `digest`.

    `_legacy` reads its titles as a stored run without a `correction` does.
    """
    try:
        lines = read_unchanged(path, digest, comments=True)
        table = split_header(lines, may_be_header)  # This finds the header among the first lines.
        return _parse_table(table, _legacy)
    except ValueError as error:
        raise ValueError(f"devices.file={path}: {error}") from None


@lru_cache(maxsize=16)
def differs_from_legacy(path: str, digest: str) -> bool:
    """Return whether the `legacy` reading takes a column of the file for another quantity."""
    try:
        legacy = read_device_file(path, digest, _legacy=True)
    except ValueError:  # No stored run has used this file, or it is not on this machine.
        return False
    try:
        return read_device_file(path, digest).devices != legacy.devices
    except ValueError:
        return True


def _parse_table(table: TextTable, legacy: bool) -> DeviceFile:
    """Convert a table, whose rows are (line number, cells) pairs, to devices."""
    header, rows = _header_and_rows(table)
    columns, header_notes = find_columns(header, legacy)
    notes = [*table.notes, *header_notes]
    if not rows:
        raise ValueError("the CSV file of devices has only a header; add one row per device")
    # The client IDs are read separately, so that `columns` has only the quantities of a device.
    client_position = columns.pop("client").position if "client" in columns else None

    devices = []
    client_ids = []
    device_rows = []
    width = 1 + max(client_position or 0, *(column.position for column in columns.values()))
    has_decimal_commas = any(re.fullmatch(r"\d+,\d+", cell) for _, cells in rows for cell in cells)
    for line_number, row in rows:
        cells = row + [""] * (width - len(row))  # A row may lack its last cells.
        is_summary = re.fullmatch(r"(?i)(grand )?(total|sum|mean|average|median):?", cells[0])
        if is_summary:
            notes.append(f"line {line_number} ({cells[0]}) is not a device and is ignored")
            continue
        try:
            _reject_extra_cells(row, header)
            devices.append(_parse_row(cells, columns, has_decimal_commas))
        except ValueError as error:
            raise ValueError(f"line {line_number}: {error}") from None
        client_ids.append("" if client_position is None else cells[client_position])
        device_rows.append((line_number, cells))

    id_title = "" if client_position is None else header[client_position]
    ids_must_identify_clients = id_title.lower().startswith("client")
    if ids_must_identify_clients:
        _reject_missing_id(client_ids, [line_number for line_number, _ in device_rows])
    unit_problem = _unit_problem(devices, columns, device_rows)
    clients = client_ids if any(client_ids) else []
    return DeviceFile(devices, clients, notes, ids_must_identify_clients, unit_problem)


def _header_and_rows(table: TextTable) -> tuple[list[str], list[Line]]:
    """Return a table's titles, each joined with its unit, and the rows that follow any units."""
    first_cells = table.rows[0][1] if table.rows else []
    if table.rows and _is_row_of_units(first_cells):
        titles = append_units(table.header, units=first_cells)
        return join_bracketed_units(titles), table.rows[1:]
    return join_bracketed_units(table.header), table.rows


def _is_row_of_units(cells: list[str]) -> bool:
    """Return whether a row has no digits and no spreadsheet errors, such as #N/A."""
    return not re.search(r"\d|#", "".join(cells))


def _reject_extra_cells(row: list[str], header: list[str]) -> None:
    """Raise a ValueError if a row has a non-empty cell beyond the header's last column."""
    if any(row[len(header) :]):
        raise ValueError(
            "this row of the CSV file has more cells than columns; write decimals with a "
            "point (1.5, not 1,5) and give every column a header"
        )


def _parse_row(cells: list[str], columns: dict[str, Column], decimal_commas: bool) -> Device:
    """Return the validated device that one row describes."""
    values = {
        name: _parse_cell(name, cells[position], unit, decimal_commas)
        for name, (position, unit) in columns.items()
    }
    round_trip = values.pop("round trip", 0)
    values.setdefault("latency", round_trip / 2)  # The latency is one-way.
    if 1 < values.get("availability", 1) <= 100 and not columns["availability"].unit:
        raise ValueError(
            f"the device's availability is {values['availability']:g}, which seems to be a "
            "percentage; add (%) to the header, or write a fraction from 0 to 1"
        )
    device = Device(**values)
    device.validate()
    return device


def _parse_cell(name: str, cell: str, unit: str, decimal_commas: bool) -> float:
    """Convert a cell to the column's default unit. A unit in the cell replaces the header's."""
    digits, own_unit = _END_OF_NUMBER.split(cell, maxsplit=1)
    if _is_ambiguous(digits, decimal_commas):
        raise ValueError(
            f"the device's {name} is {cell!r}, which is ambiguous; write the number without a "
            "thousands separator, such as 1500 or 1.5 instead of 1,500"
        )
    number = to_number(digits)
    factor = unit_factor(name, own_unit or unit)
    if number is None or factor is None:
        raise ValueError(
            f"the device's {name} is {cell[:40]!r} but must be a number; correct this cell of "
            "the CSV file"
        )
    return factor * number


def _is_ambiguous(digits: str, decimal_commas: bool) -> bool:
    """Return whether a number's only separator may be a decimal mark or a thousands separator.

    "1,500" may be 1.5 or 1500. In a file that has decimal commas, the same is true of "1.500".
    """
    separator = "[,.]" if decimal_commas else ","
    return bool(re.fullmatch(r"[1-9]\d{0,2}" + separator + r"\d{3}", digits))


def _reject_missing_id(client_ids: list[str], line_numbers: list[int]) -> None:
    """Raise a ValueError if one row has a number as its client ID and another has no ID."""
    if "" in client_ids and any(to_number(client) is not None for client in client_ids):
        line_number = line_numbers[client_ids.index("")]
        raise ValueError(
            f"line {line_number} of the CSV file has no client ID; fill it in, or "
            "remove the client column to assign the devices in row order"
        )


def _unit_problem(devices: list[Device], columns: dict[str, Column], rows: list[Line]) -> str:
    """Describe the first value without a unit that is implausible in the default one, or return "".

    `rows` has the cells of each device.
    """
    for name, (position, header_unit) in columns.items():
        if header_unit or name == "availability":
            continue
        quantity = "latency" if name == "round trip" else name
        title = "bandwidth" if columns["upload"] == columns["download"] == columns[name] else name
        for device, (line_number, cells) in zip(devices, rows, strict=True):
            if not _is_implausible(quantity, getattr(device, quantity)):
                continue
            digits, cell_unit = _END_OF_NUMBER.split(cells[position], maxsplit=1)
            if not cell_unit:
                default, likely = _LIKELY_UNITS.get(quantity, ("Mbit/s", "(kbit/s) or (bit/s)"))
                return (
                    f"line {line_number}: a {title} of {digits} has no unit, and is implausible "
                    f"in {default}; add {likely} to the column's title, or ({default}) if that is "
                    "meant"
                )
    return ""


def _is_implausible(quantity: str, value: float) -> bool:
    """Return whether a device's value in the default unit is more likely in a smaller unit."""
    if quantity == "latency":
        return value >= _IMPLAUSIBLE_LATENCY
    if quantity == "speed":
        return is_impossible(quantity, value)
    return value > _MAX_USUAL_BANDWIDTH
