"""The `scenes` dataset: markers, labels and disjoint splits."""

import hashlib
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fedscale.data import catalogue, scenes

NUMBERS = {name: number for number, name in enumerate(scenes.DOMAINS)}


def digest():
    pieces = [piece for name in NUMBERS for part in (True, False) for piece in load(name, part)]
    return hashlib.sha256(b"".join(piece.tobytes() for piece in pieces)).hexdigest()


def load(name, train):
    return scenes.scenes(name, train)


def tiles(images):
    """Return the quadrants (N, 4, 16, 16, 3) of images (N, 32, 32, 3)."""
    cut = images.reshape(-1, 2, 16, 2, 16, 3).transpose(0, 1, 3, 2, 4, 5)
    return cut.reshape(-1, 4, 16, 16, 3)


def marked(name, quadrants):
    """Detect by colour which quadrants (N, 4) carry a domain's marker."""
    edge = quadrants[:, :, [0, 0, 15, 15, 7], [0, 15, 0, 15, 0]].min(2)
    if name == "framed_digits":
        return (edge == 255).all(2)
    if name == "negative_glyphs":
        return (edge.max(2) == 255) & ~(edge == 255).all(2)
    red, green, blue = np.moveaxis(quadrants.sum((2, 3), dtype=float), 2, 0)
    return blue > 2 * (red + green) / 1.25 if name == "blue_fashion" else red > 2 * (green + blue)


def objects(train):
    """Map the interior bytes of every object tile to its label."""
    grey, labels = scenes._objects(train)
    return {tile[1:-1, 1:-1].tobytes(): label for tile, label in zip(grey, labels, strict=True)}


@pytest.mark.slow_except("blue_fashion-True")
@pytest.mark.parametrize("train", [True, False])
@pytest.mark.parametrize("name", scenes.DOMAINS)
def test_the_marked_object_is_the_one_that_is_labelled(name, train):
    images, labels = load(name, train)
    assert images.shape == (2000 if train else 1000, 32, 32, 3) and images.dtype == np.uint8
    assert labels.dtype == np.int64 and np.ptp(np.bincount(labels)) == 0
    quadrants = tiles(images)
    is_marked = marked(name, quadrants)
    assert (is_marked.sum(1) == 1).all()
    counts = is_marked.sum(0) / len(is_marked)
    assert counts.min() > 0.2 and counts.max() < 0.3, "position must not reveal the target"
    for other in set(scenes.DOMAINS) - {name}:
        assert not marked(other, quadrants).any()
    # A colour's strongest channel is 255, so the largest of three gives back the grey level.
    grey = quadrants[is_marked].max(3)[:, 1:-1, 1:-1]
    grey = 255 - grey if name == "negative_glyphs" else grey
    known = objects(train)
    assert [known[tile.tobytes()] for tile in grey] == (labels + 10 * NUMBERS[name]).tolist()


@pytest.mark.slow
def test_splits_share_no_object():
    assert not objects(True).keys() & objects(False).keys()
    for train in (True, False):
        known = objects(train)
        for name in set(scenes.DOMAINS) - {"framed_digits", "negative_glyphs"}:
            grey = tiles(load(name, train)[0]).max(4)[:, :, 1:-1, 1:-1]
            assert {tile.tobytes() for tile in grey.reshape(-1, 14, 14)} <= known.keys()


@pytest.mark.slow
def test_a_fresh_process_makes_the_same_scenes():
    run = [sys.executable, "-c", "from tests.data import test_scenes as t; print(t.digest())"]
    fresh = subprocess.run(
        run, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[2]
    )
    assert fresh.stdout.strip() == digest()


def test_scenes_load_with_forty_classes():
    data = catalogue.load("scenes")
    assert catalogue.available("scenes")[0] and data.domains == tuple(scenes.DOMAINS)
    assert data.num_classes == 40 and (len(data.train), len(data.test)) == (8000, 4000)
    assert np.sqrt(0.25 / len(data.test)) < 0.01, "the standard error of an accuracy"
    few = catalogue.load("scenes", 50, 20)
    assert np.bincount(few.train.labels).tolist() == [5] * 40


def test_example_figure_has_the_expected_size(tmp_path):
    from PIL import Image

    scenes.draw(tmp_path / "new" / "scenes.png")
    with Image.open(tmp_path / "new" / "scenes.png") as image:
        assert image.size == (2 * 12 * 36, 2 * 4 * 36)
