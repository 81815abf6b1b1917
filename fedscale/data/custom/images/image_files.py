"""Open image files with Pillow, within its limit on the number of pixels."""

from __future__ import annotations

import os
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from io import BytesIO
from typing import Any

from fedscale.data.custom.table import BadDataError

_LARGE_PIXELS = 1 << 25
"""A larger image needs about half a gigabyte while it is decoded."""
_CHUNK_HEADER_BYTES = 8
_CHECKSUM_BYTES = 4
"""A chunk of a PNG file has a header with its length and type, then its data, then a checksum."""
_large_image_lock = threading.RLock()


class TooManyPixelsError(BadDataError):
    """Raised for an image that Pillow refuses to decode because of its size."""

    def __init__(self, name: str = "the image") -> None:
        from PIL import Image

        limit = 2 * (Image.MAX_IMAGE_PIXELS or 0)  # Up to this size, Pillow only warns.
        super().__init__(
            f"{name} has more than {limit:,} pixels, the limit for one image; shrink it or cut it "
            "into tiles"
        )


@contextmanager
def open_image(source: Any, formats: list[str] | None = None) -> Iterator[Any]:
    """Open a path, the bytes of a file or a PIL image. Threads take turns with large images.

    Raises:
        TooManyPixelsError: the file's header states too many pixels. Nothing has been decoded.
    """
    from PIL import Image

    image = source
    try:
        if not isinstance(source, Image.Image):
            file = BytesIO(source) if isinstance(source, bytes) else source
            image = Image.open(file, formats=formats)
        is_large = image.width * image.height > _LARGE_PIXELS
        with image, _large_image_lock if is_large else nullcontext():
            yield image
    except Image.DecompressionBombError:
        raise TooManyPixelsError from None


def ends_with_pixels(image: Any) -> bool:
    """Return whether an undecoded image is a whole PNG file without metadata after its pixels."""
    if image.format != "PNG" or not image.tile:
        return False
    _, _, pixels_offset, _ = image.tile[0]
    image.fp.seek(pixels_offset - _CHUNK_HEADER_BYTES)
    while (header := image.fp.read(_CHUNK_HEADER_BYTES)).endswith(b"IDAT"):
        length = int.from_bytes(header[:4], "big")
        image.fp.seek(length + _CHECKSUM_BYTES, os.SEEK_CUR)
    return bool(header.endswith(b"IEND"))


@contextmanager
def without_size_warnings() -> Iterator[None]:
    """Silence Pillow's warning that an image within its limit may be a decompression bomb."""
    from PIL import Image

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Image.DecompressionBombWarning)
        yield
