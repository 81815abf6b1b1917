"""Decode image files to upright 8-bit RGB arrays of one common size.

`EncodedImages` gives the path or the bytes of each file. A `Decoder` first scans all files for
their size and bit depth, and then decodes them in blocks. 16-bit pixels are shifted right until
the brightest one in the dataset fits into 8 bits.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import BytesIO
from typing import Any, NamedTuple

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.machine import cpu_count
from fedscale.data.custom.images.image_files import (
    TooManyPixelsError,
    ends_with_pixels,
    open_image,
    without_size_warnings,
)
from fedscale.data.custom.images.progress import Progress
from fedscale.data.custom.table import BadDataError, EncodedImages, join_first

BLOCK = 256
"""Number of images decoded at a time."""
_MAX_BLOCK_PIXELS = 1 << 26
"""Large images are decoded in smaller blocks, of about this many pixels."""
_MIN_THREADED_BYTES = 4096
"""For smaller images that are already in memory, threads cost more time than they save."""
_COLOUR16 = re.compile(r"(RGB[AX]?|LA);16([BLN])")
"""Pillow's raw modes for 16-bit multi-channel pixels: the channels, then the byte order."""


class _ImageProperties(NamedTuple):
    """What `_inspect` finds in one image file."""

    size: tuple[int, int]
    """(width, height) after EXIF rotation."""
    brightest: int
    """The largest value of a 16-bit image, and 0 for an 8-bit image."""
    is_colour16: bool
    has_frames: bool
    plain_mode: str
    """The mode, L or RGB, for a PNG file whose pixels need no conversion, and otherwise empty."""


class _Scan(NamedTuple):
    """What a pass over all files has found.

    `sizes` counts the images of each (width, height). The brightest values are those of the 16-bit
    grey images and of the 16-bit colour images; each is 0 if there are no images of that kind.
    `plain_mode` is the one that all images have, or else empty.
    """

    sizes: Counter[tuple[int, int]]
    brightest_grey: int
    brightest_colour: int
    multi_frame_count: int
    plain_mode: str


