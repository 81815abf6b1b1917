"""Four small image datasets that are bundled with the package and need no download.

`fashion` and `glyphs` are each stored as one PNG file with a grid of images, sorted by class.
`digits` and `digits_m` are computed from scikit-learn's sample data. To regenerate the PNG files
from Fashion-MNIST and matplotlib's fonts, run `python -m fedscale.data.builtin.offline --build`.
"""

from __future__ import annotations

import gzip
import sys
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from fedscale.core import seeds
from fedscale.data.builtin.formats import LETTERS, Images, Labels, rgb
from fedscale.data.partition.partitioning import balanced_subset

ASSETS = Path(__file__).parent / "assets"

# The number of images in each split, keyed by `train`: True is the training set, and False the test
# set. Every split has 10 classes, which are balanced except in the test set of the digits.
FASHION = {True: 6000, False: 1000}
DIGITS = {True: 1400, False: 397}
GLYPHS = {True: 2000, False: 500}

GLYPH_FONTS = {
    True: [
        "DejaVuSans",
        "DejaVuSans-Bold",
        "DejaVuSans-Oblique",
        "DejaVuSans-BoldOblique",
        "DejaVuSansMono",
        "DejaVuSansMono-Bold",
        "DejaVuSansMono-Oblique",
        "DejaVuSansMono-BoldOblique",
        "DejaVuSerif",
        "DejaVuSerif-Bold",
        "DejaVuSerif-Italic",
        "DejaVuSerif-BoldItalic",
        "cmr10",
        "cmb10",
        "cmti10",
        "cmmi10",
        "cmtt10",
        "cmsy10",
    ],
    False: ["STIXGeneral", "STIXGeneralBol", "STIXGeneralItalic", "STIXGeneralBolIta", "cmss10"],
}
"""Matplotlib fonts for the letters A-J, keyed by `train`; the two sets are disjoint."""

# `seeds.stream` returns an independent random generator for each `round` and `client`. This module
# has neither, so it passes one of these numbers as `round`, and the split (0 or 1) as `client`.
# `balanced_subset` already uses round 0.
_CROP_STREAM = 1
_GLYPH_STREAM = 2


def fashion(train: bool) -> tuple[Images, Labels]:
    """Return the bundled subset of Fashion-MNIST: images (N, 28, 28, 3) and labels (N,)."""
    return _from_sheet("fashion", FASHION, train)


def digits(train: bool) -> tuple[Images, Labels]:
    """Return scikit-learn's digits, upscaled from 8x8: images (N, 32, 32, 3) and labels (N,).

    The split holds 140 scans of each digit for training (1,400) and the other 397 for testing.
    """
    gray, labels = _digits()[train]
    return rgb(gray), labels


@lru_cache(maxsize=2)
def digits_m(train: bool) -> tuple[Images, Labels]:
    """Return an MNIST-M-style version of `digits`: images (N, 32, 32, 3) and labels (N,).

    Each image is the absolute difference between a digit and a crop of a photograph.

    Scikit-learn's two sample photographs are cut into eight vertical bands. Test images use two
    bands and training images the other six, so the splits share no background pixels.
    """
    from PIL import Image

    gray, labels = _digits()[train]
    names = ("images/china.jpg", "images/flower.jpg")
    photographs = np.stack([np.asarray(Image.open(_bundled(name))) for name in names])
    num_photos, height, width = photographs.shape[:3]
    band_width = width // 8
    bands = np.array([0, 2, 3, 4, 6, 7] if train else [1, 5])
    num_images = len(gray)
    side = gray.shape[1]

    # Each digit gets a random photograph, and a random square crop that lies within one band.
    rng = seeds.stream(0, "images", round=_CROP_STREAM, client=int(train))
    photo_ids = rng.integers(num_photos, size=num_images)
    top = rng.integers(height - side + 1, size=num_images)
    band_left = rng.choice(bands, num_images) * band_width
    left = band_left + rng.integers(band_width - side + 1, size=num_images)
    # The three indices broadcast to (N, side, side), so `crops` has the shape (N, side, side, 3).
    rows = top[:, None, None] + np.arange(side)[:, None]  # (N, side, 1)
    columns = left[:, None, None] + np.arange(side)  # (N, 1, side)
    crops = photographs[photo_ids[:, None, None], rows, columns].astype(np.int16)
    images = np.abs(crops - gray[..., None]).astype(np.uint8)
    images.flags.writeable = False  # All callers share the cached array.
    return images, labels


def glyphs(train: bool) -> tuple[Images, Labels]:
    """Return the bundled dataset of rendered letters A-J: images (N, 32, 32, 3), labels (N,).

    The training and test sets use different fonts; see `GLYPH_FONTS`.
    """
    return _from_sheet("glyphs", GLYPHS, train)


@lru_cache(maxsize=1)
def _digits() -> dict[bool, tuple[Images, Labels]]:
    """Return the grey digits (N, 32, 32) and their labels, keyed by `train`."""
    with gzip.open(_bundled("data/digits.csv.gz")) as file:
        table = np.loadtxt(file, np.int64, delimiter=",")
    # Each row has 64 pixel values, followed by the label.
    gray = _upscale_digits(table[:, :-1].reshape(-1, 8, 8))
    labels = table[:, -1].copy()
    training = balanced_subset(labels, DIGITS[True])  # It returns the indices of the samples.
    testing = np.setdiff1d(np.arange(len(labels)), training)
    labels.flags.writeable = False
    return {True: (gray[training], labels[training]), False: (gray[testing], labels[testing])}


