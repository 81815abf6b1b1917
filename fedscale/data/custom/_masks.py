"""Read segmentation masks from arrays and image files, and convert them to class indices.

There are two stages. `read_pairs` pairs the image and mask files of a folder without decoding them.
`encode_masks` later decodes the masks of all splits to one integer value per pixel, resolves
palettes and 1-bit images, and maps the values to classes. Each of these two functions is followed
by its helpers.

The user may state which values form each class with `data.mask_classes`, and which to ignore with
`data.mask_ignore`. The argument `encoding` holds these two settings as `classes` and `ignore`.
"""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.data.custom import _float_images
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
from fedscale.data.custom._sample_paths import enclosing_pattern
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
_BLACK = 0
"""The grey level of black."""
_WHITE = 255
"""The grey level of white. It equals `VOID`, the conventional value of ignored pixels."""
_IMAGE_FOLDERS = {"images", "image", "imgs", "img"}
_MASK_FOLDERS = {"masks", "mask", "labels", "annotations"}
_PAIR_FOLDERS = _IMAGE_FOLDERS | _MASK_FOLDERS
_MASK_SUFFIX = re.compile(r"[_.-](mask|seg|segmentation|label|gt)$")
_FIRST_FOLDER = "1"
"""The value of `data.client` that makes the first level of folders the clients."""

_FilesBySample = dict[tuple[str, ...], list[File]]
"""Files by the parts of the path that an image shares with its mask."""
_Pair = tuple[EncodedImages, EncodedImages, int]
"""One sample: the image files and mask files of its split, and its index in both."""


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
    recognized = sum(len(group) for group in (*images.values(), *masks.values()))
    if not images or not masks or 2 * recognized <= len(files):
        return None  # Most files lie elsewhere, so the folder names are a coincidence.
    _check_partners(images, masks, kind="images", partner="mask")
    _check_partners(masks, images, kind="masks", partner="image")
    # Each key now has exactly one image and one mask.
    mask_of_image = {image.path: masks[key][0] for key, (image,) in images.items()}
    image_files = [image for (image,) in images.values()]

    def guess_roles() -> Assignment:
        return _guess(image_files, client)

    # `assign_roles` returns an `Entry` with the split and the client of each image. It reads them
    # from the images' paths according to `layout`, or calls `guess_roles` if there is no layout.
    # The kind "unlabelled" says that no part of a path is a class, since the masks hold the labels.
    assignment = assign_roles(image_files, kind="unlabelled", layout=layout, guess=guess_roles)

    def read_split(entries: Sequence[Entry]) -> tuple[RawSplit, Sequence[int]]:
        """Return the split of the given images, and the index in `entries` of each sample."""
        inputs = [entry.file for entry in entries]
        labels = [mask_of_image[file.path] for file in inputs]
        split = RawSplit(_undecoded(inputs), _undecoded(labels), files=paths_of([*inputs, *labels]))
        entry_of_sample = range(len(inputs))  # Each image file gives exactly one sample.
        return split, entry_of_sample

    # `read_samples` calls `read_split` once for the training entries and once for any test entries.
    # It then gives each sample the client of its entry, and returns the two splits.
    return read_samples(assignment, read_split)


