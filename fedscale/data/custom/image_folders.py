"""Read image folders, labelled either by class subfolders or by a CSV file.

`read` takes the labels from the first of these sources that applies:

1. The user's pattern of paths, such as {client}/{split}/{label}/* (`_from_layout`).
2. CSV files, called tables here, that list each image with its label (`_from_tables`).
3. Class folders, whose arrangement is guessed (`_from_folders`).

Every source yields a training set and, if there is one, a test set. Each set is a `RawSplit`, which
holds the undecoded images with their labels and clients.

A `File` has a full `path`, which identifies it and never changes, and a `name`. The name starts out
relative to the dataset's folder. Several functions work on copies whose names lack some leading
folders. For example, pets/train/cat/1.png becomes cat/1.png once its split is known.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedscale.data.custom import delimited, parsing
from fedscale.data.custom._client_level import LEVELS
from fedscale.data.custom._guess_samples import guess_samples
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
from fedscale.data.custom._sample_paths import folder_clients, listed_splits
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
    *TRAINS,  # the recognized names of the training split, starting with "train"
    *TESTS,  # the recognized names of the test split, such as "test" and "val"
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

    The layout is CLASS/FILE.png, or train/CLASS/FILE.png and test/CLASS/FILE.png. CLASS may be
    replaced by clients/CLIENT/CLASS, and `guess_samples` recognizes further layouts with clients.
    Without class folders, the labels come from labels.csv, or from train.csv and test.csv.

    Args:
        files: all files of the folder. Each has a full `path`, and a `name` relative to the folder.
        label: the name of a table's label column; empty to use the recognized names.
        client: the source of the client IDs. It is the name of a table's column, a folder level
            (`LEVELS`: "1" or "2"), `NO_CLIENTS` to read none, or empty to detect it.
        layout: the user's pattern, if any.
        natural: whether the run asks for the data's own clients. If A/B/FILE is ambiguous, A is
            then read as the client, and otherwise as the class.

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
    # This removes the outer folders that all names share: pets/cat/1.png becomes cat/1.png.
    stripped_images = strip_enclosing_folders(image_files)
    try:
        # `guess` is an `Assignment`, which has one `Entry` per image. An entry holds the image's
        # roles, which are its split, client and class. For north/train/cat/1.png, these may be
        # "train", "north" and "cat", and `guess.pattern` is then {client}/{split}/{label}/*.
        guess, is_simple_layout = guess_samples(image_files, files, client, natural)
        # The simple layouts are CLASS/FILE and clients/CLIENT/CLASS/FILE, each with or without
        # split folders. The first of them needs further checks.
        has_only_class_folders = is_simple_layout and CLIENT not in guess.pattern
        if has_only_class_folders:
            guess = _check_class_folders(guess, files, stripped_images)
    except LayoutError as error:
        # `offer` returns the end of the message, which lists the patterns that fit the files.
        raise BadDataError(f"{error}{offer(image_files, 'images')}") from None

    roles = _review_guess(guess, image_files, kind="images")
    train, test = _read_entries(roles)
    if has_only_class_folders and not test:
        return _find_test_set(train, stripped_images, tables)
    return train, test


def _review_guess(
    guess: Assignment, images: Sequence[File], kind: Literal["images", "unlabelled"]
) -> Assignment:
    """Check that guessed roles do not train on test images, and return them with any warning.

    For example, the classes cat_train and cat_test raise a `BadDataError`, whereas a class
    bullet_train only adds a warning. The messages may suggest other patterns for the `images`.
    With the `kind` "unlabelled", those patterns have no {label}, because tables give the classes.
    """
    # Without a layout, `assign_roles` gets the guess from a function and makes these checks.
    return assign_roles(images, kind=kind, layout=None, guess=lambda: guess)


def _read_entries(roles: Assignment) -> tuple[RawSplit, RawSplit | None]:
    """Return the training and test sets, with each image's class and client as in `roles`."""
    # `read_samples` calls `_read_split` with the training entries, and again with any test entries.
    # It adds the entries' clients to the results, and records the pattern in the training set.
    return read_samples(roles, _read_split)


