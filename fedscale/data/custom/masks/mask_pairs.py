"""Pair the images of a segmentation dataset with their masks, without decoding the files.

An image and its mask have the same path, except for the folders images/ and masks/, the extension
and an optional suffix. For example, train/images/a.jpg belongs to train/masks/a_mask.png.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace

from fedscale.data.custom.folders.layout import (
    CLIENT,
    SPLIT,
    Assignment,
    Entry,
    Layout,
    LayoutError,
    literal,
)
from fedscale.data.custom.folders.listing import File, paths_of, strip_enclosing_folders, undecoded
from fedscale.data.custom.folders.roles import assign_roles, read_samples
from fedscale.data.custom.folders.sample_paths import CLIENTS_NAME, IMAGE_FOLDERS, enclosing_pattern
from fedscale.data.custom.folders.split_names import whole_split
from fedscale.data.custom.table import (
    TRAINS,
    BadDataError,
    RawSplit,
    join_first,
    name_key,
)

MASK_FOLDERS = {"masks", "mask", "labels", "annotations"}
_PAIR_FOLDERS = IMAGE_FOLDERS | MASK_FOLDERS
MASK_WORDS = "mask|seg|segmentation|label|gt"
_MASK_SUFFIX = re.compile(rf"[_.-]({MASK_WORDS})$")
_FIRST_FOLDER = "1"
"""The value of `data.client` that makes the first level of folders the clients."""
_FilesBySample = dict[tuple[str, ...], list[File]]
"""Files by the parts of the path that an image shares with its mask."""


def read_pairs(
    files: Sequence[File], client: str = "", layout: Layout | None = None
) -> tuple[RawSplit, RawSplit | None] | None:
    """Pair the files in images/ with those in masks/; return None for any other folder layout.

    Split folders and clients/CLIENT/ may lie above or below these two folders. The result is the
    training split and any test split, with the images in `items` and the masks in `labels`.

    Args:
        files: all files of the dataset.
        client: the value of `data.client`. With "1", the first folder that has no other role
            names the client.
        layout: the user's `data.layout`, if any. It states which parts of an image's path name its
            split and its client, so that these are not guessed.

    Raises:
        BadDataError: a file has no partner or several.
    """
    images, masks = _group_by_sample(files)
    num_recognized = sum(len(group) for group in (*images.values(), *masks.values()))
    if not images or not masks or 2 * num_recognized <= len(files):
        return None  # Most files lie elsewhere, so the folder names are a coincidence.
    _check_partners(images, masks, kind="images", partner="mask")
    _check_partners(masks, images, kind="masks", partner="image")
    # Each key now has exactly one image and one mask.
    mask_of_image = {image.path: masks[key][0] for key, (image,) in images.items()}
    image_files = [image for (image,) in images.values()]
    # No part of a path is a class, because the masks hold the labels.
    assignment = assign_roles(
        image_files, kind="unlabelled", layout=layout, guess=lambda: _guess(image_files, client)
    )

    def read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        """Return the split of the given images, and the index in `entries` of each sample."""
        split_images = [entry.file for entry in entries]
        split_masks = [mask_of_image[file.path] for file in split_images]
        split = RawSplit(
            undecoded(split_images),
            undecoded(split_masks),
            files=paths_of([*split_images, *split_masks]),
        )
        entry_of_sample = range(len(split_images))  # Each image file gives exactly one sample.
        return split, entry_of_sample

    train, test = read_samples(assignment, read_split)
    if validation := train._validation:
        paths = validation.files | paths_of(mask_of_image[path] for path in validation.files)
        train = replace(train, _validation=replace(validation, files=paths))
    return train, test


def _group_by_sample(files: Sequence[File]) -> tuple[_FilesBySample, _FilesBySample]:
    """Return the files that lie in an image folder, and those that lie in a mask folder.

    Both train/images/a.jpg and train/masks/a_mask.png get the key ("train", "a").
    """
    images: _FilesBySample = {}
    masks: _FilesBySample = {}
    for file in files:
        # `name_key` normalizes a name, so that "Train Set" becomes "train_set".
        parts = [name_key(part) for part in os.path.splitext(file.name)[0].split("/")]
        *folders, stem = parts
        depths = [depth for depth, name in enumerate(folders) if name in _PAIR_FOLDERS]
        if not depths:
            continue
        # The innermost such folder decides whether the file is a mask. It is not part of the key.
        role_folder = folders.pop(depths[-1])
        key = (*folders, _MASK_SUFFIX.sub("", stem))
        found = masks if role_folder in MASK_FOLDERS else images
        found.setdefault(key, []).append(file)
    return images, masks


def _check_partners(own: _FilesBySample, other: _FilesBySample, kind: str, partner: str) -> None:
    """Raise a BadDataError if files in `own` share a key, or have a key that `other` lacks."""
    unpaired = [
        file.name
        for key, group in own.items()
        if len(group) > 1 or key not in other
        for file in group
    ]
    if unpaired:
        raise BadDataError(
            f"these {kind} have no {partner} of their own: {join_first(unpaired)}; give each "
            "image one mask with the same name, as in images/a.jpg and masks/a.png"
        )


def _guess(images: Sequence[File], client: str) -> Assignment:
    """Guess each image's split and client from the folders in its path.

    In clients/a/test/images/1.png, the client is "a" and the split is "test". If `client` is "1",
    the first folder without another role names the client, as in a/test/images/1.png.

    Each entry also gets a pattern in the syntax of `data.layout`, which tells the user how the path
    was read. For the first example, it is clients/{client}/{split}/images/*.
    """
    num_enclosing = _count_enclosing_folders(images)
    entries = [_guess_entry(file, client, num_enclosing) for file in images]
    if not any(entry.split in TRAINS for entry in entries):
        raise LayoutError("there are only test images and masks; add a train folder")
    # `level` records the value of `data.client` if that setting has found any clients.
    uses_client_level = client == _FIRST_FOLDER and any(entry.client for entry in entries)
    return Assignment(entries, level=_FIRST_FOLDER if uses_client_level else "")


def _count_enclosing_folders(files: Sequence[File]) -> int:
    """Return the number of outer folders that enclose the whole dataset, as after unpacking it."""
    # If all files lie in archive/data/, `stripped` has their names without that prefix, and
    # `enclosing_pattern` returns the prefix itself, which has one slash per folder.
    stripped = strip_enclosing_folders(files)
    prefix = enclosing_pattern(files, stripped)
    return prefix.count("/")


def _guess_entry(file: File, client: str, num_enclosing: int) -> Entry:
    """Guess the roles of one image. Its first `num_enclosing` folders cannot name a client."""
    # A folder's depth is its index in `folders`. The comments follow the file
    # a/Test/images/1.png with `client="1"`, whose normalized `keys` are a, test and images.
    *folders, _ = file.name.split("/")
    keys = [name_key(folder) for folder in folders]

    # 1. A folder is free unless it is an image folder, clients/ or a split. `whole_split` is ""
    # unless the whole name denotes a split. In the example, only the folder a is free.
    has_role = [key in (*IMAGE_FOLDERS, CLIENTS_NAME) or bool(whole_split(key)) for key in keys]
    free_depths = [depth for depth in range(num_enclosing, len(folders)) if not has_role[depth]]
    # A free folder starts as * in the pattern, and any other as its own name: */Test/images.
    pattern_parts = [
        "*" if depth in free_depths else literal(name) for depth, name in enumerate(folders)
    ]

    # 2. The outermost folder that names a split decides it, which gives */{split}/images.
    split = TRAINS[0]  # An image outside any split folder belongs to "train".
    split_depths = [depth for depth, key in enumerate(keys) if whole_split(key)]
    if split_depths:
        split = keys[split_depths[0]]
        pattern_parts[split_depths[0]] = SPLIT

    # 3. With `client="1"`, the first free folder is the client: {client}/{split}/images.
    # Otherwise, the client is the folder directly below one that is spelled exactly "clients".
    client_depth = None
    if client == _FIRST_FOLDER:
        client_depth = free_depths[0] if free_depths else None
    elif CLIENTS_NAME in folders[:-1]:
        client_depth = folders.index(CLIENTS_NAME) + 1
    client_name = ""
    if client_depth is not None:
        client_name = folders[client_depth]
        pattern_parts[client_depth] = CLIENT
    return Entry(file, split, client=client_name, label="", pattern="/".join([*pattern_parts, "*"]))
