"""Read image folders, labelled either by class subfolders or by a CSV file.

`read` takes the labels from the first of these sources that applies:

1. The user's pattern of paths, such as {client}/{split}/{label}/* (`_from_layout`).
2. CSV files, called tables here, that list each image with its label (`_from_tables`).
3. Class folders, whose arrangement is guessed (`_from_folders`).

Every source yields a training set and, if there is one, a test set. Each set is a `RawSplit`, which
holds the undecoded images with their labels and clients.

An image's roles are its split, client and class. For north/train/cat/1.png, they may be "train",
"north" and "cat". An `Assignment` has one `Entry` with these roles per image, and `read_samples`
builds the two sets from it.

A `File` has a full `path`, which identifies it and never changes, and a `name`. The name starts out
relative to the dataset's folder. Several functions work on copies whose names lack some leading
folders. For example, pets/train/cat/1.png becomes cat/1.png once its split is known.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from fedscale.data.custom.folders.client_level import LEVELS
from fedscale.data.custom.folders.guess_samples import guess_samples
from fedscale.data.custom.folders.layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Entry,
    Layout,
    LayoutError,
)
from fedscale.data.custom.folders.listing import (
    CLIENTS_FOLDER,
    IMAGE_EXTENSIONS,
    File,
    paths_of,
    split_files,
    strip_enclosing_folders,
    undecoded,
)
from fedscale.data.custom.folders.roles import (
    offer,
    offering_layouts,
    read_samples,
    review_guess,
    stated_roles,
)
from fedscale.data.custom.folders.sample_paths import listed_splits
from fedscale.data.custom.images.image_sites import read_sites
from fedscale.data.custom.images.label_tables import look_up_labels, read_listed_images
from fedscale.data.custom.masks.mask_pairs import MASK_FOLDERS
from fedscale.data.custom.table import (
    NO_CLIENTS,
    TESTS,
    TRAINS,
    BadDataError,
    EncodedImages,
    RawSplit,
    join_first,
)
from fedscale.data.custom.tables import delimited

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


def _from_layout(
    images: Sequence[File],
    tables: Sequence[File],
    all_files: Sequence[File],
    label: str,
    layout: Layout,
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images that match a pattern. Without a {label}, tables give their labels."""
    # With the pattern {client}/*, for example, the entry of north/1.png gets the client "north".
    assignment = stated_roles(images, "images", layout)
    if not layout.has(LABEL):
        return _from_layout_without_label(assignment, images, tables, label, layout)
    if not layout.has(SPLIT):
        assignment = _with_listed_splits(assignment, images, all_files)
    return read_samples(assignment, _read_split)


def _with_listed_splits(
    assignment: Assignment, images: Sequence[File], all_files: Sequence[File]
) -> Assignment:
    """Take the splits from text files such as clipart_train.txt, which list their images.

    Images that are not listed are dropped. Without such lists, `assignment` is returned unchanged.
    """
    stripped_images = strip_enclosing_folders(images)
    # `listed_splits` returns the split of each listed image by name, and the paths of the lists.
    split_by_name, list_paths = listed_splits(stripped_images, all_files)
    if not split_by_name:
        return assignment
    # The entries still have their unstripped names, so they are matched by path.
    split_by_path = {
        file.path: split_by_name[file.name]
        for file in stripped_images
        if file.name in split_by_name
    }
    listed = (entry for entry in assignment.entries if entry.file.path in split_by_path)
    entries = [entry._replace(split=split_by_path[entry.file.path]) for entry in listed]
    # The files in `lists` count as read, so that they are not reported as ignored.
    return replace(assignment, entries=entries, lists=list_paths)


