"""Choose the reader for a file or folder by its extension and contents.

Every reader returns a training split and an optional test split. No reader executes code from a
file.

A `File` has a `name` relative to the dataset's folder and a full `path`. A `Layout` is the user's
pattern for these names, such as {client}/{split}/{label}/*. Natural clients are those that the data
itself identifies, such as one folder per hospital.
"""

from __future__ import annotations

import os
import tarfile
import tempfile
import zipfile
import zlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from lzma import LZMAError
from typing import Any, NamedTuple

from fedscale.data.custom import (
    _array_folders,
    _next_character,
    columns,
    delimited,
    image_folders,
    leaf,
    table_files,
    table_folders,
    text_files,
)
from fedscale.data.custom import arrays as by_name
from fedscale.data.custom._array_folders import load_npz
from fedscale.data.custom._fitting_layouts import Kind
from fedscale.data.custom._layout import CLIENT, Layout
from fedscale.data.custom._masks import read_pairs
from fedscale.data.custom._roles import offer
from fedscale.data.custom.listing import (
    IMAGE_EXTENSIONS,
    File,
    is_documentation,
    list_files,
    unread_note,
)
from fedscale.data.custom.table import (
    LABELS,
    BadDataError,
    EncodedImages,
    RawSplit,
    join_first,
    name_key,
)

__all__ = ["TABLE_EXTENSIONS", "Tables", "load_npz", "read_path"]

Tables = tuple[RawSplit, RawSplit | None]
TABLE_EXTENSIONS = (*delimited.CSV_EXTENSIONS, ".parquet", ".arrow", ".feather")
_ARCHIVE_ERRORS = (
    OSError, EOFError, RuntimeError, LZMAError, tarfile.TarError, zipfile.BadZipFile, zlib.error,
)  # fmt: skip


class _Settings(NamedTuple):
    """The arguments of `read_path` that say how to read."""

    label: str
    text: str
    masks: bool
    client: str
    layout: str
    natural: bool


def read_path(  # noqa: PLR0917 (released signature)
    place: str,
    files: Sequence[File],
    label: str = "",
    text: str = "",
    masks: bool = False,
    client: str = "",
    layout: str = "",
    natural: bool = False,
) -> Tables:
    """Read a dataset from a file or folder.

    Args:
        place: path of the file or folder.
        files: the files at that path.
        label: name of the label column; empty to use the recognized names.
        text: the value of `data.text`, which names the text columns of a table.
        masks: whether the task is segmentation.
        client: the column or folder level of the client IDs; empty to detect it.
        layout: the value of `data.layout`, which states the roles of a folder's names.
        natural: whether the run asks for natural clients, which decides how A/B/FILE is read.

    Raises:
        BadDataError: the format is unsupported or the content is invalid.
    """
    settings = _Settings(label, text, masks, client, layout, natural)
    if os.path.isdir(place):
        train, test = _read_folder(files, settings)
        were_read = train.files | (test or train).files
        return train.with_notes(unread_note(files, were_read)), test
    ending = delimited.file_extension(place)
    if ending in (".zip", ".tar", ".tgz"):
        return _read_archive(place, settings)
    if ending == ".npz":
        return by_name.read_named_arrays(load_npz(place), label, client=client)
    # Next-character data has three columns: the client, a window of text, and the next character.
    if ending == ".csv" and (names := _next_character.find_columns(place)):
        target = columns.find_column(names, [name_key(label)] if label else LABELS)
        _, _, character_column = names
        has_other_use = target or label or text  # The file or a setting names a label or a text.
        if target == character_column or not has_other_use:
            return _next_character.read_csv(place, names, client)
    if ending == text_files.EXTENSION and not label and text_files.is_prose(place):
        return text_files.read(files)
    if ending == ".json" and leaf.is_leaf(place):
        return leaf.read([File(os.path.basename(place), place, size=0, changed=0)])
    table, notes = table_files.read_table(place, label, text, client)
    train, test = columns.to_splits(table, label, client)
    return train.with_notes(*notes), test


def _read_images(files: Sequence[File], settings: _Settings, layout: Layout | None) -> Tables:
    """Read images with their masks if the task is segmentation, and otherwise by their classes."""
    images = [file for file in files if file.name.lower().endswith(IMAGE_EXTENSIONS)]
    if settings.masks:
        return _read_segmentation(images, settings.client, layout)
    try:
        with_masks = read_pairs(images, settings.client, layout)  # None if there are no masks
    except BadDataError:
        with_masks = None
    try:
        train, test = image_folders.read(files, "", settings.client, layout, settings.natural)
    except BadDataError:
        if with_masks:  # The task's own check then asks for segmentation.
            return with_masks
        raise
    note = (
        "every image has a mask of the same name, but the masks are read as samples; for "
        "segmentation, set task.name=segmentation (data.masks=true in `fedscale data show`)"
    )
    return train.with_notes(note if with_masks else ""), test


def _read_segmentation(images: list[File], client: str, layout: Layout | None) -> Tables:
    """Read images with their masks. Raise BadDataError if they do not form pairs."""
    if with_masks := read_pairs(images, client, layout):
        return with_masks
    folders = sorted({file.name.rpartition("/")[0] or "." for file in images})
    raise BadDataError(
        f"segmentation needs pairs such as images/a.jpg and masks/a.png, but the files are in "
        f"{join_first(folders, 4)}; name the two folders images and masks, or link to them "
        "under these names from a new folder"
    )


