"""Read the labels of image files from CSV tables that list the files' names.

A table may spell the image Cats/1.png as cats/1.png, 1.png or 1, in a column of any name. The
column that matches the most images is taken for the file names. A table's own name, such as
test.csv, gives the split of its images.

The arguments `label` and `client` are the settings `data.label` and `data.client`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedscale.data.custom.folders.client_level import LEVELS
from fedscale.data.custom.folders.layout import Entry
from fedscale.data.custom.folders.listing import File, paths_of, split_from_name, undecoded
from fedscale.data.custom.folders.sample_paths import folder_clients
from fedscale.data.custom.table import (
    NO_CLIENTS,
    TESTS,
    TRAINS,
    BadDataError,
    RawSplit,
    ignored_note,
    join_first,
    normalize_name,
    path_columns,
)
from fedscale.data.custom.tables import delimited, parsing
from fedscale.data.custom.tables.columns import (
    check_client,
    find_label_and_client,
    joined_label_columns,
    read_labels,
)
from fedscale.data.custom.validation_set import SplitNames, with_validation

if TYPE_CHECKING:
    import pyarrow as pa


def read_listed_images(
    images: Sequence[File], tables: Sequence[File], label: str, client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Read the training and test images from CSV files that list file names and labels.

    Raises:
        BadDataError: there is no usable training table, or a split has several tables.
    """
    image_by_name = _index_by_name(images)
    by_split: dict[str, RawSplit] = {}
    notes: list[str] = []
    for file in tables:
        name = os.path.basename(file.name)
        try:
            listed_images = _read_label_table(file, image_by_name, label, client)
        except BadDataError as error:
            if len(tables) == 1:
                raise BadDataError(f"{name}: {error}") from None
            notes.append(_ignored_table_note(name, error))
            continue
        # A single table is the training set, whatever its name. With several tables, their names
        # give the splits, and a name that does not start with a split also means training.
        named_split = split_from_name(name) if len(tables) > 1 else ""
        split = named_split or TRAINS[0]
        if split in by_split:
            raise BadDataError(
                "the image folder has several label tables for the same split "
                f"({join_first([file.name for file in tables])}); keep one CSV file of labels per "
                "split"
            )
        by_split[split] = listed_images

    train_name, validation_name, test_name, unused_note = SplitNames.of(by_split)
    if not train_name:
        raise BadDataError(
            "no table contains training labels for the images; add a train.csv with the columns "
            f"'file' and 'label' ({'; '.join(notes) or 'there are only test tables'})"
        )
    if unused_note:
        notes.append(unused_note)
    train = with_validation(
        by_split[train_name], lambda: by_split[validation_name], validation_name
    )
    test = by_split.get(test_name)
    num_unlisted = len(images) - sum(len(split.labels) for split in by_split.values())
    if num_unlisted > 0:
        notes.append(f"{num_unlisted:,} images are not listed in any table and are ignored")
    return replace(train.with_notes(*notes), files=paths_of([*images, *tables])), test


class TableLabels(NamedTuple):
    """What a folder's tables say about its images, by the images' paths."""

    label_by_path: dict[str, Any]
    split_by_path: dict[str, str]
    label_column: str
    used_tables: list[File]
    notes: list[str]
    other_cells_by_path: dict[str, dict[str, str]]

    def other_columns(self, paths: Sequence[str]) -> pa.Table | None:
        """Return these images' cells in the further columns, such as a patient ID."""
        import pyarrow as pa

        rows = [self.other_cells_by_path[path] for path in paths]
        names = dict.fromkeys(name for row in rows for name in row)
        return (
            pa.table({name: [row.get(name) for row in rows] for name in names}) if names else None
        )


def look_up_labels(entries: Sequence[Entry], tables: Sequence[File], label: str) -> TableLabels:
    """Look up the entries' images in all tables, skipping unusable tables with a note.

    Unlike for `read_listed_images`, each folder may have its own table for the same split.
    """
    label_by_path: dict[str, Any] = {}
    split_by_path: dict[str, str] = {}
    notes = []
    used_tables = []
    other_cells: dict[str, dict[str, str]] = {}
    label_column = ""
    for table in tables:
        image_by_name = _index_by_name(_images_for_table(table, entries))
        try:
            listed_images = _read_label_table(table, image_by_name, label, NO_CLIENTS)
        except BadDataError as error:
            notes.append(_ignored_table_note(table.name, error))
            continue
        # A table's name gives its split, such as "val" for val_labels.csv. The default is "train".
        split_name = split_from_name(os.path.basename(table.name)) or TRAINS[0]
        for index, cells in enumerate(listed_images._other_columns.to_pylist()):
            path = listed_images.items.get(index)
            label_by_path[path] = listed_images.labels[index]
            split_by_path[path] = split_name
            other_cells[path] = cells
        notes.append(listed_images.note)
        used_tables.append(table)
        label_column = listed_images.label
    return TableLabels(label_by_path, split_by_path, label_column, used_tables, notes, other_cells)


def _images_for_table(table: File, entries: Sequence[Entry]) -> list[File]:
    """Return the images that a table may refer to.

    These are the images below the table's folder: for north/labels.csv, north/img/1.png is returned
    with the name img/1.png. If that folder has no images, all images are returned.
    """
    folder = table.name.removesuffix(os.path.basename(table.name))
    below = [
        entry.file._replace(name=entry.file.name.removeprefix(folder))
        for entry in entries
        if entry.file.name.startswith(folder)
    ]
    return below or [entry.file for entry in entries]


