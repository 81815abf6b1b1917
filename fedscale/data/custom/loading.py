"""Entry points for loading custom datasets.

`inspect_dataset` reads and validates a dataset while runs are planned, so errors appear before any
worker starts. Files are decoded into the disk cache, which all processes on a machine memory-map.
Data passed as Python objects stays in this process, in `held`.

The setting `data.name` is a path, a Hugging Face ID, the name of a built-in table or text dataset,
or the name that `register_dataset` gave to Python objects. Inspection yields the SHA-256 hash of
the dataset's content, `sha`. A run records that hash, and `load` later finds the data by it.

A stored run may identify a folder by another hash, which also covers the files that are not read.
`DatasetMetadata._hashes` therefore has both.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import re
import time
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from zipfile import BadZipFile

from fedscale.data import utf8
from fedscale.data.catalogue import Dataset, DataUnavailableError
from fedscale.data.custom import cached, named
from fedscale.data.custom.metadata import (
    ARRAYS_PREFIX,
    DEFAULT_OPTIONS,
    HUB_PREFIX,
    DatasetMetadata,
    ReadOptions,
    UserData,
    short_name,
)
from fedscale.data.custom.opening import open_source
from fedscale.data.custom.python import in_memory, loader_transforms, objects
from fedscale.data.custom.table import BadDataError

__all__ = [
    "BadDataError",
    "DatasetMetadata",
    "ReadOptions",
    "UserData",
    "cached_metadata",
    "exists",
    "inspect_dataset",
    "load",
    "omit_reported",
    "register_dataset",
    "short_name",
]

log = logging.getLogger(__name__)

CHANGED = (
    "data.name={name}: the content no longer matches data.sha256={sha}, the hash recorded for this "
    "run; restore the original files, or remove data.sha256 to start a new run"
)
_OUT_OF_MEMORY = (
    "memory ran out while the data was read; remove samples or columns from its files, or use a "
    "machine with more memory"
)
_DAMAGE = (BadZipFile, EOFError, ValueError)
"""The errors with which NumPy rejects a damaged file."""


held = in_memory.held
"""Datasets that were passed as Python objects, keyed by content hash."""
divided: set[str] = set()
"""The names of the in-memory datasets that were passed client by client. Selecting one of them
implies `data.partition=natural`."""


class _Inspection(NamedTuple):
    """The remembered result of `inspect_dataset` for one path.

    Attributes:
        expiry: the `time.monotonic()` at which the next complete check for changes is due.
        unchanged: a quick check for changes, which is used until then.
    """

    expiry: float
    unchanged: Callable[[], bool]
    metadata: DatasetMetadata


_checked: dict[tuple[str, ReadOptions, bool], _Inspection] = {}
"""The latest inspection of each (path, options, natural) that `inspect_dataset` has been given."""
_earlier_hashes: dict[str, str] = {}
"""Maps the `earlier_sha256` of each inspected folder to its `sha256`."""
_logged: set[tuple[str, str]] = set()
"""The (dataset hash, note) pairs that have already been logged."""


def register_dataset(value: Any) -> str:
    """Keep a dataset from Python in memory, and return the `data.name` value that selects it.

    Args:
        value: arrays, a table, a dataset or a data loader; one of these per client; or a
            tuple (train, test) or (train, validation, test) of these.

    Raises:
        BadDataError: the data is invalid or of an unsupported type.
    """
    # This is each client's data if `value` is divided among clients, and otherwise None.
    clients = objects.find_clients(value)
    name = in_memory.register(value, clients)
    if clients:
        divided.add(name)
    else:
        divided.discard(name)
    return name


def mixing_function_of(data: Any) -> Any:
    """Return the `collate_fn` that mixes the training samples, if any, of a dataset or its name."""
    if isinstance(data, str):
        source = in_memory.sources.get(data)
        return source.mixing_function if source else None
    if not loader_transforms.has_custom_collate(data):
        return None
    return loader_transforms.mixing_function(data, objects.find_clients(data))


def inspect_dataset(
    name: str, options: ReadOptions = DEFAULT_OPTIONS, natural: bool = False
) -> DatasetMetadata:
    """Return a dataset's metadata, reading and caching the dataset on first use.

    A large sweep inspects the same dataset many times. If a folder was listed a moment ago, only a
    sample of its files is therefore checked for changes.

    Args:
        name: the value of `data.name`.
        options: the settings that control reading.
        natural: whether the run keeps the dataset's own clients (`data.partition=natural`). If the
            files are nested as A/B/FILE, this decides whether A is a client or a class.

    Raises:
        BadDataError: the dataset is missing or invalid.
    """
    if name.startswith(ARRAYS_PREFIX):
        return _inspect_in_memory(name, options)
    location = absolute_location(name)
    if (location, options, natural) in _checked:
        expiry, unchanged, metadata = _checked[location, options, natural]
        is_up_to_date = time.monotonic() < expiry and unchanged()
        # The decoded dataset may have been deleted from the disk cache in the meantime.
        if is_up_to_date and cached_metadata(metadata.sha256, options):
            return metadata

    source = open_source(location, options, natural)
    try:
        # This calls `source.read` and decodes the data only if the disk cache does not have it.
        metadata = cached.ensure_cached(
            source.sha256, name, options, source.read, natural, source.hash_read
        )
    except MemoryError:
        raise BadDataError(_OUT_OF_MEMORY) from None
    except utf8.NotUtf8Error as error:
        raise BadDataError(str(error)) from None
    # The next complete check is due after 20 times its duration, so it takes about 5 % of the time.
    expiry = time.monotonic() + 20 * source.seconds
    _checked[location, options, natural] = _Inspection(expiry, source.unchanged, metadata)
    if metadata.earlier_sha256:
        _earlier_hashes[metadata.earlier_sha256] = metadata.sha256
    notes = []
    path_hides_built_in = name in named.NAMED and os.path.isabs(location)
    if path_hides_built_in:
        notes.append(f"{location} is read instead of the built-in dataset of this name")
    report_once(name, metadata, *notes, *metadata.notes)
    return metadata


def absolute_location(name: str) -> str:
    """Return a Hugging Face ID or a built-in dataset's name as it is, and a path as absolute."""
    is_on_hub = name.startswith(HUB_PREFIX)
    # `named.find` returns the built-in dataset of this name, unless a local path hides it.
    return name if is_on_hub or named.find(name) else resolve_path(name)


