"""Read segmentation masks from arrays and image files, and convert them to class indices.

`read_pairs` pairs the image and mask files of a folder without decoding them. `encode_masks` later
decodes the masks of all splits, resolves palettes and 1-bit images, and maps the pixel values to
classes. A `RawSplit` holds the images in `items` and the masks in `labels`. A `MaskEncoding` holds
the user's `data.mask_classes` and `data.mask_ignore`.

A decoded `Mask` has one integer per pixel in `pixels`, and the number of pixels of each value in
`counts`. A value is a palette index, a grey level, or an RGB colour that `colour_values` has packed
into one integer. `VOID` is 255, which is both white and the conventional value of ignored pixels.
"""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.custom import _float_images
from fedscale.data.custom._guessing import enclosing_pattern
from fedscale.data.custom._layout import (
    CLIENT,
    SPLIT,
    Assignment,
    Entry,
    Layout,
    LayoutError,
    literal,
)
from fedscale.data.custom._mask_classes import VOID, Mask, border, check_background, find_classes
from fedscale.data.custom._mask_encoding import (
    UNSTATED,
    AmbiguousMasksError,
    MaskEncoding,
    colour_values,
    format_values,
)
from fedscale.data.custom._roles import assign_roles, read_samples
from fedscale.data.custom._split_names import whole_split
from fedscale.data.custom.decoding import _file, inspect_image
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.listing import (
    CLIENTS_FOLDER,
    File,
    paths_of,
    strip_enclosing_folders,
)
from fedscale.data.custom.table import (
    REVISION,
    TRAINS,
    BadDataError,
    EncodedImages,
    RawSplit,
    join_first,
    name_key,
)
from fedscale.tasks.base import NO_LABEL

log = logging.getLogger(__name__)

_MANY_MASKS = 500
"""Decoding more masks than this takes long enough to deserve a message."""
_IMAGE_FOLDERS = {"images", "image", "imgs", "img"}
_MASK_FOLDERS = {"masks", "mask", "labels", "annotations"}
_PAIR_FOLDERS = _IMAGE_FOLDERS | _MASK_FOLDERS
_MASK_SUFFIX = re.compile(r"[_.-](mask|seg|segmentation|label|gt)$")

_FilesBySample = dict[tuple[str, ...], list[File]]
"""Files by the parts of the path that an image shares with its mask."""
_Pair = tuple[EncodedImages, EncodedImages, int]
"""One sample: the image files and mask files of its split, and its index in both."""


def read_pairs(
    files: Sequence[File], client: str = "", layout: Layout | None = None
) -> tuple[RawSplit, RawSplit | None] | None:
    """Pair the files in images/ with those in masks/; return None for any other folder layout.

    Split folders and clients/CLIENT/ may lie above or below these two folders. If `client`, the
    value of `data.client`, is 1, the first other folder names the client. A `layout` states the
    roles of the images' paths instead.

    Raises:
        BadDataError: a file has no partner or several.
    """
    images, masks = _group_by_sample(files)
    recognized = sum(len(group) for group in (*images.values(), *masks.values()))
    if not images or not masks or 2 * recognized <= len(files):
        return None  # Most files lie elsewhere, so the folder names are a coincidence.
    _check_partners(images, masks, kind="images", partner="mask")
    _check_partners(masks, images, kind="masks", partner="image")
    partners = {image.path: masks[key][0] for key, (image,) in images.items()}
    samples = [image for (image,) in images.values()]
    # The assignment gives each image's split and client. "unlabelled" means that its path names no
    # class.
    assignment = assign_roles(samples, "unlabelled", layout, lambda: _guess(samples, client))

    def encoded(members: Sequence[File]) -> Any:
        return EncodedImages(len(members), lambda n: members[n].path, lambda n: members[n].name)

    def read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        """Return the split of the given images, and the index in `entries` of each sample."""
        inputs = [entry.file for entry in entries]
        labels = [partners[file.path] for file in inputs]
        split = RawSplit(encoded(inputs), encoded(labels), files=paths_of([*inputs, *labels]))
        return split, range(len(inputs))

    return read_samples(assignment, read_split)