def _index_by_name(images: Sequence[File]) -> dict[str, File | None]:
    """Build a lookup from the names that a label CSV may use to the image files.

    The image Cats/1.png gets the keys Cats/1.png, Cats/1, 1.png and 1, also in lower case. A key
    that fits several images maps to None, unless it is the whole path of one.
    """
    image_by_name: dict[str, File | None] = {}
    for file in images:
        name = normalize_name(file.name)
        base_name = name.rpartition("/")[2]
        spellings = {name, os.path.splitext(name)[0], base_name, os.path.splitext(base_name)[0]}
        for spelling in spellings | set(map(str.lower, spellings)):
            image_by_name[spelling] = None if spelling in image_by_name else file
    return image_by_name | {normalize_name(file.name): file for file in images}


def _read_label_table(
    table_file: File, image_by_name: dict[str, File | None], label: str, client: str
) -> RawSplit:
    """Return the images that a CSV file lists, with their labels and any clients.

    `image_by_name` is the result of `_index_by_name` for the images that the file may refer to.
    """
    import pyarrow as pa

    cells, notes, _ = delimited.read_cells(table_file.path, label)  # a PyArrow table of strings
    # A `client` of "1" or "2" (`LEVELS`) takes the clients from the folders at that depth, unless
    # the table has a column of that name.
    is_folder_level = client in LEVELS and client not in cells.column_names
    # A training table must have the column that `client` names, but a test table may lack it.
    is_test_table = split_from_name(os.path.basename(table_file.name)) in TESTS
    if not is_folder_level and not is_test_table:
        check_client(cells.column_names, client)
    # `client_column` is None if the table has no such column.
    label_column, client_column = find_label_and_client(cells.column_names, label, client)

    image_column, image_of_row = _find_image_column(cells, label_column, image_by_name)
    # The table is unusable if at least half of its rows have no image.
    if not image_column or image_of_row.count(None) >= 0.5 * len(cells):
        raise BadDataError(
            "no column matches the names of the image files in the label table, whose columns are "
            f"{join_first(cells.column_names, 9)}; add a column with each image's file name"
        )

    has_image = np.array([image is not None for image in image_of_row])
    if missing_count := int((~has_image).sum()):
        first_missing_row = int(np.argmin(has_image))
        example = cells[image_column].to_pylist()[first_missing_row]
        notes.append(
            f"{missing_count:,} rows are ignored because their images are missing ({example})"
        )
    # The nameless column "" holds row numbers, and needs no note.
    label_columns = joined_label_columns(cells.column_names, label) or [label_column]
    used_columns = "", image_column, *label_columns, client_column or ""
    other_columns = [name for name in cells.column_names if name not in used_columns]
    if note := ignored_note(f"columns of {table_file.name}", other_columns):
        notes.append(note)

    images = [image for image in image_of_row if image is not None]
    others = {name: cells[name].filter(has_image) for name in other_columns}
    client_ids = None
    client_source = ""  # the column or folder level that gives the IDs
    revision = 0
    if client_column:
        parsed_ids, revision = parsing.parse_clients(cells[client_column])
        client_ids = np.array(parsed_ids.to_pylist(), object)[has_image]
        client_source = client_column
    if is_folder_level:
        # Each image's folder at that level is its client, even if the table has a client column.
        client_ids = folder_clients(images, int(client))
        client_source = client
    if len(label_columns) > 1:
        labels = read_labels(cells, label_columns)
    else:
        labels = np.array(parsing.parse_labels(cells[label_column]).to_pylist(), object)
    return RawSplit(
        items=undecoded(images),
        labels=labels[has_image],
        classes=tuple(label_columns) if len(label_columns) > 1 else (),
        _other_columns=pa.table(path_columns(image.name for image in images) | others),
        clients=client_ids,
        note="; ".join(notes),
        label="+".join(label_columns),
        revision=revision,
        client=client_source,
    )


def _find_image_column(
    cells: pa.Table, label_column: str, image_by_name: dict[str, File | None]
) -> tuple[str, list[File | None]]:
    """Return the column that names the most images, and each row's image or None.

    The result is ("", []) if no column names any image.
    """
    best_column = ""
    best_matches: list[File | None] = []
    best_count = 0
    for column in cells.column_names:
        if column == label_column:
            continue
        matches = [_find_image(cell, image_by_name) for cell in cells[column].to_pylist()]
        count = len(matches) - matches.count(None)
        if count > best_count:
            best_column = column
            best_matches = matches
            best_count = count
    return best_column, best_matches


def _find_image(cell: str, image_by_name: dict[str, File | None]) -> File | None:
    """Look up the image file named in a CSV cell, dropping leading folders until it matches."""
    name = normalize_name(cell).replace("\\", "/").removeprefix("./")
    while name:
        if image := image_by_name.get(name) or image_by_name.get(name.lower()):
            return image
        name = name.partition("/")[2]
    return None


def _ignored_table_note(name: str, error: BadDataError) -> str:
    """Return a note with the reason in `error`, without the advice that follows its semicolon."""
    return f"{name} is ignored: {str(error).partition(';')[0]}"
