"""Folders of pictures: a folder for each class, or a table that names files and their labels."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from fedscale.data.custom import delimited, parsing
from fedscale.data.custom.columns import named_columns
from fedscale.data.custom.listing import (
    CLIENTS_FOLDER,
    PICTURES,
    File,
    chosen,
    half_of,
    halves,
    unwrapped,
)
from fedscale.data.custom.table import TESTS, TRAINS, BadData, Pictures, Table, few, plain

BESIDE = ("", ".txt", ".md", ".csv", ".json", ".xml", ".yaml", ".yml", ".ini", ".db", ".py")
"""Endings of files that lie beside pictures, and are no pictures left out."""
NO_CLASSES = {*TRAINS, *TESTS, "images", "image", "img", "imgs", "pictures", "photos", "jpg", "png"}
"""Folders that hold pictures of all classes."""


def read(files: Sequence[File], label: str = "") -> tuple[Table, Table | None]:
    """Read CLASS/FILE.png, or train/CLASS/FILE.png and test/CLASS/FILE.png.

    In place of CLASS there may be clients/CLIENT/CLASS. Where no folders are classes, a table
    beside the pictures (labels.csv; train.csv and test.csv) says what they are.

    Raises:
        BadData: neither is there, or a picture has no class.
    """
    pictures = unwrapped([file for file in files if file.name.lower().endswith(PICTURES)])
    train, test = halves(pictures)
    folders = {file.name.rpartition("/")[0].partition("/")[0].lower() for file in train}
    tables = [file for file in files if delimited.ending(file.path) in delimited.ENDINGS]
    if tables and pictures and folders != {CLIENTS_FOLDER.strip("/")}:
        if label or len(folders - NO_CLASSES - {""}) < 2:
            return _listed(pictures, tables, label)
        with suppress(BadData):
            rows, test_rows = _listed(pictures, tables, label)
            many = len(rows.labels) + (len(test_rows.labels) if test_rows else 0)
            if 2 * many > len(pictures) and _differ(rows):
                note = f"the classes are those of the column {rows.label}, not the folders"
                notes_of_rows = "; ".join(filter(None, [rows.note, note]))
                return replace(rows, note=notes_of_rows, anew=True), test_rows
    if not any("/" in file.name for file in train):
        has = f"{len(pictures):,} pictures but no" if pictures else "no pictures in"
        raise BadData(
            f"has {has} class folders; allowed: CLASS/FILE.png, train/CLASS/FILE.png, or a table "
            "labels.csv with the columns file and label"
        )
    if all(file.name.startswith(CLIENTS_FOLDER) for file in train):
        return _of_clients(train), None if test is None else _of_clients(test)
    root = train[0].path.removesuffix(train[0].name)
    full = {file.name.partition("/")[0] for file in train}
    with os.scandir(root) as entries:
        empty = [e.name for e in entries if e.is_dir() and not e.name.startswith((".", "__"))]
    if empty := sorted({*empty} - full):
        raise BadData(f"has no pictures in {few(empty)}; fill or remove the folder")
    if loose := [file.name for file in [*train, *(test or ())] if "/" not in file.name]:
        raise BadData(f"has pictures in no class folder: {few(loose)}; move or remove them")
    tested, hidden = _tested(pictures, train, test, tables)
    notes = [note for note in (_left_out(files), _alike(train), hidden) if note]
    anew = tested is not None and test is None  # the first versions left them out
    return replace(_labelled(train), note="; ".join(notes), anew=anew), tested


def _tested(
    pictures: Sequence[File],
    train: Sequence[File],
    test: Sequence[File] | None,
    tables: Sequence[File],
) -> tuple[Table | None, str]:
    """Return the pictures for testing, which may lie in no class folders; else say so.

    Args:
        pictures: all.
        train, test: those of the halves that have folders.
        tables: files that may say what the classes are.
    """
    if test and {file.name.partition("/")[0].lower() for file in test} - NO_CLASSES:
        return _labelled(test), ""
    known = {file.path for file in train}
    if not (left := [file for file in pictures if file.path not in known]):
        return None, ""
    with suppress(BadData):
        return _listed(left, tables, "")[0], ""
    return None, f"{len(left):,} pictures beside {TRAINS[0]}/ have no class and are left out"


def _labelled(files: Sequence[File], depth: int = 0) -> Table:
    paths, names = [file.path for file in files], [file.name for file in files]
    labels = np.array([name.split("/")[depth] for name in names])
    return Table(Pictures(len(paths), paths.__getitem__, names.__getitem__), labels)


def _of_clients(files: Sequence[File]) -> Table:
    """Read clients/CLIENT/CLASS/FILE.png."""
    if odd := [file.name for file in files if file.name.count("/") < 3]:
        raise BadData(f"{few(odd)}: allowed: {CLIENTS_FOLDER}CLIENT/CLASS/FILE.png")
    owners = np.array([file.name.split("/")[1] for file in files])
    return replace(_labelled(files, depth=2), clients=owners)


def _left_out(files: Sequence[File]) -> str:
    """Say which files are no pictures that can be read, where somebody may think they are."""
    endings = Counter(os.path.splitext(file.name)[1].lower() for file in files)
    others = {end: count for end, count in endings.items() if end not in (*PICTURES, *BESIDE)}
    return f"{sum(others.values()):,} files are left out ({few(sorted(others))})" if others else ""


def _alike(files: Sequence[File]) -> str:
    """Say that class folders hold folders of the same names: these may be the classes."""
    inside: dict[str, set[str]] = {}
    for file in files:
        top, *deeper = file.name.split("/")[:-1]
        inside.setdefault(top, set()).update(deeper[:1])
    shared = sorted(set.intersection(*inside.values()))
    if len(inside) < 2 or len(shared) < 2:
        return ""
    return (
        f"the classes are {few(sorted(inside))}, which all hold folders {few(shared)}; if they are "
        f"clients, put them into a folder {CLIENTS_FOLDER}"
    )


def _listed(
    pictures: Sequence[File], tables: Sequence[File], label: str
) -> tuple[Table, Table | None]:
    """Read tables that name pictures and their labels.

    Raises:
        BadData: none does, or more than one for training.
    """
    places = _places(pictures)
    tables_by_half: dict[str, Table] = {}
    notes: list[str] = []
    for file in tables:
        name = os.path.basename(file.name)
        try:
            rows = _rows(file, places, label)
        except BadData as error:
            if len(tables) == 1:
                raise BadData(f"{name} {error}") from None
            notes.append(f"{name} is left out: it {str(error).partition(';')[0]}")
            continue
        half = (half_of(name) if len(tables) > 1 else "") or TRAINS[0]
        if half in tables_by_half:
            raise BadData(f"has several tables ({few([f.name for f in tables])}); keep one")
        tables_by_half[half] = rows
    first, second, left = chosen(tables_by_half)
    if not first:
        raise BadData(f"has no table with labels for training; {'; '.join(notes)}")
    notes += [left] if left else []
    train, test = tables_by_half[first], tables_by_half.get(second)
    unnamed = len(pictures) - sum(len(half.labels) for half in tables_by_half.values())
    if unnamed > 0:
        notes.append(f"{unnamed:,} pictures are in no table and are left out")
    return replace(train, note="; ".join(filter(None, [train.note, *notes]))), test


def _differ(table: Table) -> bool:
    """Whether a table says otherwise than the folders of its pictures what their classes are."""
    assert isinstance(table.items, Pictures)
    folders = [table.items.name(number).partition("/")[0] for number in range(len(table.items))]
    pairs = {*zip(folders, table.labels.tolist(), strict=True)}
    return not len(pairs) == len({*folders}) == len({*table.labels.tolist()})


def _places(pictures: Sequence[File]) -> dict[str, File | None]:
    """Return what tables may call a picture → its file; None = several have this name."""
    places: dict[str, File | None] = {}
    for file in pictures:
        name = plain(file.name).lower()
        short = name.rpartition("/")[2]
        for each in {name, os.path.splitext(name)[0], short, os.path.splitext(short)[0]}:
            places[each] = None if each in places else file
    return places


def _rows(file: File, places: dict[str, File | None], label: str) -> Table:
    """Read a table of file names, labels, and maybe clients."""
    import pyarrow.compute as pc

    cells, notes, _ = delimited.cells(file.path, label)
    of_labels, client = named_columns(cells.column_names, label)
    rows: list[File | None] = []
    column = ""
    for name in cells.column_names:
        if name != of_labels:
            mine = [_file(cell, places) for cell in cells[name].to_pylist()]
            if len(mine) - mine.count(None) > len(rows) - rows.count(None):
                rows, column = mine, name
    if rows.count(None) >= 0.5 * len(cells):
        raise BadData(
            f"names few of the pictures beside it; its columns are {few(cells.column_names, 9)}"
        )
    here = np.array([row is not None for row in rows])
    if lacking := int((~here).sum()):
        first = cells[column].to_pylist()[int(np.argmin(here))]
        notes.append(f"{lacking:,} rows are left out, whose pictures are not there ({first})")
    files = [row for row in rows if row is not None]

    def names(name: str) -> np.ndarray:
        values = parsing.names(pc.utf8_trim_whitespace(cells[name])).to_pylist()
        return np.array([value for value, ok in zip(values, here, strict=True) if ok], object)

    return Table(
        Pictures(len(files), lambda n: files[n].path, lambda n: files[n].name),
        names(of_labels),
        None if client is None else names(client),
        "; ".join(notes),
        of_labels,
    )


def _file(cell: str, places: dict[str, File | None]) -> File | None:
    """Return the picture that a cell names, by its path or a part of it."""
    name = plain(cell).replace("\\", "/").removeprefix("./").lower()
    while name:
        if (picture := places.get(name)) is not None:
            return picture
        name = name.partition("/")[2]
    return None
