"""Entry points for loading custom datasets.

`inspect_dataset` reads and validates a dataset while runs are planned, so errors appear before any
worker starts. Files are decoded into the disk cache, which all processes on a machine memory-map.
Data passed as Python objects stays in this process, in `held`.

The setting `data.name` is a path, a Hugging Face ID, the name of a built-in table or text dataset,
or the name that `register_dataset` gave to Python objects. Inspection yields the SHA-256 hash of
the dataset's content, `sha`. A run records that hash, and `load` later finds the data by it.

Python objects are registered before a run's settings are known. The settings may then ask for
another reading of the same objects, such as integer labels as regression targets. Each reading is
a separate dataset in `held`, with its own hash. `_in_memory` returns the one that a run asks for.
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
from fedscale.data.custom._mask_pixels import fit_masks
from fedscale.data.custom._masks import are_masks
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


def resolve_path(name: str) -> str:
    """Make a dataset path absolute, encoding its accents (NFC or NFD) as the file system does."""
    path = os.path.abspath(os.path.expanduser(name))
    forms = (path, *(unicodedata.normalize(form, path) for form in ("NFC", "NFD")))
    return next((form for form in forms if os.path.exists(form)), path)


def exists(name: str) -> bool:
    """Return whether a `data.name` value refers to a dataset that this module can load.

    That is true for Hugging Face datasets, in-memory data, built-in tables and texts, and existing
    paths.
    """
    return (
        name.startswith((HUB_PREFIX, ARRAYS_PREFIX))
        or name in _named.NAMED
        or os.path.exists(resolve_path(name))
    )


# Datasets that are passed as Python objects

held: dict[str, UserData] = {}
"""Datasets that were passed as Python objects, keyed by content hash."""
divided: set[str] = set()
"""The names of the in-memory datasets that were passed client by client. Selecting one of them
implies `data.partition=natural`."""

# Registration converts a dataset only once, without any settings. This is its first reading. The
# keys of the following five dicts are all hashes of first readings.
#
# A loader converts the same data again as a setting asks, adds this further reading to `held`, and
# returns its hash. For example, `_regression_loaders[sha]()` reads the labels 0, 1, 2 as numbers.
_regression_loaders: dict[str, Callable[[], str]] = {}
"""The functions that read a dataset's labels as regression targets."""
_mask_loaders: dict[str, Callable[[MaskEncoding], str]] = {}
"""The functions that read segmentation masks, given the class that each pixel value stands for."""
_client_loaders: dict[str, Callable[[str], str]] = {}
"""The functions that read a dataset with the client IDs from a given column."""

# Some data is valid only with suitable settings. Its error message waits here until a run's
# settings are known.
_classification_errors: dict[str, str] = {}
"""For labels that are invalid as classes, the error to raise unless the task is regression."""
_mask_errors: dict[str, str] = {}
"""For masks with ambiguous pixel values, the error to raise unless the settings explain them."""


def register_dataset(value: Any) -> str:
    """Keep a dataset from Python in memory, and return the `data.name` value that selects it.

    Args:
        value: arrays, a table, a dataset or a data loader; one of these per client; or a
            (train, test) pair of these.

    Raises:
        BadDataError: the data is invalid or of an unsupported type.
    """
    # This is each client's data if `value` is divided among clients, and otherwise None.
    clients = objects.find_clients(value)
    sha = _register_splits(*_parse_objects(value, clients))
    # A run may later name a client column in `data.client`. Each column is read at most once.
    _client_loaders[sha] = cache(partial(_register_with_clients, value, clients))
    name = f"{ARRAYS_PREFIX}{sha[:12]}"
    if clients:
        divided.add(name)
    else:
        divided.discard(name)
    return name


