"""Keep the datasets that were passed as Python objects, in every reading that runs ask for.

Python objects are registered before a run's settings are known. The settings may then ask for
another reading of the same objects, such as integer labels as regression targets. Each reading is
a separate dataset in `held`, with its own hash. `register` adds the first reading, and `select`
returns the one that a run asks for.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import numpy as np

from fedscale.data.custom import hashing, objects
from fedscale.data.custom._mask_encoding import ANY_VALUE, AmbiguousMasksError, MaskEncoding
from fedscale.data.custom._mask_pixels import fit_masks
from fedscale.data.custom._masks import are_masks
from fedscale.data.custom._packing import InputLayout
from fedscale.data.custom.conversion import convert_splits
from fedscale.data.custom.decoding import Decoder
from fedscale.data.custom.metadata import (
    ReadOptions,
    UserData,
)
from fedscale.data.custom.table import NO_CLIENTS, NOT_A_FOLDER, BadDataError, RawSplit
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import TEXT_NOT_IMAGES, resize_to_square

held: dict[str, UserData] = {}
"""Datasets that were passed as Python objects, keyed by content hash."""
raw_splits: dict[str, tuple[RawSplit, RawSplit | None]] = {}
"""The parsed training and test data of the datasets that this process has registered."""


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
mask_errors: dict[str, str] = {}
"""For masks with ambiguous pixel values, the error to raise unless the settings explain them."""


def register(value: Any, clients: objects.Clients | None) -> str:
    """Add the first reading of a dataset to `held`, and return its hash.

    `clients` has each client's data if `value` is divided among clients.
    """
    sha = _register_splits(*_parse_objects(value, clients))
    # A run may later name a client column in `data.client`. Each column is read at most once.
    _client_loaders[sha] = cache(partial(_register_with_clients, value, clients))
    return sha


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
        sha = _hash_and_hold(_convert(train, test, is_regression=True))
        raw_splits[sha] = train, test
        return sha

    @cache
    def as_masks(encoding: MaskEncoding) -> str:
        data, _ = convert_splits(train, test, _keep_in_memory, encoding=encoding)
        return _hash_and_hold(data, np.array(encoding))  # The hash also covers the encoding.

    sha = _register_first_reading(train, test, as_regression)
    raw_splits[sha] = train, test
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
        return _hash_and_hold(_convert(train, test))
    except AmbiguousMasksError as error:
        # `data.mask_classes` or `data.mask_ignore` may still explain the masks' pixel values.
        sha = _register_ambiguous_masks(train, test)
        mask_errors[sha] = str(error)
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
    sha = _hash_and_hold(data, _hash_masks(train, test))
    # The notes would tell the user about a reading that no run uses.
    held[sha] = replace(held[sha], metadata=replace(held[sha].metadata, notes=()))
    return sha


def _hash_masks(*splits: RawSplit | None) -> np.ndarray:
    """Return an array with the hash of each split's original masks."""
    # `hash_splits` accepts only a (train, test) pair of splits. To hash the masks (`split.labels`)
    # alone, they are wrapped as the samples of a training split whose labels are all zero.
    mask_splits = [RawSplit(split.labels, np.zeros(len(split.labels))) for split in splits if split]
    return np.array([hashing.hash_splits((split, None)) for split in mask_splits])


def _hash_and_hold(data: UserData, *extra_hashed_arrays: np.ndarray) -> str:
    """Add a dataset to `held` and return its hash, which also covers the extra arrays."""
    targets = () if data.targets is None else (data.targets,)
    arrays = list(hashing.content_arrays(data.items))
    # Samples with several inputs are packed into rows, whose layout is part of the content.
    if layout := InputLayout.read(data.metadata.preprocessing):
        arrays.append(np.array([repr(layout.entries)]))
    sha = hashing.hash_arrays(
        *arrays, data.labels, data.testing, data.clients, *targets, *extra_hashed_arrays
    )
    held[sha] = replace(data, metadata=replace(data.metadata, sha256=sha))
    return sha


def select(sha: str, options: ReadOptions) -> UserData:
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
        targets = data.targets
        if targets is not None and metadata.labels_are == "masks":
            targets = fit_masks(targets, options.side, options.side)
        held[key] = replace(data, items=items, targets=targets, metadata=metadata)
    return held[key]
