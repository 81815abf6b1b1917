"""Read image folders, labelled either by class subfolders or by a CSV file.

A `File` has a `name` relative to the dataset's folder and a full `path`. Its roles are the split,
client and class that it belongs to. An `Entry` is a file with its roles, and an `Assignment` has
all entries. The roles come from a `Layout`, the user's pattern such as {client}/{split}/{label}/*,
or else are guessed. A site is a top-level folder with its own images and label tables.

The argument `label` names a table's label column, and `client` names its client column or a folder
level (`LEVELS`, "1" or "2"). Each split is returned as a `RawSplit`, whose `corrected` and
`revision` mark data that earlier releases read differently. `TRAINS` and `TESTS` are the recognized
names of splits, with "train" and "test" first.

`read` tries three sources of labels in turn: the user's layout (`_from_layout`), label tables
(`_from_tables`), and class folders (`_from_folders`).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import delimited, parsing
from fedscale.data.custom._guessing import LEVELS, folder_clients, guess_samples, listed_splits
from fedscale.data.custom._joining import join_clients
from fedscale.data.custom._layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Entry,
    Layout,
    LayoutError,
    literal,
)
from fedscale.data.custom._roles import assign_roles, offer, read_samples
from fedscale.data.custom.columns import check_client, find_label_and_client
from fedscale.data.custom.listing import (
    CLIENTS_FOLDER,
    IMAGE_EXTENSIONS,
    File,
    choose_splits,
    paths_of,
    split_files,
    split_from_name,
    strip_enclosing_folders,
)
from fedscale.data.custom.table import (
    LAYOUT_REVISION,
    NO_CLIENTS,
    TESTS,
    TRAINS,
    BadDataError,
    EncodedImages,
    RawSplit,
    ignored_note,
    join_first,
    normalize_name,
)

if TYPE_CHECKING:
    import pyarrow as pa

AUXILIARY_EXTENSIONS = (
    "",
    ".txt",
    ".md",
    ".csv",
    ".json",
    ".xml",
    ".yaml",
    ".yml",
    ".ini",
    ".db",
    ".py",
)
"""Extensions of the files that commonly accompany images."""
GENERIC_FOLDERS = {
    *TRAINS,
    *TESTS,
    "images",
    "image",
    "img",
    "imgs",
    "pictures",
    "photos",
    "jpg",
    "png",
}
"""Generic folder names that are not taken as class names."""


def read(
    files: Sequence[File],
    label: str = "",
    client: str = "",
    layout: Layout | None = None,
    natural: bool = False,
) -> tuple[RawSplit, RawSplit | None]:
    """Read an image dataset with one folder per class; return its training and test splits.

    The layout is CLASS/FILE.png, or train/CLASS/FILE.png and test/CLASS/FILE.png.

    CLASS may be replaced by clients/CLIENT/CLASS. Without class folders, the labels come from
    labels.csv, or from train.csv and test.csv. `_guessing` knows other layouts with clients.

    Args:
        files: all files of the folder.
        label: the name of a table's label column; empty to use the recognized names.
        client: the column or folder level of the client IDs; empty to detect it.
        layout: the user's pattern, if any.
        natural: whether the run asks for the data's own clients, which decides how A/B/FILE is
            read.

    Raises:
        BadDataError: the folder has none of these layouts, or an image has no class.
    """
    image_files = [file for file in files if file.name.lower().endswith(IMAGE_EXTENSIONS)]
    others = (file for file in files if not file.name.lower().endswith(IMAGE_EXTENSIONS))
    tables = [
        file for file in others if delimited.file_extension(file.path) in delimited.CSV_EXTENSIONS
    ]
    if layout:
        return _from_layout(image_files, tables, files, label, layout)
    if tables and (labelled := _from_tables(image_files, tables, label, client)):
        return labelled
    return _from_folders(image_files, tables, files, client, natural)


def _from_folders(
    image_files: Sequence[File],
    tables: Sequence[File],
    files: Sequence[File],
    client: str,
    natural: bool,
) -> tuple[RawSplit, RawSplit | None]:
    """Read images whose classes, and perhaps splits and clients, are guessed from their folders."""
    images = strip_enclosing_folders(image_files)  # Their names lose the common outer folders.

    # `assign_roles` calls `guess` itself, so that it can add the patterns that would fit to any
    # `LayoutError`. It returns only the roles, so `guess` reports its second result in `is_plain`:
    # whether the layout is CLASS/FILE, without clients.
    is_plain = False

    def guess() -> Assignment:
        nonlocal is_plain
        guessed, is_simple_layout = guess_samples(image_files, files, client, natural)
        is_plain = is_simple_layout and CLIENT not in guessed.pattern
        return _check_class_folders(guessed, files, images) if is_plain else guessed

    roles = assign_roles(image_files, "images", None, guess)
    train, test = read_samples(roles, _read_split)
    if is_plain and not test:
        return _find_test_set(train, images, tables)
    return train, test


def _find_test_set(
    train: RawSplit, images: Sequence[File], tables: Sequence[File]
) -> tuple[RawSplit, RawSplit | None]:
    """Return `train`, and the images outside it as a test set if a table has their labels."""
    unused = [file for file in images if file.path not in train.files]
    if not unused:
        return train, None
    with suppress(BadDataError):
        test, _ = _from_label_tables(unused, tables, label="")
        # Early releases ignored these images, unless they were in a test folder's subfolder.
        _, test_folder_images = split_files(images)
        return replace(train, corrected=test_folder_images is None), test
    note = f"{len(unused):,} images outside {TRAINS[0]}/ have no label and are ignored"
    return replace(train.with_notes(note), files=paths_of(images)), None


def _from_tables(
    image_files: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read images whose labels are in tables, or return None if their folders are the classes."""
    if sites := _from_site_tables(image_files, tables, label, client):
        return sites
    images = strip_enclosing_folders(image_files)
    training_images, _ = split_files(images)  # Their names lose a leading train/.
    # An image that is in no folder contributes "".
    top_folders = {
        file.name.rpartition("/")[0].partition("/")[0].lower() for file in training_images
    }
    if not images or top_folders == {CLIENTS_FOLDER.strip("/")}:  # clients/CLIENT/CLASS/FILE
        return None
    names_client_column = client not in ("", NO_CLIENTS, *LEVELS)
    class_folders = top_folders - GENERIC_FOLDERS - {""}
    if label or names_client_column or len(class_folders) < 2:
        return _from_label_tables(images, tables, label, client)

    # Beside class folders, a table counts only if it labels most images, and does so differently.
    with suppress(BadDataError):
        train, test = _from_label_tables(images, tables, label, client)
        labelled_count = len(train.labels) + (len(test.labels) if test else 0)
        if 2 * labelled_count > len(images) and _contradicts_folders(train):
            note = f"the classes come from column {train.label}, not from the folder names"
            return replace(train.with_notes(note), corrected=True), test
    return None


