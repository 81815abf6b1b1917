"""Leave the masks out of torchvision's `ImageFolder`s, and find the copies in them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedscale.data.custom.images import companions
from fedscale.data.custom.python.torch_classes import image_paths
from fedscale.data.custom.python.torch_items import Items
from fedscale.data.custom.table import BadDataError, Info, path_columns


def resolve_companions(splits: Sequence[Items], classes: Sequence[str]) -> list[np.ndarray | None]:
    """Remove masks in place; return each split's numbers that keep copies together.

    Raises:
        BadDataError: the classes are folders such as images and masks.
    """
    paths_by_split = [image_paths(split) for split in splits]
    all_paths = {path: path for paths in paths_by_split for path in paths if path}
    if not all_paths:
        return [None] * len(splits)
    if problem := companions.pair_folders_problem(classes):
        raise BadDataError(f"{problem}, and data.name=FOLDER; otherwise rename the folders")
    labels = {
        path: str(label)
        for split, paths in zip(splits, paths_by_split, strict=True)
        for path, label in zip(paths, split.labels.tolist(), strict=False)
    }
    masks = companions.find_masks(all_paths, labels)
    if companions.lost_class(masks, labels):
        raise BadDataError(
            f"{companions.describe(masks, 'masks')}, but they form a class; rename its folder if "
            "it is one, or else remove it"
        )
    copies = companions.find_copies([path for path in all_paths if path not in masks])
    if masks:
        subject = companions.describe(masks, "masks")
        splits[0].notes.append(Info(f"{subject}, and are left out; to keep them, rename them"))

    names_by_split = []
    for number, (split, paths) in enumerate(zip(splits, paths_by_split, strict=True)):
        if paths and all(paths):
            split.fields = path_columns(paths) | split.fields
        rows = [row for row, path in enumerate(paths) if path not in masks]
        if len(rows) < len(paths):
            _keep_rows(split, rows)
        # An item of another kind of dataset gets a name of its own.
        names_by_split.append([paths[row] or f"{number} {row}" for row in rows])
    splits[0].notes.append(companions.separated_copies_warning(names_by_split, copies))
    return [companions.related_numbers(names, copies) for names in names_by_split]


def _keep_rows(split: Items, rows: list[int]) -> None:
    if not rows:
        raise BadDataError("a dataset has only the masks of another one's images; remove it")
    assert split.indices is not None
    split.samples = [split.samples[row] for row in rows]
    split.indices = [split.indices[row] for row in rows]
    split.labels = split.labels[rows]
    split.fields = {name: [values[row] for row in rows] for name, values in split.fields.items()}
