"""Hash the images and labels of the built-in datasets that are read from files.

Run IDs hash the contents of custom data, but only the name of a built-in image dataset, whose files
a user may replace. Runs and stored baselines therefore keep a hash of the decoded images and
labels, which does not depend on where or how the files are packed.

The hash is cached until a file's name, size or change time differs, so that checking it does not
load the dataset.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

import numpy as np

from fedscale.core.version import __version__
from fedscale.data import catalogue
from fedscale.data.builtin import sources
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.folders.listing import File, list_files
from fedscale.data.custom.hashing import hash_text
from fedscale.store.history.images import ImageSettings
from fedscale.store.io.files import StoreError, write_bytes

_HASH_LENGTH = 64


def load(name: str, train_size: int = 0, test_size: int = 0) -> Dataset:
    """Call `catalogue.load`, and cache the dataset's hash while it is in memory."""
    cache_file = _cache_file(name, train_size, test_size)
    dataset = catalogue.load(name, train_size, test_size)
    if _source_names(name) and not _read(cache_file):
        # If the files were missing before, they have just been downloaded.
        _write(cache_file or _cache_file(name, train_size, test_size), _hash(dataset))
    return dataset


def of_dataset(name: str, train_size: int = 0, test_size: int = 0) -> str:
    """Return the hash of a built-in dataset, or "" if it has no files. It may be downloaded."""
    if not _source_names(name):
        return ""
    cache_file = _cache_file(name, train_size, test_size)
    if cached := _read(cache_file):
        return cached
    digest = _hash(catalogue.load(name, train_size, test_size))
    _write(cache_file, digest)
    return digest


def of_run(settings: ImageSettings) -> str:
    """Return the present hash of a run's built-in images, including its public ones.

    It is "" if the run has none, or if their files are missing or damaged. Nothing is downloaded.
    """
    names = _source_names(settings.name) + _source_names(settings.public)
    if not all(map(sources.find, names)):
        return ""
    try:
        own = of_dataset(settings.name, settings.train_size, settings.test_size)
        public = of_dataset(settings.public)
    except catalogue.DataUnavailableError:  # A run that needs the files reports the cause.
        return ""
    return hash_text(f"{own} {public}") if public else own


def _source_names(name: str) -> list[str]:
    """Return those domains of a dataset that are read from files."""
    return [domain.name for domain in catalogue.CATALOGUE.get(name, ()) if domain.name in SOURCES]


def _hash(dataset: Dataset) -> str:
    digest = hashlib.sha256()
    for split in (dataset.train, dataset.test):
        for array in (*split.images, split.labels):
            digest.update(np.ascontiguousarray(array).data)
    return digest.hexdigest()


def _cache_file(name: str, train_size: int, test_size: int) -> Path | None:
    """Return where the hash of the present files is cached, or None if they cannot be listed."""
    names = _source_names(name)
    if "mnist_m" in names and sources.find("mnist"):  # It may be generated from MNIST.
        names.append("mnist")
    state = hashlib.sha256(f"{__version__} {name} {train_size} {test_size}".encode())
    for source in names:
        folder = sources.find(source)
        if folder is None:
            return None
        try:
            state.update(ascii(_list_source(source, folder)).encode())
        except OSError:
            return None
    return sources.cache_directory() / "image-hashes" / state.hexdigest() if names else None


def _list_source(name: str, folder: Path) -> list[File]:
    source = SOURCES[name]
    if "." not in source.folders:
        return list_files(str(folder))
    # The folder may also hold all other datasets.
    paths = [folder / file for form in source.forms for file in form]
    return [file for path in paths if path.exists() for file in list_files(str(path))]


def _read(cache_file: Path | None) -> str:
    if cache_file is None:
        return ""
    try:
        digest = cache_file.read_text("ascii")
    except OSError, ValueError:
        return ""
    return digest if len(digest) == _HASH_LENGTH and digest.isalnum() else ""


def _write(cache_file: Path | None, digest: str) -> None:
    if cache_file is not None:
        with suppress(StoreError):  # Without a writable cache, the hash is computed again.
            write_bytes(cache_file.parent, cache_file.name, digest.encode())
