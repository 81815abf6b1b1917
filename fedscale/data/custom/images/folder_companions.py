"""Leave the masks out of a folder's samples, and declare which of the others are copies.

A mask stays a sample only if the user's `data.layout` names it, as `{label}/*mask*|{label}/*` does.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedscale.data.custom.folders.layout import LABEL, Layout, as_settings, literal
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.images import companions
from fedscale.data.custom.images.companions import MASK_WORD, Companions
from fedscale.data.custom.joining import Tables
from fedscale.data.custom.table import BadDataError, EncodedImages, Info, RawSplit

_MASKS_REVISION = 24
"""Marks folders whose masks are left out."""


def with_companions_resolved(
    train: RawSplit, test: RawSplit | None, files: Sequence[File], layout: Layout | None
) -> Tables:
    """Return the splits without masks, and with the numbers that keep copies together."""
    name_by_path = {file.path: file.name for file in files}

    def names(split: RawSplit) -> list[str]:
        return [name_by_path[split.items.get(index)] for index in range(len(split.items))]

    splits = [split for split in (train, test) if split]
    sample_names = {name for split in splits for name in names(split)}
    validation = train._validation
    validation_paths = validation.files if validation else frozenset()
    locations = {
        file.name: file.path
        for file in files
        if file.name in sample_names or file.path in validation_paths
    }
    classes = {
        name: str(label)
        for split in splits
        for name, label in zip(names(split), split.labels.tolist(), strict=True)
    }
    masks = companions.find_masks(locations, classes)
    if layout:
        masks = _not_named_by(layout, masks)
    if layout and layout.has(LABEL):  # A stated class is no folder of masks.
        masks = {mask: own for mask, own in masks.items() if classes.get(mask) == classes.get(own)}
    if lost := companions.lost_class(masks, classes):
        raise BadDataError(
            f"{companions.describe(masks, 'masks')}, but they are all of class {lost}; set "
            f"{as_settings([train.layout or '{label}/*'])} if it is a class, or remove its files"
        )
    copies = companions.find_copies([name for name in locations if name not in masks])
    if not (masks or copies):
        return train, test

    def resolve(split: RawSplit) -> RawSplit:
        split = _select(split, np.flatnonzero([name not in masks for name in names(split)]))
        return replace(split, _related=companions.related_numbers(names(split), copies))

    warning = companions.separated_copies_warning(map(names, splits), copies)
    resolved = resolve(train).with_notes(warning)
    if masks:
        resolved = resolved.with_notes(_left_out_note(masks, train.layout))
        resolved = replace(resolved, revision=max(train.revision, _MASKS_REVISION))
    if validation:
        read = validation.read
        resolved = replace(resolved, _validation=replace(validation, read=lambda: resolve(read())))
    return resolved, test and resolve(test)


def _select(split: RawSplit, rows: np.ndarray) -> RawSplit:
    """Return the split with only the images at `rows`."""
    images: EncodedImages = split.items
    selected = replace(
        images,
        count=len(rows),
        get=lambda number: images.get(int(rows[number])),
        name=lambda number: images.name(int(rows[number])),
    )
    return replace(
        split,
        items=selected,
        labels=split.labels[rows],
        clients=None if split.clients is None else split.clients[rows],
        _other_columns=None if split._other_columns is None else split._other_columns.take(rows),
    )


def _not_named_by(layout: Layout, masks: Companions) -> Companions:
    """Return the masks, except those that the layout tells from their images by a word."""
    files = [File(name, name, size=0, changed=0) for pair in masks.items() for name in pair]
    words = {entry.file.name: _mask_words(entry.pattern) for entry in layout.match(files)}
    return {mask: image for mask, image in masks.items() if words[mask] <= words[image]}


def _mask_words(pattern: str) -> set[str]:
    without_fields = re.sub(r"\{.*?\}", "", pattern)
    return set(MASK_WORD.findall(without_fields))


def _left_out_note(masks: Companions, layout: str) -> str:
    keeping = _layout_that_keeps(masks, layout)
    remedy = f"set {as_settings([keeping])}" if keeping else "rename them"
    return Info(
        f"{companions.describe(masks, 'masks')}, and are left out; to use them as samples, {remedy}"
    )


def _layout_that_keeps(masks: Companions, layout: str) -> str:
    """Extend `layout` by patterns that name the masks; return "" if that fails."""
    *folders, name = min(masks).split("/")
    tails = [f"*{word}*" for word in MASK_WORD.findall(name)]
    tails += [f"{literal(folder)}/*" for folder in folders[-1:]]
    prefixes = [part.removesuffix("*") for part in layout.split("|") if part.endswith("/*")]
    for tail in tails if prefixes else ():
        extended = "|".join([*(prefix + tail for prefix in prefixes), layout])
        if not _not_named_by(Layout(extended), masks):
            return extended
    return ""