class Decoder:
    """Decodes a sequence of images in order, using all CPU cores.

    Attributes:
        grey: whether all images are known to be grayscale.
        size: the (width, height) of the decoded images.
        shift: the number of low bits that are dropped from 16-bit values.
        resized: the number of images that are resized to the most common size.
        notes: messages for the user.
    """

    def __init__(self, encoded: EncodedImages, side: int = 0) -> None:
        """Scan the images to find their most common size and their bit depth.

        Args:
            encoded: the encoded images.
            side: resize to squares of this side length; 0 uses the most common size.

        Raises:
            BadDataError: some files are not images.
        """
        self.encoded = encoded
        self.threads = cpu_count()
        try:
            scan = self._scan(partial(_inspect, verifies=False))
        except TooManyPixelsError:
            raise
        except BadDataError:  # The message should also count the files with damaged pixels.
            scan = self._scan(_inspect)

        # 16-bit grey and colour images each need some shift to fit into 8 bits, and all images use
        # the larger one. Without 16-bit images, `needed_shifts` is empty and the shift is unused.
        maxima = scan.brightest_grey, scan.brightest_colour
        needed_shifts = {bits_to_drop(maximum) for maximum in maxima if maximum}
        self.shift = max(needed_shifts, default=8)
        # The revision marks the dataset's hash if 16-bit colour images do not simply lose 8 bits.
        has_other_shift = scan.brightest_colour > 0 and needed_shifts != {8}
        self.revision = int(has_other_shift)

        # Each item is (size, count). This finds the most common size, and the smallest in a tie.
        common_size, common_count = min(scan.sizes.items(), key=lambda item: (-item[1], item[0]))
        self.side = side
        self.size = (side, side) if side else common_size
        self.resized = 0 if side else len(encoded) - common_count
        self._plain_mode = scan.plain_mode if scan.sizes.keys() == {self.size} else ""
        self.grey = self._plain_mode == "L"

        self.notes: list[str] = []
        if scan.multi_frame_count:
            self.notes.append(
                f"{scan.multi_frame_count:,} images have several frames; only the first is used"
            )
        if self.resized:
            self.notes.append(
                f"{self.resized:,} of {len(encoded):,} images are resized to "
                f"{self.size[0]}x{self.size[1]}, the most common size"
            )

    def _scan(self, inspect: Callable[[str | bytes], _ImageProperties]) -> _Scan:
        """Count the images of each size, and find the brightest 16-bit values."""
        plain_modes = set()
        sizes: Counter[tuple[int, int]] = Counter()
        brightest_grey = brightest_colour = multi_frame_count = 0
        for block in self._map_in_blocks(inspect, "checking images", BLOCK):
            for size, brightest, is_colour16, has_frames, plain_mode in block:
                plain_modes.add(plain_mode)
                multi_frame_count += has_frames
                sizes[size] += 1
                if is_colour16:
                    brightest_colour = max(brightest_colour, brightest)
                else:
                    brightest_grey = max(brightest_grey, brightest)
        common_mode = plain_modes.pop() if len(plain_modes) == 1 else ""
        return _Scan(sizes, brightest_grey, brightest_colour, multi_frame_count, common_mode)

    def __iter__(self) -> Iterator[np.ndarray]:
        """Yield batches of decoded images as uint8 (n, H, W, 3)."""
        return self.batches(3)

    def batches(self, channels: int) -> Iterator[np.ndarray]:
        """Yield batches of decoded images as uint8 (n, H, W, channels); 1 channel needs `grey`.

        Raises:
            BadDataError: some files are truncated.
        """
        width, height = self.size
        block_size = min(BLOCK, max(1, _MAX_BLOCK_PIXELS // (width * height)))
        if not self._plain_mode:
            decode = partial(decode_image, size=self.size, shift=self.shift, shrink=bool(self.side))
            yield from map(np.stack, self._map_in_blocks(decode, "decoding images", block_size))
            return
        for block in self._map_in_blocks(_pixel_bytes, "decoding images", block_size):
            images = np.frombuffer(b"".join(block), np.uint8).reshape(len(block), height, width, -1)
            repeats = channels // images.shape[3]  # 3 if grey images are requested as RGB, else 1
            yield np.concatenate([images] * repeats, axis=3)

    def _map_in_blocks(self, work: Any, activity: str, block_size: int) -> Iterator[list[Any]]:
        """Apply `work` to each file's path or bytes, and yield the results in lists.

        Raises:
            BadDataError: an image is too large, or `work` has failed on some files. In the second
                case, all files are tried first, so that the message can count them.
        """
        errors: dict[int, Exception] = {}
        threaded = not _is_small(self.encoded.get(0))
        count = len(self.encoded)
        progress = Progress(activity, count)

        def process(index: int) -> Any:
            try:
                return work(self.encoded.get(index))
            except MemoryError:
                raise
            except TooManyPixelsError:
                raise TooManyPixelsError(self.encoded.name(index)) from None
            except Exception as error:  # decoders raise OSError, SyntaxError, struct.error, ...
                errors[index] = error.with_traceback(None)
                return None

        with ThreadPoolExecutor(self.threads) as pool:
            map_block = pool.map if threaded else map
            for block in batch_slices(count, block_size):
                results = []
                with without_size_warnings():
                    for result in map_block(process, range(count)[block]):
                        results.append(result)
                        progress.advance()
                if not errors:  # After a failure, the loop only finds other broken files.
                    yield results
        if errors:
            raise self._unreadable(errors)

    def _unreadable(self, errors: dict[int, Exception]) -> BadDataError:
        """Return the error that names the broken files, and the first one's cause."""
        from PIL import UnidentifiedImageError

        indices = sorted(errors, key=self.encoded.name)
        names = [self.encoded.name(index) for index in indices]
        error = errors[indices[0]]
        is_unknown_format = isinstance(error, UnidentifiedImageError)
        cause = "its format is unknown" if is_unknown_format else str(error)[:200]
        return BadDataError(
            f"{len(names):,} of {len(self.encoded):,} files are not readable 8-bit or 16-bit "
            f"images: {join_first(names)} (the first: {cause}); replace or remove them"
        )


def _is_small(source: str | bytes) -> bool:
    return isinstance(source, bytes) and len(source) < _MIN_THREADED_BYTES


def _pixel_bytes(source: str | bytes) -> bytes:
    """Return the pixels of a plain PNG file, row by row."""
    with open_image(source, formats=["PNG"]) as image:
        return bytes(image.tobytes())


def decode_image(
    source: Any, size: tuple[int, int] | None = None, shift: int = 8, shrink: bool = False
) -> np.ndarray:
    """Decode one image to uint8 (H, W, 3), applying EXIF rotation and a white background.

    Args:
        source: a path, the bytes of a file, or a PIL image.
        size: target (W, H); other sizes are centre-cropped and resized (bicubic).
        shift: number of low bits dropped from 16-bit values.
        shrink: whether a JPEG may be decoded at reduced resolution, which is faster.

    Raises:
        ValueError: the image has 32-bit values, whose range is unknown.
    """
    from PIL import Image, ImageOps

    with open_image(source) as image:
        if image.mode in ("I", "F") and not _is_grey16(image):
            raise ValueError(
                f"images with 32-bit pixels (Pillow mode {image.mode}) are not supported; save the "
                "image with 8 or 16 bits per channel"
            )
        if shrink and size:  # `draft` lets the JPEG decoder scale down to at least this size.
            image.draft(None, (2 * max(size), 2 * max(size)))

        pixels16 = _upright_16_bit_pixels(image)  # It is None for an 8-bit image.
        if pixels16 is None:
            upright = ImageOps.exif_transpose(image)
        else:
            upright = Image.fromarray(_to_8_bits(pixels16, shift))

        if upright.has_transparency_data:
            upright = upright.convert("RGBA")
            upright = Image.alpha_composite(Image.new("RGBA", upright.size, "white"), upright)
        colour = upright if upright.mode == "RGB" else upright.convert("RGB")
        if size and colour.size != size:
            colour = ImageOps.fit(colour, size, Image.Resampling.BICUBIC)
    return np.asarray(colour)


def _to_8_bits(pixels: np.ndarray, shift: int) -> np.ndarray:
    """Reduce 16-bit pixels, (H, W) or (H, W, channels), to uint8 by dropping `shift` low bits."""
    reduced: np.ndarray = np.minimum(pixels >> shift, 255).astype(np.uint8)
    has_alpha = pixels.shape[2:] == (4,)
    if has_alpha:  # Alpha always spans the full 16 bits, even if the colours do not.
        reduced[..., 3] = pixels[..., 3] >> 8
    return reduced


def inspect_image(source: str | bytes) -> tuple[tuple[int, int], int]:
    """Return an image file's (width, height) after EXIF rotation, and its largest pixel value.

    The pixel value is measured only for 16-bit images; it is 0 for 8-bit images.
    """
    properties = _inspect(source)
    return properties.size, properties.brightest


def _inspect(source: str | bytes, verifies: bool = True) -> _ImageProperties:
    """Examine an image file. Without `verifies`, a PNG file is decoded only where necessary."""
    from PIL import ExifTags, Image

    with open_image(source) as image:
        width, height = image.size
        # These two calls need an undecoded image, so they precede `getexif`, which may decode it.
        is_colour16 = bool(_match_colour16_mode(image))
        brightest = brightest_value(image)
        # The `getexif` of a PNG file decodes it, to reach any metadata after its pixels.
        skips_pixels = not verifies and ends_with_pixels(image)
        exif = Image.Image.getexif(image) if skips_pixels else image.getexif()
        # These EXIF orientations turn the image by 90 degrees.
        is_rotated = exif.get(ExifTags.Base.Orientation, 1) in (5, 6, 7, 8)
        size = (height, width) if is_rotated else (width, height)
        # The further frames of a camera's JPEG file (MPO) are only previews.
        has_frames = image.format != "MPO" and getattr(image, "is_animated", False)
        # `info` holds metadata that may change the pixels, such as a rotation or transparency.
        is_plain = image.format == "PNG" and not (image.info or is_colour16)
        plain_mode = image.mode if is_plain and image.mode in ("L", "RGB") else ""
        return _ImageProperties(size, brightest, is_colour16, has_frames, plain_mode)


def brightest_value(image: Any) -> int:
    """Return the brightest value of a 16-bit PIL image, or 0 for any other image."""
    values = _upright_16_bit_pixels(image)
    if values is None:
        return 0
    return int(np.atleast_3d(values)[..., :3].max())  # The slice leaves out an alpha channel.


def bits_to_drop(most: int) -> int:
    """Return the right shift that converts 16-bit pixels with the maximum `most` to 8 bits.

    Scanners often use only 10 or 12 of the 16 bits. For example, a maximum of 4095 gives 4.
    """
    return max(0, most.bit_length() - 8)


# Pillow reduces 16-bit colour images to 8 bits. The functions below read their full depth.


def _upright_16_bit_pixels(image: Any) -> np.ndarray | None:
    """Return a 16-bit image's full-depth pixels after EXIF rotation; None for other images."""
    from PIL import ImageOps

    if _is_grey16(image):
        return np.asarray(ImageOps.exif_transpose(image))
    match = _match_colour16_mode(image)
    if not match:
        return None

    # Pillow keeps only the high byte of each value in a 16-bit image with several channels. To get
    # the low bytes too, the file is decoded with another raw mode than its own.
    content = lossless_source(image)
    raw_mode = match[0]  # For example, "RGB;16B"
    channels, byte_order = match.groups()  # The order is B (big-endian), L (little) or N (native).
    if channels == "LA":
        # A pixel has two bytes of grey (L) and two of alpha (A). Decoding it as 8-bit RGBA keeps
        # all four bytes, which are then viewed as two big-endian 16-bit values.
        grey_and_alpha = _decode_as(content, "RGBA").view(">u2")  # (H, W, 2)
        return grey_and_alpha[..., [0, 0, 0, 1]]  # RGBA, in which R, G and B are the grey value
    # With the opposite byte order, the byte that Pillow keeps is the low one.
    is_big_endian = byte_order == "B" or (byte_order == "N" and sys.byteorder == "big")
    opposite_order = "L" if is_big_endian else "B"
    low_bytes = _decode_as(content, f"{channels};16{opposite_order}")
    return (_decode_as(content, raw_mode).astype(np.uint16) << 8) | low_bytes


def _is_grey16(image: Any) -> bool:
    # Pillow's mode "I" has 32-bit integers, but a PNG file holds at most 16 bits per channel.
    return bool(image.mode.startswith("I;16") or (image.mode == "I" and image.format == "PNG"))


def _match_colour16_mode(image: Any) -> re.Match[str] | None:
    """Detect a 16-bit colour PNG or TIFF image that Pillow has opened but not yet decoded.

    Return a regex match of its raw pixel format, such as "RGB;16B", or None for other images.
    """
    tiles = getattr(image, "tile", None)
    if not tiles or image.format not in ("PNG", "TIFF"):
        return None
    # Until it decodes an image, Pillow keeps a list of tiles, (decoder, box, offset, arguments).
    # `arguments` is the raw mode, that is, the file's pixel format, or a tuple that starts with it.
    arguments = tiles[0][3]
    raw_mode = arguments if isinstance(arguments, str) else arguments[0]
    return _COLOUR16.fullmatch(raw_mode)


def lossless_source(image: Any) -> Any:
    """Replace a 16-bit colour PIL image by its file's bytes; return other inputs unchanged.

    Pillow would reduce such an image to 8 bits, whereas the bytes can be decoded at full depth.
    """
    # The method `getbands` identifies a PIL image.
    if not hasattr(image, "getbands") or not _match_colour16_mode(image):
        return image
    image.fp.seek(0)
    return image.fp.read()


def _decode_as(content: bytes, raw_mode: str) -> np.ndarray:
    """Decode an image file, unpacking its pixels with the given Pillow raw mode."""
    from PIL import Image, ImageOps

    image: Any
    with Image.open(BytesIO(content)) as image:
        for index, tile in enumerate(image.tile):
            # Replace the raw mode in the tile's last field, the decoder's arguments.
            old = tile[3]
            arguments = raw_mode if isinstance(old, str) else (raw_mode, *old[1:])
            # The new tile needs the type of the old one. That is a named tuple, which `_make`
            # creates, in recent versions of Pillow, and a plain tuple in older ones.
            make_tile = getattr(tile, "_make", tuple)
            image.tile[index] = make_tile((*tile[:3], arguments))
        return np.asarray(ImageOps.exif_transpose(image))