def _upscale_digits(scans: np.ndarray) -> Images:
    """Upscale scans (N, 8, 8) with values from 0 to 16 bilinearly to byte images (N, 32, 32).

    The matrix products use integers, so that the result does not depend on the BLAS library.
    """
    # The centre of output pixel i lies at the input coordinate `position[i]`, a multiple of 1/8.
    position = np.clip((np.arange(32) + 0.5) / 4 - 0.5, 0, 7)
    # Input pixel j has the bilinear weight max(0, 1 − |position[i] − j|) in output pixel i.
    # `weight` (32, 8) holds 8 times these weights, which are integers.
    weight = np.maximum(0, 8 - np.abs(8 * position[:, None] - 8 * np.arange(8))).astype(np.int64)
    scaled = weight @ scans @ weight.T
    # Each of the two products multiplies the values by 8, so white is now 16 · 8 · 8 = 1024.
    # Adding 512 makes the division round to the nearest integer.
    return ((scaled * 255 + 512) // 1024).astype(np.uint8)


def _bundled(name: str) -> Path:
    """Return the path of a scikit-learn data file, avoiding the slow import of that package."""
    package = find_spec("sklearn")
    assert package is not None and package.origin is not None
    return Path(package.origin).parent / "datasets" / name


@lru_cache(maxsize=2)
def _sheet(name: str) -> Images:
    """Return the pixels of a dataset's PNG file, in which each image is one tile of a grid."""
    from PIL import Image

    with Image.open(ASSETS / f"{name}.png") as sheet:
        return np.asarray(sheet)


def _from_sheet(name: str, sizes: dict[bool, int], train: bool) -> tuple[Images, Labels]:
    """Cut a dataset's PNG grid into its images, and return one split with its labels.

    The grid holds the training images and then the test images, each sorted by class.
    """
    tile = 28 if name == "fashion" else 32  # the side of one image, in pixels
    sheet = _sheet(name)
    rows = sheet.shape[0] // tile
    columns = sheet.shape[1] // tile
    # `grid` has the shape (rows, columns, tile, tile).
    grid = sheet.reshape(rows, tile, columns, tile).transpose(0, 2, 1, 3)
    tiles = grid.reshape(-1, tile, tile)
    train_size = sizes[True]
    gray = tiles[:train_size] if train else tiles[train_size:]
    return rgb(gray), np.repeat(np.arange(10), sizes[train] // 10)


def render_glyphs(train: bool) -> Images:
    """Render the letters A-J for the `glyphs` dataset: grayscale (N, 32, 32), sorted by letter.

    Each letter gets a random font size, stroke width, rotation and shift. It is drawn at four times
    the resolution and then downsampled. The exact pixels depend on the FreeType version, so runs
    use a bundled copy of the result.
    """
    from matplotlib import get_data_path
    from PIL import Image, ImageDraw, ImageFont

    folder = Path(get_data_path()) / "fonts" / "ttf"
    fonts = GLYPH_FONTS[train]
    total = GLYPHS[train]
    rng = seeds.stream(0, "images", round=_GLYPH_STREAM, client=int(train))
    images = np.empty((total, 32, 32), np.uint8)
    for index in range(total):
        letter = LETTERS[index * len(LETTERS) // total]
        font = ImageFont.truetype(
            folder / f"{fonts[index % len(fonts)]}.ttf", int(rng.integers(88, 121))
        )
        stroke = int(rng.integers(0, 5))
        canvas = Image.new("L", (128, 128))
        draw = ImageDraw.Draw(canvas)
        # The letter is placed so that its bounding box is centred on the canvas.
        x0, y0, x1, y1 = draw.textbbox((0, 0), letter, font=font, stroke_width=stroke)
        corner = (64 - (x0 + x1) / 2, 64 - (y0 + y1) / 2)
        draw.text(corner, letter, fill=255, font=font, stroke_width=stroke)
        shift = (int(rng.integers(-8, 9)), int(rng.integers(-8, 9)))
        rotated = canvas.rotate(
            rng.uniform(-15, 15), resample=Image.Resampling.BICUBIC, translate=shift
        )
        images[index] = np.asarray(rotated.reduce(4))
    return images


def build(folder: Path = ASSETS) -> list[Path]:
    """Regenerate the bundled datasets fashion.png and glyphs.png; return their paths.

    Each file is written to `folder` and holds all images of one dataset as a grid of tiles.

    Raises:
        DataUnavailableError: the full Fashion-MNIST cannot be found or downloaded.
    """
    from PIL import Image

    from fedscale.data.builtin import sources

    subsets = []
    for train in (True, False):
        images, labels = sources.load("fmnist", train)
        chosen = balanced_subset(labels, FASHION[train])
        sorted_by_class = chosen[np.argsort(labels[chosen], kind="stable")]
        subsets.append(images[sorted_by_class, :, :, 0])  # The three channels are equal.
    sheets = {  # each dataset's images, and the number of columns of its grid
        "fashion": (np.concatenate(subsets), 100),
        "glyphs": (np.concatenate([render_glyphs(train=True), render_glyphs(train=False)]), 50),
    }
    paths = []
    for name, (tiles, columns) in sheets.items():
        rows = len(tiles) // columns
        tile = tiles.shape[1]
        # The axes of `sheet` are (grid row, pixel row, grid column, pixel column).
        sheet = tiles.reshape(rows, columns, tile, tile).transpose(0, 2, 1, 3)
        paths.append(folder / f"{name}.png")
        Image.fromarray(sheet.reshape(rows * tile, columns * tile)).save(paths[-1], optimize=True)
    return paths


if __name__ == "__main__":
    if sys.argv[1:] != ["--build"]:
        sys.exit("usage: python -m fedscale.data.builtin.offline --build")
    for path in build():
        print(f"{path.name}: {path.stat().st_size:,} bytes")
