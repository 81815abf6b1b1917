"""Decode many small PNG files quickly, if they are alike and have no metadata.

Opening a file with Pillow takes several times as long as decompressing a 28 × 28 image. This module
reads the header itself, and gives Pillow only the compressed pixels.

A PNG file is an 8-byte signature followed by chunks. Each chunk consists of the length of its data
(4 bytes), its type (4 bytes), the data and a checksum (4 bytes). A file is plain if it has 8-bit
grayscale or RGB pixels, and only these three chunks:

    IHDR   the header, whose 13 bytes of data are the width, the height and five format fields
    IDAT   the compressed pixels
    IEND   the end marker, which has no data
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

_START = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"
"""The PNG signature, followed by the length (13) and the type of the header chunk."""
_END = b"\0\0\0\0IEND\xaeB`\x82"
"""The whole end chunk, which is the same in every file."""
_HEADER = 33
"""The number of bytes in the signature and the header chunk together."""
_SIZE_FIELDS = slice(16, 24)
"""The position of the width and the height in the file."""
_MODE_FIELDS = slice(24, 29)
"""The position of the format fields: bit depth, colour type, compression, filter and interlace."""
_PIXELS = slice(_HEADER + 8, -4 - len(_END))
"""The position of the pixel chunk's data: after its length and type, and before its checksum."""
_MODES = {b"\x08\0\0\0\0": "L", b"\x08\x02\0\0\0": "RGB"}
"""Pillow's mode by format fields: 8 bits, the colour type 0 (gray) or 2 (RGB), and three zeros."""
_MAX_PIXELS = 1 << 20
"""The largest image, in pixels, that this module decodes."""


class Header(NamedTuple):
    """The (width, height) and the Pillow mode of plain PNG files."""

    size: tuple[int, int]
    mode: str

    def decode(self, content: bytes) -> bytes:
        """Return the pixels of one such file, row by row."""
        from PIL import Image

        # "zip" is Pillow's decoder for PNG pixels, and its argument is the mode that the file has.
        return Image.frombytes(self.mode, self.size, content[_PIXELS], "zip", self.mode).tobytes()


def common_header(sources: Iterable[Any]) -> Header | None:
    """Return the header if all `sources` are the bytes of plain PNG files that share it."""
    header = b""  # The first file supplies these bytes, and all others must start with them too.
    for content in sources:
        if not isinstance(content, bytes):
            return None
        if not header:
            header = content[:_HEADER]
        # A pixel chunk that fills all space up to the end chunk starts with this length and type.
        pixel_chunk_start = struct.pack(">I4s", len(content[_PIXELS]), b"IDAT")
        has_three_chunks = content.startswith(header + pixel_chunk_start) and content.endswith(_END)
        if not has_three_chunks:
            return None

    if not header.startswith(_START) or header[_MODE_FIELDS] not in _MODES:
        return None
    width, height = struct.unpack(">II", header[_SIZE_FIELDS])
    if not 0 < width * height <= _MAX_PIXELS:
        return None
    return Header((width, height), _MODES[header[_MODE_FIELDS]])
