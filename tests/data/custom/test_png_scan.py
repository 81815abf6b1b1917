"""The scan of a dataset's PNG files skips their pixels, but misses no metadata or damage."""

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import ExifTags, Image, PngImagePlugin

from fedscale.data.custom.images.decoding import Decoder
from fedscale.data.custom.table import BadDataError, EncodedImages

PIXELS = np.random.default_rng(0).integers(0, 256, (200, 300, 3), np.uint8)


def png(**options):
    file = io.BytesIO()
    Image.fromarray(PIXELS).save(file, "PNG", **options)
    return file.getvalue()


def decode(*files):
    return np.concatenate(list(Decoder(EncodedImages(len(files), files.__getitem__, str))))


def test_the_scan_decodes_nothing(monkeypatch):
    file = png()
    assert file.count(b"IDAT") > 1
    monkeypatch.setattr(PngImagePlugin.PngImageFile, "load", None)
    assert Decoder(EncodedImages(1, lambda _: file, str)).size == (300, 200)


@pytest.mark.parametrize("position", [33, -12], ids=["before the pixels", "after the pixels"])
def test_a_rotation_is_found(position):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 8
    chunk = b"eXIf" + exif.tobytes().removeprefix(b"Exif\0\0")
    framed = struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk))
    file = png()
    [image] = decode(file[:position] + framed + file[position:])
    np.testing.assert_array_equal(image, np.rot90(PIXELS))


@pytest.mark.parametrize("others", [[], [b"no image"]])
def test_damaged_pixels_are_counted(others):
    file = png()
    damaged = file[:41] + bytes(50) + file[91:]
    with pytest.raises(BadDataError, match=f"^{1 + len(others)} of {2 + len(others)} files are"):
        decode(file, damaged, *others)
