"""The `scenes` dataset: each image shows four objects, and the marked one determines the label.

The dataset has four domains (subsets), which mark the object by blue colour, a frame, red colour or
inverted intensities. The other three objects are unmarked distractors. All objects are half-size
grayscale images from the bundled datasets in `offline.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedscale.core import seeds
from fedscale.data.builtin import offline
from fedscale.data.builtin.formats import Images, Labels

DOMAINS: dict[str, Callable[[bool], tuple[Images, Labels]]] = {
    "blue_fashion": offline.fashion,
    "framed_digits": offline.digits,
    "red_digits_m": offline.digits_m,
    "negative_glyphs": offline.glyphs,
}
SIZES = {True: 2000, False: 1000}
"""Scenes per domain in the training set (True) and the test set (False). Classes are balanced."""

RED = (255, 50, 40)
BLUE = (60, 90, 255)
OTHERS = ((255, 220, 50), (150, 255, 50), (50, 255, 120), (50, 255, 255), (230, 70, 255))
"""The colours of tiles that are not marked by red or blue."""
_COLOURS = np.array([RED, BLUE, *OTHERS], np.uint16)
_RED_INDEX = 0
_BLUE_INDEX = 1
_FIRST_OTHER_INDEX = 2
TILE = 16
"""The side length of one object, in pixels. A scene is a grid of 2 × 2 such tiles."""
_SCENES = 6
"""The number that separates the scenes' random streams from those of other generated images."""


def scenes(domain: str, train: bool) -> tuple[Images, Labels]:
    """Generate images of four objects, one of which is marked and must be classified.

    `domain` selects the marker and the kind of object, such as "blue_fashion". Return images (N,
    32, 32, 3) sorted by class, and the marked objects' labels (N,) from 0 to 9.
    """
    domain_index = list(DOMAINS).index(domain)
    count = SIZES[train]
    # No rounds or clients are involved here. `seeds.stream` uses these two arguments only as keys,
    # which give each domain and split of this dataset a generator of its own.
    rng = seeds.stream(0, "images", round=_SCENES, client=2 * domain_index + train)

    # Choose each scene's marked object, with equally many scenes for each of the domain's classes.
    objects, labels = _objects(train)  # Domain d has the labels 10 d to 10 d + 9.
    marked_objects = []
    for label in range(10 * domain_index, 10 * domain_index + 10):
        candidates = rng.permutation(np.flatnonzero(labels == label))
        marked_objects.append(np.resize(candidates, count // 10))  # Repeats images if needed.

    # All four tiles of a scene first get a random object and one of the `OTHERS` colours.
    object_ids = rng.integers(len(objects), size=(count, 4))
    colour_ids = rng.integers(_FIRST_OTHER_INDEX, len(_COLOURS), size=(count, 4))
    # One random tile per scene then gets the marked object. In an array whose first axes are
    # (scene, tile), the index `marked` selects that tile of every scene.
    marked_tiles = rng.integers(4, size=count)
    marked = (np.arange(count), marked_tiles)
    object_ids[marked] = np.concatenate(marked_objects)

    # Three domains mark the tile before it is coloured, and the fourth frames it afterwards.
    grey = objects[object_ids]  # (scene, tile, y, x)
    if domain == "negative_glyphs":
        grey[marked] = 255 - grey[marked]
    elif domain == "red_digits_m":
        colour_ids[marked] = _RED_INDEX
    elif domain == "blue_fashion":
        colour_ids[marked] = _BLUE_INDEX
    # A pixel's intensity scales its tile's colour. The result is (scene, tile, y, x, channel).
    colours = _COLOURS[colour_ids][:, :, None, None]  # (scene, tile, 1, 1, channel)
    tiles = (grey[..., None] * colours // 255).astype(np.uint8)
    if domain == "framed_digits":  # The tile's outermost pixels become white.
        is_inside = np.zeros((TILE, TILE, 1), bool)
        is_inside[1:-1, 1:-1] = True
        tiles[marked] = np.where(is_inside, tiles[marked], 255)

    # Arrange the four tiles in a 2 × 2 grid. After the transposition, the axes are (scene, tile
    # row, y, tile column, x, channel), so neighbouring axes merge into the height and the width.
    grid = tiles.reshape(count, 2, 2, TILE, TILE, 3).transpose(0, 1, 3, 2, 4, 5)
    images = grid.reshape(count, 2 * TILE, 2 * TILE, 3)
    images.flags.writeable = False
    return images, labels[object_ids[marked]] % 10


@lru_cache(maxsize=2)
def _objects(train: bool) -> tuple[NDArray[np.uint8], Labels]:
    """Return the small images from which the four-object `scenes` images are composed.

    The result is grayscale tiles (N, 16, 16) and their labels (N,) in 0..39.
    """
    objects = []
    labels = []
    for number, source in enumerate(DOMAINS.values()):
        images, domain_labels = source(train)  # The images are (N, height, width, 3).
        border = (2 * TILE - images.shape[1]) // 2  # Smaller images are padded to 32 × 32.
        # Explicit sums are five times faster than `mean` over such short axes.
        red, green, blue = images.transpose(3, 0, 1, 2).astype(np.float32)
        grey = np.pad((red + green + blue) / 3, ((0, 0), (border,) * 2, (border,) * 2))
        # Averaging blocks of 2 × 2 pixels halves the size.
        top = grey[:, 0::2, 0::2] + grey[:, 0::2, 1::2]
        bottom = grey[:, 1::2, 0::2] + grey[:, 1::2, 1::2]
        objects.append(((top + bottom) / 4).round().astype(np.uint8))
        labels.append(domain_labels + 10 * number)
    return np.concatenate(objects), np.concatenate(labels)


def draw(path: Path, columns: int = 12, zoom: int = 2) -> None:
    """Save example test images of the `scenes` dataset, with one row for each of its subsets."""
    from PIL import Image

    gap = 2
    rows = []
    for domain in DOMAINS:
        images = scenes(domain, train=False)[0]
        chosen = images[:: len(images) // columns][:columns]
        framed = np.pad(chosen, ((0, 0), (gap,) * 2, (gap,) * 2, (0, 0)), constant_values=128)
        rows.append(np.concatenate(list(framed), axis=1))
    sheet = np.concatenate(rows).repeat(zoom, 0).repeat(zoom, 1)
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(sheet).save(path, optimize=True)


if __name__ == "__main__":
    draw(Path("docs/images/scenes.png"))
