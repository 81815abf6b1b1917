"""Numbers of any type and layout as the three that runs take.

uint8 (N, H, W, 3) are pictures, grey ones with three equal channels. float32 (N, …) are numbers of
any meaning, int64 (N, …) are tokens.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.data.custom.table import BadData

CHANNELS = (1, 3, 4)
FLAT = {28 * 28: (1, 28, 28), 3 * 32 * 32: (3, 32, 32)}
"""Numbers of a sample that are pixels, row by row → channels, height and width."""
PAD = 0
"""The token at the end of samples that are shorter than the longest."""
_LEVELS = 256
_LOOKED_AT = 1 << 20
DARK = 64
"""Pictures whose brightest value is below it have fewer shades than 256."""
BlackWhite = tuple[float, float]
"""What is black and what is white."""
USUAL: BlackWhite = (0.0, 255.0)


@dataclass(frozen=True)
class Samples:
    """Samples as runs take them.

    Attributes:
        items: uint8, float32 or int64 (N, …), texts, or pictures that are not decoded.
        notes: what people should know of how they were read.
        about: what they are made of.
        names: of a table's features.
        anew: whether the first versions read them otherwise.
        black_white: what is black and white in pictures that came as numbers.
    """

    items: Any
    notes: tuple[str, ...] = ()
    about: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    anew: bool = False
    black_white: BlackWhite = USUAL


def read_array(samples: Any, tokens: bool = False) -> Samples:
    """Return an array (N, …) as runs take it.

    Whole numbers 0 … 255 of (N, H, W), (N, H, W, c) or (N, c, H, W) are pictures, with 1 or 3
    channels c, or 4 where the last is the same everywhere (opaque); so are those of 16 bits, and
    fractions 0 … 1 and −1 … 1 of the same layouts. Other whole numbers are tokens, if they are
    lists of numbers from 0.

    Args:
        samples: the array.
        tokens: whether its name says that it holds tokens.

    Raises:
        BadData: no numbers, or some that are missing or infinite.
    """
    array = np.asarray(samples)
    if array.dtype.kind not in "buif" or array.ndim < 2 or not array.size:
        raise BadData(
            f"samples are {array.dtype} {array.shape}; allowed: numbers (N, …), as many of each "
            "sample"
        )
    if array.dtype.kind == "f":
        _check_finite(array)
    if as_pictures := pixels(array):
        pictures, (black, white) = as_pictures
        whole = array.dtype.kind != "f"
        usual = (black, white) == USUAL if whole else (black, white) == (0, 1) and array.ndim == 4
        note = f"samples are read as pictures: {black:g} is black, {white:g} is white"
        anew = not usual and not (whole and white == 1)
        return Samples(pictures, (note,) * anew, anew=anew, black_white=(black, white))
    if array.dtype.kind in "ui":
        low, high = int(array.min()), int(array.max())
        flat = array.shape[1] in FLAT and array.ndim == 2 and high <= 255
        if tokens or (low >= 0 and array.ndim < 4 and not flat):
            note = (
                f"samples are read as tokens {low} to {high:,}; give amounts as fractions (float)"
            )
            return Samples(array.astype(np.int64, copy=False), () if tokens else (note,))
        return Samples(array.astype(np.float32), _flat(array), anew=True)
    with np.errstate(over="ignore"):
        numbers = array.astype(np.float32, copy=False)
    if array.itemsize > 4 and not np.isfinite(numbers).all():
        raise BadData("some values are too large for float32; scale them")
    return Samples(numbers, _flat(array))


def _check_finite(array: np.ndarray) -> None:
    broken = ~np.isfinite(array)
    if broken.any():
        rows = np.unique(np.nonzero(broken)[0])
        raise BadData(
            f"{int(broken.sum()):,} values are missing or infinite, the first in sample "
            f"{rows[0]}; fill them or leave the {len(rows):,} samples out"
        )


def _flat(array: np.ndarray) -> tuple[str, ...]:
    """Say that samples are read as numbers where they may be pixels."""
    if array.ndim != 2 or array.shape[1] not in FLAT or array.min() < 0 or array.max() > 255:
        return ()
    side = FLAT[array.shape[1]][1]
    return (
        f"the {array.shape[1]} numbers of a sample are read as numbers; data.image_size={side} "
        f"makes pictures of {side}x{side} of them",
    )


def pixels(
    array: np.ndarray, black_white: BlackWhite | None = None
) -> tuple[np.ndarray, BlackWhite] | None:
    """Return pictures as uint8 (N, H, W, 3) and their scale, or None if these are none.

    Args:
        array: whole numbers or fractions.
        black_white: the scale, if it is known.
    """
    if array.dtype.kind == "b" or array.ndim not in (3, 4):
        return None
    if array.ndim == 4 and array.shape[3] not in CHANNELS:
        if array.shape[1] not in CHANNELS:
            return None
        array = array.transpose(0, 2, 3, 1)
    if array.shape[3:] == (4,) and array[..., 3].min() != array[..., 3].max():
        return None
    low, high = float(array.min()), float(array.max())
    black_white = black_white or (_of_fractions if array.dtype.kind == "f" else _of_whole)(
        array, low, high
    )
    if (
        black_white is None
        or low < black_white[0]
        or high > (black_white[1] if black_white[1] == 1 else 2 * black_white[1])
    ):
        return None
    black, white = black_white
    array = np.minimum(array, array.dtype.type(white)) if high > white else array
    if black_white != USUAL or array.dtype.kind == "f":
        array = array - np.float32(black) if black else array
        array = np.rint(array * np.float32(255 / (white - black)))
    pictures = array.astype(np.uint8, copy=False)
    if pictures.ndim == 3:
        pictures = pictures[..., None]
    if pictures.shape[3] == 1:
        pictures = np.repeat(pictures, 3, axis=3)
    return pictures[..., :3], black_white


def _of_whole(array: np.ndarray, low: float, high: float) -> BlackWhite | None:
    """Return black and white of whole numbers, or None if these are no pixels."""
    if low < 0 or high >= (2**16 if array.dtype == np.uint16 or array.ndim == 4 else 2**8):
        return None
    if high > 255:  # scanners fill 12 of 16 bits, say
        return 0.0, float(2 ** int(high).bit_length() - 1)
    return (0.0, max(high, 1.0)) if high < DARK else USUAL


def _of_fractions(array: np.ndarray, low: float, high: float) -> BlackWhite | None:
    """Return black and white of fractions, or None if these are no pixels."""
    flat = array.ndim == 3
    if not flat and low >= 0 and high <= 1:
        return 0.0, 1.0
    height, width = array.shape[1:3]
    if min(height, width) < 8 or max(height, width) > 2 * min(height, width) or high <= low:
        return None  # a series of measurements
    few = _shades(array)
    if flat and not few:
        return None
    if low >= 0 and high <= 255 and (few or array.shape[3:] == (3,)):
        return (0.0, 1.0) if high <= 1 else (0.0, high) if high < DARK else USUAL
    return (-1.0, 1.0) if -1 <= low < -0.5 and high <= 1 else None


def _shades(array: np.ndarray) -> bool:
    """Whether there are so few different values as pixels of 8 bits have, and more than two."""
    rows = max(1, _LOOKED_AT // max(1, array[0].size))
    return 2 < len(np.unique(array[:: max(1, len(array) // rows)])) <= _LEVELS


def of_side(items: np.ndarray, side: int) -> np.ndarray:
    """Return pictures of side x side; numbers that are as many pixels become such.

    Raises:
        BadData: they are neither.
    """
    from PIL import Image, ImageOps

    if items.dtype != np.uint8:
        rows = unrolled(items, side, side)
        rows = rows if rows is None or items.max() > 1 else rows * np.float32(255)
        pictures = None if rows is None else pixels(np.rint(rows), USUAL)
        if pictures is None:
            raise BadData(
                f"data.image_size={side}: is for pictures; samples are {items.dtype} "
                f"{items.shape[1:]}"
            )
        return pictures[0]
    if items.shape[1:3] == (side, side):
        return items
    resized = np.empty((len(items), side, side, 3), np.uint8)
    for number, item in enumerate(items):
        image = Image.fromarray(np.ascontiguousarray(item))
        resized[number] = np.asarray(ImageOps.fit(image, (side, side), Image.Resampling.BICUBIC))
    return resized


def unrolled(items: np.ndarray, height: int, width: int) -> np.ndarray | None:
    """Return rows of pixels as (N, c, H, W); None = they are as many as no picture has."""
    size = items.shape[1] // (height * width) if items.ndim == 2 else 0
    if size not in (1, 3) or size * height * width != items.shape[1]:
        return None
    return items.reshape(-1, size, height, width)


def padded(samples: Iterable[Any]) -> tuple[np.ndarray, str]:
    """Return lists of whole numbers as (N, longest), with `PAD` at their ends, and a remark.

    Raises:
        BadData: they hold something else.
    """
    rows = [np.asarray(each) for each in samples]
    lengths = np.array([len(row) if row.ndim == 1 else -1 for row in rows])
    if (lengths < 0).any() or any(row.dtype.kind not in "ui" for row in rows if len(row)):
        raise BadData(
            "samples differ in size; make them equal (only lists of tokens are padded), or give a "
            "folder"
        )
    tokens = np.full((len(rows), max(1, lengths.max())), PAD, np.int64)
    tokens[np.arange(tokens.shape[1]) < lengths[:, None]] = np.concatenate(rows)
    return tokens, remark_of_padding(int(lengths.min()), int(lengths.max()))


def remark_of_padding(least: int, most: int) -> str:
    """Say that samples of different lengths were padded."""
    return f"samples have {least:,} to {most:,} tokens; shorter ones end with {PAD}"


def as_trained(
    samples: Any, kind: np.dtype, shape: tuple[int, ...], black_white: BlackWhite
) -> np.ndarray:
    """Return samples as a network takes them that was trained on such.

    Args:
        samples: (N, …), in the form in which data are given to a run.
        kind, shape: of the samples that it was trained on.
        black_white: what was black and white in them, if they are pictures.

    Raises:
        BadData: these are others.
    """
    array = np.asarray(samples)
    if kind.kind == "f" and array.dtype.kind in "buif":
        _check_finite(array.astype(np.float32, copy=False))
        return array.astype(np.float32, copy=False)
    if kind != np.uint8 and array.dtype.kind in "ui":
        return array
    low, high = (array.min(), array.max()) if array.size else (0, 0)
    if kind == np.uint8 and array.dtype.kind in "buif":
        rows = unrolled(array, *shape[:2])
        if black_white in (
            USUAL,
            (0.0, 1.0),
        ):  # fractions stand for whole numbers, and these for them
            fractions = high <= 1 and (array.dtype.kind == "f" or black_white != USUAL)
            black_white = (0.0, 1.0) if fractions else USUAL
        pictures = pixels(array if rows is None else rows, black_white)
        if pictures:
            return pictures[0]
    allowed = f"pictures from {black_white[0]:g} to {black_white[1]:g}"
    if black_white in (USUAL, (0.0, 1.0)):
        allowed = "pictures: whole numbers 0 to 255, or fractions 0 to 1"
    raise BadData(
        f"samples are {array.dtype} from {low:.3g} to {high:.3g}; this model was trained on "
        f"{allowed if kind == np.uint8 else kind}"
    )
