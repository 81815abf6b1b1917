"""Readers for built-in datasets stored as folders of PNG or JPEG files.

A reader takes (folder, train, size) and opens only a class-balanced subset of `size` images (0 =
all). File names are sorted before sampling, so the subset does not depend on the file system.
Hidden files and other file types are ignored. The result is a `RawSplit` of the images, their
labels, and the number of images in the whole split.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fedscale.core import seeds
from fedscale.data.builtin.formats import LETTERS, Images, Labels, RawSplit, Reader, rgb
from fedscale.data.partition.partitioning import balanced_subset

log = logging.getLogger(__name__)

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg")
DTD_CLASSES = 47
# The `round` argument of `seeds.stream` that gives notMNIST's split a random stream of its own.
# The other built-in datasets use other numbers.
_NOTMNIST_STREAM = 3


def read_image(path: Path, side: int = 0) -> Images:
    """Read one image as uint8 RGB (H, W, 3).

    If `side` is given, the image is center-cropped to a square and resized bicubically.

    Raises:
        ValueError: the file is truncated or is not an image.
    """
    from PIL import Image, ImageOps

    try:
        with Image.open(path) as image:
            colour = image.convert("RGB")
    except MemoryError:
        raise
    except Exception as error:  # decoders raise OSError, SyntaxError, struct.error, ...
        raise ValueError(
            f"{path.parent.name}/{path.name} is not a valid image; replace it with an intact copy"
        ) from error
    if side and colour.size != (side, side):
        colour = ImageOps.fit(colour, (side, side), Image.Resampling.BICUBIC)
    return np.asarray(colour)


def read_images(paths: Sequence[Path], side: int = 0) -> Images:
    """Read images as uint8 (N, H, W, 3); their sizes must match unless `side` is given."""
    if not paths:
        raise ValueError(
            "the dataset's folders contain no images; they must hold PNG or JPEG files"
        )
    first = read_image(paths[0], side)
    images = np.empty((len(paths), *first.shape), np.uint8)
    for index, path in enumerate(paths):
        image = first if index == 0 else read_image(path, side)
        if image.shape != first.shape:
            raise ValueError(
                f"{path.parent.name}/{path.name} is {image.shape[1]}x{image.shape[0]}, but "
                f"{paths[0].name} is {first.shape[1]}x{first.shape[0]}; all images must have the "
                "same size"
            )
        images[index] = image
    return images


def list_file_names(folder: Path, endings: tuple[str, ...] = IMAGE_SUFFIXES) -> list[str]:
    """Return the sorted names of a folder's files that have one of the extensions `endings`."""
    with os.scandir(folder) as entries:
        return sorted(
            entry.name
            for entry in entries
            if entry.name.lower().endswith(endings) and not entry.name.startswith(".")
        )


def read_subset(paths: Sequence[Path], labels: Labels, size: int, side: int = 0) -> RawSplit:
    """Read a class-balanced subset of `size` images, or all of them if `size` is 0."""
    takes_all = not 0 < size < len(labels)
    indices = np.arange(len(labels)) if takes_all else balanced_subset(labels, size)
    images = read_images([paths[index] for index in indices], side)
    return RawSplit(images, labels[indices], len(labels))


def class_folders(classes: Sequence[str], side: int = 0) -> Reader:
    """Return a function that reads images from train/<class>/ and test/<class>/ folders.

    If `side` is given, the images are resized to `side` × `side` pixels.
    """

    def read(folder: Path, train: bool, size: int) -> RawSplit:
        split = folder / ("train" if train else "test")
        paths = []
        labels = []
        for label, name in enumerate(classes):
            for file in list_file_names(split / name):
                paths.append(split / name / file)
                labels.append(label)
        return read_subset(paths, np.array(labels, np.int64), size, side)

    return read


def dtd(side: int) -> Reader:
    """Return a function that reads the Describable Textures Dataset (DTD) from a folder.

    Like torchvision, it uses the first of the ten official splits: train1 and val1 for training,
    test1 for testing. The images differ in size and are resized to `side`.
    """

    def read(folder: Path, train: bool, size: int) -> RawSplit:
        listed = {
            name: [_parse_entry(line) for line in read_lines(folder / "labels" / f"{name}.txt")]
            for name in ("train1", "val1", "test1")
        }
        classes = sorted({name for entries in listed.values() for name, _ in entries})
        if len(classes) != DTD_CLASSES:
            raise ValueError(
                f"the DTD dataset's labels/ folder names {len(classes)} classes, not "
                f"{DTD_CLASSES}; use the label files of the official archive"
            )
        number = {name: label for label, name in enumerate(classes)}
        entries = [*listed["train1"], *listed["val1"]] if train else listed["test1"]
        labels = np.array([number[name] for name, _ in entries], np.int64)
        paths = [folder / "images" / name / file for name, file in entries]
        return read_subset(paths, labels, size, side)

    return read


def read_notmnist(folder: Path, train: bool, size: int) -> RawSplit:
    """Read notMNIST from the folders A-J, using a fixed random 90 % of each for training.

    At most size // 10 images per letter are opened (0 = all). The published archives contain a few
    unreadable files, which are skipped.
    """
    images = []
    labels = []
    total = 0
    for label, letter in enumerate(LETTERS):
        files = np.array(list_file_names(folder / letter, (".png",)))
        seeds.stream(0, "images", round=_NOTMNIST_STREAM, client=label).shuffle(files)
        boundary = len(files) * 9 // 10
        files = files[:boundary] if train else files[boundary:]
        total += len(files)
        remaining = size // len(LETTERS) if size else len(files)
        for file in files:
            if remaining == 0:
                break
            try:
                # The images are grey, so one channel is kept, which `rgb` repeats at the end.
                images.append(read_image(folder / letter / file)[..., 0])
            except ValueError as error:
                log.info("%s, skipped", error)
                continue
            labels.append(label)
            remaining -= 1
    if not images:
        raise ValueError(
            "the notMNIST folders A to J contain no PNG files for "
            f"{'training' if train else 'testing'}; extract the complete archive"
        )
    return RawSplit(rgb(np.stack(images)), np.array(labels, np.int64), total)


def read_lines(file: Path) -> list[str]:
    """Return a text file's lines, without the empty ones."""
    return [line.strip() for line in file.read_text("utf-8-sig").splitlines() if line.strip()]


def _parse_entry(line: str) -> tuple[str, str]:
    """Return the class and the file name in a line of a DTD label file."""
    parts = line.split("/")
    if len(parts) != 2 or not all(parts) or ".." in parts:
        raise ValueError(
            f"the line {line[:80]!r} of a DTD label file does not have the form <class>/<file>; "
            "use the label files of the official archive"
        )
    return parts[0], parts[1]