def _inspect_in_memory(name: str, options: ReadOptions) -> DatasetMetadata:
    """Return the metadata of a dataset that `register_dataset` has named, and log its notes."""
    metadata = in_memory.read(name, options).metadata
    report_once("given in Python", metadata, *metadata.notes)
    return metadata


def load(
    name: str,
    sha: str,
    options: ReadOptions = DEFAULT_OPTIONS,
    train_size: int = 0,
    test_size: int = 0,
    natural: bool = False,
    test_clients: Sequence[str] = (),
    *,
    _omits_drawn_test_set: bool = False,
) -> Dataset:
    """Load a custom dataset, verifying its content hash.

    Args:
        name: the value of `data.name`.
        sha: the expected content hash.
        options: the settings that control reading.
        train_size, test_size: sizes of class-balanced subsets; 0 uses all samples.
        natural: as for `inspect_dataset`.
        test_clients: the names of the clients whose samples replace the test set.

    Raises:
        DataUnavailableError: the dataset is missing or has changed.
    """
    if sha in held:
        data = in_memory.select(sha, options)
    else:
        try:
            data = _read_cached(name, sha, options, natural)
        except _DAMAGE:
            cached.mark_damaged(cached.entry_path(sha, options))
            data = _read_cached(name, sha, options, natural)
    if test_clients and _omits_drawn_test_set:
        data = replace(data, metadata=replace(data.metadata, _has_drawn_test_set=False))
    return data.dataset(name, train_size, test_size, test_clients)


def _read_cached(name: str, sha: str, options: ReadOptions, natural: bool) -> UserData:
    """Load a dataset from the disk cache, after writing it there if necessary."""
    metadata = cached_metadata(sha, options)
    if metadata is None:
        # This machine has not cached the dataset yet. Inspecting it does so, and yields its hashes.
        try:
            metadata = inspect_dataset(name, options, natural)
        except BadDataError as error:
            raise DataUnavailableError(f"data.name={name}: {error}") from None
        if sha not in metadata._hashes:
            raise DataUnavailableError(CHANGED.format(name=name, sha=sha))
    try:
        return cached.read(cached.entry_path(sha, options))
    except OSError as error:
        if error.errno != errno.ENOMEM:  # A limit on address space also applies to mapped files.
            raise
        has_images = metadata.dtype == "uint8" and len(metadata.shape) == 3
        problem = cached.IMAGES_EXCEED_MEMORY if has_images else _OUT_OF_MEMORY
        raise DataUnavailableError(f"data.name={name}: {problem}") from None


