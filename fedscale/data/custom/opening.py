"""Hash a dataset on disk or on Hugging Face, and defer its parsing.

The hash decides whether the disk cache already has the dataset. `open_source` therefore returns the
hash together with a function that parses the data, which only a cache miss calls.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from fedscale.data.builtin import sources
from fedscale.data.custom import cached, hashing, hub, named, readers
from fedscale.data.custom.folders.listing import File, list_files, spot_check
from fedscale.data.custom.identities import find_groups
from fedscale.data.custom.metadata import (
    HUB_PREFIX,
    ReadOptions,
)
from fedscale.data.custom.table import COLUMN_SETTINGS, BadDataError
from fedscale.data.custom.tables.chosen_columns import Exclusion
from fedscale.data.custom.tables.split_column import apply_split_column
from fedscale.data.custom.validation_set import read_validation


class Source(NamedTuple):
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


def open_source(path: str, options: ReadOptions, natural: bool) -> Source:
    """Hash the dataset that an absolute path, a Hugging Face ID or a built-in name refers to."""
    if os.path.isabs(path):
        return open_files(path, options, natural=natural)
    if path.startswith(HUB_PREFIX):
        return _open_hub(path, options)
    return _open_named(path, options)


def open_files(
    path: str,
    options: ReadOptions,
    select: Callable[[str], list[File]] = list_files,
    natural: bool = False,
) -> Source:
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

    def read() -> readers.Tables:
        exclusion = Exclusion(options.exclude_columns)
        tables = readers.read_path(
            path,
            files,
            options.label,
            options.text,
            has_masks,
            options.client,
            options.layout,
            natural,
            options.use_validation,
            exclusion,
        )
        exclusion.check()
        return tables

    def hash_read(paths: frozenset[str]) -> str:
        used = [file for file in files if file.path in paths]
        # The reader of a single file reports no paths, which also means that everything was read.
        if not used or len(used) == len(files):
            return sha
        return hashing.hash_files(path, used, cached.root(), digests)

    # `spot_check` returns a function that checks the sizes and change times of a sample of files.
    return Source(duration, sha, read, spot_check(path, files), hash_read)


def _open_named(name: str, options: ReadOptions) -> Source:
    """Locate or download a built-in dataset, and hash its files without parsing them."""
    dataset = named.NAMED[name]
    for key in COLUMN_SETTINGS:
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
    source = open_files(str(folder), options, lambda _: named.files_of(dataset, folder))
    return source._replace(
        # The tag distinguishes datasets that are read from the same files in different ways.
        sha256=hashing.hash_text(f"{source.sha256} {dataset.reading.tag}"),
        read=partial(named.read, dataset, folder, for_folds=bool(options.folds)),
        hash_read=None,
    )


def _open_hub(path: str, options: ReadOptions) -> Source:
    """Load a Hugging Face dataset and hash it. Unlike files, it has to be parsed to be hashed."""
    started = time.monotonic()
    exclusion = Exclusion(options.exclude_columns)
    dataset = hub.load(path.removeprefix(HUB_PREFIX))
    tables = hub.read_splits(dataset, options.label, options.client, exclusion)
    exclusion.check()
    if options.split_column:  # The hash must cover the division.
        tables = apply_split_column(*tables, options.split_column, options.folds)
    sha = hashing.hash_splits(tables)
    train, _ = tables
    if validation := read_validation(train, options.validation):
        sha = hashing.hash_text(sha + hashing.hash_splits((validation, None)))
    if train._fold_numbers is not None:
        sha = hashing.hash_text(sha + hashing.hash_arrays(train._fold_numbers))
    if options._grouping:
        _, groups = find_groups([train], options.group_by)
        sha = hashing.hash_text(sha + hashing.hash_arrays(groups))
    return Source(time.monotonic() - started, sha, lambda: tables)
