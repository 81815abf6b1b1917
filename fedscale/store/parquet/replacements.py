"""Record the completed runs that `--fresh` replaces, which stay until their replacement finishes.

Each file in `_fresh/` maps run IDs to the ID of their last outdated attempt. Later attempts are
the run's replacement. The files never change, so those of two folders can be put together.

An outdated run is *retired* once a command has finished without asking for it. It then no longer
counts, because no replacement is on its way.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar

from pyarrow import fs

from fedscale.core.containers.context import set_temporarily
from fedscale.store.io import files
from fedscale.store.parquet.listing import DamagedFileError

_FOLDER = "_fresh"
_RETIRED = "retired-"
"""The start of the names of the files that list retired runs."""

are_shown = ContextVar("are_shown", default=False)
"""Whether a replacement counts even before it has finished."""


def shown() -> AbstractContextManager[None]:
    """Return a context for following a sweep, in which unfinished replacements count.

    Nothing may be deleted or packed in it.
    """
    return set_temporarily(are_shown, value=True)


def record(place: files.Place, last_outdated: Mapping[str, str], *, retires: bool = False) -> None:
    """Declare the attempts of some runs outdated, up to the given one of each."""
    name = f"{_RETIRED if retires else ''}{uuid.uuid4().hex}.json"
    files.write_bytes(place, f"{_FOLDER}/{name}", json.dumps(last_outdated).encode())


def read(system: fs.FileSystem, folder: str, *, only_retired: bool = False) -> dict[str, str]:
    """Return the last outdated attempt of each run that has one."""
    last_outdated: dict[str, str] = {}
    for entry in files.list_folder(system, f"{folder}/{_FOLDER}", files_only=True):
        is_wanted = entry.base_name.startswith(_RETIRED) or not only_retired
        if entry.base_name.startswith(".") or not is_wanted:
            continue
        try:
            recorded = dict(json.loads(files.get(system, entry.path) or b""))
        except TypeError, ValueError:
            raise DamagedFileError(
                f"{entry.path}: this list of the runs that --fresh replaces is damaged; delete it, "
                "and repeat the command with --fresh if that had not finished"
            ) from None
        for run_id, attempt in recorded.items():
            last_outdated[run_id] = max(attempt, last_outdated.get(run_id, ""))
    return last_outdated
