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

from fedscale.data._client_splits import client_names, partition_clients
from fedscale.data._text_tables import to_number
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.table import join_first, name_key, normalize_name
from fedscale.data.settings_files import file_hash, with_file_hash
from fedscale.part import RunSettings
from fedscale.timing._device_file import read_device_file
from fedscale.timing.devices import Device, Devices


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

    @model_validator(mode="before")
    @classmethod
    def _identify_file(cls, values: Any) -> Any:
        return with_file_hash(values, "devices")

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Return the client's device from the CSV file: its own row, or a randomly sampled row."""
        rows = self._rows or read_devices(self.file, self.sha256)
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
        rows = read_devices(self.file, self.sha256)
        clients = run.data.clients
        if self.assign == "order" and len(rows) < clients:
            raise ValueError(
                f"devices.file={self.file}: there are {len(rows)} devices for {clients} clients; "
                "add rows or set devices.assign=sample"
            )
        natural = run.data.key == "natural"
        # The clients of a natural partition are matched later, once the dataset is loaded.
        if self.assign == "order" and not natural:
            matched, _ = self._match(run, None)
            rows = matched[:clients]
        if not any(row.availability for row in rows):
            raise ValueError(
                f"devices.file={self.file}: no client would ever be available; give at least one "
                "an availability above 0"
            )

    def _for_dataset(self, run: RunSettings, dataset: Dataset) -> Devices:
        """Return a copy whose rows are in the order of the clients of `dataset`."""
        matched = self.model_copy()
        matched._rows, _ = self._match(run, dataset)
        return matched

    def _warnings(self, run: RunSettings, dataset: Dataset) -> list[str]:
        file_notes = read_device_file(self.file, self.sha256).notes
        _, match_note = self._match(run, dataset)
        notes = *file_notes, match_note
        return [f"devices.file={self.file}: {note}" for note in notes if note]

    def _match(self, run: RunSettings, dataset: Dataset | None) -> tuple[list[Device], str]:
        """Return the devices in the order of the run's clients, and a warning or "".

        Raises:
            ValueError: the file's client IDs neither name nor number the clients.
        """
        # The IDs are required to identify the clients if their column is called "client".
        devices, ids, _, ids_are_required = read_device_file(self.file, self.sha256)
        if self.assign == "sample" or not ids:
            return read_devices(self.file, self.sha256), ""
        names = _natural_clients(run, dataset)
        # First, match the IDs to the clients' names.
        if named := _devices_by_name(devices, ids, names):
            return named, ""
        # Second, accept IDs that number the clients.
        numbers = _numbers(ids)
        id_keys = set(map(_id_key, ids))
        unmatched = join_first([repr(name) for name in names if _id_key(name) not in id_keys])
        if _count_from_0_or_1(numbers):
            note = f"no row has the ID {unmatched}, so the rows count the clients in sorted order"
            return read_devices(self.file, self.sha256), note if names else ""
        # Otherwise, the IDs are an error if they were meant to identify clients, or else ignored.
        if any(_id_key(name) in id_keys for name in names):
            problem = f"no row has the ID {unmatched}" if unmatched else "a client ID is repeated"
            remedy = "give each client of the dataset one row"
        elif numbers and ids_are_required:
            problem = "the client IDs must count from 0 or 1 without gaps or repetitions"
            remedy = "renumber the rows"
        else:
            return devices, (
                f"the names {join_first([*map(repr, ids[:4])])} are not client IDs of a natural "
                "partition, so client i gets row i"
            )
        raise ValueError(
            f"devices.file={self.file}: {problem}; {remedy}, or remove the client column"
        )


@lru_cache(maxsize=4)
def read_devices(path: str, digest: str) -> list[Device]:
    """Read the clients' simulated devices from a CSV file whose SHA-256 must equal `digest`.

    The devices are sorted by the file's `client` column, if it holds integers.
    """
    devices, ids, *_ = read_device_file(path, digest)
    return [devices[n] for n in np.argsort(numbers)] if (numbers := _numbers(ids)) else devices


def _devices_by_name(devices: list[Device], ids: list[str], names: list[str]) -> list[Device]:
    """Return the device of each client in `names`; [] unless all are among the distinct `ids`."""
    for key in (normalize_name, _id_key):  # a strict comparison, and then a lenient one
        keys = list(map(key, ids))
        wanted = list(map(key, names))
        are_distinct = len(set(keys)) == len(keys)
        if names and are_distinct and set(wanted) <= set(keys):
            device_by_key = dict(zip(keys, devices, strict=True))
            return [device_by_key[name] for name in wanted]
    return []


def _count_from_0_or_1(numbers: list[int]) -> bool:
    """Return whether the sorted numbers are 0, 1, 2, … or 1, 2, 3, …; False if there are none."""
    return bool(numbers and min(numbers) in (0, 1) and (np.diff(sorted(numbers)) == 1).all())


def _numbers(ids: Sequence[str]) -> list[int]:
    """Return client IDs as integers, or [] unless all of them are."""
    keys = list(map(_id_key, ids))
    return list(map(int, keys)) if all(map(str.isdecimal, keys)) else []


def _id_key(name: str) -> str:
    """Normalize a client ID, so that North equals north, and 7.0 and 007 equal 7."""
    number = int(name) if name.isdecimal() else to_number(name)
    return name_key(name) if number is None or number % 1 else str(int(number))


def _natural_clients(run: RunSettings, dataset: Dataset | None) -> list[str]:
    """Return the dataset's ID of each of the run's clients; [] unless the partition is natural."""
    if dataset is None or run.data.key != "natural" or not len(dataset.client_names):
        return []
    names = client_names(run.data, dataset, partition_clients(run.data, dataset.train, run.seed))
    # A client without samples has no name and does not train, so any device suits it.
    substitute = max(names)
    return [name or substitute for name in names]