def _undecoded(files: Sequence[File]) -> Any:
    """Return the files as `EncodedImages`, a sequence of images that are decoded later."""
    return EncodedImages(
        count=len(files), get=lambda n: files[n].path, name=lambda n: files[n].name
    )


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

    Each entry also gets a pattern in the syntax of `data.layout`, which tells the user how the path
    was read. For the first example, it is clients/{client}/{split}/images/*.
    """
    clients_folder = CLIENTS_FOLDER.strip("/")
    num_enclosing = _count_enclosing_folders(images)  # These folders cannot name a client.
    entries = []
    for file in images:
        # A folder's depth is its index in `folders`. The comments follow the file
        # a/Test/images/1.png with `client="1"`, whose normalized `keys` are a, test and images.
        *folders, _ = file.name.split("/")
        keys = [name_key(folder) for folder in folders]

        # 1. A folder is free unless it is an image folder, clients/ or a split. `whole_split` is ""
        # unless the whole name denotes a split. In the example, only the folder a is free.
        has_role = [
            key in (*_IMAGE_FOLDERS, clients_folder) or bool(whole_split(key)) for key in keys
        ]
        free_depths = [depth for depth in range(num_enclosing, len(folders)) if not has_role[depth]]
        # A free folder starts as * in the pattern, and any other as its own name: */Test/images.
        pattern = [
            "*" if depth in free_depths else literal(name) for depth, name in enumerate(folders)
        ]

        # 2. The outermost folder that names a split decides it, which gives */{split}/images.
        split = TRAINS[0]  # An image outside any split folder belongs to "train".
        split_depths = [depth for depth, key in enumerate(keys) if whole_split(key)]
        if split_depths:
            split = keys[split_depths[0]]
            pattern[split_depths[0]] = SPLIT

        # 3. With `client="1"`, the first free folder is the client: {client}/{split}/images.
        # Otherwise, the client is the folder directly below one that is spelled exactly "clients".
        client_depth = None
        if client == _FIRST_FOLDER:
            client_depth = free_depths[0] if free_depths else None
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


def are_masks(labels: Any) -> bool:
    """Return whether a split's labels are mask files or have a value per pixel."""
    return isinstance(labels, EncodedImages) or np.ndim(labels) > 2


def encode_masks(
    splits: Sequence[RawSplit], side: int, encoding: MaskEncoding = UNSTATED
) -> EncodedLabels:
    """Convert the masks of all splits to int16 class indices, with `NO_LABEL` for ignored pixels.

    `splits` holds the training split, followed by any test split. Partitioning needs one class per
    image, so each image is also assigned the class that is most over-represented in it.

    Raises:
        BadDataError: the masks are invalid, or their classes are unclear.
    """
    if any(isinstance(split.labels, EncodedImages) for split in splits):
        masks, palettes = _decode(splits, side)
    else:  # The masks are arrays, which have no palettes.
        masks = _join(splits)
        palettes = {}
    # Image files store a mask in several formats. The next two calls replace entries of `masks`, so
    # that equal pixel values mean the same in all masks. Their results serve only the dataset's
    # hash, at the end of this function.
    corrected_palettes = _resolve_palettes(masks, palettes, encoding)
    corrected_bits = _resolve_bits(masks, encoding)
    # `class_map` gives each distinct pixel value a class. For example, the values [0, 128, 255] may
    # have the `classes` [0, 1, 2]. Its method `apply` converts a whole mask.
    class_map = find_classes(masks, encoding)
    # `data.mask_classes` may list classes that no mask contains, and these count too. It separates
    # its classes with +, so that "0+128+255" lists three.
    listed_count = encoding.classes.count("+") + 1
    num_classes = max(2, int(class_map.classes.max()) + 1, listed_count)
    targets = np.empty((len(masks), *masks[0].pixels.shape), np.int16)
    for target, mask in zip(targets, masks, strict=True):
        target[:] = class_map.apply(mask)

    # areas[n, k] is the number of pixels of class k in mask n.
    areas = np.stack(
        [np.bincount(mask[mask != NO_LABEL], minlength=num_classes) for mask in targets]
    )
    # Each area is divided by its class's total area in the training set. An image thus gets the
    # class of which it holds the largest share, rather than the ubiquitous background.
    training_areas = areas[: len(splits[0].items)].sum(0).clip(min=1)
    image_classes = (areas / training_areas).argmax(1)

    notes = [class_map.note]
    if not encoding.classes:  # The check warns if class 0 does not seem to be the background.
        notes.append(check_background(masks, targets, areas, class_map, encoding))
    notes += _coverage_notes(areas, num_classes)

    # The dataset's own class names apply only if the user has not redefined the classes.
    has_names = len(splits[0].classes) == num_classes and not encoding.classes
    names = splits[0].classes if has_names else tuple(str(label) for label in range(num_classes))
    # Each of these flags says that earlier releases gave these masks other classes. A nonzero
    # revision then changes the dataset's hash, so that their stored runs are not reused.
    corrected = corrected_palettes or corrected_bits or class_map.corrected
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