def _read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
    """Return the entries' undecoded images with their classes.

    The second result tells `read_samples` the entry from which each sample came. Here, every entry
    gives exactly one sample.
    """
    paths = [entry.file.path for entry in entries]
    # `get` and `name` are functions that return the path and the name of the image at an index.
    images = EncodedImages(len(paths), get=paths.__getitem__, name=lambda n: entries[n].file.name)
    labels = np.array([entry.label for entry in entries])
    return RawSplit(images, labels, files=frozenset(paths)), range(len(paths))


def _find_test_set(
    train: RawSplit, images: Sequence[File], tables: Sequence[File]
) -> tuple[RawSplit, RawSplit | None]:
    """Return `train`, and the images outside it as a test set if a table has their labels."""
    # `train.files` has the paths of the files that were read, or whose omission a note explains.
    unused = [file for file in images if file.path not in train.files]
    if not unused:
        return train, None
    with suppress(BadDataError):  # The error means that no table labels the unused images.
        # The unused images are read as a dataset of their own, whose first split is the test set.
        test, _ = _read_listed_images(unused, tables, label="")
        # Setting `corrected` changes the dataset's hash, so that earlier results are not reused.
        return replace(train, corrected=_were_test_images_missed(images)), test
    note = f"{len(unused):,} images outside {TRAINS[0]}/ have no label and are ignored"
    return replace(train.with_notes(note), files=paths_of(images)), None


def _were_test_images_missed(images: Sequence[File]) -> bool:
    """Return whether early releases overlooked the test images of this dataset.

    They found test/images/1.png, which is in a subfolder of the test folder, but not test/1.png.
    """
    # `split_files` applies the same rule. Its second result is None if it finds no test images.
    _, images_in_test_subfolders = split_files(images)
    return images_in_test_subfolders is None


