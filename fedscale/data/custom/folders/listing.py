"""List the files of a dataset and assign them to the training and test splits.

A file's `name` is its path relative to the dataset's folder, with forward slashes. `TRAINS` and
`TESTS` are the recognized names of splits, such as "train", "test" and "val", in order of
preference. `split_words` finds such words in a name, and `whole_split` recognizes a name that is
nothing else.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from pathlib import PurePath
from typing import Any, NamedTuple

from fedscale.data.custom.folders.split_names import split_words, whole_split
from fedscale.data.custom.table import TESTS, TRAINS, EncodedImages, ignored_note, join_first

IMAGE_EXTENSIONS = (
    ".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm",
    ".pgm", ".jp2", ".avif",
)  # fmt: skip

_NOT_DATA = re.compile(
    r"~\$.*|(read_?me|licen[cs]e|copying|citation|changelog|notice|(md5|sha\d+)sums?)\b.*|"
    r".*\.(md|rst|py|ipynb|sh|ini|cff|bib|md5|sha256|lock)|thumbs\.db|makefile|"
    r"(dataset_infos?|dataset_dict|state|dataset-metadata)\.json",
    re.I,
)
"""Matches the names of files that describe a dataset or belong to a tool."""

CLIENTS_FOLDER = "clients/"
"""Name of the folder that contains one subfolder per client."""


class File(NamedTuple):
    """A dataset file: its relative name, full path, size and change time.

    The change time is ctime, because copying or unpacking a file can preserve its mtime.
    """

    name: str
    path: str
    size: int
    changed: int


def list_files(place: str) -> list[File]:
    """List a folder's files recursively, sorted by name. A file path yields just that file.

    Hidden entries and system folders such as `__MACOSX` are skipped.
    """
    if not os.path.isdir(place):
        status = os.stat(place)
        return [File("", place, status.st_size, status.st_ctime_ns)]
    files = []
    pending = [("", place)]  # folders to visit, as (prefix of their files' names, path)
    while pending:
        prefix, folder = pending.pop()
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.name.startswith((".", "__")):
                    continue
                if entry.is_dir():
                    pending.append((f"{prefix}{entry.name}/", entry.path))
                else:
                    status = entry.stat()
                    name = prefix + entry.name
                    files.append(File(name, entry.path, status.st_size, status.st_ctime_ns))
    return sorted(files)


def paths_of(files: Iterable[File]) -> frozenset[str]:
    """Return the paths of files, for `RawSplit.files`."""
    return frozenset(file.path for file in files)


def undecoded(files: Sequence[File]) -> Any:
    """Return the files as `EncodedImages`, a sequence of images that are decoded later."""
    return EncodedImages(len(files), get=lambda n: files[n].path, name=lambda n: files[n].name)


def is_documentation(file: File) -> bool:
    """Return whether a file describes a dataset or belongs to a tool, such as a README."""
    return bool(_NOT_DATA.fullmatch(os.path.basename(file.name)))


def unread_note(files: Sequence[File], read: Container[str]) -> str:
    """Return a warning about the files whose paths are not in `read`, or "" if there are none.

    Documentation and programs are not data. Many files of one folder are named together.
    """
    unread_by_folder: dict[str, list[str]] = {}
    for file in files:
        if file.path not in read and not is_documentation(file):
            top, slash, _ = file.name.partition("/")  # A file outside any folder is its own group.
            unread_by_folder.setdefault(top + slash, []).append(file.name)
    descriptions = [
        f"{len(file_names):,} in {folder} (such as {file_names[0]})"
        if len(file_names) > 1
        else file_names[0]
        for folder, file_names in unread_by_folder.items()
    ]
    return ignored_note("files", descriptions)


def spot_check(place: str, files: Sequence[File]) -> Callable[[], bool]:
    """Return a quick test of whether a dataset is unchanged since its `files` were listed.

    The test reads the size and change time of up to 64 evenly spaced files and all their parents.
    """
    stride = max(1, math.ceil(len(files) / 64))
    checked_files = files[::stride]
    # A folder's change time reveals files that were added or removed.
    parents = {parent for file in checked_files for parent in PurePath(file.name).parents}
    folders = [os.path.join(place, parent) for parent in parents]
    expected = {folder: _size_and_change_time(folder) for folder in folders}
    expected |= {file.path: (file.size, file.changed) for file in checked_files}
    return lambda: all(
        _size_and_change_time(path) == recorded for path, recorded in expected.items()
    )


def _size_and_change_time(path: str) -> tuple[int, int] | None:
    """Return a path's size and change time, or None if it no longer exists."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_ctime_ns


def split_files(files: Sequence[File]) -> tuple[list[File], list[File] | None]:
    """Return the training and test files, with `train/` and `test/` removed from their names."""
    # A folder that directly holds images is a class, even if it is named like a split. A split
    # therefore needs subfolders or JSON files.
    possible_splits = {
        name: members
        for name, members in _group_by_top_level(files).items()
        if any("/" in file.name or file.name.endswith(".json") for file in members)
    }
    train_name, test_name, _ = choose_splits(possible_splits)
    if not train_name:  # The dataset has no splits, so all files are for training.
        return list(files), None
    return possible_splits[train_name], possible_splits.get(test_name)


def _group_by_top_level(files: Sequence[File]) -> dict[str, list[File]]:
    """Group files by their top folder in lower case, and remove that folder from their names.

    For example, Train/cat/1.png becomes cat/1.png in the group "train". A JSON file outside any
    folder, such as train.json, keeps its name and joins the group "train" too.
    """
    groups: dict[str, list[File]] = {}
    for file in files:
        top, _, rest = file.name.partition("/")
        if not rest and top.endswith(".json"):
            rest = top
            top = top.removesuffix(".json")
        groups.setdefault(top.lower(), []).append(file._replace(name=rest))
    return groups


def strip_enclosing_folders(files: Sequence[File]) -> list[File]:
    """Remove the outer folders that all file names share, as after unpacking an archive.

    For example, pets/cat/1.png and pets/dog/2.png become cat/1.png and dog/2.png.
    """
    files = list(files)
    while files:
        top, _, _ = files[0].name.partition("/")
        # The folder must hold all files, and all of them in subfolders, which may be the classes.
        encloses_all = all(
            file.name.startswith(f"{top}/") and file.name.count("/") > 1 for file in files
        )
        if not encloses_all:
            break
        if whole_split(top) or top.lower() == "clients":  # These folders are part of the layout.
            break
        files = [file._replace(name=file.name.partition("/")[2]) for file in files]
    return files


def split_from_name(name: str) -> str:
    """Return the dataset split that a file name starts with: "val" for val_labels.csv.

    Return "" if the name does not start with a known split name.
    """
    return next((word.split for word in split_words(name) if word.is_prefix), "")


def choose_splits(halves: Collection[str]) -> tuple[str, str, str]:
    """Choose which of a dataset's split names (`halves`) to use for training and for testing.

    Return both names ("" if absent) and a message that lists any unused splits. A split named
    "test" is preferred to a validation split.
    """
    train = next((name for name in TRAINS if name in halves), "")
    test = next((name for name in TESTS if name in halves), "")
    unused = sorted(set(halves) - {train, test})
    note = f"the {join_first(unused)} split is not used" if unused else ""
    return train, test, note
