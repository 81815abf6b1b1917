"""Find and read the built-in datasets that are cached like custom ones; see `data.layouts`.

These are the tables and texts, such as FEMNIST and Shakespeare. `SOURCES` describes their files. A
source may have several "readings", each of which is a way to parse the files with its own suffix in
`data.name`. `plays.NAMES` are the names of the Shakespeare dataset.
"""

from __future__ import annotations

import os
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from fedscale.data import sources
from fedscale.data.custom import plays
from fedscale.data.custom._joining import Tables
from fedscale.data.custom.listing import File, list_files
from fedscale.data.layouts import SOURCES, _Reading


class NamedDataset(NamedTuple):
    """A value of `data.name`: the key of its files in `SOURCES`, and how they are read."""

    source: str
    reading: _Reading


NAMED = {
    name + reading.suffix: NamedDataset(name, reading)
    for name, source in SOURCES.items()
    for reading in source.readings
}


def find(name: str) -> NamedDataset | None:
    """Return the built-in dataset that a value of `data.name` selects, or None.

    A local file or folder of that name takes precedence, unless it is the downloaded copy. The
    name `shakespeare` always selects the built-in dataset.
    """
    if name not in NAMED:
        return None
    dataset = NAMED[name]
    if name in plays.NAMES or not os.path.exists(name):
        return dataset
    downloaded = sources.find(dataset.source)  # the dataset's folder, or None
    return dataset if downloaded and downloaded.samefile(name) else None


def files_of(dataset: NamedDataset, folder: Path) -> list[File]:
    """Return the files in a dataset's folder that are read."""
    files = list_files(str(folder))
    # `forms` has the alternative lists of required files, and the first is the one downloaded.
    patterns = SOURCES[dataset.source].forms[0]
    if dataset.source in plays.NAMES:  # Users may add further plays.
        return files
    return [file for file in files if any(fnmatch(file.name, pattern) for pattern in patterns)]


def read(dataset: NamedDataset, folder: Path) -> Tables:
    """Read a dataset, with a warning if it does not have the published size."""
    train, test = dataset.reading.read(files_of(dataset, folder))
    if problem := sources.size_problem(dataset.source, folder):
        train = train.with_notes(f"{problem}, so scores are not comparable with published ones")
    return replace(train, built_in=True), test