def _sites(splits: Sequence[RawSplit]) -> list[str]:
    """Return each sample's site, which is a text that identifies its split and its client.

    Later checks compare the sites, because each of them may encode its masks differently.
    """
    sites = []
    for number, split in enumerate(splits):
        clients = [""] * len(split.labels) if split.clients is None else split.clients
        sites += [f"{number} {client}" for client in clients]
    return sites


def _decode(splits: Sequence[RawSplit], side: int) -> tuple[list[Mask], dict[int, list[int]]]:
    """Decode the mask files of all splits, and return the masks and their palettes.

    Like their images, the masks are resized to `side` × `side` pixels, or to the most common size
    if `side` is 0. In the second result, `palettes[n][i]` is the colour of the index i in mask n.
    Masks without a palette have no entry.
    """
    # A split has its images in `items` and its masks in `labels`. Both must be image files.
    are_all_files = all(
        isinstance(split.items, EncodedImages) and isinstance(split.labels, EncodedImages)
        for split in splits
    )
    if not are_all_files:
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
            # `get` returns a file's path or bytes, or None if it has neither.
            if images.get(n) is None or masks.get(n) is None:
                raise _unreadable(images.name(n), masks.name(n)) from None
            size = inspect_image(images.get(n))[0]
            mask_size = inspect_image(masks.get(n))[0]
        except (OSError, SyntaxError):  # Pillow raises SyntaxError for some damaged files.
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
    """Decode and resize the mask of each pair; also return the palettes, by the mask's position.

    A `Mask` has one value per pixel in `pixels` (H, W). A value is a palette index, a grey level,
    or an RGB colour that `colour_values` has packed into one integer. That function gives a grey
    colour its grey level, so black is 0 and white is 255. A 1-bit image has boolean pixels.
    """
    from PIL import Image, ImageOps

    decoded: list[Mask] = []
    palettes = {}
    for (images, masks, n), site in zip(pairs, sites, strict=True):
        try:
            with Image.open(_file(masks.get(n))) as file:
                mask = np.atleast_3d(np.asarray(ImageOps.exif_transpose(file)))  # (H, W, channels)
                palette = file.getpalette()
                lossy = file.format == "JPEG"
        except (OSError, SyntaxError):
            raise _unreadable(images.name(n), masks.name(n)) from None
        if palette:
            # The palette is a flat list of RGB triples, which is padded to 256 colours.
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


class _PaletteUsage(NamedTuple):
    """The palette entries that the pixels of a dataset's masks use.

    Each pixel of a mask with a palette holds an index into that mask's own list of colours. Two
    masks may therefore show the same index in different colours.
    """

    colours: set[int]
    """All colours that the masks show."""
    colour_of_index: dict[int, int]
    """The colour of each index in the first mask that uses the index."""
    conflicting: list[int]
    """The positions of the masks that show an index in another colour than an earlier mask."""


def _palette_usage(masks: Sequence[Mask], palettes: dict[int, list[int]]) -> _PaletteUsage:
    """Find the colours that the masks with a palette show, and any conflicts among them."""
    # `used_palettes[n][i]` is the colour of the index i in mask n, for the indices that occur in
    # that mask. Those are the keys of `Mask.counts`, which counts the pixels of each value.
    used_palettes = {
        position: {index: palette[index] for index in masks[position].counts}
        for position, palette in palettes.items()
    }
    colours = {colour for palette in used_palettes.values() for colour in palette.values()}
    colour_of_index: dict[int, int] = {}
    conflicting = []
    for position, used_palette in used_palettes.items():
        for index, colour in used_palette.items():
            first_colour = colour_of_index.setdefault(index, colour)
            if colour != first_colour:
                conflicting.append(position)
                break
    return _PaletteUsage(colours, colour_of_index, conflicting)


