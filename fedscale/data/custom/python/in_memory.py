"""Keep the datasets that were passed as Python objects, in every reading that runs ask for.

Python objects are registered before a run's settings are known. `register` keeps them as a `Source`
and names it. Each reading of a source, such as one with another label column, is a separate dataset
in `held` with its own hash.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from fedscale.data.custom import hashing, hub
from fedscale.data.custom.conversion import convert_splits, existing_splits
from fedscale.data.custom.images.decoding import Decoder
from fedscale.data.custom.images.float_images import EXTREME_PIXELS_REVISION
from fedscale.data.custom.joining import Tables
from fedscale.data.custom.lazy_samples import map_samples
from fedscale.data.custom.masks.mask_encoding import ANY_VALUE, AmbiguousMasksError
from fedscale.data.custom.masks.mask_pixels import fit_masks
from fedscale.data.custom.masks.masks import are_masks
from fedscale.data.custom.metadata import (
    ARRAYS_PREFIX,
    DEFAULT_OPTIONS,
    ReadOptions,
    UserData,
)
from fedscale.data.custom.packing import InputLayout
from fedscale.data.custom.python import objects
from fedscale.data.custom.python.loader_transforms import mixing_function
from fedscale.data.custom.python.object_hashes import hash_objects, members
from fedscale.data.custom.stated_splits import stated_splits
from fedscale.data.custom.table import (
    NO_CLIENTS,
    NOT_A_FOLDER,
    SPLIT_REVISION,
    BadDataError,
    RawSplit,
)
from fedscale.data.custom.tables.chosen_columns import Exclusion
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import TEXT_NOT_IMAGES, resize_to_square
from fedscale.identity.datasets import identify_code

held: dict[str, UserData] = {}
"""Datasets that were passed as Python objects, keyed by content hash."""
raw_splits: dict[str, list[RawSplit]] = {}
"""The parsed splits of the datasets in `held` that this process has read."""
mask_errors: dict[str, str] = {}
"""For masks with ambiguous pixel values, the error to raise unless the settings explain them."""
sources: dict[str, Source] = {}
"""The registered objects, by their value of `data.name`."""


class Source:
    """The objects that a user has passed as data; `clients` has each client's part, if any."""

    def __init__(self, value: Any, clients: objects.Clients | None) -> None:
        self.value = value
        self.clients = clients
        self.mixing_function = mixing_function(value, clients)
        self._parsed: dict[tuple[str, str, str], Tables] = {}
        self._readings: dict[ReadOptions, UserData] = {}

    def read(self, options: ReadOptions) -> UserData:
        """Return the reading that `options` ask for, at its original image size."""
        options = options._replace(side=0, masks=False)
        as_inferred = self._readings.get(options._replace(amounts=False))
        if as_inferred and as_inferred.metadata.labels_are in ("numbers", "masks"):
            options = options._replace(amounts=False)
        if options not in self._readings:
            self._readings[options] = self._convert(options)
        data = self._readings[options]
        held[data.metadata.sha256] = data
        return data

    def parse(self, options: ReadOptions) -> Tables:
        """Return the splits. They are parsed once, because a loader may draw random samples."""
        key = options.label, options.client, options.exclude_columns
        if key not in self._parsed:
            exclusion = Exclusion(options.exclude_columns)
            chosen = objects.Columns(options.label, options.client, exclusion)
            if self.clients:  # No column has to name the clients.
                train, test = objects.read_clients(self.clients, chosen._replace(client=""))
            else:
                train, test = objects.read_object(self.value, chosen)
            exclusion.check()
            _check_columns(train, options)
            self._parsed[key] = train, test
        return self._parsed[key]

    def _convert(self, options: ReadOptions) -> UserData:
        if options.layout:
            raise BadDataError(NOT_A_FOLDER.format(options.layout))
        train, test, validation = stated_splits(*self.parse(options), options)
        encoding = options._encoding
        explains_masks = any(encoding) and are_masks(train.labels)
        try:
            data, _ = convert_splits(
                train,
                test,
                _keep_in_memory,
                options.text,
                options.amounts,
                encoding=encoding,
                _validation=validation,
                _options=options,
            )
        except AmbiguousMasksError as error:
            if explains_masks or validation:
                raise
            # `data.mask_classes` or `data.mask_ignore` may still explain the pixel values.
            sha = _register_ambiguous_masks(train, test)
            mask_errors[sha] = str(error)
            return held[sha]
        also_hashed = [np.array(encoding)] if explains_masks else []
        if any(options._column_choices):
            also_hashed.append(np.array(options._column_choices))
        if options.folds:
            also_hashed.append(np.array([options.folds]))
        if train._fold_numbers is not None:
            also_hashed.append(train._fold_numbers)
        if data._is_missing is not None and options.folds:
            also_hashed.append(data._is_missing)
        if data._groups is not None:
            also_hashed.append(data._groups)
        if data._related is not None and options.folds:
            also_hashed.append(data._related)
        if validation and data._is_split_by_runs:
            also_hashed.append(np.array([SPLIT_REVISION]))
        if data.revision == EXTREME_PIXELS_REVISION:
            also_hashed.append(np.array([data.revision]))
        if train._validation:
            also_hashed.append(np.array([data.metadata._validation]))
        sha = _hash_and_hold(data, *also_hashed)
        raw_splits[sha] = existing_splits(train, test, validation)
        return held[sha]

    @property
    def has_columns(self) -> bool:
        """Whether the objects include tables or named arrays, from which settings can choose."""
        has_named_arrays = isinstance(self.value, Mapping) and not self.clients
        parts = members(self.value if self.clients is None else self.clients.train)
        return has_named_arrays or any(
            objects.is_table(part) or hub.is_dataset(part) for part in parts
        )

    @cached_property
    def fingerprint(self) -> str:
        """A hash of everything in the objects, including what a reading leaves out."""
        return hash_objects(self.value)


