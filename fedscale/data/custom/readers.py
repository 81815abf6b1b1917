"""Choose the reader for a file or folder by its extension and contents.

Every reader returns a training split and an optional test split. The type of this pair is called
`Tables`, whatever the files' format. No reader executes code from a file.

`read_path` handles single files itself. It passes folders to `_read_folder`, and archives to
`_read_archive`, which unpacks them and calls `read_path` again.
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
from typing import NamedTuple

from fedscale.data.custom import arrays as named_arrays
from fedscale.data.custom.folders import array_folders
from fedscale.data.custom.folders.array_folders import load_npz
from fedscale.data.custom.folders.fitting_layouts import Kind
from fedscale.data.custom.folders.layout import CLIENT, Layout, as_settings
from fedscale.data.custom.folders.listing import (
    IMAGE_EXTENSIONS,
    File,
    is_documentation,
    list_files,
    unread_note,
)
from fedscale.data.custom.folders.roles import offer
from fedscale.data.custom.images import companions, image_folders
from fedscale.data.custom.images.folder_companions import with_companions_resolved
from fedscale.data.custom.joining import Tables
from fedscale.data.custom.masks.mask_pairs import read_pairs
from fedscale.data.custom.table import (
    LABELS,
    BadDataError,
    EncodedImages,
    Info,
    RawSplit,
    join_first,
    name_key,
)
from fedscale.data.custom.tables import columns, delimited, table_files, table_folders
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion
from fedscale.data.custom.text import leaf, next_character, text_files

__all__ = ["TABLE_EXTENSIONS", "Tables", "load_npz", "read_path"]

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
    use_validation: bool
    exclusion: Exclusion


def read_path(  # noqa: PLR0917 (`_Settings` is unpacked into these arguments)
    place: str,
    files: Sequence[File],
    label: str = "",
    text: str = "",
    masks: bool = False,
    client: str = "",
    layout: str = "",
    natural: bool = False,
    _use_validation: bool = False,
    _exclusion: Exclusion = NO_EXCLUSION,
) -> Tables:
    """Read a dataset from a file or folder.

    Args:
        place: path of the file or folder.
        files: the files at that path. Each has a full `path` and a `name` relative to the folder.
        label: name of the label column; empty to use the recognized names.
        text: the value of `data.text`, which names the text columns of a table.
        masks: whether the task is segmentation.
        client: the column or folder level of the client IDs; empty to detect it.
        layout: the value of `data.layout`, a pattern for the files' names such as
            {client}/{split}/{label}/*.
        natural: whether the run asks for natural clients, which the data itself identifies. This
            decides whether the outer folder in a path A/B/FILE is a client or a class.
        _use_validation: the value of `data.use_validation`.
        _exclusion: drops the columns of `data.exclude_columns`.

    Raises:
        BadDataError: the format is unsupported or the content is invalid.
    """
    settings = _Settings(label, text, masks, client, layout, natural, _use_validation, _exclusion)
    if os.path.isdir(place):
        train, test = _read_folder(files, settings)
        read_paths = (train.files | test.files) if test else train.files
        if train._validation and (train._validation.is_stated or _use_validation):
            read_paths |= train._validation.files  # A run that does not use them says so.
        return train.with_notes(unread_note(files, read_paths)), test  # Warn of the other files.
    extension = delimited.file_extension(place)
    if extension in (".zip", ".tar", ".tgz"):
        return _read_archive(place, settings)
    if extension == ".npz":
        return named_arrays.read_named_arrays(load_npz(place), label, client=client)
    if extension == ".csv":
        # A file for next-character prediction has three columns: the client, a window of text, and
        # the next character. `find_columns` returns their names, or None for any other file.
        column_names = next_character.find_columns(place)
        if column_names and _label_is_next_character(column_names, label, text):
            return next_character.read_csv(place, column_names, client)
    if extension == text_files.EXTENSION and not label and text_files.is_prose(place):
        return text_files.read(files)
    if extension == ".json" and leaf.is_leaf(place):  # the format of the LEAF benchmark
        # The file's size and change time are placeholders.
        return leaf.read([File(os.path.basename(place), place, size=0, changed=0)])
    table, notes = table_files.read_table(place, label, text, client, _exclusion)
    train, test = columns.to_splits(table, label, client)
    return train.with_notes(*notes), test


def _read_folder(listed_files: Sequence[File], settings: _Settings) -> Tables:
    """Read a folder as LEAF files, images, tables, texts or arrays, in this order."""
    layout = Layout(settings.layout) if settings.layout else None
    # Excel keeps a lock file such as ~$north.csv beside an open table. Such files are dropped.
    all_files = [file for file in listed_files if "/~$" not in f"/{file.name}"]
    selected = _match_layout(all_files, settings, layout) if layout else all_files
    has_images = any(file.name.lower().endswith(IMAGE_EXTENSIONS) for file in selected)
    non_images = [file for file in selected if not file.name.lower().endswith(IMAGE_EXTENSIONS)]
    json_files = _with_extension(non_images, ".json")

    # The readers of LEAF files and of images get `all_files`, because they may need files that the
    # pattern does not select, such as a table of labels or the masks.
    if leaf.is_dataset(json_files, beside_images=has_images):
        return leaf.read(json_files, all_files, layout)
    if has_images and settings.label:  # A table holds the images' labels.
        train, test = image_folders.read(
            all_files, settings.label, settings.client, layout, settings.natural
        )
        return with_companions_resolved(train, test, all_files, layout)
    if has_images:
        return _read_images(all_files, settings, layout)
    return _read_without_images(selected, settings, layout)


def _match_layout(files: Sequence[File], settings: _Settings, layout: Layout) -> list[File]:
    """Return the files that match the pattern `layout`.

    Raises:
        BadDataError: the pattern and `data.client` both name the clients, no file matches the
            pattern, or no file belongs to a split that the pattern names.
    """
    if settings.client and layout.has(CLIENT):
        raise BadDataError(
            f"data.client={settings.client}: data.layout already names the clients; remove the "
            f"setting or the pattern's {CLIENT}"
        )
    data_files = [file for file in files if not is_documentation(file)]
    matches = [entry.file for entry in layout.match(files)]
    if not matches:
        raise BadDataError(_no_match_message(data_files, layout))
    # A pattern can name a split, as in {split:test=NAME}. These are the names that no file has.
    if missing := layout.missing_splits(matches):
        unread = sorted({file.name for file in data_files} - {file.name for file in matches})
        detail = f", and these files are not read: {join_first(unread, 6)}" if unread else ""
        raise BadDataError(
            f"no file matches the split name {' or '.join(map(repr, missing))} in "
            f"data.layout{detail}; correct or remove the name"
        )
    return matches


def _no_match_message(files: list[File], layout: Layout) -> str:
    """Return the error for a pattern that matches no file; it shows files of the commonest type."""
    extensions = Counter(delimited.file_extension(file.path) for file in files)
    commonest = max(extensions, key=extensions.__getitem__, default="")
    examples = [file for file in files if delimited.file_extension(file.path) == commonest]
    kind: Kind
    if commonest in IMAGE_EXTENSIONS:
        kind = "images"
    elif commonest == text_files.EXTENSION:
        kind = "texts"
    else:
        kind = "tables"
    # `offer` returns a text such as "; the files fit data.layout=PATTERN", or "" if none fits.
    return (
        f"data.layout={layout.text} matches none of the paths inside the folder, such as "
        f"{join_first([file.name for file in examples], 2)}; correct it, and declare unusual names "
        "of splits as in {split:train=NAME:test=NAME}" + offer(examples, kind)
    )


def _read_images(files: Sequence[File], settings: _Settings, layout: Layout | None) -> Tables:
    """Read images with their masks if the task is segmentation, and otherwise by their classes."""
    images = [file for file in files if file.name.lower().endswith(IMAGE_EXTENSIONS)]
    if settings.masks:
        return _read_segmentation(images, settings.client, layout)
    names = [file.name for file in images]
    try:
        train, test = image_folders.read(
            files, label="", client=settings.client, layout=layout, natural=settings.natural
        )
    except BadDataError as error:
        # The images have no classes. If they have masks, the user has probably forgotten to choose
        # segmentation. The pairs are returned, so that the task's own check of the labels says so.
        if segmentation_splits := _segmentation_splits_or_none(images, settings.client, layout):
            return segmentation_splits
        if hint := companions.segmentation_hint(names):
            raise BadDataError(f"{hint}; classification fails because {error}") from None
        raise
    classes = set(train.labels.ravel().tolist())
    if len(classes) == 1 and (hint := companions.segmentation_hint(names)):
        raise BadDataError(f"{hint}; classification fails because there is only one class")
    if problem := companions.pair_folders_problem(classes):
        if layout:  # The user has stated that these folders are the classes.
            return train, test
        return _read_pair_folders(images, settings.client, problem, train.layout)
    return with_companions_resolved(train, test, images, layout)


def _read_pair_folders(images: list[File], client: str, problem: str, pattern: str) -> Tables:
    """Read images/ and masks/ as pairs, which only a segmentation task accepts.

    A `Data` component reads its files before its task is known, so it must not fail for pairs.
    """
    as_classes = f"if the folders are classes, set {as_settings([pattern or '{label}/*'])}"
    segmentation_splits = _segmentation_splits_or_none(images, client, layout=None)
    if not segmentation_splits:
        raise BadDataError(f"{problem}; {as_classes}")
    train, test = segmentation_splits
    return train.with_notes(Info(f"the images are paired with their masks; {as_classes}")), test


def _read_segmentation(images: list[File], client: str, layout: Layout | None) -> Tables:
    """Read images with their masks. Raise BadDataError if they do not form pairs."""
    if segmentation_splits := read_pairs(images, client, layout):
        return segmentation_splits
    folders = sorted({file.name.rpartition("/")[0] or "." for file in images})
    raise BadDataError(
        f"segmentation needs pairs such as images/a.jpg and masks/a.png, but the files are in "
        f"{join_first(folders, 4)}; divide them into the folders images and masks, or link to "
        "them under these names from a new folder"
    )


def _segmentation_splits_or_none(
    images: list[File], client: str, layout: Layout | None
) -> Tables | None:
    """Read images with their masks, or return None unless they form pairs."""
    try:
        return read_pairs(images, client, layout)  # This is None for a folder without masks.
    except BadDataError:  # For example, one image lacks its mask.
        return None


def _read_without_images(files: list[File], settings: _Settings, layout: Layout | None) -> Tables:
    """Read a folder's files as tables, texts or arrays, in this order of preference."""
    texts = _with_extension(files, text_files.EXTENSION)
    tables = _choose_tables(files, texts, settings.label)
    arrays = _with_extension(files, ".npz") or _with_extension(files, ".npy")
    if tables:
        return _read_tables_or_arrays(files, tables, arrays, settings, layout)
    if texts and len(texts) >= len(arrays):
        return _read_texts_or_arrays(files, arrays, settings, layout)
    if arrays:
        return _read_arrays(arrays, settings, layout)
    # No file has a supported format. The image reader is called only for the error that it raises,
    # which describes what the folder contains.
    return image_folders.read(files, settings.label)


def _choose_tables(files: list[File], texts: list[File], label: str) -> list[File]:
    """Return the files to read as tables, given the .txt files among them as `texts`."""
    if usual_tables := _with_extension(files, *TABLE_EXTENSIONS):  # CSV, Parquet or Arrow files
        return usual_tables
    # JSON Lines, .data and JSON files may be tables, but they may also only describe other files.
    possible_tables = _with_extension(files, *table_files.JSON_LINES, ".data") or _with_extension(
        files, ".json"
    )
    if label:  # The user has named a column, so the data is a table, even if it is in .txt files.
        return possible_tables or texts
    if len(texts) > len(possible_tables):  # The more numerous kind of file is taken for the data.
        return []
    return possible_tables


def _read_tables_or_arrays(
    files: list[File],
    tables: list[File],
    arrays: list[File],
    settings: _Settings,
    layout: Layout | None,
) -> Tables:
    """Read a folder's `tables`, or its `arrays` if the tables turn out to be JSON descriptions.

    For example, a folder has x.npy, y.npy and info.json. Reading info.json as a dataset fails, so
    the arrays are read instead. An error in a table of any other format is reported.
    """
    try:
        return table_folders.read_folder(
            tables, settings.label, settings.text, settings.client, layout, settings.exclusion
        )
    except BadDataError:
        tables_may_describe_arrays = arrays and tables == _with_extension(files, ".json")
        if not tables_may_describe_arrays:
            raise
    return _read_arrays(arrays, settings, layout)


def _read_texts_or_arrays(
    files: list[File], arrays: list[File], settings: _Settings, layout: Layout | None
) -> Tables:
    """Read a folder's .txt files, or its `arrays` if the texts turn out to be descriptions.

    If the texts cannot be read as a dataset, they are assumed to describe the arrays. A folder with
    JSON files already has a description, so its texts are the data, and their error is reported.
    """
    try:
        return text_files.read(files, settings.client, layout, settings.natural)
    except BadDataError:
        texts_may_describe_arrays = arrays and not _with_extension(files, ".json")
        if not texts_may_describe_arrays:
            raise
    return _read_arrays(arrays, settings, layout)


def _read_arrays(arrays: list[File], settings: _Settings, layout: Layout | None) -> Tables:
    return array_folders.read_folder(arrays, settings.label, settings.client, layout)


def _with_extension(files: list[File], *extensions: str) -> list[File]:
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
    # An archive with a single file is read as that file, and any other as a folder.
    unpacked = files[0].path if len(files) == 1 else scratch.name
    train, test = read_path(unpacked, list_files(unpacked), *settings)
    if validation := train._validation:
        kept = replace(validation, read=lambda: _keep_alive(validation.read(), scratch))
        train = replace(train, _validation=kept)
    return _keep_alive(train, scratch), None if test is None else _keep_alive(test, scratch)


def _keep_alive(split: RawSplit, scratch: tempfile.TemporaryDirectory[str]) -> RawSplit:
    """Return the split with a reference to the temporary folder that holds its image files.

    The reference keeps the folder from being deleted before the images are decoded.
    """
    if not isinstance(split.items, EncodedImages):
        return split
    return replace(split, items=replace(split.items, folder=scratch))


def _label_is_next_character(names: tuple[str, str, str], label: str, text: str) -> bool:
    """Return whether a table with the columns (client, window, character) predicts the character.

    It does unless the settings `label` and `text`, or its header, make it an ordinary table.
    """
    _, _, character_column = names
    # This is the column that `label` names or that has a usual name such as "y", or else None.
    label_column = columns.find_column(names, [name_key(label)] if label else LABELS)
    if label_column == character_column:
        return True
    if label_column:  # One of the other two columns holds the labels.
        return False
    user_names_a_column = bool(label or text)
    return not user_names_a_column