def _group_by_sample(files: Sequence[File]) -> tuple[_FilesBySample, _FilesBySample]:
    """Return the files that lie in an image folder, and those that lie in a mask folder.

    Both train/images/a.jpg and train/masks/a_mask.png get the key ("train", "a").
    """
    images: _FilesBySample = {}
    masks: _FilesBySample = {}
    for file in files:
        parts = [name_key(part) for part in os.path.splitext(file.name)[0].split("/")]
        *folders, stem = parts
        depths = [depth for depth, name in enumerate(folders) if name in _PAIR_FOLDERS]
        if not depths:
            continue
        role_folder = folders.pop(depths[-1])
        key = (*folders, _MASK_SUFFIX.sub("", stem))
        found = masks if role_folder in _MASK_FOLDERS else images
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
    """
    clients_folder = CLIENTS_FOLDER.strip("/")
    # This many outer folders enclose the whole dataset, so they cannot name a client.
    first_depth = enclosing_pattern(images, strip_enclosing_folders(images)).count("/")
    entries = []
    for file in images:
        *folders, _ = file.name.split("/")
        keys = [name_key(folder) for folder in folders]
        # `whole_split` is "" unless the whole name denotes a split, such as "test".
        has_role = [
            key in (*_IMAGE_FOLDERS, clients_folder) or bool(whole_split(key)) for key in keys
        ]
        candidates = [depth for depth in range(first_depth, len(folders)) if not has_role[depth]]
        # The pattern tells the user how the path was read, in the syntax of `data.layout`.
        pattern = [
            "*" if depth in candidates else literal(name) for depth, name in enumerate(folders)
        ]

        split = TRAINS[0]  # "train"
        split_depths = [depth for depth, key in enumerate(keys) if whole_split(key)]
        if split_depths:
            split = keys[split_depths[0]]
            pattern[split_depths[0]] = SPLIT

        client_depth = None
        if client == "1":
            client_depth = candidates[0] if candidates else None
        elif clients_folder in folders[:-1]:
            client_depth = folders.index(clients_folder) + 1
        owner = ""
        if client_depth is not None:
            owner = folders[client_depth]
            pattern[client_depth] = CLIENT
        entries.append(
            Entry(file, split, client=owner, label="", pattern="/".join([*pattern, "*"]))
        )
    if not any(entry.split in TRAINS for entry in entries):
        raise LayoutError("there are only test images and masks; add a train folder")
    uses_client_level = client == "1" and any(entry.client for entry in entries)
    return Assignment(entries, level="1" if uses_client_level else "")


def are_masks(labels: Any) -> bool:
    """Return whether a split's labels are mask files or have a value per pixel."""
    return isinstance(labels, EncodedImages) or np.ndim(labels) > 2


def _sites(splits: Sequence[RawSplit]) -> list[str]:
    """Return each sample's `Mask.site`, a text that identifies its split and its client."""
    sites = []
    for number, split in enumerate(splits):
        clients = [""] * len(split.labels) if split.clients is None else split.clients
        sites += [f"{number} {client}" for client in clients]
    return sites


def _decode(splits: Sequence[RawSplit], side: int) -> tuple[list[Mask], dict[int, list[int]]]:
    """Decode mask files, resized like their images: to `side`, or to the most common size.

    Also return the palettes: `palettes[n][i]` is the colour of the index i in mask n. Masks without
    a palette have no entry.
    """
    parts = [part for split in splits for part in (split.items, split.labels)]
    if not all(isinstance(part, EncodedImages) for part in parts):
        raise BadDataError(
            "some masks are image files but their samples or other masks are not; store all "
            "images and masks in the same way"
        )
    pairs: list[Any] = [
        (split.items, split.labels, n) for split in splits for n in range(len(split.items))
    ]
    if len(pairs) > _MANY_MASKS:
        log.warning("decoding %s segmentation masks once into the cache", f"{len(pairs):,}")
    sizes = _count_sizes(pairs)
    if side:
        width = height = side
    else:  # Of equally common sizes, the smallest wins.
        width, height = min(sizes, key=lambda size: (-sizes[size], size))
    return _read_masks(pairs, _sites(splits), height, width)


