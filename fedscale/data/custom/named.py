"""Find and read the built-in datasets whose files are tables or texts, such as FEMNIST.

These datasets are converted and cached in the same way as a user's own data. `SOURCES`, in
`data.layouts`, describes the files of each one and the functions that parse them.
"""

from __future__ import annotations

import os
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from fedscale.data.builtin import sources
from fedscale.data.builtin.layouts import SOURCES, Reading
from fedscale.data.custom.folders.listing import File, list_files
from fedscale.data.custom.joining import Tables
from fedscale.data.custom.text import plays


class NamedDataset(NamedTuple):
    """The built-in dataset that a value of `data.name` stands for.

    Attributes:
        source: the key in `SOURCES` of the dataset's files.
        reading: one way to parse these files. Its function `read` returns the training and test
            data, and its `suffix` is appended to the name of the source.
    """

    source: str
    reading: Reading


NAMED = {
    name + reading.suffix: NamedDataset(name, reading)
    for name, source in SOURCES.items()
    for reading in source.readings
}
"""The datasets by `data.name`. The source "heart" has two readings, "heart" and "heart_pooled"."""


def find(name: str) -> NamedDataset | None:
    """Return the built-in dataset that a value of `data.name` selects, or None.

    A local file or folder of that name takes precedence, unless it is the downloaded copy. The
    name `shakespeare` always selects the built-in dataset.
    """
    if name not in NAMED:
        return None
    dataset = NAMED[name]
    if name in plays.NAMES:  # This tuple contains only "shakespeare".
        return dataset
    if not os.path.exists(name):
        return dataset
    # A local path has the dataset's name, so it is the user's own data unless it is the download.
    downloaded = sources.find(dataset.source)  # the dataset's folder, or None
    is_downloaded_copy = downloaded is not None and downloaded.samefile(name)
    return dataset if is_downloaded_copy else None


def files_of(dataset: NamedDataset, folder: Path) -> list[File]:
    """Return the files in a dataset's folder that are read."""
    files = list_files(str(folder))
    if dataset.source in plays.NAMES:  # All files count, because users may add further plays.
        return files
    # `forms` holds alternative lists of file name patterns. The first list describes the download.
    patterns = SOURCES[dataset.source].forms[0]
    return [file for file in files if any(fnmatch(file.name, pattern) for pattern in patterns)]


def read(dataset: NamedDataset, folder: Path, for_folds: bool = False) -> Tables:
    """Read a dataset, with a warning if it does not have the published size."""
    reader = dataset.reading.read
    if for_folds and dataset.reading.read_for_folds:
        reader = dataset.reading.read_for_folds
    train, test = reader(files_of(dataset, folder))
    if problem := sources.size_problem(dataset.source, folder):
        train = train.with_notes(f"{problem}, so scores are not comparable with published ones")
    return replace(train, built_in=True), test