def cached_metadata(sha: str, options: ReadOptions = DEFAULT_OPTIONS) -> DatasetMetadata | None:
    """Return the metadata of the dataset with content hash `sha`, or None if it is not cached."""
    if sha in held:
        return in_memory.select(sha, options).metadata
    entry = cached.entry_path(sha, options)
    if not cached.is_complete(entry):
        return None
    try:
        metadata = cached.read_metadata(entry)
    except OSError, ValueError:
        return None
    return metadata if sha in metadata._hashes else None


def client_names(sha: str, options: ReadOptions) -> list[str] | None:
    """Return the names of a dataset's natural clients, or None if it is not cached.

    The module `fedscale.data.component` calls this to look up clients by name.
    """
    if cached_metadata(sha, options) is None:
        return None
    if sha in held:
        return list(map(str, in_memory.select(sha, options).client_names))
    entry = cached.entry_path(sha, options)
    try:
        return cached.read_client_names(entry)
    except _DAMAGE:
        cached.mark_damaged(entry)
        return None


def check_masks(name: str, sha: str) -> None:
    """Raise the deferred error of in-memory masks whose pixel values are still ambiguous.

    The module `fedscale.data.component` calls this with the hash of a run's selected reading.
    """
    if sha in in_memory.mask_errors:
        raise ValueError(f"data.name={name}: {in_memory.mask_errors[sha]}")


def exists(name: str) -> bool:
    """Return whether a `data.name` value refers to a dataset that this module can load.

    That is true for Hugging Face datasets, in-memory data, built-in tables and texts, and existing
    paths.
    """
    return (
        name.startswith((HUB_PREFIX, ARRAYS_PREFIX))
        or name in named.NAMED
        or os.path.exists(resolve_path(name))
    )


def resolve_path(name: str) -> str:
    """Make a dataset path absolute, encoding its accents (NFC or NFD) as the file system does."""
    path = os.path.abspath(os.path.expanduser(name))
    forms = (path, *(unicodedata.normalize(form, path) for form in ("NFC", "NFD")))
    return next((form for form in forms if os.path.exists(form)), path)


# The other hashes that stored runs may have


def with_current_hashes(stored: Any) -> Any:
    """Return JSON values with each earlier hash of an inspected folder replaced by its current one.

    This makes stored settings comparable with those of a new run.
    """
    if not _earlier_hashes:
        return stored
    text = json.dumps(stored)
    return json.loads(re.sub(r"[0-9a-f]{64}", lambda m: _earlier_hashes.get(m[0], m[0]), text))


def with_earlier_hashes(settings: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the other forms in which a run's flat settings may be stored.

    A run has up to two data hashes: those of its dataset and of its public dataset. If both have an
    earlier value, there are three other forms, with the first, the second or both replaced.
    """
    # Each replacement is applied to all forms so far. If the hashes A and B were earlier a and b,
    # the list grows from [AB] to [AB, aB] and then to [AB, aB, Ab, ab]. AB is not returned.
    forms = [dict(settings)]
    for earlier_sha, current_sha in _earlier_hashes.items():
        keys = [
            key for key in ("data.sha256", "data.public_sha256") if settings.get(key) == current_sha
        ]
        forms += [{**form, key: earlier_sha} for form in forms for key in keys]
    return forms[1:]


# Messages about how a dataset was read


def report_once(name: str, metadata: DatasetMetadata, *notes: str) -> None:
    """Log messages about how a dataset was read, each at most once per process.

    `metadata` is the dataset's metadata; its content hash identifies the dataset.
    """
    log_once(name, metadata.sha256, *notes)


def log_once(name: str, sha: str, *notes: str) -> None:
    """Do the work of `report_once`; `sha` is "" for built-in images, which have no metadata."""
    for note in filter(None, notes):
        if (sha, note) not in _logged:
            _logged.add((sha, note))
            log.warning("data.name=%s: %s", name, note)


def omit_reported(warnings: str) -> str:
    """Remove the dataset warnings that this process has already logged from a run's warnings.

    Dataset warnings are logged before training and also saved in the results' `warnings` column.
    Pass that column's value through this function before printing it, to avoid repeating them.
    """
    # The column joins warnings of the form "data.name=NAME: NOTE" with "; ". Longer notes are
    # removed first, because a note may contain a shorter one.
    for note in sorted({note for _, note in _logged}, key=len, reverse=True):
        warnings = re.sub(rf"data\.name=[^;]*?: {re.escape(note)}(; |$)", "", warnings)
    return warnings.removesuffix("; ")