def _count_sizes(pairs: Sequence[_Pair]) -> Counter[tuple[int, int]]:
    """Count the images of each (width, height), and check that their masks have the same size."""
    sizes: Counter[tuple[int, int]] = Counter()
    for images, masks, n in pairs:
        try:
            # `get` returns a file's path or bytes.
            if images.get(n) is None or masks.get(n) is None:
                raise OSError  # The handler below names the files.
            size = inspect_image(images.get(n))[0]
            mask_size = inspect_image(masks.get(n))[0]
        except (OSError, SyntaxError):
            raise _unreadable(images.name(n), masks.name(n)) from None
        if size != mask_size:
            raise BadDataError(
                f"{images.name(n)} is {size[0]}x{size[1]} but {masks.name(n)} is "
                f"{mask_size[0]}x{mask_size[1]}; give each mask the size of its image"
            )
        sizes[size] += 1
    return sizes


def _read_masks(
    pairs: Sequence[_Pair], sites: Sequence[str], height: int, width: int
) -> tuple[list[Mask], dict[int, list[int]]]:
    """Decode and resize the mask of each pair; also return the palettes, by the mask's position."""
    from PIL import Image, ImageOps

    decoded: list[Mask] = []
    palettes = {}
    for (images, masks, n), site in zip(pairs, sites, strict=True):
        try:
            with Image.open(_file(masks.get(n))) as file:
                mask = np.atleast_3d(np.asarray(ImageOps.exif_transpose(file)))
                palette = file.getpalette()
                lossy = file.format == "JPEG"
        except (OSError, SyntaxError):
            raise _unreadable(images.name(n), masks.name(n)) from None
        if palette:
            # A file may list fewer than 256 RGB colours.
            colours = np.pad(palette, (0, 256 * 3 - len(palette))).reshape(-1, 3)
            palettes[len(decoded)] = colour_values(colours).tolist()
        is_rgb = mask.shape[2] > 2  # A second channel is only transparency.
        values = colour_values(mask) if is_rgb else mask[..., 0]
        if values.dtype.kind == "f":
            values = _integers(values)
        pixels = fit_masks(values[None], height, width)[0].copy()
        decoded.append(Mask(pixels, masks.name(n), site, lossy))
    return decoded, palettes


def _unreadable(image: str, mask: str) -> BadDataError:
    return BadDataError(f"{image} or {mask} is not a readable image; replace or remove both")


def _resolve_palettes(
    masks: list[Mask], palettes: dict[int, list[int]], encoding: MaskEncoding
) -> bool:
    """Decide whether the indices or the colours of masks with a palette determine the classes.

    The indices are replaced in place in two cases. If `encoding` lists the colours, they become
    those colours. If the masks are black with a white foreground, they become 1-bit masks. Return
    whether earlier releases read the masks differently.
    """
    # For each mask with a palette, the colour of each index that occurs in it.
    shown = {
        position: {index: palette[index] for index in masks[position].counts}
        for position, palette in palettes.items()
    }
    colours = {colour for palette in shown.values() for colour in palette.values()}
    first_colours, conflicting = _compare_palettes(shown)

    # With conflicting palettes, the indices mean nothing, so the listed classes must be colours.
    are_listed = bool(encoding.classes) and (bool(conflicting) or encoding.lists(colours))
    is_black_and_white = colours <= {0, VOID}
    index_255_is_white = first_colours.get(VOID) == VOID  # It may then mark ignored pixels.
    is_binary = not encoding.classes and is_black_and_white and not index_255_is_white
    if is_binary and not conflicting and first_colours.get(0) == VOID:
        # Index 0 is white. If it covers most of the borders, it is the background, and the indices
        # are already the classes.
        border_share = np.mean([border(masks[position].pixels) == 0 for position in shown])
        is_binary = border_share <= 0.5

    if are_listed or is_binary:
        for position in shown:
            pixels = np.array(palettes[position], np.int32)[masks[position].pixels]
            masks[position] = replace(masks[position], pixels=pixels > 0 if is_binary else pixels)
    elif conflicting:
        raise AmbiguousMasksError(
            f"{masks[conflicting[0]].name} has a different palette, so its classes are unknown; "
            f"the masks show {format_values(sorted(colours))}; list these colours in "
            "data.mask_classes, background first and joined by +, or save all masks with one "
            "palette"
        )
    # Earlier releases used the indices, which is the same if 0 is black and 1 is white.
    return is_binary and any(colour != index * VOID for index, colour in first_colours.items())


