"""The log files that hold what a sweep's runs printed. Parquet readers skip their folder."""

from __future__ import annotations

import io
import re
from typing import IO

from fedscale.core.credentials import without_credentials
from fedscale.store.io import files

FOLDER = "_logs"
MAX_BYTES = 2**22
"""The size limit of a log. Object stores cannot append, so every update rewrites the file."""


def name(run_id: str) -> str:
    """Return the path of a run's log file within the sweep's folder."""
    return f"{FOLDER}/{run_id}.log"


def truncate(file: IO[bytes]) -> bytes:
    """Return a file's content, or only its beginning and end if it exceeds `MAX_BYTES`."""
    size = file.seek(0, io.SEEK_END)
    file.seek(0)
    if size <= MAX_BYTES:
        return file.read()
    beginning = file.read(MAX_BYTES // 2)
    file.seek(size - MAX_BYTES // 2)
    return beginning + b"\n[... output omitted ...]\n" + file.read()


def append(folder: files.Place, run_id: str, text: str) -> None:
    """Append text without its colour codes to a run's log. Raise StoreError on failure."""
    plain = re.sub(r"\x1b\[[0-9;]*m", "", text)
    new = without_credentials(plain).encode(errors="replace")
    old = files.read_bytes(folder, name(run_id)) or b""
    files.write_bytes(folder, name(run_id), truncate(io.BytesIO(old + new)))


def logged_runs(folder: files.Place) -> set[str]:
    """Return the IDs of the runs that have a log; none if the folder cannot be listed."""
    system, path = files.locate(folder)
    try:
        infos = files.list_folder(system, f"{path}/{FOLDER}")
    except files.StoreError:
        return set()
    return {info.base_name.removesuffix(".log") for info in infos if info.extension == "log"}