def _resolve_palettes(
    masks: list[Mask], palettes: dict[int, list[int]], encoding: MaskEncoding
) -> bool:
    """Replace the masks that have a palette if their colours determine the classes.

    Otherwise, their indices determine the classes, and the list `masks` stays as it is.

    Returns:
        Whether earlier releases, which took the indices for the classes, read the masks
        differently.
    """
    usage = _palette_usage(masks, palettes)
    if _states_colours(encoding, usage):
        _convert_to_colours(masks, palettes)
        return False

    if not encoding.classes and _is_white_on_black([masks[n] for n in palettes], usage):
        _convert_to_bits(masks, palettes)
        return not _indices_equal_bits(usage.colour_of_index)

    # The pixels remain indices, so each index must have the same colour in all masks.
    if usage.conflicting:
        raise AmbiguousMasksError(
            f"{masks[usage.conflicting[0]].name} has a different palette, so its classes are "
            f"unknown; the masks show {format_values(sorted(usage.colours))}; list these colours "
            "in data.mask_classes, background first and joined by +, or save all masks with one "
            "palette"
        )
    return False


def _states_colours(encoding: MaskEncoding, usage: _PaletteUsage) -> bool:
    """Return whether `data.mask_classes` names colours, as in black+red, and not indices."""
    if not encoding.classes:  # The user has not stated any classes.
        return False
    if usage.conflicting:  # An index has no fixed meaning, so only the colours can be meant.
        return True
    # `lists` returns whether the user's settings mention every one of the given values.
    return encoding.lists(usage.colours)


def _is_white_on_black(masks: Sequence[Mask], usage: _PaletteUsage) -> bool:
    """Return whether masks with a palette show a white foreground on a black background."""
    has_other_colours = bool(usage.colours - {_BLACK, _WHITE})
    if has_other_colours:
        return False
    # By convention, the index 255 (`VOID`) marks ignored pixels, so it is not taken as foreground.
    if usage.colour_of_index.get(VOID) == _WHITE:
        return False
    if usage.conflicting:  # The indices have no fixed meaning, so white is taken as the foreground.
        return True
    # By convention, the index 0 is the background. If that index is white, the masks may instead
    # have a black foreground on white, which is assumed if white covers most of their borders.
    if usage.colour_of_index.get(0) == _WHITE:
        # `border` returns the outermost pixels of a mask, which are still indices here.
        white_border_share = np.mean([border(mask.pixels) == 0 for mask in masks])
        return bool(white_border_share <= 0.5)
    return True


def _convert_to_colours(masks: list[Mask], palettes: dict[int, list[int]]) -> None:
    """Replace each mask that has a palette by one whose pixels are colours instead of indices."""
    for position, palette in palettes.items():
        pixels = np.array(palette, np.int32)[masks[position].pixels]
        masks[position] = replace(masks[position], pixels=pixels)


def _convert_to_bits(masks: list[Mask], palettes: dict[int, list[int]]) -> None:
    """Replace each mask that has a palette by a 1-bit mask, which is True where it shows white."""
    for position, palette in palettes.items():
        pixels = np.array(palette, np.int32)[masks[position].pixels]
        masks[position] = replace(masks[position], pixels=pixels > _BLACK)


def _indices_equal_bits(colour_of_index: dict[int, int]) -> bool:
    """Return whether the masks use only the index 0 for black and the index 1 for white."""
    colour_of_bit = {0: _BLACK, 1: _WHITE}
    return all(colour_of_bit.get(index) == colour for index, colour in colour_of_index.items())


def _resolve_bits(masks: list[Mask], encoding: MaskEncoding) -> bool:
    """Replace the 1-bit masks in `masks` by integer masks that agree with the rest of the dataset.

    A 1-bit mask is True on its white foreground. These pixels must get the value with which the
    other masks mark their foreground:

    - If the other masks have the grey levels {0, 255}, the pixels become 255.
    - If they have class indices such as {0, 1, 255}, where 255 is ignored, the pixels become 1.

    Returns:
        Whether the pixels became 255, in which case earlier releases read the masks differently.
    """
    one_bit = [position for position, mask in enumerate(masks) if mask.pixels.dtype == bool]
    if not one_bit:
        return False
    others = [mask for mask in masks if mask.pixels.dtype != bool]
    foreground_is_255 = _is_255_a_class(others, encoding)
    foreground = np.uint8(_WHITE if foreground_is_255 else 1)
    for position in one_bit:
        masks[position] = replace(masks[position], pixels=masks[position].pixels * foreground)
    return foreground_is_255