def _compare_palettes(shown: dict[int, dict[int, int]]) -> tuple[dict[int, int], list[int]]:
    """Return each index's colour in the first mask that has it, and the masks that disagree."""
    first_colours: dict[int, int] = {}
    conflicting = []
    for position, palette in shown.items():
        for index, colour in palette.items():
            if first_colours.setdefault(index, colour) != colour:
                conflicting.append(position)
                break
    return first_colours, conflicting


def _resolve_bits(masks: list[Mask], encoding: MaskEncoding) -> bool:
    """Give the white pixels of 1-bit masks the value that white has in the others, or else 1.

    Return whether earlier releases read these masks differently.
    """
    one_bit = [position for position, mask in enumerate(masks) if mask.pixels.dtype == bool]
    if not one_bit:
        return False
    others = [mask for mask in masks if mask.pixels.dtype != bool]
    if encoding.classes:  # `lookup` gives a value's class, and a negative number if it has none.
        white_is_255 = bool(encoding.lookup(np.array([VOID]))[0] >= 0)
    else:
        # Beside small values, which are class indices, 255 marks ignored pixels instead.
        maxima = [max(mask.counts.keys() - {VOID}, default=0) for mask in others if not mask.lossy]
        has_indices = any(1 <= maximum < 128 for maximum in maxima)
        white_is_255 = any(VOID in mask.counts for mask in others) and not has_indices
    white = np.uint8(VOID if white_is_255 else 1)
    for position in one_bit:
        masks[position] = replace(masks[position], pixels=masks[position].pixels * white)
    return white_is_255


def fit_masks(masks: np.ndarray, height: int, width: int) -> np.ndarray:
    """Centre-crop masks (N, H, W) as `fit_images` does, and resize them by nearest neighbour."""
    if masks.shape[1:] == (height, width):
        return masks
    _, old_height, old_width = masks.shape
    scale = min(old_height / height, old_width / width)

    def source_pixels(old: int, new: int) -> np.ndarray:
        """Return the old pixel under the centre of each new pixel, along one axis."""
        from_centre = np.arange(new) + 0.5 - new / 2
        return (old / 2 + from_centre * scale).astype(np.intp)

    rows = source_pixels(old_height, height)
    columns = source_pixels(old_width, width)
    return masks[:, rows[:, None], columns]


def match_images(masks: np.ndarray, samples: np.ndarray, side: int) -> np.ndarray:
    """Check that masks have the size of image samples, and resize them to `side` unless it is 0."""
    are_float_images = _float_images.channel_axis(samples.dtype, samples.shape[1:]) is not None
    if are_float_images:
        samples = _float_images.channels_last(samples)
    are_images = are_float_images or samples.dtype == np.uint8
    if are_images and samples.shape[1:3] != masks.shape[1:]:
        raise BadDataError(
            f"the images have size {samples.shape[1:3]} but the masks {masks.shape[1:]}; give "
            "each mask the size of its image"
        )
    return fit_masks(masks, side, side) if side else masks


def _join(splits: Sequence[RawSplit]) -> list[Mask]:
    """Return the masks of all splits, which hold them as arrays."""
    arrays = [_one_channel(np.asarray(split.labels)) for split in splits]
    shapes = {array.shape[1:] for array in arrays}
    are_valid = all(array.ndim == 3 and array.dtype.kind in "buif" for array in arrays)
    if len(shapes) > 1 or not are_valid:
        raise BadDataError(
            f"the labels have shape {' and '.join(str(a.shape) for a in arrays)}; segmentation "
            "masks must be class indices (N, H, W) of one size, so convert one-hot masks with "
            "argmax and pass volumes as slices"
        )
    masks = np.concatenate(arrays)
    if masks.dtype.kind == "f":
        masks = _integers(masks)
    if masks.size and masks.min() >= 0 and masks.max() <= VOID:
        masks = masks.astype(np.uint8, copy=False)
    kinds = zip(("mask", "test mask"), arrays, strict=False)
    names = [f"{kind} {n}" for kind, array in kinds for n in range(len(array))]
    return list(map(Mask, masks, names, _sites(splits)))


