"""Read the clients' simulated compute speeds and network properties from a CSV file.

In a natural partition, the dataset itself names the clients, such as writers or hospitals. The
file's client column can then hold those names. Otherwise it numbers the clients, or is absent.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, ClassVar, Literal

import numpy as np
from pydantic import model_validator

from fedscale.core.part import RunSettings
from fedscale.data import stored_runs
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.table import join_first, normalize_name
from fedscale.data.partition.client_names import NameIndex, id_key
from fedscale.data.partition.client_splits import client_names, partition_clients
from fedscale.data.settings_files import is_readable, with_file_hash
from fedscale.regimes.timing.device_file import differs_from_legacy, read_device_file
from fedscale.regimes.timing.devices import Device, Devices


class DeviceTable(Devices):
    """Devices from a CSV file with the columns speed, upload, download, latency, availability."""

    key: ClassVar[str] = "csv"
    derived: ClassVar[tuple[str, ...]] = ("sha256",)

    file: str = ""
    """Path of the CSV file."""
    sha256: str = ""
    """Hash of the file, which is set automatically and replaces its path in the run ID."""
    assign: Literal["order", "sample"] = "order"
    """`order` gives each client the row with its ID, or else row i to client i; `sample` draws a
    random row for every client."""

    _rows: list[Device] | None = None
    """The devices in the order of the run's clients, once they have been matched."""
    _legacy: bool = False
    """Whether the titles are read as in the stored runs that have no `correction`."""

    @model_validator(mode="before")
    @classmethod
    def _identify_file(cls, values: Any) -> Any:
        """Make the path `file` absolute and fill in `sha256`, unless the settings have a hash."""
        return with_file_hash(values, "devices")

    @property
    def correction(self) -> str:
        """A label in the run ID if a duration in the file could be taken for a rate."""
        is_corrected = not self._legacy and differs_from_legacy(self.file, self.sha256)
        own_label = "a duration is no rate" if is_corrected else ""
        return ", ".join(filter(None, (own_label, super().correction)))

    def without_correction(self) -> DeviceTable:
        """Return these devices as a stored run without a `correction` reads them."""
        stored = self.model_copy()
        stored._legacy = self._legacy or differs_from_legacy(self.file, self.sha256)
        return stored

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Return the client's device from the CSV file: its own row, or a randomly sampled row."""
        rows = self._rows or read_devices(self.file, self.sha256, self._legacy)
        if self.assign == "order":
            return rows[client]
        return rows[int(rng.integers(len(rows)))]

    def check(self, run: RunSettings) -> None:
        """Check that the CSV file has enough devices and that at least one can be online.

        The check is skipped if the file has changed or is unreadable, so that stored runs open.
        """
        super().check(run)
        if not self.file:
            raise ValueError(
                "devices.name=csv: no file of client devices was given; set devices.file to the "
                "path of the CSV file"
            )
        if not is_readable(self.file, self.sha256):
            return
        unit_problem = read_device_file(self.file, self.sha256, self._legacy).unit_problem
        if unit_problem and not stored_runs.is_restoring.get():
            raise ValueError(f"devices.file={self.file}: {unit_problem}")
        rows = read_devices(self.file, self.sha256, self._legacy)
        clients = run.data.clients
        if self.assign == "order" and len(rows) < clients:
            raise ValueError(
                f"devices.file={self.file}: there are {len(rows)} devices for {clients} clients; "
                "add rows or set devices.assign=sample"
            )
        is_natural_partition = run.data.key == "natural"
        # Only the rows that clients receive count towards availability. The clients of a natural
        # partition are not known until the dataset is loaded, so all rows count for them.
        if self.assign == "order" and not is_natural_partition:
            matched, _ = self._match(run, dataset=None)
            rows = matched[:clients]
        if not any(row.availability for row in rows):
            raise ValueError(
                f"devices.file={self.file}: no client would ever be available; give at least one "
                "an availability above 0"
            )

    def _for_dataset(self, run: RunSettings, dataset: Dataset) -> Devices:
        """Return a copy whose rows are in the order of the clients of `dataset`.

        The engine calls this method when a run starts, and then takes the devices from the copy.
        """
        matched = self.model_copy()
        matched._rows, _ = self._match(run, dataset)
        return matched

    def _warnings(self, run: RunSettings, dataset: Dataset) -> list[str]:
        """Return the warnings about how the file was parsed and how its rows were assigned."""
        file_notes = read_device_file(self.file, self.sha256, self._legacy).notes
        _, match_note = self._match(run, dataset)
        notes = *file_notes, match_note
        return [f"devices.file={self.file}: {note}" for note in notes if note]

    def _match(self, run: RunSettings, dataset: Dataset | None) -> tuple[list[Device], str]:
        """Return the devices in the order of the run's clients, and a warning or "".

        Raises:
            ValueError: the file's client IDs neither name nor number the clients.
        """
        device_file = read_device_file(self.file, self.sha256, self._legacy)
        row_ids = device_file.clients  # The list is empty if the file has no client column.
        if self.assign == "sample" or not row_ids:
            return read_devices(self.file, self.sha256, self._legacy), ""

        # Case 1: every client's name is the ID of a row.
        natural_names = _natural_clients(run, dataset)  # Only a natural partition has names.
        row_by_name = _rows_by_name(row_ids, natural_names)
        unmatched = [name for name in natural_names if name not in row_by_name]
        has_repeated_id = len(set(map(normalize_name, row_ids))) < len(row_ids)
        if natural_names and not unmatched and not has_repeated_id:
            return [device_file.devices[row_by_name[name]] for name in natural_names], ""

        row_numbers = _numbers(row_ids)
        unmatched_text = join_first([*map(repr, unmatched)])

        # Case 2: the IDs number the rows. This needs a warning only if the clients have names.
        if _count_from_0_or_1(row_numbers):
            sorted_devices = read_devices(self.file, self.sha256, self._legacy)
            if not natural_names:
                return sorted_devices, ""
            note = (
                f"no row has the ID {unmatched_text}, so the rows count the clients in sorted order"
            )
            return sorted_devices, note

        # Case 3: some IDs are clients' names, but a name is missing or an ID occurs twice.
        clients = NameIndex(dict.fromkeys(natural_names))
        named_clients = [client for client in map(clients.find, row_ids) if client is not None]
        if named_clients or row_by_name:
            problem = f"no row has the ID {unmatched_text}"
            if has_repeated_id or len(set(named_clients)) < len(named_clients):
                problem = "a client ID is repeated"
            raise _id_error(self.file, problem, "give each client of the dataset one row")

        # Case 4: the IDs are other numbers, although they were meant to identify the clients.
        if row_numbers and device_file.ids_must_identify_clients:
            problem = "the client IDs must count from 0 or 1 without gaps or repetitions"
            raise _id_error(self.file, problem, "renumber the rows")

        # Case 5: the IDs only describe the devices, which stay in the file's order.
        examples = join_first([*map(repr, row_ids[:4])])
        note = (
            f"the names {examples} are not client IDs of a natural partition, so client i gets "
            "row i"
        )
        return device_file.devices, note


