"""Pictures in the formats of files, decoded: upright, of one size, all with as many bits."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO
from typing import Any

import numpy as np

from fedscale.data.custom.table import BadData, Pictures, few
from fedscale.machine import cpu_count

BLOCK = 256
"""Pictures that are decoded before they are written."""


def picture(
    source: Any, size: tuple[int, int] | None = None, shift: int = 8, shrink: bool = False
) -> np.ndarray:
    """Decode one picture: uint8 (H, W, 3), upright; what is transparent becomes white.

    Args:
        source: a path, a file's bytes, or a PIL image.
        size: (W, H) that it must have; others are cut to its proportions and resized (bicubic).
        shift: bits that values of 16 bits lose.
        shrink: whether JPEG may be decoded at a part of its size, which is faster.

    Raises:
        ValueError: values of 32 bits, whose black and white are not known.
    """
    from PIL import Image, ImageOps

    image = source if isinstance(source, Image.Image) else Image.open(_file(source))
    with image:
        long = _is_long(image)
        if image.mode in ("I", "F") and not long:
            raise ValueError(f"mode {image.mode}")
        if shrink and size:
            image.draft(None, (2 * max(size), 2 * max(size)))
        image = ImageOps.exif_transpose(image)
        if long:  # PIL cuts these off at 255
            image = Image.fromarray((np.asarray(image) >> shift).astype(np.uint8))
        if image.has_transparency_data:
            image = image.convert("RGBA")
            image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
        colour = image.convert("RGB")
    if size and colour.size != size:
        colour = ImageOps.fit(colour, size, Image.Resampling.BICUBIC)
    return np.asarray(colour)


def _file(source: str | bytes) -> Any:
    return BytesIO(source) if isinstance(source, bytes) else source


def _is_long(image: Any) -> bool:
    return bool(image.mode.startswith("I;16") or (image.mode == "I" and image.format == "PNG"))


def largest(image: Any) -> int:
    """Return the largest value of a PIL image that has 16 bits; 0 for others."""
    return int(np.asarray(image).max()) if _is_long(image) else 0


def shift_of(most: int) -> int:
    """Return the bits that all pictures lose; most: the largest value that one has.

    Scanners fill 12 of 16 bits, say.
    """
    return max(0, most.bit_length() - 8)


def looked_at(source: str | bytes) -> tuple[tuple[int, int], int]:
    """Return the (W, H) of a picture as it is seen, and its largest value if that has 16 bits."""
    from PIL import ExifTags, Image

    with Image.open(_file(source)) as image:
        width, height = image.size
        turned = image.getexif().get(ExifTags.Base.Orientation, 1) in (5, 6, 7, 8)
        return (height, width) if turned else (width, height), largest(image)


class Decoder:
    """Decodes pictures in the order of their numbers, on all processors."""

    def __init__(self, pictures: Pictures, side: int = 0) -> None:
        """Read sizes and values of 16 bits; the most frequent one becomes that of all.

        Args:
            pictures: what is decoded.
            side: of the squares that they become instead; 0 = none.

        Raises:
            BadData: some are no pictures.
        """
        self.pictures = pictures
        self.threads = cpu_count()
        sizes: Counter[tuple[int, int]] = Counter()
        most_light = 0
        for block in self._blocks(looked_at):
            sizes.update(size for size, _ in block)
            most_light = max(most_light, *(value for _, value in block))
        self.shift = shift_of(most_light)
        self.size, most = min(sizes.items(), key=lambda item: (-item[1], item[0]))
        self.resized, self.side = len(pictures) - most, side
        if side:
            self.size, self.resized = (side, side), 0

    def __iter__(self) -> Iterator[np.ndarray]:
        """Yield uint8 (n, H, W, 3) until all are through.

        Raises:
            BadData: some are cut short.
        """
        shrink = bool(self.side)
        for block in self._blocks(lambda encoded: picture(encoded, self.size, self.shift, shrink)):
            yield np.stack(block)

    def _blocks(self, work: Any) -> Iterator[list[Any]]:
        broken: list[str] = []

        def decode(number: int) -> Any:
            try:
                return work(self.pictures.get(number))
            except MemoryError:
                raise
            except Exception:  # decoders raise OSError, SyntaxError, struct.error, ...
                broken.append(self.pictures.name(number))
                return None

        with ThreadPoolExecutor(self.threads) as pool:
            for start in range(0, len(self.pictures), BLOCK):
                numbers = range(start, min(start + BLOCK, len(self.pictures)))
                pictures = list(pool.map(decode, numbers))
                if not broken:
                    yield pictures
        if broken:
            raise BadData(
                f"{len(broken):,} of {len(self.pictures):,} files are no whole pictures: "
                f"{few(sorted(broken))}; replace or remove them (read are 8 and 16 bits per value)"
            )