def _parse_objects(
    value: Any, clients: objects.Clients | None, client_column: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Return the training split and the test split, if any, of a dataset from Python."""
    if clients:  # The data was passed client by client, so no column has to name the clients.
        return objects.read_clients(clients)
    return objects.read_object(value, client_column)


def _register_with_clients(value: Any, clients: objects.Clients | None, column: str) -> str:
    """Register a dataset again with the client IDs from `column`; return the new hash.

    Other clients make it another dataset, so it gets a first reading and loaders of its own.
    """
    train, test = _parse_objects(value, clients, column)
    # The reader records in `train.client` the column from which it took the client IDs.
    has_client_column = bool(train.client)
    # The setting `data.client=none` names no column, but asks for data without clients.
    has_no_clients_as_asked = column == NO_CLIENTS and train.clients is None
    if not (has_client_column or has_no_clients_as_asked):
        raise BadDataError(
            f"data.client={column}: the data is not a table with such a column; remove the setting"
        )
    return _register_splits(train, test)


def _register_splits(train: RawSplit, test: RawSplit | None) -> str:
    """Register the first reading of parsed data and the loaders of the others; return its hash."""

    @cache
    def as_regression() -> str:
        return _register(_convert(train, test, is_regression=True))

    @cache
    def as_masks(encoding: MaskEncoding) -> str:
        data, _ = convert_splits(train, test, _keep_in_memory, encoding=encoding)
        return _register(data, np.array(encoding))  # The hash also covers the encoding.

    sha = _register_first_reading(train, test, as_regression)
    _regression_loaders[sha] = as_regression
    if are_masks(train.labels):
        _mask_loaders[sha] = as_masks
    return sha


def _register_first_reading(
    train: RawSplit, test: RawSplit | None, as_regression: Callable[[], str]
) -> str:
    """Convert parsed data without any settings, add it to `held`, and return its hash.

    The dataset is named after this hash, so it needs one even if it is valid only with settings
    that are not known yet. In the two such cases, a substitute is registered and the error is kept.
    """
    try:
        return _register(_convert(train, test))
    except AmbiguousMasksError as error:
        # `data.mask_classes` or `data.mask_ignore` may still explain the masks' pixel values.
        sha = _register_ambiguous_masks(train, test)
        _mask_errors[sha] = str(error)
        return sha
    except BadDataError as error:
        # Labels that are invalid as classes may still suit regression.
        try:
            sha = as_regression()
        except BadDataError:  # No setting can help, so the user gets the original error now.
            raise error from None
        _classification_errors[sha] = str(error)
        return sha


def _convert(train: RawSplit, test: RawSplit | None, is_regression: bool = False) -> UserData:
    """Validate and encode parsed splits. With `is_regression`, integer labels are not classes."""
    # `convert_splits` calls regression targets `amounts`. Its second result is a flag that matters
    # only for cached files.
    data, _ = convert_splits(train, test, _keep_in_memory, amounts=is_regression)
    return data


def _keep_in_memory(items: np.ndarray | Decoder | Texts) -> np.ndarray | Texts:
    """Return the samples for `convert_splits` to store, joining the batches of a `Decoder`."""
    return np.concatenate(list(items)) if isinstance(items, Decoder) else items


def _register_ambiguous_masks(train: RawSplit, test: RawSplit | None) -> str:
    """Register a placeholder for data whose mask values need an explanation; return its hash.

    No run trains on the placeholder. It only gives the dataset a hash, and thus a name.
    """
    # `ANY_VALUE` accepts all masks by merging their nonzero values into one class. Different masks
    # can thereby become equal, so the hash must also cover the original masks.
    data, _ = convert_splits(train, test, _keep_in_memory, encoding=ANY_VALUE)
    sha = _register(data, _hash_masks(train, test))
    # The notes would tell the user about a reading that no run uses.
    held[sha] = replace(held[sha], metadata=replace(held[sha].metadata, notes=()))
    return sha


def _hash_masks(*splits: RawSplit | None) -> np.ndarray:
    """Return an array with the hash of each split's original masks."""
    # `hash_splits` accepts only a (train, test) pair of splits. To hash the masks (`split.labels`)
    # alone, they are wrapped as the samples of a training split whose labels are all zero.
    mask_splits = [RawSplit(split.labels, np.zeros(len(split.labels))) for split in splits if split]
    return np.array([hashing.hash_splits((split, None)) for split in mask_splits])


def _register(data: UserData, *more: np.ndarray) -> str:
    """Add a dataset to `held` and return its hash, which also covers the arrays in `more`."""
    targets = () if data.targets is None else (data.targets,)
    arrays = list(hashing.content_arrays(data.items))
    # Samples with several inputs are packed into rows, whose layout is part of the content.
    if layout := InputLayout.read(data.metadata.preprocessing):
        arrays.append(np.array([repr(layout.entries)]))
    sha = hashing.hash_arrays(*arrays, data.labels, data.testing, data.clients, *targets, *more)
    held[sha] = replace(data, metadata=replace(data.metadata, sha256=sha))
    return sha


def _in_memory(sha: str, options: ReadOptions) -> UserData:
    """Return the in-memory dataset with the hash `sha`, read and resized as `options` ask."""
    selected_sha = _select_reading(sha, options)
    return _resized(held[selected_sha], selected_sha, options)


def _select_reading(sha: str, options: ReadOptions) -> str:
    """Return the hash of the reading that `options` ask for, adding it to `held` if necessary.

    The client column, the label type and the mask values are applied in turn. Each step takes the
    hash from the step before. It returns that hash unchanged, or calls a loader to get a new one.
    """
    sha_with_clients = _with_client_column(sha, options.client)
    _reject_file_options(options)
    # `options.amounts` is true if integer labels are regression targets rather than classes.
    sha_with_targets = _with_label_type(sha_with_clients, is_regression=options.amounts)
    return _with_mask_encoding(sha_with_targets, options._encoding)


def _with_client_column(sha: str, column: str) -> str:
    """Return the hash of the reading with the client IDs from `column`, if the user names one."""
    if column and sha in _client_loaders:
        return _client_loaders[sha](column)
    return sha


def _with_label_type(sha: str, is_regression: bool) -> str:
    """Return the hash of the reading whose labels suit the task: classes or regression targets."""
    if sha in _classification_errors and not is_regression:
        raise BadDataError(_classification_errors[sha])
    if is_regression and held[sha].metadata.labels_are == "classes":
        return _regression_loaders[sha]()
    return sha


def _with_mask_encoding(sha: str, encoding: MaskEncoding) -> str:
    """Return the hash of the reading that follows `data.mask_classes` and `data.mask_ignore`."""
    explains_mask_values = bool(encoding.classes or encoding.ignore)
    if explains_mask_values and sha in _mask_loaders:
        return _mask_loaders[sha](encoding)
    return sha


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
        # `in_scale` says that the samples can be used without standardization.
        metadata = replace(
            data.metadata, shape=items.shape[1:], dtype=str(items.dtype), in_scale=True
        )
        held[key] = replace(data, items=items, metadata=metadata)
        if data.targets is not None and metadata.labels_are == "masks":
            held[key] = replace(
                held[key], targets=fit_masks(data.targets, options.side, options.side)
            )
    return held[key]


def _inspect_in_memory(name: str, options: ReadOptions) -> DatasetMetadata:
    """Return the metadata of a dataset that `register_dataset` has named, and log its notes."""
    # The name ends with the first 12 digits of the hash. The key of a resized copy starts with the
    # same digits, but the original was added to `held` earlier, and so is found first.
    sha = next((sha for sha in held if name == f"{ARRAYS_PREFIX}{sha[:12]}"), None)
    if sha is None:
        raise BadDataError(
            "this dataset existed only in the memory of another process, so it cannot be "
            "loaded by name; pass it again in Python with data=(samples, labels)"
        )
    metadata = _in_memory(sha, options).metadata
    report_once("given in Python", held[sha].metadata, *metadata.notes)
    return metadata


def _check_masks(name: str, sha: str) -> None:
    """Raise the deferred error of in-memory masks whose pixel values are still ambiguous.

    The module `fedscale.data.component` calls this with the hash of a run's selected reading.
    """
    if sha in _mask_errors:
        raise ValueError(f"data.name={name}: {_mask_errors[sha]}")


# Inspection of datasets on disk and on Hugging Face


class _Source(NamedTuple):
    """A dataset that has been hashed, but not yet parsed.

    Attributes:
        seconds: the duration of a complete check for changes.
        sha256: the hash of all of the dataset's content, by which the dataset is looked up in the
            disk cache.
        read: parses the training and test splits.
        unchanged: a quick check for changes.
        hash_read: takes the paths of the files that `read` has used, and returns the hash of only
            those files. This becomes the `metadata.sha256` that runs record, so an unread file,
            such as a README, does not affect run IDs. With None, all files count as used.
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


_checked: dict[tuple[str, ReadOptions, bool], _Inspection] = {}
"""The latest inspection of each (path, options, natural) that `inspect_dataset` has been given."""
_earlier_hashes: dict[str, str] = {}
"""Maps the hash that earlier releases gave an inspected folder to its current hash. The two differ
because those releases also hashed the files that they did not read."""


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
    is_on_hub = name.startswith(HUB_PREFIX)
    # `_named.find` returns the built-in dataset of this name, unless a local path hides it. Such a
    # name and a Hugging Face ID stay as they are, and any other name becomes an absolute path.
    path = name if is_on_hub or _named.find(name) else resolve_path(name)
    if (path, options, natural) in _checked:
        expiry, unchanged, metadata = _checked[path, options, natural]
        is_up_to_date = time.monotonic() < expiry and unchanged()
        # The decoded dataset may have been deleted from the disk cache in the meantime.
        if is_up_to_date and cached_metadata(metadata.sha256, options):
            return metadata

    source = _open_source(path, options, natural)
    try:
        # This calls `source.read` and decodes the data only if the disk cache does not have it.
        metadata = cached.ensure_cached(
            source.sha256, name, options, source.read, natural, source.hash_read
        )
    except MemoryError:
        raise BadDataError(_OUT_OF_MEMORY) from None
    # The next complete check is due after 20 times its duration, so it takes about 5 % of the time.
    expiry = time.monotonic() + 20 * source.seconds
    _checked[path, options, natural] = _Inspection(expiry, source.unchanged, metadata)
    if metadata.earlier_sha256:  # Earlier releases recorded this hash instead of `metadata.sha256`.
        _earlier_hashes[metadata.earlier_sha256] = metadata.sha256
    notes = []
    if name in _named.NAMED and os.path.isabs(path):
        notes.append(f"{path} is read instead of the built-in dataset of this name")
    report_once(name, metadata, *notes, *metadata.notes)
    return metadata


def _open_source(path: str, options: ReadOptions, natural: bool) -> _Source:
    """Hash the dataset that an absolute path, a Hugging Face ID or a built-in name refers to."""
    if os.path.isabs(path):
        return _open_files(path, options, natural=natural)
    if path.startswith(HUB_PREFIX):
        return _open_hub(path, options)
    return _open_named(path, options)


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
    # `hash_files` adds each file's digest to this dict, so `hash_read` need not read it again.
    digests: dict[str, bytes] = {}
    try:
        files = select(path)
        # A later check for changes lists the files again, and finds their hash in a cache unless
        # they have changed. It thus takes the time of the listing, plus about 2 ms for the look-up.
        duration = time.monotonic() - started + 0.002
        sha = hashing.hash_files(path, files, cached.root(), digests)
    except OSError as error:
        raise BadDataError(
            f"the files cannot be read: {error.strerror or error}; check that the dataset's files "
            "exist and that you have read permission"
        ) from None
    has_masks = options.masks or bool(options.mask_classes or options.mask_ignore)
    read = partial(
        readers.read_path,
        path,
        files,
        options.label,
        options.text,
        has_masks,
        options.client,
        options.layout,
        natural,
    )

    def hash_read(paths: frozenset[str]) -> str:
        used = [file for file in files if file.path in paths]
        # The reader of a single file reports no paths, which also means that everything was read.
        if not used or len(used) == len(files):
            return sha
        return hashing.hash_files(path, used, cached.root(), digests)

    # `_spot_check` returns a function that checks the sizes and change times of a sample of files.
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
    # The files are hashed like a user's files, but the dataset has its own reader.
    source = _open_files(str(folder), options, lambda _: _named.files_of(dataset, folder))
    return source._replace(
        # The tag distinguishes datasets that are read from the same files in different ways.
        sha256=hashing.hash_text(f"{source.sha256} {dataset.reading.tag}"),
        read=partial(_named.read, dataset, folder),
        hash_read=None,
    )


def _open_hub(path: str, options: ReadOptions) -> _Source:
    """Load a Hugging Face dataset and hash it. Unlike files, it has to be parsed to be hashed."""
    started = time.monotonic()
    tables = hub.read_splits(hub.load(path.removeprefix(HUB_PREFIX)), options.label, options.client)
    sha = hashing.hash_splits(tables)
    return _Source(time.monotonic() - started, sha, lambda: tables)


def with_current_hashes(stored: Any) -> Any:
    """Return JSON values with each earlier hash of an inspected folder replaced by its current one.

    This makes settings that an earlier release has stored comparable with current settings.
    """
    if not _earlier_hashes:
        return stored
    text = json.dumps(stored)
    return json.loads(re.sub(r"[0-9a-f]{64}", lambda m: _earlier_hashes.get(m[0], m[0]), text))


def with_earlier_hashes(settings: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the other forms in which earlier releases may have stored a run's flat settings.

    A run has up to two data hashes: those of its dataset and of its public dataset. If both have an
    earlier value, there are three other forms, with the first, the second or both replaced.
    """
    # Each replacement is applied to all forms so far. If the hashes A and B were earlier a and b,
    # the list grows from [AB] to [AB, aB] and then to [AB, aB, Ab, ab]. AB is not returned.
    forms = [dict(settings)]
    for earlier, current in _earlier_hashes.items():
        keys = [
            key for key in ("data.sha256", "data.public_sha256") if settings.get(key) == current
        ]
        forms += [{**form, key: earlier} for form in forms for key in keys]
    return forms[1:]


# Messages about how a dataset was read

_logged: set[tuple[str, str]] = set()
"""The (dataset hash, note) pairs that have already been logged."""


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
    # The column joins warnings of the form "data.name=NAME: NOTE" with "; ". Longer notes are
    # removed first, because a note may contain a shorter one.
    for note in sorted({note for _, note in _logged}, key=len, reverse=True):
        warnings = re.sub(rf"data\.name=[^;]*?: {re.escape(note)}(; |$)", "", warnings)
    return warnings.removesuffix("; ")


# Loading by content hash


def cached_metadata(sha: str, options: ReadOptions = DEFAULT_OPTIONS) -> DatasetMetadata | None:
    """Return the metadata of the dataset with content hash `sha`, or None if it is not cached."""
    if sha in held:
        return _in_memory(sha, options).metadata
    try:
        metadata = cached.read_metadata(cached.entry_path(sha, options))
    except (OSError, ValueError):
        return None
    # A run may have recorded either `metadata.sha256` or the hash that an earlier release gave the
    # same dataset. `_hashes` has both.
    return metadata if sha in metadata._hashes else None


def _client_names(sha: str, options: ReadOptions) -> list[str] | None:
    """Return the names of a dataset's natural clients, or None if it is not cached.

    The module `fedscale.data.component` calls this to look up clients by name.
    """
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
        # This machine has not cached the dataset yet. Inspecting it does so, and yields its hashes.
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
