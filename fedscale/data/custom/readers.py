"""Readers of users' files, each by its ending: tables, arrays, archives, folders.

Each gives the training table and the test table, or None where the data have none. None of them
can run code that a file brings.
"""

from __future__ import annotations

import json
import os
import tempfile
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import arrays as by_name
from fedscale.data.custom import columns, delimited, image_folders, leaf, text_files
from fedscale.data.custom.listing import PICTURES, File, chosen, half_of, listed
from fedscale.data.custom.table import TRAINS, BadData, Pictures, Table, few

if TYPE_CHECKING:
    import pyarrow as pa

Tables = tuple[Table, Table | None]
TABLES = (*delimited.ENDINGS, ".parquet", ".arrow", ".feather")
KNOWN = "a folder, .csv, .tsv, .parquet, .arrow, .npz, .json, .jsonl, or .zip with one of these"


def of_files(place: str, files: Sequence[File], label: str = "") -> Tables:
    """Read a folder or a file by what it is.

    Args:
        place: of the data.
        files: of the folder, or the one file.
        label: name of the column of labels, if it was given.

    Raises:
        BadData: it is none that is known, or not as it should be.
    """
    endings = {os.path.splitext(file.path)[1].lower() for file in files}
    if os.path.isdir(place):
        if ".json" in endings and not endings & {*PICTURES}:
            return leaf.read([file for file in files if file.name.lower().endswith(".json")])
        tables = [file for file in files if delimited.ending(file.path) in TABLES]
        if tables and not endings & {*PICTURES}:
            return _folder(tables, label)
        if text_files.ENDING in endings and not endings & {*PICTURES}:
            return text_files.read(files)
        return image_folders.read(files, label)
    ending = delimited.ending(place)
    if ending == ".zip":
        return _unpacked(place, label)
    if ending == ".npz":
        return _npz(place, label)
    if ending == text_files.ENDING and not label and text_files.is_prose(place):
        return text_files.read(files)
    rows = _json(place) if ending == ".json" else None
    if ending == ".json" and rows is None:
        return leaf.read([File(os.path.basename(place), place, 0, 0)])
    table, notes = (rows, []) if rows is not None else _rows(place, label)
    train, test = columns.halves(table, label)
    return _noted(train, notes), test


def _noted(table: Table, notes: Sequence[str]) -> Table:
    return replace(table, note="; ".join(filter(None, [table.note, *notes])))


def _rows(place: str, label: str) -> tuple[pa.Table, list[str]]:
    """Read a table, and return remarks on how it was read."""
    ending = delimited.ending(place)
    if ending in (*delimited.ENDINGS, *delimited.TEXTS):
        return delimited.read(place, label)
    return _arrow(place, ending), []


def _folder(files: Sequence[File], label: str) -> Tables:
    """Read a folder of tables: one, or train.csv and test.csv, each maybe in several parts.

    Raises:
        BadData: there are others beside them, or none has labels for training. Texts may have none.
    """
    import pyarrow as pa

    halves: dict[str, list[pa.Table]] = {}
    notes: list[str] = []
    labelled = True
    # Those for training first: they tell whether texts have labels.
    for file in sorted(files, key=lambda file: half_of(os.path.basename(file.name)) not in TRAINS):
        name = os.path.basename(file.name)
        half = half_of(name) or (TRAINS[0] if len(files) == 1 else "")
        if not half:
            raise BadData(f"has several tables ({few([f.name for f in files])}); give one of them")
        try:
            rows, more = _rows(file.path, label)
            lacks = columns.labels_or_text(rows, label)[2]
            if lacks and half not in TRAINS and labelled:
                raise BadData(lacks)
            labelled = not lacks if half in TRAINS else labelled
        except BadData as error:
            if half in TRAINS:
                raise BadData(f"{name} {error}") from None
            notes.append(f"{name} is left out: it {str(error).partition(';')[0]}")
            continue
        halves.setdefault(half, []).append(rows)
        notes += more
    first, second, left = chosen(halves)
    if not first:
        raise BadData(f"has no table for training, only {few([file.name for file in files])}")
    notes += [left] if left else []
    whole = [pa.concat_tables(halves[half]) for half in (first, second) if half]
    if not second:
        train, test = columns.halves(whole[0], label)
        return _noted(train, notes), test
    train, tested = (columns.table(rows, label) for rows in whole)
    return _noted(train, notes), tested


def _arrow(place: str, ending: str) -> pa.Table:
    """Read a table of one of Arrow's formats."""
    import pyarrow as pa
    import pyarrow.json
    import pyarrow.parquet as pq

    if ending in (".xlsx", ".xls", ".ods"):
        raise BadData("is a workbook; save its sheet as CSV")
    try:
        if ending == ".parquet":
            return pq.read_table(place)
        if ending in (".jsonl", ".ndjson"):
            return pyarrow.json.read_json(place)
        if ending in (".arrow", ".feather"):
            with pa.memory_map(place) as source:
                try:
                    return pa.ipc.open_file(source).read_all()
                except pa.ArrowInvalid:
                    return pa.ipc.open_stream(source).read_all()
    except (pa.ArrowException, OSError) as error:
        kind = "Parquet" if ending == ".parquet" else ending
        raise BadData(f"is no whole {kind} file ({str(error).splitlines()[0][:80]})") from None
    raise BadData(f"is of no known kind; allowed: {KNOWN}")


def _json(place: str) -> pa.Table | None:
    """Return the table of a JSON file that has rows or columns; None = it may be LEAF's."""
    import pandas as pd
    import pyarrow as pa

    try:
        with open(place, encoding="utf-8") as stream:
            content = json.load(stream)
    except ValueError:
        return None
    if isinstance(content, Mapping) and ("users" in content or not content):
        return None
    try:
        if isinstance(content, Mapping) and all(isinstance(v, Mapping) for v in content.values()):
            content = {name: [*column.values()] for name, column in content.items()}  # of pandas
        return pa.Table.from_pandas(pd.DataFrame(content), preserve_index=False)
    except (ValueError, TypeError, pa.ArrowException):
        return None


def _unpacked(place: str, label: str) -> Tables:
    """Read what an archive holds; its files lie in a scratch folder as long as they are needed."""
    scratch = tempfile.TemporaryDirectory(prefix="fedscale-")
    try:
        with zipfile.ZipFile(place) as archive:
            archive.extractall(scratch.name)
    except (OSError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        raise BadData(f"cannot be unpacked ({str(error)[:80]})") from None
    files = listed(scratch.name)
    inside = files[0].path if len(files) == 1 else scratch.name
    train, test = of_files(inside, listed(inside), label)
    return _kept(train, scratch), None if test is None else _kept(test, scratch)


def _kept(table: Table, scratch: Any) -> Table:
    """Return a table whose pictures keep the folder that they lie in."""
    if not isinstance(table.items, Pictures):
        return table
    return replace(table, items=replace(table.items, folder=scratch))


def _npz(place: str, label: str) -> Tables:
    try:
        with np.load(place, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        why = "damaged"
        if "pickle" in str(error):
            why = "arrays of objects are not read; save lists of tokens as .parquet"
        raise BadData(f"is no .npz of numbers ({why})") from None
    return by_name.tables(arrays, label)
