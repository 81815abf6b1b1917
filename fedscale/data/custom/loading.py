"""Entry points for loading custom datasets.

`inspect_dataset` reads and validates a dataset while runs are planned, so errors appear before any
worker starts. Files are decoded into the disk cache, which all processes on a machine memory-map.
Data passed as Python objects stays in this process, in `held`.

A `data.name` is a path, a Hugging Face ID (`HUB_PREFIX`), a built-in dataset in `_named.NAMED`, or
the name that `register_dataset` gave to Python objects (`ARRAYS_PREFIX`). Everything else refers to
a dataset by `sha`, the hash of its content. Among the `ReadOptions`, `side` is the image size,
`amounts` asks for regression, and `_encoding` states what the values in segmentation masks mean.

Python objects are registered before a run's settings are known. Registration therefore stores
functions that convert them again if the settings ask for another reading, and defers the errors
that such settings could resolve.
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
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from fedscale.data import sources
from fedscale.data.catalogue import Dataset, DataUnavailableError
from fedscale.data.custom import _named, cached, hashing, hub, objects, readers
from fedscale.data.custom._mask_encoding import ANY_VALUE, AmbiguousMasksError, MaskEncoding
from fedscale.data.custom._masks import are_masks, fit_masks
from fedscale.data.custom._packing import InputLayout
from fedscale.data.custom.conversion import convert_splits
from fedscale.data.custom.decoding import Decoder
from fedscale.data.custom.listing import File, _spot_check, list_files
from fedscale.data.custom.metadata import (
    ARRAYS_PREFIX,
    DEFAULT_OPTIONS,
    HUB_PREFIX,
    DatasetMetadata,
    ReadOptions,
    UserData,
    short_name,
)
from fedscale.data.custom.table import NO_CLIENTS, NOT_A_FOLDER, BadDataError, RawSplit
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import TEXT_NOT_IMAGES, resize_to_square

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

_OUT_OF_MEMORY = (
    "memory ran out while the data was read; shrink images with data.image_size=64, or use fewer "
    "samples"
)


class _Source(NamedTuple):
    """A dataset that has been hashed, but not yet parsed.

    Attributes:
        seconds: the duration of a complete check for changes.
        read: parses the training and test splits.
        unchanged: a quick check for changes.
        hash_read: for a folder, returns the hash of its files with the given paths.
    """

    seconds: float
    sha256: str
    read: Callable[[], readers.Tables]
    unchanged: Callable[[], bool] = lambda: True
    hash_read: Callable[[frozenset[str]], str] | None = None


class _Inspection(NamedTuple):
    """The remembered result of `inspect_dataset` for one path.

    Attributes:
        expiry: the `time.monotonic()` at which the next complete check for changes is due.
        unchanged: a quick check for changes, which is used until then.
    """

    expiry: float
    unchanged: Callable[[], bool]
    metadata: DatasetMetadata


held: dict[str, UserData] = {}
"""Datasets that were passed as Python objects, keyed by content hash."""
_regression_loaders: dict[str, Callable[[], str]] = {}
"""For each in-memory dataset, a function that registers it for regression and returns its hash."""
_classification_errors: dict[str, str] = {}
"""For in-memory datasets that suit only regression, the error to raise for classification."""
_mask_loaders: dict[str, Callable[[MaskEncoding], str]] = {}
"""For in-memory masks, a function that registers them with stated classes and returns the hash."""
_mask_errors: dict[str, str] = {}
"""For in-memory masks whose classes are ambiguous, the error to raise unless they are stated."""
_client_loaders: dict[str, Callable[[str], str]] = {}
"""For each in-memory dataset, a function from a client column to the hash of that reading."""
divided: set[str] = set()
"""The names of the in-memory datasets that were passed client by client."""
_checked: dict[tuple[str, ReadOptions, bool], _Inspection] = {}
"""The latest inspection of each (path, options, natural) that `inspect_dataset` has been given."""
_earlier_hashes: dict[str, str] = {}
"""The current hash of each inspected folder, by the hash that earlier releases gave it."""
_logged: set[tuple[str, str]] = set()
"""The (dataset hash, note) pairs that have already been logged."""


def resolve_path(name: str) -> str:
    """Make a dataset path absolute, encoding its accents (NFC or NFD) as the file system does."""
    path = os.path.abspath(os.path.expanduser(name))
    forms = (path, *(unicodedata.normalize(form, path) for form in ("NFC", "NFD")))
    return next((form for form in forms if os.path.exists(form)), path)


def exists(name: str) -> bool:
    """Return whether a `data.name` value refers to a dataset that this module can load.

    That is true for Hugging Face datasets, in-memory data, built-in datasets with a content
    hash, and existing paths.
    """
    return (
        name.startswith((HUB_PREFIX, ARRAYS_PREFIX))
        or name in _named.NAMED
        or os.path.exists(resolve_path(name))
    )


def register_dataset(value: Any) -> str:
    """Keep a dataset from Python in memory, and return the `data.name` value that selects it.

    Args:
        value: arrays, a table, a dataset or a data loader; one of these per client; or a
            (train, test) pair of these.

    Raises:
        BadDataError: the data is invalid or of an unsupported type.
    """
    clients = objects.find_clients(value)
    sha = _register_splits(
        *objects.read_clients(clients) if clients else objects.read_object(value)
    )

    @cache
    def with_client(client: str) -> str:
        """Register the data again with the column `client` as the client IDs; return its hash."""
        train, test = (
            objects.read_clients(clients) if clients else objects.read_object(value, client)
        )
        # `train.client` is set if the reader has used the setting. Otherwise, the only valid value
        # is `NO_CLIENTS`, and only for data that has no clients anyway.
        if not train.client and (client != NO_CLIENTS or train.clients is not None):
            raise BadDataError(
                f"data.client={client}: the data is not a table with such a column; remove the "
                "setting"
            )
        return _register_splits(train, test)

    _client_loaders[sha] = with_client
    name = f"{ARRAYS_PREFIX}{sha[:12]}"
    if clients:
        divided.add(name)
    else:
        divided.discard(name)
    return name


def _register_splits(train: RawSplit, test: RawSplit | None) -> str:
    """Register parsed data, with the other ways in which settings may read it; return its hash."""

    def store(items: np.ndarray | Decoder | Texts) -> np.ndarray | Texts:
        """Keep the samples in memory. A `Decoder` yields them in batches, which are joined."""
        return np.concatenate(list(items)) if isinstance(items, Decoder) else items

    @cache
    def as_regression() -> str:
        return _register(convert_splits(train, test, store, amounts=True)[0])

    @cache
    def as_masks(encoding: MaskEncoding) -> str:
        data = convert_splits(train, test, store, encoding=encoding)[0]
        return _register(data, np.array(encoding))

    try:
        sha = _register(convert_splits(train, test, store)[0])
    except AmbiguousMasksError as error:  # Settings that follow may still state the classes.
        # This provisional reading only gives the dataset a name, so its notes are dropped.
        data = convert_splits(train, test, store, encoding=ANY_VALUE)[0]
        sha = _register(data, _hash_masks(train, test))
        held[sha] = replace(held[sha], metadata=replace(held[sha].metadata, notes=()))
        _mask_errors[sha] = str(error)
    except BadDataError as error:  # Labels that are invalid as classes may still suit regression.
        try:
            sha = as_regression()
        except BadDataError:
            raise error from None
        _classification_errors[sha] = str(error)
    _regression_loaders[sha] = as_regression
    if are_masks(train.labels):
        _mask_loaders[sha] = as_masks
    return sha


def _hash_masks(*splits: RawSplit | None) -> np.ndarray:
    """Return an array with the hash of each split's original masks."""
    # The masks take the place of the samples, with placeholder labels.
    labels = [RawSplit(split.labels, np.zeros(len(split.labels))) for split in splits if split]
    return np.array([hashing.hash_splits((split, None)) for split in labels])


