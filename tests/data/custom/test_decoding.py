"""16-bit colour images keep the bits that they use."""

import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from torch.utils.data import DataLoader

from tests.data.custom.helpers import convert, is_corrected, warnings_of

pytestmark = pytest.mark.usefixtures("cache")


def png(pixels, colour_type=2):
    """Encode 16-bit pixels with PNG's Sub filter, which depends on the pixel size."""
    height, width, _ = pixels.shape
    filtered = np.diff(pixels.astype(">u2", order="C").view(np.uint8), axis=1, prepend=np.uint8(0))
    header = struct.pack(">IIBBBBB", width, height, 16, colour_type, 0, 0, 0)
    body = zlib.compress(b"".join(b"\1" + row.tobytes() for row in filtered))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk))
        for chunk in (b"IHDR" + header, b"IDAT" + body, b"IEND")
    )


def tiff(pixels, order, compress=False):
    body = pixels.astype(f"{order}u2").tobytes()
    body = zlib.compress(body) if compress else body
    tags = {256: pixels.shape[1], 257: len(pixels), 258: 16, 259: 8 if compress else 1, 262: 2}
    tags |= {273: 8 + 2 + 8 * 12 + 4, 277: 3, 279: len(body)}
    entries = b"".join(struct.pack(f"{order}HHIHH", tag, 3, 1, n, 0) for tag, n in tags.items())
    header = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HIH", 42, 8, len(tags))
    return header + entries + bytes(4) + body


def opaque(pixels):
    return np.dstack([pixels, np.full(pixels.shape[:2], 65535)])


ENCODERS = {
    "rgb.png": png,
    "rgba.png": lambda pixels: png(opaque(pixels), 6),
    "grey-alpha.png": lambda pixels: png(opaque(pixels[..., :1]), 4),
    "little.tif": lambda pixels: tiff(pixels, "<"),
    "big.tif": lambda pixels: tiff(pixels, ">"),
    "deflate.tif": lambda pixels: tiff(pixels, ">", True),
}


def write_scans(name, bits):
    images = np.random.default_rng(0).integers(2**bits, size=(10, 6, 9, 3), dtype=np.uint16)
    paths = [Path(f"scans/{index // 5}/{index}-{name}") for index in range(10)]
    for path, image in zip(paths, images, strict=True):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(ENCODERS[name](image))
    return images[..., :1] if name.startswith("grey") else images, paths


@pytest.mark.slow_except("rgb.png-10", "grey-alpha.png-16")
@pytest.mark.parametrize("bits", [10, 16])
@pytest.mark.parametrize("name", ENCODERS)
def test_the_highest_used_bits_are_kept(name, bits):
    images, _ = write_scans(name, bits)
    data = convert("scans")
    assert (data.items == images >> (bits - 8)).all()
    assert is_corrected("scans") == (bits < 16)


def test_pil_images_are_read_at_full_depth_or_reported():
    images, paths = write_scans("rgb.png", 10)
    items = [(Image.open(path), path.parent.name) for path in paths]
    assert (convert(DataLoader(items)).items == images >> 2).all()
    truncated = [(image.convert("RGB"), label) for image, label in items]
    assert "16 bits" in warnings_of(convert(DataLoader(truncated)))
