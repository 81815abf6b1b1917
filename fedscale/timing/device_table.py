"""Read the clients' simulated compute speeds and network properties from a CSV file."""

from __future__ import annotations

import difflib
import re
from functools import lru_cache
from typing import Any, ClassVar, Literal

import numpy as np
from pydantic import model_validator

from fedscale.data.settings_files import Line, file_hash, read_unchanged, with_file_hash
from fedscale.part import RunSettings
from fedscale.timing.devices import Device, Devices

_RATES = {"mbit/s": 1, "mbps": 1, "kbit/s": 1e-3, "kbps": 1e-3, "gbit/s": 1e3, "gbps": 1e3}
UNITS: dict[str, dict[str, float]] = {
    "speed": {"gflop/s": 1, "gflops": 1, "tflop/s": 1e3, "tflops": 1e3},
    **dict.fromkeys(("bandwidth", "upload", "download"), _RATES),
    "latency": {"s": 1, "seconds": 1, "ms": 1e-3},
    "availability": {"%": 0.01},
    "client": {"id": 1},
}
"""Column → the units that its header may name, each with its factor to the default unit."""


class DeviceTable(Devices):
    """Devices from a CSV file with the columns speed, upload, download, latency, availability."""

    key: ClassVar[str] = "csv"
    derived: ClassVar[tuple[str, ...]] = ("sha256",)

    file: str = ""
    """Path of the CSV file."""
    sha256: str = ""
    """Hash of the file, which is set automatically and replaces its path in the run ID."""
    assign: Literal["order", "sample"] = "order"
    """`order` gives row i to client i; `sample` draws a random row for every client."""

    @model_validator(mode="before")
    @classmethod
    def _identify_file(cls, values: Any) -> Any:
        return with_file_hash(values, "devices")

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Return the client's device from the CSV file: row `client`, or a randomly sampled row."""
        rows = read_devices(self.file, self.sha256)
        return rows[client if self.assign == "order" else int(rng.integers(len(rows)))]

    def check(self, run: RunSettings) -> None:
        """Check that the CSV file has enough devices and that at least one can be online.

        The check is skipped if the file no longer matches its recorded hash, so that saved runs can
        still be loaded.
        """
        if not self.file:
            raise ValueError(
                "devices.name=csv: no file of client devices was given; set devices.file to the "
                "path of the CSV file"
            )
        if file_hash(self.file) != self.sha256:
            return
        rows, clients = read_devices(self.file, self.sha256), run.data.clients
        if self.assign == "order" and len(rows) < clients:
            raise ValueError(
                f"devices.file={self.file}: there are {len(rows)} devices for {clients} clients; "
                "add rows or set devices.assign=sample"
            )
        if not any(row.availability for row in rows[: clients if self.assign == "order" else None]):
            raise ValueError(
                f"devices.file={self.file}: no client would ever be available; give at least one "
                "an availability above 0"
            )


@lru_cache(maxsize=4)
def read_devices(path: str, digest: str) -> list[Device]:
    """Read the clients' simulated devices from a CSV file whose SHA-256 must equal `digest`.

    The devices are sorted by the file's `client` column, if it has one.
    """
    try:
        return _parse(read_unchanged(path, digest))
    except ValueError as error:
        raise ValueError(f"devices.file={path}: {error}") from None


def _parse(lines: list[Line]) -> list[Device]:
    (_, header), *body = lines
    columns, devices, clients = _columns(header), [], []
    if not body:
        raise ValueError("the CSV file of devices has only a header; add one row per device")
    client_column = columns.pop("client", None)
    for number, cells in body:
        try:
            if any(cells[len(header) :]):
                raise ValueError(
                    "this row of the CSV file has more cells than columns; write decimals with a "
                    "point (1.5, not 1,5) and give every column a header"
                )
            cells = cells + [""] * len(header)
            values = {name: _number(name, cells[i], unit) for name, (i, unit) in columns.items()}
            devices.append(Device(**values))
            devices[-1].validate()
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        clients.append(re.sub(r"[.,]0$", "", cells[client_column[0]]) if client_column else "")
    if "" in clients and any(client.isdecimal() for client in clients):
        line_number = body[clients.index("")][0]
        raise ValueError(
            f"line {line_number} of the CSV file has no client ID; fill it in, or "
            "remove the client column to assign the devices in row order"
        )
    if not all(client.isdecimal() for client in clients):
        return devices
    ids = np.array(clients, dtype=np.float64)
    if ids.min() > 1 or (np.diff(np.sort(ids)) != 1).any():
        raise ValueError(
            "the IDs in the CSV file's client column must count from 0 or 1 without gaps or "
            "repetitions; renumber the rows or remove that column"
        )
    return [devices[index] for index in np.argsort(ids)]


def _columns(header: list[str]) -> dict[str, tuple[int, float]]:
    """Parse a device CSV header into {column name: (column index, unit conversion factor)}.

    For example, "latency (ms)" gets the factor 0.001, which converts its values to seconds.
    """
    columns: dict[str, tuple[int, float]] = {}
    for position, title in enumerate(header):
        name, _, unit = re.sub(r"[\s_()\[\]]+", " ", title.lower()).strip().partition(" ")
        unit = re.sub(r"^(speed|bandwidth|in)\b ?", "", unit)
        if name not in UNITS or (name == "client" and unit not in ("", "id")):
            if close := difflib.get_close_matches(name, Device._fields, 1, 0.75):
                raise ValueError(f"the CSV column {title!r} is unknown; did you mean {close[0]}?")
            continue
        if name in columns:
            raise ValueError(f"the CSV file has two {name} columns; remove one")
        if unit and unit not in UNITS[name]:
            raise ValueError(
                f"the CSV column {title!r} has an unknown unit; use one of {', '.join(UNITS[name])}"
            )
        columns[name] = position, UNITS[name].get(unit, 1)
    if both := columns.pop("bandwidth", None):
        columns = {"upload": both, "download": both} | columns
    if missing := [name for name in Device._fields[:3] if name not in columns]:
        raise ValueError(
            f"the column {missing[0]} is missing from the CSV file; its header must contain "
            "'speed' and either 'bandwidth' or both 'upload' and 'download'"
        )
    return columns


def _number(name: str, cell: str, factor: float) -> float:
    if re.fullmatch(r"[1-9]\d{0,2},\d{3}", cell):
        raise ValueError(
            f"the device's {name} is {cell!r}, which is ambiguous; write the number without a "
            "comma, such as 1500 or 1.5 instead of 1,500"
        )
    if name == "availability" and cell.endswith("%"):
        cell, factor = cell[:-1], 0.01
    try:
        return factor * float(cell.replace(",", ".").replace("−", "-"))
    except ValueError:
        raise ValueError(
            f"the device's {name} is {cell!r} but must be a number; correct this cell of the CSV "
            "file"
        ) from None