def _register(data: UserData, *more: np.ndarray) -> str:
    """Add a dataset to this process's in-memory registry; return the hash of it and `more`."""
    targets = () if data.targets is None else (data.targets,)
    arrays = list(hashing.content_arrays(data.items))
    if layout := InputLayout.read(data.metadata.preprocessing):
        arrays.append(np.array([repr(layout.entries)]))
    sha = hashing.hash_arrays(*arrays, data.labels, data.testing, data.clients, *targets, *more)
    held[sha] = replace(data, metadata=replace(data.metadata, sha256=sha))
    return sha


def inspect_dataset(
    name: str, options: ReadOptions = DEFAULT_OPTIONS, natural: bool = False
) -> DatasetMetadata:
    """Return a dataset's metadata, reading and caching the dataset on first use.

    Of a folder that was listed a moment ago, only some files are checked for changes, so that large
    sweeps are planned quickly. `natural` says whether the run asks for natural clients, which
    decides whether the outer folders of A/B/FILE are clients or classes.

    Raises:
        BadDataError: the dataset is missing or invalid.
    """
    if name.startswith(ARRAYS_PREFIX):
        return _inspect_in_memory(name, options)
    path = name if name.startswith(HUB_PREFIX) or _named.find(name) else resolve_path(name)
    if (path, options, natural) in _checked:
        expiry, unchanged, metadata = _checked[path, options, natural]
        if time.monotonic() < expiry and unchanged() and cached_metadata(metadata.sha256, options):
            return metadata

    is_path = os.path.isabs(path)
    if is_path:
        source = _open_files(path, options, natural=natural)
    elif name.startswith(HUB_PREFIX):
        source = _open_hub(path, options)
    else:
        source = _open_named(path, options)
    try:
        metadata = cached.ensure_cached(
            source.sha256, name, options, source.read, natural, source.hash_read
        )
    except MemoryError:
        raise BadDataError(_OUT_OF_MEMORY) from None
    # The next complete check is due after 20 times its duration, so it takes about 5 % of the time.
    expiry = time.monotonic() + 20 * source.seconds
    _checked[path, options, natural] = _Inspection(expiry, source.unchanged, metadata)
    if metadata.earlier_sha256:
        _earlier_hashes[metadata.earlier_sha256] = metadata.sha256
    notes = []
    if name in _named.NAMED and is_path:
        notes.append(f"{path} is read instead of the built-in dataset of this name")
    report_once(name, metadata, *notes, *metadata.notes)
    return metadata