def register(value: Any, clients: objects.Clients | None) -> str:
    """Keep a dataset from Python, and return its value of `data.name`."""
    source = Source(value, clients)
    name = f"{ARRAYS_PREFIX}{_naming_hash(source)[:12]}"
    if source.mixing_function is not None:  # The same samples may also be in use without it.
        name += f"-{identify_code(source.mixing_function).code[:8]}"
    earlier = sources.get(name)
    # Objects with the same usual reading may differ in an ignored column or a validation set.
    if earlier and earlier.value is not value:
        may_differ = any(map(_has_unused_parts, (earlier, source)))
        if may_differ and earlier.fingerprint != source.fingerprint:
            name += f"-{source.fingerprint[:8]}"
    sources[name] = source
    return name


def _has_unused_parts(source: Source) -> bool:
    if source.has_columns:
        return True
    train, _ = source.parse(DEFAULT_OPTIONS)
    return bool(train._validation) or train._other_columns is not None


def _naming_hash(source: Source) -> str:
    """Return the hash of the reading without settings, or a substitute if settings are needed."""
    try:
        return source.read(DEFAULT_OPTIONS).metadata.sha256
    except BadDataError as error:
        has_label_matrix = False
        if source._parsed:
            train, _ = source.parse(DEFAULT_OPTIONS)
            has_label_matrix = isinstance(train.labels, np.ndarray) and train.labels.ndim == 2
            with suppress(BadDataError):  # Labels that are invalid as classes may suit regression.
                return source.read(ReadOptions(amounts=True)).metadata.sha256
        if source.has_columns or has_label_matrix:  # The run's own reading reports any error.
            return source.fingerprint
        raise error from None


def _check_columns(train: RawSplit, options: ReadOptions) -> None:
    """Raise a BadDataError for a label or client column that the reader has not used."""
    has_no_clients_as_asked = options.client == NO_CLIENTS and train.clients is None
    is_used = {"label": train.label, "client": train.client or has_no_clients_as_asked}
    for key, used in is_used.items():
        if getattr(options, key) and not used:
            raise BadDataError(
                f"data.{key}={getattr(options, key)}: the data is not a table with such a column; "
                "remove the setting"
            )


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
    if data._sampling is not None:
        arrays += data._sampling.arrays
    sha = hashing.hash_arrays(
        *arrays, data.labels, data.testing, data.clients, *targets, *extra_hashed_arrays
    )
    held[sha] = replace(data, metadata=replace(data.metadata, sha256=sha))
    return sha


def read(name: str, options: ReadOptions) -> UserData:
    """Return the dataset that `register` has named, read and resized as `options` ask."""
    if name in sources:
        return select(sources[name].read(options).metadata.sha256, options)
    # The trials of a search receive `held` without the objects, and can only resize its images.
    sha = next((sha for sha in held if name.startswith(f"{ARRAYS_PREFIX}{sha[:12]}")), None)
    is_usual_reading = options._replace(side=0, masks=False, amounts=False) == DEFAULT_OPTIONS
    if sha is None or not is_usual_reading:
        raise BadDataError(
            "this dataset existed only in the memory of another process, so it cannot be "
            "loaded by name; pass it again in Python with data=(samples, labels)"
        )
    return select(sha, options)


def select(sha: str, options: ReadOptions) -> UserData:
    """Return an in-memory dataset at the image size `options.side`; 0 keeps the original size.

    A resized copy is cached in `held`, under the hash `sha` followed by the size.
    """
    data = held[sha]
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
        items = map_samples(partial(resize_to_square, side=options.side), data.items)
        # `in_scale` says that the samples can be used without standardization.
        metadata = replace(
            data.metadata, shape=items.shape[1:], dtype=str(items.dtype), in_scale=True
        )
        targets = data.targets
        if targets is not None and metadata.labels_are == "masks":
            targets = fit_masks(targets, options.side, options.side)
        held[key] = replace(data, items=items, targets=targets, metadata=metadata)
    return held[key]
