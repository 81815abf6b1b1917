"""Unusual but valid values do not change how the rest of a file is read."""

import numpy as np
import pandas as pd
import pytest

from fedscale.data.custom.images import float_images
from fedscale.data.custom.preprocessing import Preprocessor
from tests.data.custom.helpers import convert, is_corrected

pytestmark = pytest.mark.usefixtures("cache")
ROWS = np.arange(100)


def write(path, **columns):
    pd.DataFrame({"x": np.sin(ROWS), **columns, "label": ROWS % 2}).to_csv(path, index=False)
    return str(path)


def test_a_cell_that_equals_the_position_of_the_label_is_no_header(tmp_path):
    path = tmp_path / "glass.data"
    path.write_text("".join(f"{row},0.0,{row / 7:.2f},0.0,{row // 50}\n" for row in ROWS + 1))
    assert len(convert(str(path), label="5").labels) == 100


@pytest.mark.parametrize("word", ["3+", "rotary"])
def test_a_category_among_few_numbers_makes_the_column_categorical(tmp_path, word):
    (tmp_path / "both").mkdir()
    train = write(tmp_path / "both/train.csv", count=np.resize(["0", "1", "2", word, "1"], 100))
    write(tmp_path / "both/test.csv", count=ROWS % 3)
    assert convert(train).metadata.shape == (5,)
    both = convert(str(tmp_path / "both"))
    np.testing.assert_array_equal(both.items[100:, 1:], np.eye(4)[ROWS % 3])


def test_an_open_ended_number_among_many_is_its_bound(tmp_path):
    data = convert(write(tmp_path / "a.csv", age=[*map(str, ROWS[:90]), *["90+"] * 10]))
    np.testing.assert_array_equal(data.items[:, 1], ROWS.clip(max=90))
    saved = {"kinds": [["float32", [2]]], "preprocessing": data.metadata.preprocessing}
    assert Preprocessor(saved)({"x": [0.0] * 4, "age": ["90+"] * 4})[0].tolist() == [0, 90]


@pytest.mark.parametrize(("images", "value"), [(0, 500), (99, -500), (0, 40), (slice(None), 200)])
def test_an_extreme_pixel_leaves_the_others_their_levels(tmp_path, images, value):
    pixels = np.random.default_rng(0).integers(0, 256, (100, 12, 12, 3)).astype(np.float32)
    floats = pixels / 255
    floats[images, 3, 3] = value
    np.savez(tmp_path / "a.npz", x=floats, y=ROWS % 2)
    converted = convert(str(tmp_path / "a.npz")).dataset("a")._as_pixels().train.images[0]
    assert np.abs(converted - pixels)[:, 4:].max() <= 1
    assert is_corrected(str(tmp_path / "a.npz"))


def test_sparse_bright_spots_set_the_range():
    rng = np.random.default_rng(0)
    stars = rng.random((100, 32, 32), np.float32)
    stars[ROWS, *rng.integers(0, 32, (2, 100))] = rng.uniform(50, 99, 100)
    assert float_images.channel_range([stars]) == ([stars.min()], [stars.max()])