def _id_error(path: str, problem: str, remedy: str) -> ValueError:
    return ValueError(f"devices.file={path}: {problem}; {remedy}, or remove the client column")


@lru_cache(maxsize=4)
def read_devices(path: str, digest: str, _legacy: bool = False) -> list[Device]:
    """Read the clients' simulated devices from a CSV file whose SHA-256 must equal `digest`.

    The devices are sorted by the file's `client` column, if it holds integers.
    """
    device_file = read_device_file(path, digest, _legacy)
    if numbers := _numbers(device_file.clients):
        return [device_file.devices[row] for row in np.argsort(numbers)]
    return device_file.devices


def _rows_by_name(row_ids: list[str], names: list[str]) -> dict[str, int]:
    """Return the row of each client whose name matches exactly one of the IDs."""
    index = NameIndex(row_ids)
    return {name: row for name in names if (row := index.find(name)) is not None}


def _count_from_0_or_1(numbers: list[int]) -> bool:
    """Return whether the sorted numbers are 0, 1, 2, … or 1, 2, 3, …; False if there are none."""
    return bool(numbers and min(numbers) in (0, 1) and (np.diff(sorted(numbers)) == 1).all())


def _numbers(ids: Sequence[str]) -> list[int]:
    """Return the client IDs as integers, or [] if any of them is not a non-negative integer."""
    keys = list(map(id_key, ids))
    return list(map(int, keys)) if all(map(str.isdecimal, keys)) else []


def _natural_clients(run: RunSettings, dataset: Dataset | None) -> list[str]:
    """Return the name of each of the run's clients, or [] if the partition is not natural."""
    if dataset is None or run.data.key != "natural" or not len(dataset.client_names):
        return []
    # A run may use a random selection of the dataset's clients, which its partition determines.
    partition = partition_clients(run.data, dataset.train, run.seed)
    names = client_names(run.data, dataset, partition)
    # A client without samples has the name "". It does not train, so any device suits it, and it
    # borrows another client's name. `max` picks a non-empty one, because "" sorts first.
    substitute = max(names)
    return [name or substitute for name in names]
