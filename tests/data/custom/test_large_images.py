"""Images past the limit are refused from their header, and slow decoding shows its progress."""

import struct
import warnings
import zlib
from io import BytesIO
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from fedscale.data.custom.images import decoding, progress
from fedscale.data.custom.masks import mask_pixels
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.custom.table import BadDataError, EncodedImages
from tests.data.custom.helpers import convert

LIMIT = "has more than 178,956,970 pixels, the limit for one image"


def png(seed=0):
    stream = BytesIO()
    pixels = np.zeros((8, 8), np.uint8)
    pixels[2:5, 2 : 3 + seed % 4] = 255
    Image.fromarray(pixels).save(stream, "PNG")
    return stream.getvalue()


def huge_png():
    """Return a file whose header states 14,000 × 14,000 pixels. Decoding it would fail."""
    content = bytearray(png())
    content[16:24] = struct.pack(">II", 14_000, 14_000)
    content[29:33] = struct.pack(">I", zlib.crc32(content[12:29]))
    return bytes(content)


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for folder in ("scans/a", "scans/b", "pairs/images", "pairs/masks"):
        Path(folder).mkdir(parents=True)
        for number in range(10):
            Path(folder, f"{number}.png").write_bytes(png(number))


@pytest.mark.parametrize("side", [0, 8])
@pytest.mark.parametrize("path", ["scans/a/3.png", "pairs/images/3.png", "pairs/masks/3.png"])
def test_a_huge_file_is_refused_with_its_name_and_the_limit(path, side):
    Path(path).write_bytes(huge_png())
    folder, _, name = path.partition("/")
    with pytest.raises(BadDataError, match=f"^{name} {LIMIT}"):
        convert(folder, masks=folder == "pairs", side=side)


def test_a_huge_image_is_refused_in_a_table_and_for_prediction():
    images = [png(number) for number in range(19)] + [huge_png()]
    pd.DataFrame({"image": images, "label": [0, 1] * 10}).to_parquet("scans.parquet")
    with pytest.raises(BadDataError, match=rf"\d.* {LIMIT}"):
        convert("scans.parquet")
    Path("scans/a/3.png").write_bytes(huge_png())
    with pytest.raises(BadDataError, match=f"a/3.png {LIMIT}"):
        Preprocessor({"kinds": [["uint8", [8, 8, 3]]]})("scans")


@pytest.mark.parametrize("folder", ["scans", "pairs"])
def test_images_within_the_limit_get_no_warning_from_pillow(folder, monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 40)
    with warnings.catch_warnings():
        warnings.simplefilter("error", Image.DecompressionBombWarning)
        assert convert(folder, masks=folder == "pairs").metadata.shape == (8, 8, 3)


def test_an_unreadable_file_is_refused_with_its_cause():
    Path("scans/a/3.png").write_bytes(png()[:50])
    with pytest.raises(BadDataError, match=r"1 of 20 files .* a/3.png \(the first: .*truncated"):
        convert("scans")


def test_large_images_are_decoded_a_few_at_a_time(monkeypatch):
    monkeypatch.setattr(decoding, "_MAX_BLOCK_PIXELS", 4 * 64)
    decoder = decoding.Decoder(EncodedImages(10, png, str))
    assert [len(block) for block in decoder] == [4, 4, 2]


def test_masks_that_exceed_the_memory_are_refused_before_they_are_decoded(monkeypatch):
    monkeypatch.setattr(mask_pixels, "process_memory", lambda: 1000)
    with pytest.raises(BadDataError, match=r"10 masks of 8x8 need .*data.image_size"):
        convert("pairs", masks=True)
    assert convert("pairs", masks=True, side=4).targets.shape == (10, 4, 4)


@pytest.mark.parametrize("interval", [0, float("inf")])
def test_only_slow_passes_show_their_progress(interval, monkeypatch, caplog):
    monkeypatch.setattr(progress, "INTERVAL_S", interval)
    convert("pairs", masks=True)
    for activity in ("checking masks", "decoding masks", "checking images", "decoding images"):
        assert (f"{activity}: 7 of 10 ..." in caplog.text) == (interval == 0)