def _from_layout(
    images: Sequence[File],
    tables: Sequence[File],
    files: Sequence[File],
    label: str,
    layout: Layout,
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images that match a pattern. Without a {label}, tables give their labels."""
    # Given a layout, `assign_roles` never calls the function that guesses.
    roles = assign_roles(images, "images", layout, lambda: Assignment([]))
    if not layout.has(LABEL):
        return _label_by_tables(roles, images, tables, label, layout)
    inside = strip_enclosing_folders(images)
    # Unless the pattern names the splits, files such as clipart_train.txt may list their images.
    split_by_name, list_files = listed_splits(inside, () if layout.has(SPLIT) else files)
    if split_by_name:
        split_by_path = {
            file.path: split_by_name[file.name] for file in inside if file.name in split_by_name
        }
        listed = (entry for entry in roles.entries if entry.file.path in split_by_path)
        entries = [entry._replace(split=split_by_path[entry.file.path]) for entry in listed]
        roles = replace(roles, entries=entries, lists=list_files)
    return read_samples(roles, _read_split)


def _label_by_tables(
    roles: Assignment, images: Sequence[File], tables: Sequence[File], label: str, layout: Layout
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images of `roles` with labels from tables, which may also give their splits."""
    label_by_path: dict[str, Any] = {}
    split_by_path: dict[str, str] = {}
    notes = []
    used_tables = []
    label_column = ""
    for table in tables:
        by_name = _index_by_name(_images_for_table(table, roles.entries))
        try:
            rows = _read_label_table(table, by_name, label, NO_CLIENTS)
        except BadDataError as error:
            notes.append(_ignored_table_note(table.name, error))
            continue
        split_name = split_from_name(os.path.basename(table.name)) or TRAINS[0]
        # `items.get(n)` is the path of the image in row n.
        table_labels = {rows.items.get(n): value for n, value in enumerate(rows.labels)}
        label_by_path |= table_labels
        split_by_path |= dict.fromkeys(table_labels, split_name)
        notes.append(rows.note)
        used_tables.append(table)
        label_column = rows.label

    entries = [entry for entry in roles.entries if entry.file.path in label_by_path]
    if not layout.has(SPLIT):
        entries = [entry._replace(split=split_by_path[entry.file.path]) for entry in entries]
    if not any(entry.split in TRAINS for entry in entries):
        raise BadDataError(
            f"data.layout has no {LABEL}, and no table has labels for the training images; add "
            f"the field or a labels.csv{offer(images, 'images')}"
        )

    def read_split(members: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        split, entry_indices = _read_split(members)
        labels = np.array([label_by_path[entry.file.path] for entry in members], object)
        return replace(split, labels=labels, label=label_column), entry_indices

    labelled_roles = replace(roles, entries=entries, lists=paths_of(used_tables))
    train, test = read_samples(labelled_roles, read_split)
    return train.with_notes(*notes), test


def _images_for_table(table: File, entries: Sequence[Entry]) -> list[File]:
    """Return the images below a table's folder, named relative to it, or all if there are none."""
    folder = table.name.removesuffix(os.path.basename(table.name))
    below = [
        entry.file._replace(name=entry.file.name.removeprefix(folder))
        for entry in entries
        if entry.file.name.startswith(folder)
    ]
    return below or [entry.file for entry in entries]


def _ignored_table_note(name: str, error: BadDataError) -> str:
    """Return a note with the reason in `error`, without the advice that follows its semicolon."""
    return f"{name} is ignored: {str(error).partition(';')[0]}"


def _no_classes(files: Sequence[File], images: Sequence[File]) -> BadDataError:
    """Return the error for a folder without class folders, which says what the folder contains."""
    if images:
        return LayoutError(
            f"the folder has {len(images):,} images but no class folders; arrange them as "
            "CLASS/FILE.png or train/CLASS/FILE.png, or add a labels.csv with the columns 'file' "
            "and 'label'"
        )
    found = f" (only {join_first([file.name for file in files])})" if files else ""
    pickles = any(file.name.endswith((".pkl", ".pickle", ".pt", ".pth")) for file in files)
    reason = "pickles are not loaded, because they can run code; " if pickles else ""
    return BadDataError(
        f"the folder contains no supported images, tables or texts{found}; {reason}arrange the "
        "data as CLASS/FILE.png, as CLASS/FILE.txt, as train.csv and test.csv, or as one table or "
        ".npz file per client"
    )


def _check_class_folders(
    guess: Assignment, files: Sequence[File], images: Sequence[File]
) -> Assignment:
    """Check a guess of the form CLASS/FILE. Return it without a test set that has no classes.

    Raises:
        BadDataError: a class folder is empty, or an image is outside the class folders.
    """
    train, test = guess.splits()
    if not any(entry.label for entry in train):
        raise _no_classes(files, images)
    # A training entry's name is CLASS/FILE, so the rest of its path is the parent of the classes.
    root = train[0].file.path.removesuffix(train[0].file.name)
    used_folders = {entry.label for entry in train}
    with os.scandir(root) as entries:
        names = [
            entry.name
            for entry in entries
            if entry.is_dir() and not entry.name.startswith((".", "__"))
        ]
    if empty_folders := sorted(set(names) - used_folders):
        raise LayoutError(
            f"class folder {join_first(empty_folders)} has no images; add images to it or remove "
            "the folder"
        )
    if unlabelled := [entry.file.name for entry in guess.entries if not entry.label]:
        raise LayoutError(
            f"some images are in no class folder: {join_first(unlabelled)}; move each one into the "
            "folder of its class, or remove it"
        )
    # A folder such as test/images/ is no class.
    test_folders = {entry.label.lower() for entry in test}
    if test and test_folders <= GENERIC_FOLDERS:
        return replace(guess, entries=train)
    return guess


def _read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
    """Return the entries' undecoded images with their classes, and each image's entry index."""
    paths = [entry.file.path for entry in entries]
    images = EncodedImages(len(paths), paths.__getitem__, lambda n: entries[n].file.name)
    labels = np.array([entry.label for entry in entries])
    return RawSplit(images, labels, files=frozenset(paths)), range(len(paths))


def _from_site_tables(
    images: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read folders that each have their own images and label tables as clients, or return None."""
    inside = strip_enclosing_folders([*strip_enclosing_folders(images), *tables])
    sites = _files_by_site(inside)
    has_generic_name = any(site.lower() in GENERIC_FOLDERS for site in sites)
    asks_for_other_clients = client not in ("", "1")  # The sites are the folders of level 1.
    if len(sites) < 2 or has_generic_name or asks_for_other_clients:
        return None

    splits_by_site = {}
    errors = []
    for site, (own_images, own_tables) in sites.items():
        try:
            splits_by_site[site] = _from_label_tables(own_images, own_tables, label, NO_CLIENTS)
        except BadDataError as error:
            errors.append(f"{site}: {error}")
    if 2 * len(splits_by_site) < len(sites):
        return None  # Most folders have no usable table.
    site_labels = [set(train.labels.tolist()) for train, _ in splits_by_site.values()]
    all_labels = set().union(*site_labels)
    if sum(len(labels) for labels in site_labels) == len(splits_by_site) == len(all_labels):
        return None  # Each folder has a single label of its own, so it is a class.
    if errors:
        raise BadDataError(errors[0])
    train, test = join_clients(
        {site: training for site, (training, _) in splits_by_site.items()},
        {site: testing for site, (_, testing) in splits_by_site.items() if testing},
    )

    # `describe` attaches the pattern of the paths and any warning, which the user then sees.
    return _site_roles(images, inside).describe(train), test


def _files_by_site(files: Sequence[File]) -> dict[str, tuple[list[File], list[File]]]:
    """Return the images and the tables of each site that has images, named relative to the site."""
    sites: dict[str, tuple[list[File], list[File]]] = {}
    for file in files:
        site, _, name = file.name.removeprefix(CLIENTS_FOLDER).partition("/")
        images, tables = sites.setdefault(site, ([], []))
        if name.lower().endswith(IMAGE_EXTENSIONS):
            images.append(file._replace(name=name))
        else:
            tables.append(file._replace(name=name))
    return {site: (images, tables) for site, (images, tables) in sites.items() if images}


def _site_roles(images: Sequence[File], inside: Sequence[File]) -> Assignment:
    """Return the roles in which each image's site is its client.

    `inside` has the same images without their common outer folders, followed by the tables.
    """
    entries = []
    for image, file in zip(images, inside, strict=False):  # `zip` omits the tables.
        site, _, name = file.name.removeprefix(CLIENTS_FOLDER).partition("/")
        prefix = literal(image.name.removesuffix(f"{site}/{name}"))
        entries.append(Entry(file, TRAINS[0], site, "", f"{prefix}{CLIENT}/*"))
    guess = Assignment(entries, revision=LAYOUT_REVISION, level="1")
    # `assign_roles` reviews the guess, for example for sites that are named like splits. The kind
    # is "unlabelled" because the classes come from tables, not from the paths.
    return assign_roles(images, "unlabelled", None, lambda: guess)


def _from_label_tables(
    images: Sequence[File], tables: Sequence[File], label: str, client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Read the training and test images from CSV files that list file names and labels.

    Raises:
        BadDataError: there is no usable training table, or a split has several tables.
    """
    by_name = _index_by_name(images)
    by_split: dict[str, RawSplit] = {}
    notes: list[str] = []
    for file in tables:
        name = os.path.basename(file.name)
        try:
            rows = _read_label_table(file, by_name, label, client)
        except BadDataError as error:
            if len(tables) == 1:
                raise BadDataError(f"{name}: {error}") from None
            notes.append(_ignored_table_note(name, error))
            continue
        split = TRAINS[0]  # A single table is the training set, whatever its name.
        if len(tables) > 1:
            split = split_from_name(name) or split
        if split in by_split:
            raise BadDataError(
                "the image folder has several label tables for the same split "
                f"({join_first([file.name for file in tables])}); keep one CSV file of labels per "
                "split"
            )
        by_split[split] = rows
    train_name, test_name, unused_note = choose_splits(by_split)
    if not train_name:
        raise BadDataError(
            "no table contains training labels for the images; add a train.csv with the columns "
            f"'file' and 'label' ({'; '.join(notes) or 'there are only test tables'})"
        )
    if unused_note:
        notes.append(unused_note)
    train = by_split[train_name]
    test = by_split.get(test_name)
    unlisted = len(images) - sum(len(split.labels) for split in by_split.values())
    if unlisted > 0:
        notes.append(f"{unlisted:,} images are not listed in any table and are ignored")
    return replace(train.with_notes(*notes), files=paths_of([*images, *tables])), test


def _contradicts_folders(table: RawSplit) -> bool:
    """Return whether image labels from a CSV file disagree with the images' top-level folders.

    They agree only if labels and folders correspond one to one.
    """
    assert isinstance(table.items, EncodedImages)
    folders = [table.items.name(number).partition("/")[0] for number in range(len(table.items))]
    pairs = set(zip(folders, table.labels.tolist(), strict=True))
    is_one_to_one = len(pairs) == len(set(folders)) == len(set(table.labels.tolist()))
    return not is_one_to_one


def _index_by_name(images: Sequence[File]) -> dict[str, File | None]:
    """Build a lookup from the names that a label CSV may use to the image files.

    The keys are paths and file names, with and without extension. Ambiguous keys map to None.
    """
    by_name: dict[str, File | None] = {}
    for file in images:
        name = normalize_name(file.name).lower()
        short = name.rpartition("/")[2]
        for spelling in {name, os.path.splitext(name)[0], short, os.path.splitext(short)[0]}:
            by_name[spelling] = None if spelling in by_name else file
    return by_name


def _read_label_table(
    file: File, by_name: dict[str, File | None], label: str, client: str
) -> RawSplit:
    """Read a CSV file of image names, labels and optionally clients."""
    cells, notes, _ = delimited.read_cells(file.path, label)
    is_folder_level = client in LEVELS and client not in cells.column_names
    # Only a training table must have the column that `data.client` names.
    if not is_folder_level and split_from_name(os.path.basename(file.name)) not in TESTS:
        check_client(cells.column_names, client)
    label_column, client_column = find_label_and_client(cells.column_names, label, client)

    image_column, image_of_row = _find_image_column(cells, label_column, by_name)
    if image_of_row.count(None) >= 0.5 * len(cells):
        raise BadDataError(
            "no column matches the names of the image files in the label table, whose columns are "
            f"{join_first(cells.column_names, 9)}; add a column with each image's file name"
        )

    has_image = np.array([image is not None for image in image_of_row])
    if lacking := int((~has_image).sum()):
        first = cells[image_column].to_pylist()[int(np.argmin(has_image))]
        notes.append(f"{lacking:,} rows are ignored because their images are missing ({first})")
    # The nameless column "" holds row numbers, and needs no note.
    used_columns = "", image_column, label_column, client_column or ""
    if note := ignored_note(f"columns of {file.name}", cells.column_names, used_columns):
        notes.append(note)

    images = [image for image in image_of_row if image is not None]
    client_ids = None
    client_source = ""  # the column or folder level that gives the IDs
    revision = 0
    if client_column:
        parsed_ids, revision = parsing.parse_clients(cells[client_column])
        client_ids = np.array(parsed_ids.to_pylist(), object)[has_image]
        client_source = client_column
    if is_folder_level:
        client_ids = folder_clients(images, int(client))
        client_source = client
    return RawSplit(
        items=EncodedImages(len(images), lambda n: images[n].path, lambda n: images[n].name),
        labels=np.array(parsing.parse_labels(cells[label_column]).to_pylist(), object)[has_image],
        clients=client_ids,
        note="; ".join(notes),
        label=label_column,
        revision=revision,
        client=client_source,
    )


def _find_image_column(
    cells: pa.Table, label_column: str, by_name: dict[str, File | None]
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
        matches = [_find_image(cell, by_name) for cell in cells[column].to_pylist()]
        count = len(matches) - matches.count(None)
        if count > best_count:
            best_column = column
            best_matches = matches
            best_count = count
    return best_column, best_matches


def _find_image(cell: str, by_name: dict[str, File | None]) -> File | None:
    """Look up the image file named in a CSV cell, dropping leading folders until it matches."""
    name = normalize_name(cell).replace("\\", "/").removeprefix("./").lower()
    while name:
        if (image := by_name.get(name)) is not None:
            return image
        name = name.partition("/")[2]
    return None