def _from_tables(
    image_files: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read images whose labels are in tables, or return None if their folders are the classes.

    The first of the numbered cases that applies decides.
    """
    # 1. Each top-level folder is a client with its own tables, such as north/labels.csv.
    if splits := _from_sites(image_files, tables, label, client):
        return splits

    stripped_images = strip_enclosing_folders(image_files)
    # `split_files` selects the training images, and shortens train/cat/1.png to cat/1.png.
    training_images, _ = split_files(stripped_images)
    top_folders = {_top_folder(file).lower() for file in training_images}

    # 2. The tables are not used if there are no images, or if the images are arranged as
    # clients/CLIENT/CLASS/FILE.
    has_client_folders = top_folders == {CLIENTS_FOLDER.strip("/")}
    if not stripped_images or has_client_folders:
        return None

    # 3. The tables are used if the user names one of their columns, or if there are no class
    # folders. `client` names a column unless it asks for detection, no clients or a folder level.
    names_client_column = client not in ("", NO_CLIENTS, *LEVELS)
    class_folders = top_folders - GENERIC_FOLDERS - {""}
    if label or names_client_column or len(class_folders) < 2:
        return _read_listed_images(stripped_images, tables, label, client)

    # 4. There are both tables and class folders, so they are compared.
    return _override_class_folders(stripped_images, tables, label, client)


def _override_class_folders(
    images: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read the labels from tables although there are class folders, or else return None.

    The tables win only if they label most of the images and disagree with the folders. For example,
    the folders may be batch1/ and batch2/, while a table lists cats and dogs in each of them.
    """
    with suppress(BadDataError):
        train, test = _read_listed_images(images, tables, label, client)
        labelled_count = len(train.labels) + (len(test.labels) if test else 0)
        if 2 * labelled_count > len(images) and _contradicts_folders(train):
            note = f"the classes come from column {train.label}, not from the folder names"
            # Early releases read such data differently, so `corrected` gives it a new hash.
            return replace(train.with_notes(note), corrected=True), test
    return None


def _top_folder(file: File) -> str:
    """Return the first folder in a file's name, or "" if the file is in no folder."""
    folder, slash, _ = file.name.partition("/")
    return folder if slash else ""


def _from_layout(
    images: Sequence[File],
    tables: Sequence[File],
    files: Sequence[File],
    label: str,
    layout: Layout,
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images that match a pattern. Without a {label}, tables give their labels."""
    # `assign_roles` returns an entry for each image that matches the pattern. With {client}/*, for
    # example, north/1.png gets the client "north". The required argument `guess` is not used when
    # there is a pattern, so it is only a placeholder.
    roles = assign_roles(images, kind="images", layout=layout, guess=lambda: Assignment([]))
    if not layout.has(LABEL):
        return _from_layout_without_label(roles, images, tables, label, layout)
    if not layout.has(SPLIT):
        roles = _with_listed_splits(roles, images, files)
    return _read_entries(roles)


def _with_listed_splits(
    roles: Assignment, images: Sequence[File], files: Sequence[File]
) -> Assignment:
    """Take the splits from text files such as clipart_train.txt, which list their images.

    Images that are not listed are dropped. Without such lists, `roles` is returned unchanged.
    """
    stripped_images = strip_enclosing_folders(images)
    # `listed_splits` returns the split of each listed image by name, and the paths of the lists.
    split_by_name, list_paths = listed_splits(stripped_images, files)
    if not split_by_name:
        return roles
    # The entries still have their unstripped names, so they are matched by path.
    split_by_path = {
        file.path: split_by_name[file.name]
        for file in stripped_images
        if file.name in split_by_name
    }
    listed = (entry for entry in roles.entries if entry.file.path in split_by_path)
    entries = [entry._replace(split=split_by_path[entry.file.path]) for entry in listed]
    # The files in `lists` count as read, so that they are not reported as ignored.
    return replace(roles, entries=entries, lists=list_paths)


def _from_layout_without_label(
    roles: Assignment, images: Sequence[File], tables: Sequence[File], label: str, layout: Layout
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images that match a pattern without a {label}, such as {client}/*.

    `roles` has what the pattern says about each image. The tables add the labels, and also the
    splits if the pattern has no {split}. Images that no table lists are dropped.
    """
    label_by_path: dict[str, Any] = {}
    split_by_path: dict[str, str] = {}
    notes = []
    used_tables = []
    label_column = ""
    for table in tables:
        by_name = _index_by_name(_images_for_table(table, roles.entries))
        try:
            listed = _read_label_table(table, by_name, label, NO_CLIENTS)
        except BadDataError as error:
            notes.append(_ignored_table_note(table.name, error))
            continue
        # A table's name gives its split, such as "val" for val_labels.csv. The default is "train".
        split_name = split_from_name(os.path.basename(table.name)) or TRAINS[0]
        table_labels = _labels_by_path(listed)
        label_by_path |= table_labels
        split_by_path |= dict.fromkeys(table_labels, split_name)
        notes.append(listed.note)
        used_tables.append(table)
        label_column = listed.label

    entries = [entry for entry in roles.entries if entry.file.path in label_by_path]
    if not layout.has(SPLIT):
        entries = [entry._replace(split=split_by_path[entry.file.path]) for entry in entries]
    if not any(entry.split in TRAINS for entry in entries):
        raise BadDataError(
            f"data.layout has no {LABEL}, and no table has labels for the training images; add "
            f"the field or a labels.csv{offer(images, 'images')}"
        )

    def read_split(members: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        """Read a split as `_read_split` does, but with the labels from the tables."""
        split, entry_indices = _read_split(members)
        labels = np.array([label_by_path[entry.file.path] for entry in members], object)
        return replace(split, labels=labels, label=label_column), entry_indices

    # The files in `lists` count as read, so that they are not reported as ignored.
    labelled_roles = replace(roles, entries=entries, lists=paths_of(used_tables))
    train, test = read_samples(labelled_roles, read_split)
    return train.with_notes(*notes), test


def _labels_by_path(split: RawSplit) -> dict[str, Any]:
    """Return the label of each image of a split, by the image's path."""
    path_at = split.items.get  # This function returns the path of the image at an index.
    return {path_at(index): value for index, value in enumerate(split.labels)}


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
    """Check a guess of the form CLASS/FILE and return it. A test set without classes is dropped.

    Raises:
        BadDataError: a class folder is empty, or an image is outside the class folders.
    """
    train, test = guess.splits()  # These are the lists of the training and the test entries.
    if not any(entry.label for entry in train):
        raise _no_classes(files, images)
    # `guess_samples` has shortened each entry's name to CLASS/FILE. If the path is
    # /data/pets/train/cat/1.png, the name is cat/1.png, and `root` is /data/pets/train/.
    root = train[0].file.path.removesuffix(train[0].file.name)
    used_folders = {entry.label for entry in train}
    with os.scandir(root) as children:
        all_folders = {
            child.name
            for child in children
            if child.is_dir() and not child.name.startswith((".", "__"))
        }
    if empty_folders := sorted(all_folders - used_folders):
        raise LayoutError(
            f"class folder {join_first(empty_folders)} has no images; add images to it or remove "
            "the folder"
        )
    if unlabelled := [entry.file.name for entry in guess.entries if not entry.label]:
        raise LayoutError(
            f"some images are in no class folder: {join_first(unlabelled)}; move each one into the "
            "folder of its class, or remove it"
        )
    # Test images that are only in generic folders, such as test/images/, have no classes.
    test_folders = {entry.label.lower() for entry in test}
    if test and test_folders <= GENERIC_FOLDERS:
        return replace(guess, entries=train)
    return guess


def _from_sites(
    images: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read a dataset with one site per client, or return None if it is not arranged in this way.

    A site is a top-level folder with its own images and label tables, such as north/1.png and
    north/labels.csv. The sites may also be inside clients/.
    """
    stripped_images = strip_enclosing_folders(images)
    sites = _files_by_site([*stripped_images, *tables])
    has_generic_name = any(site.lower() in GENERIC_FOLDERS for site in sites)
    # Sites can be the clients if `client` asks for detection ("") or for the top-level folders,
    # which are level "1".
    asks_for_other_clients = client not in ("", "1")
    if len(sites) < 2 or has_generic_name or asks_for_other_clients:
        return None

    splits_by_site = {}
    errors = []
    for site, (own_images, own_tables) in sites.items():
        try:
            splits_by_site[site] = _read_listed_images(own_images, own_tables, label, NO_CLIENTS)
        except BadDataError as error:
            errors.append(f"{site}: {error}")
    if 2 * len(splits_by_site) < len(sites):
        return None  # Most folders have no usable table.
    if _sites_are_classes([train for train, _ in splits_by_site.values()]):
        return None
    if errors:
        raise BadDataError(errors[0])
    # `join_clients` concatenates the sites' splits, and gives each sample its site as the client.
    train, test = join_clients(
        {site: training for site, (training, _) in splits_by_site.items()},
        {site: testing for site, (_, testing) in splits_by_site.items() if testing},
    )

    # The data is complete, but the user is also told how the folder was read. `describe` returns a
    # copy of `train` that records the pattern of the paths, and any warning about the sites' names.
    roles = _site_roles(images, stripped_images)
    return roles.describe(train), test


def _sites_are_classes(training_sets: Sequence[RawSplit]) -> bool:
    """Return whether each site has a single label that no other site has.

    For example, cat/labels.csv may list only cats, and dog/labels.csv only dogs. Such folders are
    classes rather than clients.
    """
    site_count = len(training_sets)
    labels_by_site = [set(train.labels.tolist()) for train in training_sets]
    has_one_label_per_site = sum(len(labels) for labels in labels_by_site) == site_count
    all_labels = set().union(*labels_by_site)
    return has_one_label_per_site and len(all_labels) == site_count


def _files_by_site(files: Sequence[File]) -> dict[str, tuple[list[File], list[File]]]:
    """Return the images and the tables of each site that has images.

    The returned names are relative to the site, so that north/1.png becomes 1.png.
    """
    sites: dict[str, tuple[list[File], list[File]]] = {}
    for file in files:
        site, _, name = file.name.removeprefix(CLIENTS_FOLDER).partition("/")
        images, tables = sites.setdefault(site, ([], []))
        if name.lower().endswith(IMAGE_EXTENSIONS):
            images.append(file._replace(name=name))
        else:
            tables.append(file._replace(name=name))
    return {site: (images, tables) for site, (images, tables) in sites.items() if images}


def _site_roles(images: Sequence[File], stripped_images: Sequence[File]) -> Assignment:
    """Return the roles in which each image's site is its client.

    `stripped_images` has the same images, without their common outer folders in their names.
    """
    entries = []
    for image, stripped in zip(images, stripped_images, strict=True):
        # For clients/north/1.png, the site is "north", the outer folders are "clients/", and the
        # pattern is clients/{client}/*.
        site, _, name = stripped.name.removeprefix(CLIENTS_FOLDER).partition("/")
        outer_folders = image.name.removesuffix(f"{site}/{name}")
        # `literal` replaces the characters that have a meaning in patterns with a wildcard.
        pattern = f"{literal(outer_folders)}{CLIENT}/*"
        entries.append(Entry(stripped, split=TRAINS[0], client=site, label="", pattern=pattern))
    # Earlier releases did not read sites as clients. The `revision` changes the dataset's hash, so
    # that their results are not reused. `level` records that the clients are the top-level folders.
    guess = Assignment(entries, revision=LAYOUT_REVISION, level="1")
    return _review_guess(guess, images, kind="unlabelled")


def _read_listed_images(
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
            listed = _read_label_table(file, by_name, label, client)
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
        by_split[split] = listed

    # `choose_splits` prefers "test" to a validation split. Each result is "" if it does not apply.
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


def _contradicts_folders(split: RawSplit) -> bool:
    """Return whether image labels from a CSV file disagree with the images' top-level folders.

    They agree only if labels and folders correspond one to one.
    """
    assert isinstance(split.items, EncodedImages)
    folders = [split.items.name(number).partition("/")[0] for number in range(len(split.items))]
    pairs = set(zip(folders, split.labels.tolist(), strict=True))
    is_one_to_one = len(pairs) == len(set(folders)) == len(set(split.labels.tolist()))
    return not is_one_to_one


def _index_by_name(images: Sequence[File]) -> dict[str, File | None]:
    """Build a lookup from the names that a label CSV may use to the image files.

    The image Cats/1.png gets the keys cats/1.png, cats/1, 1.png and 1. A key that fits several
    images maps to None.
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
    """Return the images that a CSV file lists, with their labels and any clients.

    `by_name` is the result of `_index_by_name` for the images that the file may refer to.
    """
    cells, notes, _ = delimited.read_cells(file.path, label)  # a PyArrow table of strings
    # A `client` of "1" or "2" (`LEVELS`) takes the clients from the folders at that depth, unless
    # the table has a column of that name.
    is_folder_level = client in LEVELS and client not in cells.column_names
    # A training table must have the column that `client` names, but a test table may lack it.
    is_test_table = split_from_name(os.path.basename(file.name)) in TESTS
    if not is_folder_level and not is_test_table:
        check_client(cells.column_names, client)
    # `client_column` is None if the table has no such column.
    label_column, client_column = find_label_and_client(cells.column_names, label, client)

    image_column, image_of_row = _find_image_column(cells, label_column, by_name)
    if image_of_row.count(None) >= 0.5 * len(cells):  # At least half of the rows have no image.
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
    used_columns = "", image_column, label_column, client_column or ""
    if note := ignored_note(f"columns of {file.name}", cells.column_names, used_columns):
        notes.append(note)

    images = [image for image in image_of_row if image is not None]
    client_ids = None
    client_source = ""  # the column or folder level that gives the IDs
    revision = 0
    if client_column:
        # `revision` is 1 if earlier releases misread these IDs, which gives the dataset a new hash.
        parsed_ids, revision = parsing.parse_clients(cells[client_column])
        client_ids = np.array(parsed_ids.to_pylist(), object)[has_image]
        client_source = client_column
    if is_folder_level:
        # Each image's folder at that level is its client, even if the table has a client column.
        client_ids = folder_clients(images, int(client))
        client_source = client
    return RawSplit(
        items=EncodedImages(
            len(images), get=lambda n: images[n].path, name=lambda n: images[n].name
        ),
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
