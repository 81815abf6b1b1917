"""Convert numeric arrays to one of the three sample types that models accept.

Images are uint8 (N, H, W, 3), with three equal channels for greyscale. Features are float32 (N, …),
and token IDs are int64 (N, …).

An array does not say which of them it is, so `read_array` guesses from its dtype, shape and values.
For images it also guesses the pixel range: the values that stand for black and white. Float images
become bytes only if that keeps all their values apart. Later, `match_training_format` converts new
samples for a trained model in the same way. The other functions resize images and pad token
sequences.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from rich.filesize import decimal

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom.images import float_images
from fedscale.data.custom.table import BadDataError, Info
from fedscale.data.process_memory import process_memory
from fedscale.data.size_limits import check_padding

_RESCALED_VALUES = 1 << 17
"""The number of pixel values that are rescaled at once, which stay in the processor's cache."""
CHANNELS = (1, 3, 4)
"""The channel counts of greyscale, RGB and RGBA images."""
FLAT_IMAGE_SHAPES = {28 * 28: (1, 28, 28), 3 * 32 * 32: (3, 32, 32)}
"""The (channels, height, width) of common flattened images, keyed by their length."""
PAD = 0
"""The token ID that pads short sequences on the right."""
_LEVELS = 256
"""The number of distinct values of an 8-bit pixel."""
_MAX_INSPECTED = 1 << 20
"""Approximate number of values among which the distinct ones are counted."""
_UNROUNDED_REVISION = 22
"""Marks float images that have finer levels than 8 bits."""
DARK = 64
"""Image arrays whose maximum is below this value are stretched to the range 0 to 255."""
PixelRange = tuple[float, float]
"""A pixel range: the values of black and of white."""
UINT8_RANGE: PixelRange = (0.0, 255.0)
TEXT_NOT_IMAGES = (
    "data.image_size={} applies only to images, but the samples are texts; remove the setting"
)


@dataclass(frozen=True)
class Samples:
    """Samples converted to a model's input type, with a record of how they were converted.

    Attributes:
        items: a uint8, float32 or int64 array (N, …), texts, or encoded images.
        notes: messages for the user. They are warnings, unless their type is `Info`.
        about: summaries of the used and the ignored columns.
        names: the feature names of a table.
        corrected, revision: marks that enter the dataset's hash, as in `RawSplit`.
        black_white: the original pixel range of images that were given as arrays.
        preprocessing: the settings that `Preprocessor` needs to repeat the conversion.
    """

    items: Any
    notes: tuple[str, ...] = ()
    about: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    corrected: bool = False
    black_white: PixelRange = UINT8_RANGE
    preprocessing: dict[str, Any] = field(default_factory=dict)
    revision: int = 0


def read_array(samples: Any, tokens: bool = False) -> Samples:
    """Interpret an array (N, …) as images, token IDs or features.

    Images have the shape (N, H, W), (N, H, W, c) or (N, c, H, W), with 1 or 3 channels, or 4 if
    alpha is constant. Their values are 8-bit or 16-bit integers, or floats in [0, 1] or [−1, 1].
    Floats with finer levels than 8 bits stay floats, with the shape (N, c, H, W). Other sequences
    of non-negative integers are token IDs, and everything else is features.

    Args:
        samples: the array.
        tokens: whether the array is known to contain token IDs.

    Raises:
        BadDataError: the array is not numeric, or has missing or infinite values.
    """
    array = np.asarray(samples)
    # `dtype.kind` is "b" for booleans, "u" and "i" for integers, and "f" for floats.
    if array.dtype.kind not in "buif" or array.ndim < 2 or not array.size:
        raise BadDataError(
            f"the samples are {array.dtype} {array.shape}, which is not a batch of numeric "
            "samples; pass a non-empty numeric array with at least two dimensions, such as "
            "(samples, features)"
        )
    if array.dtype.kind == "f":
        check_finite(array)
    if as_images := to_images(array):
        images, pixel_range = as_images
        if array.dtype.kind == "f" and (unrounded := _unrounded(array, images, pixel_range)):
            return unrounded
        return _image_samples(array, images, pixel_range)
    if array.dtype.kind in "ui":
        return _integer_samples(array, tokens)
    return feature_samples(array)