def _is_255_a_class(masks: Sequence[Mask], encoding: MaskEncoding) -> bool:
    """Return whether the value 255 denotes a class, rather than being ignored or unused."""
    if encoding.classes:  # `lookup` gives a value's class, and a negative number if it has none.
        return bool(encoding.lookup(np.array([_WHITE]))[0] >= 0)
    if _have_class_indices(masks):  # Among indices, as in {0, 1, 2, 255}, 255 marks ignored pixels.
        return False
    return any(_WHITE in mask.counts for mask in masks)


def _have_class_indices(masks: Sequence[Mask]) -> bool:
    """Return whether any mask holds class indices, such as {0, 1, 2}, rather than grey levels.

    A mask is taken to hold indices if its largest value apart from 255 lies between 1 and 127.
    """
    # JPEG masks (`lossy`) are left out, because compression noise also produces such values.
    maxima = [max(mask.counts.keys() - {VOID}, default=0) for mask in masks if not mask.lossy]
    return any(1 <= maximum < 128 for maximum in maxima)


def fit_masks(masks: np.ndarray, height: int, width: int) -> np.ndarray:
    """Centre-crop masks (N, H, W) like their images, and resize them by nearest neighbour."""
    if masks.shape[1:] == (height, width):
        return masks
    _, old_height, old_width = masks.shape
    # One new pixel spans `scale` old pixels. The smaller ratio keeps one axis whole and crops the
    # other.
    scale = min(old_height / height, old_width / width)

    def source_pixels(old: int, new: int) -> np.ndarray:
        """Return the old pixel under the centre of each new pixel, along one axis."""
        # The centre of the new pixel i lies at i + 0.5. Its offset from the middle of the new axis
        # is scaled, and then added to the middle of the old axis.
        from_centre = np.arange(new) + 0.5 - new / 2
        return (old / 2 + from_centre * scale).astype(np.intp)

    rows = source_pixels(old_height, height)
    columns = source_pixels(old_width, width)
    return masks[:, rows[:, None], columns]


def match_images(masks: np.ndarray, samples: np.ndarray, side: int) -> np.ndarray:
    """Check that masks have the size of image samples, and resize them to `side` unless it is 0."""
    # Images are float32 arrays with the shape of images, or bytes with the shape (N, H, W, …).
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
    """Join the label arrays of all splits into one list of masks, if no split has mask files."""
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
    fits_into_bytes = masks.size and masks.min() >= 0 and masks.max() <= 255
    if fits_into_bytes:
        masks = masks.astype(np.uint8, copy=False)
    # Messages call the training masks "mask 0", "mask 1", …, and any test masks "test mask 0", ….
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
    # The remaining valid shapes are (N, H, W, 3) and (N, 3, H, W).
    channels_last = masks if masks.shape[3] == 3 else np.moveaxis(masks, 1, 3)
    if channels_last.shape[3] != 3 or masks.dtype.kind not in "buif":
        return masks
    # Three channels may also be a one-hot encoding, which the caller rejects. They are read as
    # colours only if they hold bytes above 1, or if all three are equal, as in a grey image.
    is_rgb = masks.dtype == np.uint8 and masks.max(initial=0) > 1
    if is_rgb or (channels_last == channels_last[..., :1]).all():
        return colour_values(channels_last)
    return masks


def _integers(masks: np.ndarray) -> np.ndarray:
    """Return the integers that floating-point masks stand for."""

    def is_whole(values: np.ndarray) -> bool:
        return np.allclose(values, np.rint(values), rtol=0, atol=1e-4)

    for scale in (1, 255):  # The second factor undoes torchvision's `ToTensor`.
        if all(is_whole(mask * scale) for mask in masks):
            return np.rint(masks * scale).astype(np.int32)
    raise BadDataError(
        "the masks have fractional or missing values; store class indices, and resize masks with "
        "nearest-neighbour interpolation"
    )