def _from_layout_without_label(
    assignment: Assignment,
    images: Sequence[File],
    tables: Sequence[File],
    label: str,
    layout: Layout,
) -> tuple[RawSplit, RawSplit | None]:
    """Read the images that match a pattern without a {label}, such as {client}/*.

    `assignment` has what the pattern says about each image. The tables add the labels, and also the
    splits if the pattern has no {split}. Images that no table lists are dropped.
    """
    table_labels = look_up_labels(assignment.entries, tables, label)
    label_by_path = table_labels.label_by_path
    entries = [entry for entry in assignment.entries if entry.file.path in label_by_path]
    if not layout.has(SPLIT):
        entries = [
            entry._replace(split=table_labels.split_by_path[entry.file.path]) for entry in entries
        ]
    if not any(entry.split in TRAINS for entry in entries):
        raise BadDataError(
            f"data.layout has no {LABEL}, and no table has labels for the training images; add "
            f"the field or a labels.csv{offer(images, 'images')}"
        )

    def read_split(split_entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        """Read a split as `_read_split` does, but with the labels from the tables."""
        split, entry_indices = _read_split(split_entries)
        labels = np.array([label_by_path[entry.file.path] for entry in split_entries], object)
        others = table_labels.other_columns([entry.file.path for entry in split_entries])
        split = replace(
            split, labels=labels, label=table_labels.label_column, _other_columns=others
        )
        return split, entry_indices

    # The files in `lists` count as read, so that they are not reported as ignored.
    labelled_assignment = replace(
        assignment, entries=entries, lists=paths_of(table_labels.used_tables)
    )
    train, test = read_samples(labelled_assignment, read_split)
    return train.with_notes(*table_labels.notes), test


def _read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
    """Return the entries' undecoded images with their classes.

    The second result tells `read_samples` the entry from which each sample came. Here, every entry
    gives exactly one sample.
    """
    files = [entry.file for entry in entries]
    labels = np.array([entry.label for entry in entries])
    return RawSplit(undecoded(files), labels, files=paths_of(files)), range(len(files))


def _from_tables(
    image_files: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read images whose labels are in tables, or return None if their folders are the classes.

    The first of the numbered cases that applies decides.
    """
    # 1. Each top-level folder is a client with its own tables, such as north/labels.csv.
    if splits := read_sites(image_files, tables, label, client, GENERIC_FOLDERS):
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
        return read_listed_images(stripped_images, tables, label, client)

    # 4. There are both tables and class folders, so they are compared.
    return _override_class_folders(stripped_images, tables, label, client)


def _top_folder(file: File) -> str:
    """Return the first folder in a file's name, or "" if the file is in no folder."""
    folder, slash, _ = file.name.partition("/")
    return folder if slash else ""


def _override_class_folders(
    images: Sequence[File], tables: Sequence[File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read the labels from tables although there are class folders, or else return None.

    The tables win only if they label most of the images and disagree with the folders. For example,
    the folders may be batch1/ and batch2/, while a table lists cats and dogs in each of them.
    """
    with suppress(BadDataError):
        train, test = read_listed_images(images, tables, label, client)
        labelled_count = len(train.labels) + (len(test.labels) if test else 0)
        if 2 * labelled_count > len(images) and _contradicts_folders(train):
            note = f"the classes come from column {train.label}, not from the folder names"
            return replace(train.with_notes(note), corrected=True), test
    return None


def _contradicts_folders(split: RawSplit) -> bool:
    """Return whether image labels from a CSV file disagree with the images' top-level folders.

    They agree only if labels and folders correspond one to one.
    """
    assert isinstance(split.items, EncodedImages)
    folders = [split.items.name(number).partition("/")[0] for number in range(len(split.items))]
    pairs = set(zip(folders, split.labels.tolist(), strict=True))
    is_one_to_one = len(pairs) == len(set(folders)) == len(set(split.labels.tolist()))
    return not is_one_to_one


def _from_folders(
    image_files: Sequence[File],
    tables: Sequence[File],
    all_files: Sequence[File],
    client: str,
    natural: bool,
) -> tuple[RawSplit, RawSplit | None]:
    """Read images whose classes, and perhaps splits and clients, are guessed from their folders."""
    # This removes the outer folders that all names share: pets/cat/1.png becomes cat/1.png.
    stripped_images = strip_enclosing_folders(image_files)
    with offering_layouts(image_files, "images"):
        guess, is_simple_layout = guess_samples(image_files, all_files, client, natural)
        # The simple layouts are CLASS/FILE and clients/CLIENT/CLASS/FILE, each with or without
        # split folders. The first of them needs further checks.
        has_only_class_folders = is_simple_layout and CLIENT not in guess.pattern
        if has_only_class_folders:
            _check_class_folders(guess, all_files, stripped_images)
            guess = _without_unlabelled_test_set(guess)

    assignment = review_guess(guess, image_files, kind="images")
    train, test = read_samples(assignment, _read_split)
    if has_only_class_folders and not test:
        return _find_test_set(train, stripped_images, tables)
    return train, test


def _check_class_folders(
    guess: Assignment, all_files: Sequence[File], images: Sequence[File]
) -> None:
    """Check a guess of the form CLASS/FILE.

    Raises:
        BadDataError: a class folder is empty, or an image is outside the class folders.
    """
    train_entries, _ = guess.splits()
    if not any(entry.label for entry in train_entries):
        raise _no_classes_error(all_files, images)
    # `guess_samples` has shortened each entry's name to CLASS/FILE. If the path is
    # /data/pets/train/cat/1.png, the name is cat/1.png, and `root` is /data/pets/train/.
    root = train_entries[0].file.path.removesuffix(train_entries[0].file.name)
    used_folders = {entry.label for entry in train_entries}
    with os.scandir(root) as children:
        all_folders = {
            child.name
            for child in children
            if child.is_dir() and not child.name.startswith((".", "__"))
        }
    empty_folders = sorted(all_folders - used_folders)
    if len(used_folders) == 1 and MASK_FOLDERS.intersection(map(str.lower, empty_folders)):
        raise BadDataError(
            f"the folder {join_first(empty_folders)} has no images, so its files may be boxes for "
            "object detection, which is not supported; for segmentation, store the masks there as "
            "PNG files, and set task.name=segmentation"
        )
    if empty_folders:
        raise LayoutError(
            f"class folder {join_first(empty_folders)} has no images; add images to it or remove "
            "the folder"
        )
    if unlabelled := [entry.file.name for entry in guess.entries if not entry.label]:
        raise LayoutError(
            f"some images are in no class folder: {join_first(unlabelled)}; move each one into the "
            "folder of its class, or remove it"
        )


def _without_unlabelled_test_set(guess: Assignment) -> Assignment:
    """Drop a test set whose images are only in generic folders, such as test/images/."""
    train_entries, test_entries = guess.splits()
    test_folders = {entry.label.lower() for entry in test_entries}
    if test_entries and test_folders <= GENERIC_FOLDERS:
        return replace(guess, entries=train_entries)
    return guess


def _no_classes_error(all_files: Sequence[File], images: Sequence[File]) -> BadDataError:
    """Return the error for a folder without class folders, which says what the folder contains."""
    if images:
        return LayoutError(
            f"the folder has {len(images):,} images but no class folders; arrange them as "
            "CLASS/FILE.png or train/CLASS/FILE.png, or add a labels.csv with the columns 'file' "
            "and 'label'"
        )
    found = f" (only {join_first([file.name for file in all_files])})" if all_files else ""
    pickles = any(file.name.endswith((".pkl", ".pickle", ".pt", ".pth")) for file in all_files)
    reason = "pickles are not loaded, because they can run code; " if pickles else ""
    return BadDataError(
        f"the folder contains no supported images, tables or texts{found}; {reason}arrange the "
        "data as CLASS/FILE.png, as CLASS/FILE.txt, as train.csv and test.csv, or as one table or "
        ".npz file per client"
    )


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
        test, _ = read_listed_images(unused, tables, label="")
        return replace(train, corrected=_has_flat_test_folder(images)), test
    note = f"{len(unused):,} images outside {TRAINS[0]}/ have no label and are ignored"
    return replace(train.with_notes(note), files=paths_of(images)), None


def _has_flat_test_folder(images: Sequence[File]) -> bool:
    """Return whether the test images are like test/1.png, and not like test/images/1.png."""
    # `split_files` applies the same rule. Its second result is None if it finds no test images.
    _, images_in_test_subfolders = split_files(images)
    return images_in_test_subfolders is None