def _unrounded(array: np.ndarray, images: np.ndarray, pixel_range: PixelRange) -> Samples | None:
    """Keep float images as floats if their 8-bit `images` would lose values; else return None."""
    pixels = _with_channels(array)
    assert pixels is not None
    if not float_images.merges_values(pixels, images[..., : pixels.shape[3]]):
        return None
    floats = np.ascontiguousarray(pixels.transpose(0, 3, 1, 2), np.float32)
    settings = {float_images.UNROUNDED: True}
    return Samples(
        floats, black_white=pixel_range, preprocessing=settings, revision=_UNROUNDED_REVISION
    )


def _with_channels(array: np.ndarray) -> np.ndarray | None:
    """Return images as (N, H, W, 1 or 3), or None if the array cannot hold images."""
    pixels = _as_channels_last(array)
    if pixels is None:
        return None
    return pixels[..., None] if pixels.ndim == 3 else pixels[..., :3]


def read_arrays(arrays: Sequence[np.ndarray], tokens: bool) -> list[Samples]:
    """Interpret each split's array alone. If some hold unrounded images, all get their format."""
    converted = [read_array(array, tokens) for array in arrays]
    unrounded = [each for each in converted if float_images.UNROUNDED in each.preprocessing]
    if not unrounded:
        return converted
    model = unrounded[0]
    channels = model.items.shape[1]
    for position, (array, samples) in enumerate(zip(arrays, converted, strict=True)):
        if samples.items.dtype == np.uint8 or float_images.UNROUNDED in samples.preprocessing:
            floats = _as_float_images(array, channels, samples.black_white, model.black_white)
            converted[position] = replace(model, items=floats)
    return converted


def _as_float_images(
    array: np.ndarray, channels: int, given_range: PixelRange, wanted_range: PixelRange
) -> np.ndarray:
    """Convert images to float32 (N, channels, H, W), and map them to another pixel range."""
    pixels = _with_channels(array)
    if pixels is None:
        raise BadDataError(
            f"the samples have shape {array.shape[1:]}, but this model was trained on images; "
            "pass them in the same form as the training data"
        )
    floats = pixels.transpose(0, 3, 1, 2).astype(np.float32)
    if given_range != wanted_range:
        (given_black, given_white), (black, white) = given_range, wanted_range
        fractions = (floats - given_black) / (given_white - given_black)
        floats = black + fractions * (white - black)
    if floats.shape[1] > channels and (floats == floats[:, :1]).all():  # Grey is decoded as RGB.
        return floats[:, :1]
    return np.repeat(floats, channels, axis=1) if floats.shape[1] == 1 else floats


def match_unrounded_images(array: np.ndarray, channels: int, black_white: PixelRange) -> np.ndarray:
    """Convert new images for a model that was trained on unrounded float images.

    Floats are taken to have the training range `black_white`, and integers that of their bits.
    """
    given_range = black_white
    if array.dtype.kind == "f":
        check_finite(array)
    else:
        given_range = 0.0, float(np.iinfo(np.uint16).max if array.dtype == np.uint16 else 255)
    return _as_float_images(array, channels, given_range, black_white)


def _image_samples(original: np.ndarray, images: np.ndarray, pixel_range: PixelRange) -> Samples:
    """Wrap the `images` converted from `original`, with a note if its pixel range is unusual."""
    black, white = pixel_range
    if original.dtype.kind == "f":
        has_channel_axis = original.ndim == 4
        has_usual_range = pixel_range == (0, 1) and has_channel_axis
    else:
        is_binary = white == 1
        has_usual_range = pixel_range == UINT8_RANGE or is_binary
    if has_usual_range:
        return Samples(images, black_white=pixel_range)
    note = Info(f"the samples are read as images: {black:g} is black, {white:g} is white")
    return Samples(images, (note,), corrected=True, black_white=pixel_range)


def _integer_samples(array: np.ndarray, tokens: bool) -> Samples:
    """Interpret integers that are not images as token IDs or, failing that, as features."""
    low = int(array.min())
    high = int(array.max())
    # Non-negative integers are token IDs, unless they have the shape of images with channels or
    # look like flattened 8-bit images.
    like_flat_images = array.shape[1] in FLAT_IMAGE_SHAPES and array.ndim == 2 and high <= 255
    like_tokens = low >= 0 and array.ndim < 4 and not like_flat_images
    if tokens or like_tokens:
        note = Info(
            f"the samples are read as token IDs from {low} to {high:,}; convert them to float "
            "if they are features"
        )
        notes: tuple[str, ...] = () if tokens else (note,)  # Only a guess needs to be reported.
        return Samples(array.astype(np.int64, copy=False), notes)
    return Samples(array.astype(np.float32), _flat_image_hint(array), corrected=True)