def _one_channel(masks: np.ndarray) -> np.ndarray:
    """Remove the channel axis of greyscale or RGB masks. Other arrays are returned unchanged."""
    if masks.ndim != 4:
        return masks
    if masks.shape[1] == 1:
        return masks.squeeze(1)
    if masks.shape[3] == 1:
        return masks.squeeze(3)
    channels_last = masks if masks.shape[3] == 3 else np.moveaxis(masks, 1, 3)
    if channels_last.shape[3] != 3 or masks.dtype.kind not in "buif":
        return masks
    is_rgb = masks.dtype == np.uint8 and masks.max(initial=0) > 1  # and not one-hot
    if is_rgb or (channels_last == channels_last[..., :1]).all():  # Equal channels are grey.
        return colour_values(channels_last)
    return masks


def _integers(masks: np.ndarray) -> np.ndarray:
    """Return the integers that floating-point masks stand for."""

    def is_whole(values: np.ndarray) -> bool:
        return np.allclose(values, np.rint(values), rtol=0, atol=1e-4)

    for scale in (1, VOID):  # `ToTensor` divides by 255.
        if all(is_whole(mask * scale) for mask in masks):
            return np.rint(masks * scale).astype(np.int32)
    raise BadDataError(
        "the masks have fractional or missing values; store class indices, and resize masks with "
        "nearest-neighbour interpolation"
    )


def encode_masks(
    splits: Sequence[RawSplit], side: int, encoding: MaskEncoding = UNSTATED
) -> EncodedLabels:
    """Convert the masks of all splits to int16 class indices, with `NO_LABEL` for ignored pixels.

    For partitioning, an image belongs to the class that is most over-represented in it.

    Raises:
        BadDataError: the masks are invalid, or their classes are unclear.
    """
    if any(isinstance(split.labels, EncodedImages) for split in splits):
        masks, palettes = _decode(splits, side)
    else:
        masks = _join(splits)
        palettes = {}
    corrected_palettes = _resolve_palettes(masks, palettes, encoding)
    corrected_bits = _resolve_bits(masks, encoding)
    # `reading.classes` has the class of each distinct pixel value, and `apply` converts a mask.
    reading = find_classes(masks, encoding)
    # The setting separates its classes with +.
    listed_count = encoding.classes.count("+") + 1
    num_classes = max(2, int(reading.classes.max()) + 1, listed_count)
    targets = np.empty((len(masks), *masks[0].pixels.shape), np.int16)
    for target, mask in zip(targets, masks, strict=True):
        target[:] = reading.apply(mask)

    # areas[n, k] is the number of pixels of class k in mask n.
    areas = np.stack(
        [np.bincount(mask[mask != NO_LABEL], minlength=num_classes) for mask in targets]
    )
    training_areas = areas[: len(splits[0].items)].sum(0).clip(min=1)
    image_classes = (areas / training_areas).argmax(1)  # the classes for partitioning

    notes = [reading.note]
    if not encoding.classes:
        notes.append(check_background(masks, targets, areas, reading, encoding))
    notes += _coverage_notes(areas, num_classes)

    has_names = len(splits[0].classes) == num_classes and not encoding.classes
    names = splits[0].classes if has_names else tuple(str(label) for label in range(num_classes))
    # Masks that earlier releases read differently must not match the runs stored by those.
    corrected = corrected_palettes or corrected_bits or reading.corrected
    revision = REVISION if corrected else 0
    return EncodedLabels(names, image_classes, tuple(notes), targets=targets, revision=revision)


def _coverage_notes(areas: np.ndarray, num_classes: int) -> list[str]:
    """Warn of absent classes and empty masks, given the pixel counts (masks, classes)."""
    notes = []
    present = np.count_nonzero(areas.any(0))
    if 2 * present < num_classes:
        notes.append(
            f"only {present} of the classes 0 to {num_classes - 1} occur in the masks; list their "
            "values in data.mask_classes, and those to ignore in data.mask_ignore"
        )
    empty = int((areas[:, 1:].sum(1) == 0).sum())
    if empty > len(areas) / 10:
        notes.append(
            f"{empty:,} of {len(areas):,} masks have no foreground, and score a Dice of 1 when "
            "none is predicted; compare mean IoU too"
        )
    return notes
