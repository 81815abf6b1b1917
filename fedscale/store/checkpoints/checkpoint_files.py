"""Name, find and delete the checkpoint files of a run's attempts.

    _state/RUN~ATTEMPT.safetensors           the main file after the last round
    _state/RUN~ATTEMPT.interim.safetensors   the main file before then, replaced at each evaluation
    _state/RUN~ATTEMPT.shards/               the files that the main file lists
    _attempts/RUN/ATTEMPT                    an empty marker

The final checkpoint has a name of its own, so an older copy of the folder cannot overwrite it. The
markers find a run's attempts without listing all checkpoints. The attempt with the ID "" has no
marker, and its files are `_state/RUN.safetensors` and `_state/RUN.shards/`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from pyarrow import fs
from safetensors import SafetensorError

from fedscale.store.io import files, safetensors
from fedscale.store.parquet.listing import ATTEMPT_ID, with_attempt

EXTENSION = ".safetensors"
FOLDER = "_state"
_MARKERS = "_attempts"


class CheckpointFiles(NamedTuple):
    """The checkpoint files of one attempt. Their names are relative to the sweep's `folder`."""

    folder: files.Place
    run_id: str
    attempt: str

    @property
    def _stem(self) -> str:
        return f"{FOLDER}/{with_attempt(self.run_id, self.attempt)}"

    @property
    def final(self) -> str:
        """The name of the main file after the last round."""
        return self._stem + EXTENSION

    @property
    def interim(self) -> str:
        """The name of the main file before the last round."""
        return f"{self._stem}.interim{EXTENSION}" if self.attempt else self.final

    @property
    def shard_folder(self) -> str:
        """The path or URI of the folder with the shards."""
        return files.join(self.folder, f"{self._stem}.shards")

    @property
    def marker(self) -> str:
        """The name of the attempt's marker."""
        return f"{_MARKERS}/{self.run_id}/{self.attempt}"

    def _has(self, name: str) -> bool:
        return files.is_file(*files.locate(files.join(self.folder, name)))

    def exists(self) -> bool:
        """Return whether the attempt has saved a checkpoint."""
        return any(map(self._has, dict.fromkeys([self.interim, self.final])))

    def is_final(self) -> bool:
        """Return whether the attempt has saved its last round; one without an ID may have."""
        return self._has(self.final)

    def read_main_file(self) -> tuple[bytes | None, bool]:
        """Return the content of the latest main file, if there is one, and whether it is final."""
        # The attempt may finish between the first two requests.
        for name in (self.final, self.interim, self.final) if self.attempt else (self.final,):
            if (content := files.read_bytes(self.folder, name)) is not None:
                return content, name != self.interim
        return None, False

    def tensor_digest(self) -> str:
        """Return a hash of all tensors of the final checkpoint, or "" if it is not intact."""
        digest = hashlib.sha256()
        try:
            arrays, metadata = safetensors.parse(self._get(self.final))
            digest.update(_array_digest(arrays))
            for name in (*metadata.get("shards", {}).get("rows", ()), *metadata.get("best", ())):
                arrays, _ = safetensors.parse(self._get(f"{self._stem}.shards/{name}"))
                digest.update(_array_digest(arrays))
        except SafetensorError, KeyError, ValueError, files.MissingResultError:
            return ""
        return digest.hexdigest()

    def register(self) -> None:
        """Write the attempt's marker, which must precede its other files."""
        if self.attempt:
            self._put(self.marker, b"")

    def take_over(self, source: CheckpointFiles, main_file: bytes, shards: Iterable[str]) -> None:
        """Make a copy of another attempt's checkpoint this attempt's interim checkpoint."""
        for name in shards:
            self._put(f"{self._stem}.shards/{name}", source._get(f"{source._stem}.shards/{name}"))
        self._put(self.interim, main_file)

    def finalize(self) -> None:
        """Delete the interim checkpoint, which becomes the final one if there is none."""
        if not self.attempt:
            return
        if not self._has(self.final):
            self._put(self.final, self._get(self.interim))
        files.remove(self.folder, self.interim)

    def remove(self) -> None:
        """Delete the attempt's checkpoint."""
        system, folder = files.locate(self.folder)
        _remove(system, self._replace(folder=folder))

    def _get(self, name: str) -> bytes:
        content = files.read_bytes(self.folder, name)
        if content is None:
            path = files.display_path(files.join(self.folder, name))
            raise files.MissingResultError(f"{path}: this checkpoint file was deleted; try again")
        return content

    def _put(self, name: str, content: bytes) -> None:
        files.put(*files.locate(files.join(self.folder, name)), content)


def _array_digest(arrays: dict[str, np.ndarray]) -> bytes:
    digest = hashlib.sha256()
    for name, array in sorted(arrays.items()):
        digest.update(name.encode())
        digest.update(array.tobytes())
    return digest.digest()


def attempts_by_run(folder: files.Place) -> dict[str, set[str]]:
    """Return the IDs of the attempts that have a checkpoint in a sweep's folder, by run ID."""
    found: dict[str, set[str]] = {}
    for run_id, attempt in map(owner, main_files(*files.locate(folder))):
        found.setdefault(run_id, set()).add(attempt)
    return found


def attempts(system: fs.FileSystem, folder: str, run_id: str) -> list[str]:
    """Return the IDs of a run's attempts in ascending order. The first is always ""."""
    markers = files.list_folder(system, f"{folder}/{_MARKERS}/{run_id}")
    names = (marker.base_name for marker in markers)
    return ["", *sorted(name for name in names if re.fullmatch(ATTEMPT_ID, name))]


def later_than(after: str | None, attempt_ids: Iterable[str]) -> list[str]:
    """Return the IDs that are later than `after`; all of them if that is None."""
    return [attempt for attempt in attempt_ids if after is None or attempt > after]


def restore_markers(folder: files.Place) -> None:
    """Register the checkpoints that were copied into a sweep's folder without their markers."""
    system, path = files.locate(folder)
    marked_ids = {entry.base_name for entry in files.list_folder(system, f"{path}/{_MARKERS}")}
    for run_id, attempt in map(owner, main_files(system, path)):
        if run_id not in marked_ids:
            CheckpointFiles(folder, run_id, attempt).register()


def remove_all(folder: files.Place, run_id: str) -> None:
    """Delete the checkpoints and markers of all attempts of a run, after asking `_retention`."""
    system, path = files.locate(folder)
    for attempt in attempts(system, path, run_id):
        _remove(system, CheckpointFiles(path, run_id, attempt))
    files.remove_folder(system, f"{path}/{_MARKERS}/{run_id}")


def _remove(system: fs.FileSystem, checkpoint: CheckpointFiles) -> None:
    for name in dict.fromkeys([checkpoint.interim, checkpoint.final]):
        files.delete_path(system, f"{checkpoint.folder}/{name}")
    files.remove_folder(system, checkpoint.shard_folder)


def owner(name: str) -> tuple[str, str]:
    """Return the IDs of the run and the attempt to which a file or folder in `_state` belongs."""
    run_id, _, attempt = name.rpartition(".")[0].partition("~")
    return run_id, attempt.removesuffix(".interim")


def main_files(system: fs.FileSystem, folder: str) -> list[str]:
    """Return the names of the main files in a sweep's folder `_state`."""
    entries = files.list_folder(system, f"{folder}/{FOLDER}", files_only=True)
    names = (entry.base_name for entry in entries)
    return [name for name in names if name.endswith(EXTENSION) and not name.startswith(".")]
