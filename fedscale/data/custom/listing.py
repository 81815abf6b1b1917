"""The files of a user's data: where they lie, and which are for training and testing."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from fedscale.data.custom.table import TESTS, TRAINS, few

PICTURES = (
    ".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm",
    ".pgm", ".jp2", ".avif",
)  # fmt: skip


CLIENTS_FOLDER = "clients/"
"""Holds a folder for each client."""


class File(NamedTuple):
    """A file of the data: its place inside of them, its path, size and time of change.

    That is the time which the system keeps, as copies and archives set the other one (mtime).
    """

    name: str
    path: str
    size: int
    changed: int


def listed(place: str) -> list[File]:
    """Return the files of a folder and its subfolders, or the one file, sorted by name.

    Hidden files and folders are left out, and those that systems add (`__MACOSX`).
    """
    if not os.path.isdir(place):
        status = os.stat(place)
        return [File("", place, status.st_size, status.st_ctime_ns)]
    files, left = [], [("", place)]
    while left:
        before, folder = left.pop()
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.name.startswith((".", "__")):
                    continue
                if entry.is_dir():
                    left.append((f"{before}{entry.name}/", entry.path))
                else:
                    status = entry.stat()
                    name = before + entry.name
                    files.append(File(name, entry.path, status.st_size, status.st_ctime_ns))
    return sorted(files)


def halves(files: Sequence[File]) -> tuple[list[File], list[File] | None]:
    """Return what is for training and for testing; names lose `train/` and `test/`."""
    halves: dict[str, list[File]] = {}
    for file in files:
        top, _, rest = file.name.partition("/")
        if not rest and top.endswith(".json"):  # train.json
            top, rest = top.removesuffix(".json"), top
        halves.setdefault(top.lower(), []).append(file._replace(name=rest))
    deep = {
        half: own
        for half, own in halves.items()
        if any("/" in file.name or file.name.endswith(".json") for file in own)
    }
    train, test = (
        next((deep[name] for name in names if name in deep), None) for names in (TRAINS, TESTS)
    )
    return (list(files), None) if train is None else (train, test)


def unwrapped(files: Sequence[File]) -> list[File]:
    """Return files without the folders that hold all others, as archives have them."""
    files = list(files)
    while files:
        top, _, _ = files[0].name.partition("/")
        deep = all(file.name.startswith(f"{top}/") and file.name.count("/") > 1 for file in files)
        if not deep or top.lower() in (*TRAINS, *TESTS, "clients"):
            break
        files = [file._replace(name=file.name.partition("/")[2]) for file in files]
    return files


def half_of(name: str) -> str:
    """Return the half that a file's name begins with: train.csv, val_labels.csv; "" = none."""
    stem = re.split(r"[^a-z]", name.lower())[0]
    return stem if stem in (*TRAINS, *TESTS) else ""


def chosen(halves: Collection[str]) -> tuple[str, str, str]:
    """Return which of some halves are for training and testing, "" = none; and a remark.

    Of several for testing the first of `TESTS` counts.
    """
    train, test = (next((n for n in names if n in halves), "") for names in (TRAINS, TESTS))
    left = sorted({*halves} - {train, test})
    return train, test, f"{few(left)} is left out" if left else ""