def _inspect_in_memory(name: str, options: ReadOptions) -> DatasetMetadata:
    """Return the metadata of a dataset that `register_dataset` has named, and log its notes."""
    sha = next((sha for sha in held if name == f"{ARRAYS_PREFIX}{sha[:12]}"), None)
    if sha is None:
        raise BadDataError(
            "this dataset existed only in the memory of another process, so it cannot be "
            "loaded by name; pass it again in Python with data=(samples, labels)"
        )
    metadata = _in_memory(sha, options).metadata
    report_once("given in Python", held[sha].metadata, *metadata.notes)
    return metadata


def with_current_hashes(stored: Any) -> Any:
    """Return stored JSON values in which the inspected folders have their current hashes.

    Earlier releases also hashed the files that they did not read, such as a README.
    """
    if not _earlier_hashes:
        return stored
    text = json.dumps(stored)
    return json.loads(re.sub(r"[0-9a-f]{64}", lambda m: _earlier_hashes.get(m[0], m[0]), text))


def with_earlier_hashes(settings: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the forms that a run's flat settings had with those earlier hashes, if any."""
    # Either hash may have had its earlier value, so `forms` grows to all combinations. Its first
    # entry is the current form, which is not returned.
    forms = [dict(settings)]
    for earlier, current in _earlier_hashes.items():
        keys = [
            key for key in ("data.sha256", "data.public_sha256") if settings.get(key) == current
        ]
        forms += [{**form, key: earlier} for form in forms for key in keys]
    return forms[1:]


def _check_masks(name: str, sha: str) -> None:
    """Raise a ValueError if the in-memory masks with this hash need their classes stated."""
    if sha in _mask_errors:
        raise ValueError(f"data.name={name}: {_mask_errors[sha]}")


def report_once(name: str, metadata: DatasetMetadata, *notes: str) -> None:
    """Log messages about how a dataset was read, each at most once per process.

    `metadata` is the dataset's metadata; its content hash identifies the dataset.
    """
    for note in notes:
        if (metadata.sha256, note) not in _logged:
            _logged.add((metadata.sha256, note))
            log.warning("data.name=%s: %s", name, note)


def omit_reported(warnings: str) -> str:
    """Remove the dataset warnings that this process has already logged from a run's warnings.

    Dataset warnings are logged before training and also saved in the results' `warnings` column.
    Pass that column's value through this function before printing it, to avoid repeating them.
    """
    for note in sorted({note for _, note in _logged}, key=len, reverse=True):
        warnings = re.sub(rf"data\.name=[^;]*?: {re.escape(note)}(; |$)", "", warnings)
    return warnings.removesuffix("; ")


def cached_metadata(sha: str, options: ReadOptions = DEFAULT_OPTIONS) -> DatasetMetadata | None:
    """Return the metadata of the dataset with content hash `sha`, or None if it is not cached."""
    if sha in held:
        return _in_memory(sha, options).metadata
    try:
        metadata = cached.read_metadata(cached.entry_path(sha, options))
    except (OSError, ValueError):
        return None
    return metadata if sha in metadata._hashes else None


def _client_names(sha: str, options: ReadOptions) -> list[str] | None:
    """Return the names of a dataset's natural clients, or None if it is not cached."""
    if cached_metadata(sha, options) is None:
        return None
    if sha in held:
        return list(map(str, _in_memory(sha, options).client_names))
    return cached._read_client_names(cached.entry_path(sha, options))


def load(
    name: str,
    sha: str,
    options: ReadOptions = DEFAULT_OPTIONS,
    train_size: int = 0,
    test_size: int = 0,
    natural: bool = False,
    test_clients: Sequence[str] = (),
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
    if sha not in held and cached_metadata(sha, options) is None:
        try:
            changed = sha not in inspect_dataset(name, options, natural)._hashes
        except BadDataError as error:
            raise DataUnavailableError(f"data.name={name}: {error}") from None
        if changed:
            raise DataUnavailableError(
                f"data.name={name}: the content no longer matches data.sha256={sha}, the hash "
                "recorded for this run; restore the original files, or remove data.sha256 to "
                "start a new run"
            )
    if sha in held:
        return _in_memory(sha, options).dataset(name, train_size, test_size, test_clients)
    try:
        data = cached.read(cached.entry_path(sha, options))
    except OSError as error:
        if error.errno != errno.ENOMEM:  # A limit on address space also applies to mapped files.
            raise
        raise DataUnavailableError(f"data.name={name}: {_OUT_OF_MEMORY}") from None
    return data.dataset(name, train_size, test_size, test_clients)


def _in_memory(sha: str, options: ReadOptions) -> UserData:
    """Look up an in-memory dataset by content hash and apply the read options.

    The options can resize the images or reinterpret integer labels as regression targets.
    """
    if options.client and sha in _client_loaders:
        sha = _client_loaders[sha](options.client)
    data = held[sha]
    _reject_file_options(options)
    if sha in _classification_errors and not options.amounts:
        raise BadDataError(_classification_errors[sha])
    if options.amounts and data.metadata.labels_are == "classes":
        sha = _regression_loaders[sha]()
        data = held[sha]
    if any(options._encoding) and sha in _mask_loaders:
        sha = _mask_loaders[sha](options._encoding)
        data = held[sha]
    return _resized(data, sha, options)


def _reject_file_options(options: ReadOptions) -> None:
    """Raise BadDataError for the settings that do not apply to Python objects."""
    if options.layout:
        raise BadDataError(NOT_A_FOLDER.format(options.layout))
    if options.label:
        raise BadDataError(
            f"data.label={options.label} applies only to files, but the data is a Python object; "
            "remove the setting, and either name the column 'label' or pass data=(samples, labels)"
        )
    if options.text:
        raise BadDataError(
            f"data.text={options.text} applies only to files, but the data is a Python object; "
            "remove the setting, and either pass data=(texts, labels) or name the columns "
            "'prompt' and 'completion'"
        )


def _resized(data: UserData, sha: str, options: ReadOptions) -> UserData:
    """Return an in-memory dataset at the image size `options.side`; 0 keeps the original size.

    A resized copy is cached in `held`, under the hash `sha` followed by the size.
    """
    if options.side and InputLayout.read(data.metadata.preprocessing):
        raise BadDataError(
            f"data.image_size={options.side} does not apply to samples with several inputs; "
            "remove the setting and resize the images in the dataset"
        )
    if not options.side or data.items.shape[1:] == (options.side, options.side, 3):
        return data
    if isinstance(data.items, Texts):
        raise BadDataError(TEXT_NOT_IMAGES.format(options.side))
    key = f"{sha}-{options.side}"
    if key not in held:
        items = resize_to_square(data.items, options.side)
        metadata = replace(
            data.metadata, shape=items.shape[1:], dtype=str(items.dtype), in_scale=True
        )
        held[key] = replace(data, items=items, metadata=metadata)
        if data.targets is not None and metadata.labels_are == "masks":
            held[key] = replace(
                held[key], targets=fit_masks(data.targets, options.side, options.side)
            )
    return held[key]


def _open_files(
    path: str,
    options: ReadOptions,
    select: Callable[[str], list[File]] = list_files,
    natural: bool = False,
) -> _Source:
    """List a dataset's files with `select` and hash them, without parsing them."""
    started = time.monotonic()
    if not os.path.exists(path):
        raise BadDataError("there is no such file or folder; check the path in data.name")
    contents: dict[str, bytes] = {}  # `hash_files` keeps each file's digest here for `hash_read`.
    try:
        files = select(path)
        duration = time.monotonic() - started + 0.002  # plus the fixed cost of a cache look-up
        sha = hashing.hash_files(path, files, cached.root(), contents)
    except OSError as error:
        raise BadDataError(
            f"the files cannot be read: {error.strerror or error}; check that the dataset's files "
            "exist and that you have read permission"
        ) from None
    has_masks = options.masks or any(options._encoding)
    settings = options.label, options.text, has_masks, options.client
    read = partial(readers.read_path, path, files, *settings, options.layout, natural)

    def hash_read(paths: frozenset[str]) -> str:
        used = [file for file in files if file.path in paths]
        # The reader of a single file reports no paths, which also means that everything was read.
        if not used or len(used) == len(files):
            return sha
        return hashing.hash_files(path, used, cached.root(), contents)

    return _Source(duration, sha, read, _spot_check(path, files), hash_read)


def _open_named(name: str, options: ReadOptions) -> _Source:
    """Locate or download a built-in dataset, and hash its files without parsing them."""
    dataset = _named.NAMED[name]
    for key in ("label", "text", "client"):
        if value := getattr(options, key):
            raise BadDataError(
                f"data.{key}={value}: the columns of a built-in dataset are fixed; remove the "
                "setting, or set data.name to the path of your own files"
            )
    try:
        folder = sources.find(dataset.source) or sources.fetch(dataset.source)
    except sources.DataUnavailableError as error:
        raise BadDataError(str(error)) from None
    source = _open_files(str(folder), options, lambda _: _named.files_of(dataset, folder))
    return source._replace(
        # The tag distinguishes datasets that are read from the same files in different ways.
        sha256=hashing.hash_text(f"{source.sha256} {dataset.reading.tag}"),
        read=partial(_named.read, dataset, folder),
        hash_read=None,
    )


def _open_hub(path: str, options: ReadOptions) -> _Source:
    started = time.monotonic()
    tables = hub.read_splits(hub.load(path.removeprefix(HUB_PREFIX)), options.label, options.client)
    sha = hashing.hash_splits(tables)
    return _Source(time.monotonic() - started, sha, lambda: tables)