def feature_samples(array: np.ndarray) -> Samples:
    """Convert floats or booleans to float32 features."""
    with np.errstate(over="ignore"):
        numbers = array.astype(np.float32, copy=False)
    may_have_overflowed = array.itemsize > 4  # The dtype is wider than float32.
    if may_have_overflowed and not np.isfinite(numbers).all():
        raise BadDataError(
            "some values are too large for float32; scale them so that no feature exceeds 3.4e38 "
            "in magnitude"
        )
    return Samples(numbers, _flat_image_hint(array))


def check_finite(array: np.ndarray) -> None:
    """Raise a ValueError if an array has infinite or missing values."""
    if array.size and not np.isfinite([array.min(), array.max()]).all():
        is_invalid = ~np.isfinite(array)
        invalid_rows = np.unique(np.nonzero(is_invalid)[0])
        raise BadDataError(
            f"{int(is_invalid.sum()):,} values are missing or infinite, the first in sample "
            f"{invalid_rows[0]}; replace them with finite numbers or remove the "
            f"{len(invalid_rows):,} affected samples"
        )


def _flat_image_hint(array: np.ndarray) -> tuple[str, ...]:
    """Suggest `data.image_size` if feature vectors look like flattened images."""
    if array.ndim != 2 or array.shape[1] not in FLAT_IMAGE_SHAPES:
        return ()
    if array.min() < 0 or array.max() > 255:
        return ()
    side = FLAT_IMAGE_SHAPES[array.shape[1]][1]
    hint = (
        f"each sample is read as {array.shape[1]} features; set data.image_size={side} to read "
        f"them as {side}x{side} images"
    )
    return (Info(hint),)


def to_images(
    array: np.ndarray, black_white: PixelRange | None = None
) -> tuple[np.ndarray, PixelRange] | None:
    """Convert an array to uint8 RGB images (N, H, W, 3), or return None if it does not hold images.

    The result is (images, (black, white)), where black and white are the original pixel values that
    were mapped to 0 and 255.

    Args:
        array: integers or floats.
        black_white: the pixel range; None to detect it.
    """
    pixels = _as_channels_last(array)
    if pixels is None:
        return None
    low = float(pixels.min())
    high = float(pixels.max())
    detect_range = _float_range if pixels.dtype.kind == "f" else _integer_range
    pixel_range = black_white or detect_range(pixels, low, high)
    if pixel_range is None:
        return None
    black, white = pixel_range
    # A detected range covers all values. A given one comes from the training images, and new images
    # may be brighter. Values up to twice `white` are accepted and clipped, unless `white` is 1, in
    # which case any larger value is rejected.
    limit = white if white == 1 else 2 * white
    if low < black or high > limit:
        return None
    if high > white:
        pixels = np.minimum(pixels, pixels.dtype.type(white))
    return _as_rgb(_to_uint8(pixels, pixel_range)), pixel_range


def _as_channels_last(array: np.ndarray) -> np.ndarray | None:
    """Return an array as (N, H, W) or (N, H, W, channels), or None if it cannot hold images."""
    if array.dtype.kind == "b" or array.ndim not in (3, 4):
        return None
    if array.ndim == 4 and array.shape[3] not in CHANNELS:
        if array.shape[1] not in CHANNELS:
            return None
        array = array.transpose(0, 2, 3, 1)
    has_four_channels = array.shape[3:] == (4,)
    if has_four_channels and array[..., 3].min() != array[..., 3].max():
        return None  # A fourth channel that varies is data, not alpha.
    return array