def _select(files: Sequence[File], settings: _Settings, layout: Layout) -> list[File]:
    """Return the files that match a pattern.

    Raises:
        BadDataError: none does, none has a stated split, or the pattern contradicts `data.client`.
    """
    if settings.client and layout.has(CLIENT):
        raise BadDataError(
            f"data.client={settings.client}: data.layout already names the clients; remove the "
            f"setting or the pattern's {CLIENT}"
        )
    data = [file for file in files if not is_documentation(file)]
    if matches := [entry.file for entry in layout.match(files)]:
        if missing := layout.missing_splits(matches):
            unread = sorted({file.name for file in data} - {file.name for file in matches})
            detail = f", and these files are not read: {join_first(unread, 6)}" if unread else ""
            raise BadDataError(
                f"no file matches the split name {' or '.join(map(repr, missing))} in "
                f"data.layout{detail}; correct or remove the name"
            )
        return matches
    # Nothing matches. The error shows files of the commonest type, and `offer`s patterns for them.
    extensions = Counter(delimited.file_extension(file.path) for file in data)
    commonest = max(extensions, key=extensions.__getitem__, default="")
    examples = [file for file in data if delimited.file_extension(file.path) == commonest]
    kind: Kind = "texts" if commonest == text_files.EXTENSION else "tables"
    raise BadDataError(
        f"data.layout={layout.text} matches none of the paths inside the folder, such as "
        f"{join_first([file.name for file in examples], 2)}; correct it, and declare unusual names "
        "of splits as in {split:train=NAME:test=NAME}"
        + offer(examples, "images" if commonest in IMAGE_EXTENSIONS else kind)
    )


def _read_folder(listed: Sequence[File], settings: _Settings) -> Tables:
    """Read a dataset folder as LEAF files, images, tables, arrays or texts, in this order."""
    label = settings.label
    client = settings.client
    layout = Layout(settings.layout) if settings.layout else None
    # Excel keeps a lock file such as ~$north.csv beside an open table.
    files = [file for file in listed if "/~$" not in f"/{file.name}"]
    chosen = _select(files, settings, layout) if layout else files
    has_images = any(file.name.lower().endswith(IMAGE_EXTENSIONS) for file in chosen)
    others = [file for file in chosen if not file.name.lower().endswith(IMAGE_EXTENSIONS)]

    if leaf.is_dataset(_having(others, ".json"), beside_images=has_images):
        return leaf.read(_having(others, ".json"), files, layout)
    if has_images and label:  # A table holds the images' labels.
        return image_folders.read(files, label, client, layout, settings.natural)
    if has_images:
        return _read_images(files, settings, layout)
    texts = _having(others, text_files.EXTENSION)
    tables = _choose_tables(others, texts, label)
    arrays = _having(others, ".npz") or _having(others, ".npy")
    if not (tables or arrays or texts):
        return image_folders.read(chosen, label)  # Its error describes what the folder contains.
    try:
        if tables:
            return table_folders.read_folder(tables, label, settings.text, client, layout)
        if len(texts) >= max(len(arrays), 1):
            return text_files.read(chosen, client, layout, settings.natural)
    except BadDataError:
        # The JSON files, or the texts in a folder without any, may only describe the arrays.
        may_describe_arrays = arrays and tables == _having(others, ".json")
        if not may_describe_arrays:
            raise
    return _array_folders.read_folder(arrays, label, client, layout)


def _choose_tables(files: list[File], texts: list[File], label: str) -> list[File]:
    """Return the files to read as tables, given the .txt files among them as `texts`."""
    # The first of these groups that exists is used: CSV, Parquet or Arrow files; JSON Lines or
    # .data files; JSON files; or .txt files if a label column is named.
    secondary = _having(files, *table_files.JSON_LINES, ".data") or _having(files, ".json")
    if len(texts) > len(secondary) and not label:  # These tables only describe the texts.
        secondary = []
    return _having(files, *TABLE_EXTENSIONS) or secondary or (texts if label else [])


def _having(files: list[File], *extensions: str) -> list[File]:
    """Return the files that have one of the extensions."""
    return [file for file in files if delimited.file_extension(file.path) in extensions]


def _read_archive(place: str, settings: _Settings) -> Tables:
    """Unpack a ZIP or tar archive into a temporary folder and read the dataset in it."""
    scratch = tempfile.TemporaryDirectory(prefix="fedscale-")
    try:
        if place.lower().endswith(".zip"):
            with zipfile.ZipFile(place) as archive:
                archive.extractall(scratch.name)
        elif hasattr(tarfile, "data_filter"):  # It keeps all files inside the folder.
            with tarfile.open(place) as members:
                members.extractall(scratch.name, filter="data")
        else:
            raise OSError("this Python is too old to unpack tar files safely")
    except _ARCHIVE_ERRORS as error:
        raise BadDataError(
            f"the archive cannot be unpacked ({str(error)[:80]}); unpack it yourself and set "
            "data.name to the folder"
        ) from None
    files = list_files(scratch.name)
    inside = files[0].path if len(files) == 1 else scratch.name
    train, test = read_path(inside, list_files(inside), *settings)
    return _keep_alive(train, scratch), None if test is None else _keep_alive(test, scratch)


def _keep_alive(table: RawSplit, scratch: Any) -> RawSplit:
    """Return the split with a reference to the temporary folder that holds its image files.

    The reference keeps the folder from being deleted before the images are decoded.
    """
    if not isinstance(table.items, EncodedImages):
        return table
    return replace(table, items=replace(table.items, folder=scratch))
