"""Store the hashes of the samples that a run's model has trained on.

Each training set is a file `_samples/DIGEST.safetensors` in the sweep's folder, which all runs with
that training set share. A checkpoint's history lists the files of its run and of the runs that it
has started from. The hashes reveal membership, so private runs and model files have none.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save

from fedscale.store.io import files

_FOLDER = "_samples"
_ENTRY = "trained_samples"
_FILE_NAME = re.compile(r"[0-9a-f]{32}\.safetensors")


class TrainedSamples(NamedTuple):
    """The sorted sample hashes of each run in a chain of warm starts, by file name."""

    hashes: Mapping[str, np.ndarray]
    is_complete: bool
    """Whether every run of the chain is included, with its samples in the same encoding."""
    groups: Mapping[str, np.ndarray]
    """The sorted hashes of the training groups, for the runs with `data.group_by`."""

    def including(self, hashes: np.ndarray) -> TrainedSamples:
        """Return the record after the model has trained on another set of samples."""
        return self._replace(hashes={**self.hashes, _file_name(hashes): hashes})

    def including_groups(self, hashes: np.ndarray) -> TrainedSamples:
        """Return the record after the model has trained on further groups."""
        return self._replace(groups={**self.groups, _file_name(hashes): hashes})


UNKNOWN = TrainedSamples({}, is_complete=False, groups={})


def _file_name(hashes: np.ndarray) -> str:
    digest = hashlib.sha1(hashes.data, usedforsecurity=False).hexdigest()
    return f"{digest[:32]}.safetensors"


def write(folder: files.Place, record: TrainedSamples) -> dict[str, Any]:
    """Write the files that a sweep's folder lacks; return the entry for a checkpoint's history."""
    stored_sizes = _stored_sizes(folder)
    arrays = {**record.hashes, **record.groups}
    for name, hashes in arrays.items():
        content = save({"hashes": hashes})
        if stored_sizes.get(name) != len(content):  # It is missing or truncated.
            files.write_bytes(folder, f"{_FOLDER}/{name}", content)
    names = {"files": list(record.hashes), "groups": list(record.groups)}
    return {_ENTRY: {**names, "complete": record.is_complete}}


def read(
    folder: files.Place, history: Mapping[str, Any], loaded: dict[str, np.ndarray]
) -> TrainedSamples:
    """Return a checkpoint's record, without any missing or damaged files.

    `loaded` collects the files that have been read, so that several runs share their arrays.
    """
    if _ENTRY not in history:
        return UNKNOWN
    names = history[_ENTRY]["files"]
    for name in _stored_names(folder).intersection(_listed_names(history)) - loaded.keys():
        try:
            loaded[name] = load(files.read_bytes(folder, f"{_FOLDER}/{name}") or b"")["hashes"]
        except SafetensorError, KeyError:
            continue
    hashes = {name: loaded[name] for name in names if name in loaded}
    groups = {name: loaded[name] for name in history[_ENTRY].get("groups", ()) if name in loaded}
    is_complete = history[_ENTRY]["complete"] and loaded.keys() >= _listed_names(history)
    return TrainedSamples(hashes, is_complete, groups)


def _listed_names(history: Mapping[str, Any]) -> set[str]:
    entry = history.get(_ENTRY, {})
    return {*entry.get("files", ()), *entry.get("groups", ())}


def remove_unused(folder: files.Place, histories: Iterable[Mapping[str, Any]]) -> None:
    """Delete the files that none of the `histories` of a sweep's checkpoints lists."""
    unused = _stored_names(folder)
    for history in histories:
        unused.difference_update(_listed_names(history))
    for name in unused:
        files.remove(folder, f"{_FOLDER}/{name}")


def _stored_names(folder: files.Place) -> set[str]:
    return set(_stored_sizes(folder))


def _stored_sizes(folder: files.Place) -> dict[str, int]:
    infos = files.list_folder(*files.locate(files.join(folder, _FOLDER)))
    return {info.base_name: info.size for info in infos if _FILE_NAME.fullmatch(info.base_name)}