def _to_uint8(pixels: np.ndarray, pixel_range: PixelRange) -> np.ndarray:
    """Map the pixel range linearly to the integers from 0 to 255."""
    black, white = pixel_range
    needs_rescaling = pixel_range != UINT8_RANGE or pixels.dtype.kind == "f"
    if not needs_rescaling:
        return pixels.astype(np.uint8, copy=False)
    levels = np.empty_like(pixels, np.uint8, subok=False)
    images_per_chunk = max(1, _RESCALED_VALUES // pixels[0].size)
    for chunk in batch_slices(len(pixels), images_per_chunk):
        shifted = pixels[chunk] - np.float32(black) if black else pixels[chunk]
        levels[chunk] = np.rint(shifted * np.float32(255 / (white - black)))
    return levels


def _as_rgb(images: np.ndarray) -> np.ndarray:
    """Give greyscale images three equal channels, and drop an alpha channel."""
    if images.ndim == 3:
        images = images[..., None]
    if images.shape[3] == 1:
        images = np.repeat(images, 3, axis=3)
    return images[..., :3]


def _integer_range(array: np.ndarray, low: float, high: float) -> PixelRange | None:
    """Guess the (black, white) pixel values of integer images; return None for other data.

    `low` and `high` are the array's minimum and maximum.
    """
    # Integers (N, H, W) with large values may be token IDs, so they must be uint16 to be images.
    may_have_16_bits = array.dtype == np.uint16 or array.ndim == 4
    if low < 0 or high >= (2**16 if may_have_16_bits else 2**8):
        return None
    # Scanners often use only 10 or 12 of the 16 bits, so white is the smallest 2ᵏ − 1 that is at
    # least `high`. For example, a maximum of 4000 gives 4095.
    if high > 255:
        return 0.0, float(2 ** int(high).bit_length() - 1)
    if high < DARK:  # The brightest value becomes white, as in binary images.
        return 0.0, max(high, 1.0)
    return UINT8_RANGE


def _float_range(array: np.ndarray, low: float, high: float) -> PixelRange | None:
    """Guess the (black, white) pixel values of float images; return None for other data.

    `low` and `high` are the array's minimum and maximum.
    """
    lacks_channels = array.ndim == 3
    is_within_0_and_1 = low >= 0 and high <= 1
    if is_within_0_and_1 and not lacks_channels:  # This is the usual format of float images.
        return 0.0, 1.0

    # Any other array could also hold features, so it needs more evidence of being images.
    height, width = array.shape[1:3]
    like_time_series = min(height, width) < 8 or max(height, width) > 2 * min(height, width)
    is_constant = high <= low
    if like_time_series or is_constant:
        return None
    has_8_bit_levels = _is_quantized(array)
    if lacks_channels and not has_8_bit_levels:
        return None

    if float_images.has_extreme_pixels(array[..., None] if lacks_channels else array):
        return None  # The minimum and the maximum say nothing about black and white.

    is_rgb = array.shape[3:] == (3,)
    if low >= 0 and high <= 255 and (has_8_bit_levels or is_rgb):
        if high <= 1:
            return 0.0, 1.0
        if high < DARK:  # The brightest value becomes white.
            return 0.0, high
        return UINT8_RANGE
    # Images that were scaled to [−1, 1] have dark pixels well below 0.
    if -1 <= low < -0.5 and high <= 1:
        return -1.0, 1.0
    return None


def _is_quantized(array: np.ndarray) -> bool:
    """Return whether an array has 3 to 256 distinct values, as rescaled 8-bit pixels do."""
    # Only evenly spaced samples are inspected, which have about `_MAX_INSPECTED` values in all.
    inspected_samples = max(1, _MAX_INSPECTED // max(1, array[0].size))
    stride = max(1, len(array) // inspected_samples)
    return 2 < len(np.unique(array[::stride])) <= _LEVELS


def match_training_format(
    samples: Any, kind: np.dtype, shape: tuple[int, ...], black_white: PixelRange
) -> np.ndarray:
    """Convert an array to the dtype, layout and pixel range that a model was trained on.

    Args:
        samples: (N, …), in the same form as the training data.
        kind, shape: the dtype and shape of a converted training sample.
        black_white: the pixel range of the training images.

    Raises:
        BadDataError: the samples are incompatible with the training data.
    """
    array = np.asarray(samples)
    is_numeric = array.dtype.kind in "buif"
    training_dtype = kind  # This argument is a whole dtype, unlike the letter `dtype.kind`.
    trained_on_features = training_dtype.kind == "f"
    trained_on_images = training_dtype == np.uint8

    if trained_on_features and is_numeric:  # Such a model takes any numbers without rescaling.
        check_finite(array.astype(np.float32, copy=False))
        return array.astype(np.float32, copy=False)
    # If the training images were standardized, black and white have one value per channel.
    has_range_per_channel = np.ndim(black_white[0]) > 0
    if has_range_per_channel:
        return _restore_pixels(array, *black_white)
    if not trained_on_images and array.dtype.kind in "ui":  # The samples are token IDs.
        return array

    low, high = (array.min(), array.max()) if array.size else (0, 0)
    # A model that was trained on 0 to 255 or on 0 to 1 accepts both ranges.
    accepts_both_ranges = black_white in (UINT8_RANGE, (0.0, 1.0))
    if trained_on_images and is_numeric:
        unflattened = unflatten_images(array, *shape[:2])  # It is None unless the images are flat.
        pixels = array if unflattened is None else unflattened
        pixel_range = black_white
        if accepts_both_ranges:
            pixel_range = _range_of_new_images(array, high, black_white)
        if converted := to_images(pixels, pixel_range):
            images, _ = converted
            return images

    # No conversion has succeeded.
    if not trained_on_images:
        expected = f"{training_dtype}"
    elif accepts_both_ranges:
        expected = "images: integers from 0 to 255, or floats from 0 to 1"
    else:
        expected = f"images with values from {black_white[0]:g} to {black_white[1]:g}"
    raise BadDataError(
        f"the samples are {array.dtype} from {low:.3g} to {high:.3g}, but this model was trained "
        f"on {expected}; convert the samples to that format"
    )


def _restore_pixels(array: np.ndarray, black: Any, white: Any) -> np.ndarray:
    """Convert float images that were standardized like the training images to uint8 images.

    `black` and `white` hold, for each channel, the standardized values of the pixels 0 and 255.
    """
    if (
        array.dtype.kind == "f"
        and float_images.channel_axis("float32", array.shape[1:]) is not None
    ):
        check_finite(array)
        return float_images.to_pixels(array.astype(np.float32), black, white)
    raise BadDataError(
        f"the samples are {array.dtype} {array.shape[1:]}, but this model was trained on "
        "standardized float images; apply the same transform as for training"
    )


def _range_of_new_images(array: np.ndarray, high: Any, training_range: PixelRange) -> PixelRange:
    """Choose between the ranges 0 to 1 and 0 to 255 for new images whose maximum is `high`."""
    # Integers up to 1 are very dark 8-bit pixels if the model was trained on 0 to 255. In all other
    # cases, values up to 1 are fractions of white.
    may_be_fractions = array.dtype.kind == "f" or training_range != UINT8_RANGE
    return (0.0, 1.0) if high <= 1 and may_be_fractions else UINT8_RANGE


def resize_to_square(items: np.ndarray, side: int) -> np.ndarray:
    """Resize images to side × side, or reshape flattened images of that size.

    Raises:
        BadDataError: the samples are not images.
    """
    items = np.asanyarray(items)
    # Images without a pixel range, such as standardized ones, have been kept as float32.
    # `channel_axis` recognizes them by their shape, and returns None for all other samples.
    are_float_images = float_images.channel_axis(items.dtype, items.shape[1:]) is not None
    if are_float_images:
        return float_images.transform(items, lambda images: fit_images(images, side, side))
    if items.dtype == np.uint8:
        return fit_images(items, side, side)

    # Any other samples must be flattened images of exactly this size.
    pixels = unflatten_images(items, side, side)
    if pixels is not None:
        is_byte_range = items.max() > 1
        if not is_byte_range:  # The values are fractions of white.
            pixels = pixels * np.float32(255)
        if converted := to_images(np.rint(pixels), UINT8_RANGE):
            images, _ = converted
            return images
    raise BadDataError(
        f"data.image_size={side} applies only to images, but the samples are {items.dtype} "
        f"arrays of shape {items.shape[1:]}; remove the setting"
    )


def fit_images(items: np.ndarray, height: int, width: int) -> np.ndarray:
    """Centre-crop images (N, H, W, channels) to the target aspect ratio and resize them."""
    from PIL import Image, ImageOps

    if items.shape[1:3] == (height, width):
        return items

    def fit(item: np.ndarray) -> np.ndarray:
        image = Image.fromarray(np.ascontiguousarray(item))
        return np.asarray(ImageOps.fit(image, (width, height), Image.Resampling.BICUBIC))

    bytes_per_position = items[:, :1, :1].nbytes  # the size of one pixel of every image
    needed_bytes = bytes_per_position * height * width
    if needed_bytes > process_memory():
        raise BadDataError(
            f"{len(items):,} images of {width}x{height} need {decimal(needed_bytes)}, more "
            "than this machine's memory; lower data.image_size"
        )
    resized = np.empty((len(items), height, width, items.shape[3]), items.dtype)
    for index, item in enumerate(items):
        if items.dtype == np.uint8:
            resized[index] = fit(item)
        else:
            # Pillow's float images have only one channel, so each channel is resized separately.
            # Bicubic interpolation can overshoot, so the result is clipped to the channel's range.
            planes = [
                fit(plane).clip(plane.min(), plane.max()) for plane in item.transpose(2, 0, 1)
            ]
            resized[index] = np.stack(planes, 2)
    return resized


def unflatten_images(items: np.ndarray, height: int, width: int) -> np.ndarray | None:
    """Reshape flattened images to (N, c, H, W), or return None if their length does not fit."""
    channels = items.shape[1] // (height * width) if items.ndim == 2 else 0
    if channels not in (1, 3) or channels * height * width != items.shape[1]:
        return None
    return items.reshape(-1, channels, height, width)


def pad_tokens(samples: Iterable[Any]) -> tuple[np.ndarray, str]:
    """Right-pad token sequences to equal length; return the array and a message that says so.

    Raises:
        BadDataError: the samples are not sequences of integers.
    """
    rows = [np.asarray(sample) for sample in samples]
    are_sequences = all(row.ndim == 1 for row in rows)
    if not are_sequences or any(row.dtype.kind not in "ui" for row in rows if len(row)):
        raise BadDataError(
            "the samples differ in size, and only sequences of token IDs are padded "
            "automatically; give all samples the same shape, or pass images as a folder to have "
            "them resized"
        )
    lengths = np.array([len(row) for row in rows])
    return pad_flat_tokens(np.concatenate(rows), lengths)


def pad_flat_tokens(flat: np.ndarray, lengths: np.ndarray) -> tuple[np.ndarray, str]:
    """Do the work of `pad_tokens` for sequences of these `lengths` that are joined end to end."""
    longest = int(lengths.max())
    cause = f"sample {lengths.argmax() + 1:,} has {longest:,} tokens"
    check_padding(len(lengths) * longest, len(flat), cause, "truncate the longest samples")
    tokens = np.full((len(lengths), max(1, longest)), PAD, np.int64)
    has_token = np.arange(tokens.shape[1]) < lengths[:, None]  # the leading positions of each row
    tokens[has_token] = flat
    return tokens, padding_note(int(lengths.min()), int(lengths.max()))


def pad_to_longest(token_arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Pad arrays of token IDs (N, length) on the right to a common length."""
    longest = max(array.shape[1] for array in token_arrays)
    return [pad_to_length(array, longest) for array in token_arrays]


def pad_to_length(token_ids: np.ndarray, length: int) -> np.ndarray:
    """Pad an array of token IDs on the right if its sequences are shorter than `length`."""
    padding = max(0, length - token_ids.shape[1])
    return np.pad(token_ids, ((0, 0), (0, padding)), constant_values=PAD)


def padding_note(least: int, most: int) -> str:
    """Return a message saying that sequences of `least` to `most` tokens were padded."""
    return Info(
        f"the samples have {least:,} to {most:,} tokens; shorter ones are padded with {PAD}"
    )


class Concatenation:
    """Training and test arrays that can be read as one array without copying them."""

    def __init__(self, train: np.ndarray, test: np.ndarray) -> None:
        """Wrap training and test arrays that have the same dtype and sample shape."""
        self.train = train
        self.test = test
        self.dtype = train.dtype
        self.nbytes = train.nbytes + test.nbytes
        self.shape = (len(train) + len(test), *train.shape[1:])

    def __len__(self) -> int:
        """Return the total number of samples."""
        return self.shape[0]

    def __getitem__(self, rows: slice | np.ndarray) -> np.ndarray:
        """Index the training and test samples as one array, by a slice or by sorted indices."""
        num_train = len(self.train)
        if isinstance(rows, slice):
            start, stop, _ = rows.indices(len(self))
            if stop <= num_train:
                return self.train[start:stop]
            return self[np.arange(start, stop)]
        train_rows = rows[rows < num_train]
        test_rows = rows[rows >= num_train] - num_train
        return np.concatenate([self.train[train_rows], self.test[test_rows]])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        """Copy the training and test samples into one array."""
        return np.concatenate([self.train, self.test], dtype=dtype)
