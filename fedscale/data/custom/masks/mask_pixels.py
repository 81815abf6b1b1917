"""Read segmentation masks from image files or arrays, with one value per pixel.

The values are still those of the user's data: grey levels, colours, palette indices or bits. All
masks get the same size, and are cropped and resized like their images.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
from rich.filesize import decimal

from fedscale.data.custom.images.decoding import inspect_image
from fedscale.data.custom.images.image_files import (
    TooManyPixelsError,
    open_image,
    without_size_warnings,
)
from fedscale.data.custom.images.progress import Progress
from fedscale.data.custom.masks.mask_classes import Mask
from fedscale.data.custom.masks.mask_encoding import colour_values
from fedscale.data.custom.table import (
    BadDataError,
    EncodedImages,
    RawSplit,
)
from fedscale.data.process_memory import process_memory

_BYTES_PER_PIXEL = 3
"""A mask's pixel is held as a byte, and once more as an int16 class index."""

Palettes = dict[int, list[int]]
"""`palettes[n][i]` is the colour of the index i in mask n. Masks without a palette are absent."""


def read_masks(splits: Sequence[RawSplit], side: int) -> tuple[list[Mask], Palettes]:
    """Return the masks of all splits in one list, and their palettes.

    Like their images, mask files are resized to `side` × `side` pixels, or to the most common size
    if `side` is 0. Arrays keep their size.
    """
    if any(isinstance(split.labels, EncodedImages) for split in splits):
        return _from_files(splits, side)
    return _from_arrays(splits), {}


class _FilePair(NamedTuple):
    """The image files and the mask files of a split, and the position of one sample in both."""

    images: EncodedImages
    masks: Any  # also `EncodedImages`, although `RawSplit.labels` is declared as an array
    position: int


def _from_files(splits: Sequence[RawSplit], side: int) -> tuple[list[Mask], Palettes]:
    """Decode and resize the mask files of all splits."""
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
    pairs = [
        _FilePair(split.items, split.labels, n) for split in splits for n in range(len(split.items))
    ]
    sizes = _count_sizes(pairs)
    if side:
        width = height = side
    else:  # Of equally common sizes, the smallest wins.
        width, height = min(sizes, key=lambda size: (-sizes[size], size))
    needed_bytes = _BYTES_PER_PIXEL * len(pairs) * height * width
    if needed_bytes > process_memory():
        raise BadDataError(
            f"{len(pairs):,} masks of {width}x{height} need {decimal(needed_bytes)}, more than "
            "this machine's memory; shrink them with data.image_size=256"
        )
    return _decode_masks(pairs, _sites(splits), height, width)


def _count_sizes(pairs: Sequence[_FilePair]) -> Counter[tuple[int, int]]:
    """Count the images of each (width, height), and check that their masks have the same size."""
    sizes: Counter[tuple[int, int]] = Counter()
    progress = Progress("checking masks", len(pairs))
    for image_files, mask_files, n in pairs:
        with _reading(image_files, n) as source:
            image_size, _ = inspect_image(source)
        with _reading(mask_files, n) as source:
            mask_size, _ = inspect_image(source)
        if image_size != mask_size:
            raise BadDataError(
                f"{image_files.name(n)} is {image_size[0]}x{image_size[1]} but "
                f"{mask_files.name(n)} is {mask_size[0]}x{mask_size[1]}; give each mask the size "
                "of its image"
            )
        sizes[image_size] += 1
        progress.advance()
    return sizes


def _decode_masks(
    pairs: Sequence[_FilePair], sites: Sequence[str], height: int, width: int
) -> tuple[list[Mask], Palettes]:
    """Decode and resize the mask of each pair; also return the palettes, by the mask's position.

    A `Mask` has one value per pixel in `pixels` (H, W). A value is a palette index, a grey level,
    or an RGB colour that `colour_values` has packed into one integer. That function gives a grey
    colour its grey level, so black is 0 and white is 255. A 1-bit image has boolean pixels.
    """
    from PIL import ImageOps

    decoded: list[Mask] = []
    palettes = {}
    progress = Progress("decoding masks", len(pairs))
    for (_, mask_files, n), site in zip(pairs, sites, strict=True):
        with _reading(mask_files, n) as source, open_image(source) as file:
            array = np.atleast_3d(np.asarray(ImageOps.exif_transpose(file)))  # (H, W, C)
            palette = file.getpalette()
            lossy = file.format == "JPEG"
        if palette:
            # The palette is a flat list of RGB triples, which is padded to 256 colours.
            colours = np.pad(palette, (0, 256 * 3 - len(palette))).reshape(-1, 3)
            palettes[len(decoded)] = colour_values(colours).tolist()
        # Resizing comes first, because the values of colours need several times their memory.
        fitted = np.moveaxis(fit_masks(np.moveaxis(array, 2, 0), height, width), 0, 2)
        is_rgb = array.shape[2] > 2  # A second channel is only transparency.
        values = colour_values(fitted) if is_rgb else fitted[..., 0]
        if values.dtype.kind == "f":
            values = _to_integers(values)
        decoded.append(Mask(values.copy(), mask_files.name(n), site, lossy))
        progress.advance()
    return decoded, palettes


@contextmanager
def _reading(files: EncodedImages, position: int) -> Iterator[str | bytes]:
    """Yield a file's path or bytes, and name the file if the `with` block cannot read it."""
    name = files.name(position)
    unreadable = f"{name} is not a readable image; replace it, or remove the image and its mask"
    source = files.get(position)
    if source is None:  # A table's cell may be empty.
        raise BadDataError(unreadable)
    try:
        with without_size_warnings():
            yield source
    except TooManyPixelsError:
        raise TooManyPixelsError(name) from None
    except OSError, SyntaxError, ValueError:  # Pillow raises all of these for damaged files.
        raise BadDataError(unreadable) from None


def _from_arrays(splits: Sequence[RawSplit]) -> list[Mask]:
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
        masks = _to_integers(masks)
    fits_into_bytes = masks.size and masks.min() >= 0 and masks.max() <= 255
    if fits_into_bytes:
        masks = masks.astype(np.uint8, copy=False)
    # Messages call the training masks "mask 0", "mask 1", …, and any test masks "test mask 0", ….
    prefixes = ("mask", "test mask", "validation mask")[: len(arrays)]
    prefixed_arrays = zip(prefixes, arrays, strict=True)
    names = [f"{prefix} {n}" for prefix, array in prefixed_arrays for n in range(len(array))]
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


def _to_integers(masks: np.ndarray) -> np.ndarray:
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


def _sites(splits: Sequence[RawSplit]) -> list[str]:
    """Return each sample's site, which is a text that identifies its split and its client.

    Later checks compare the sites, because each of them may encode its masks differently.
    """
    sites = []
    for number, split in enumerate(splits):
        clients = [""] * len(split.labels) if split.clients is None else split.clients
        sites += [f"{number} {client}" for client in clients]
    return sites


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
