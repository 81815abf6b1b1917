"""Store dataclasses as a folder of small JSON files.

Each record has its own file, so concurrent processes need no lock, even in an object store.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

from pydantic import TypeAdapter

from fedscale.store.io import files
from fedscale.store.parquet.tables import READERS


class Documents[Record]:
    """The records of one type, which each sweep keeps in the same subfolder."""

    def __init__(self, subfolder: str, record_type: type[Record]) -> None:
        self.subfolder = subfolder
        self._record_type = record_type

    @cached_property
    def _adapter(self) -> TypeAdapter[Record]:
        return TypeAdapter(self._record_type)

    def write(self, folder: files.Place, name: str, record: Record) -> None:
        """Atomically create or replace the record `name` in a sweep's folder."""
        text = json.dumps(self._adapter.dump_python(record))  # This keeps infinite values.
        files.write_bytes(folder, f"{self.subfolder}/{name}.json", text.encode())

    def paths(self, folder: files.Place) -> list[str]:
        """Return the sorted paths of a sweep's records."""
        entries = files.list_folder(*files.locate(files.join(folder, self.subfolder)))
        visible = [entry for entry in entries if not entry.base_name.startswith(".")]
        return sorted(entry.path for entry in visible if entry.extension == "json")

    def read(self, folder: files.Place) -> list[Record]:
        """Return a sweep's records in the order of their names; raise StoreError for damage."""
        system, _ = files.locate(folder)
        adapter = self._adapter

        def read_one(path: str) -> Record:
            try:
                return adapter.validate_python(json.loads(files.get(system, path) or b""))
            except ValueError:
                raise files.StoreError(
                    f"{files.display_path(path)}: this record of a command or its code is "
                    "damaged; delete the file, which holds no results"
                ) from None

        with ThreadPoolExecutor(READERS.get(system.type_name, 16)) as pool:
            return list(pool.map(read_one, self.paths(folder)))
