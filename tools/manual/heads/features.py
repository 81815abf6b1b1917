"""Compute the ImageNet logits of images from CIFAR-10, MNIST and Fashion-MNIST."""

from __future__ import annotations

import io
from pathlib import Path
from typing import NamedTuple
from zipfile import BadZipFile

import numpy as np
import pandas as pd
import timm
import torch
from PIL import Image
from rich.progress import track
from safetensors.torch import load_file, save

import fedscale as fs
from fedscale.data.builtin import sources
from fedscale.data.partition.partitioning import balanced_subset
from fedscale.store.io import files

MODEL = "vit_tiny_patch16_224.augreg_in21k_ft_in1k"
SIDE = 128
CLASSES_PER_DOMAIN = 3
TRAIN_PER_CLASS = 400
TEST_PER_CLASS = 100
_CLASSES_PER_SOURCE = 10

Samples = tuple[list[Image.Image], np.ndarray]


class Features(NamedTuple):
    """The inputs of a head. Class c belongs to the domain c // `CLASSES_PER_DOMAIN`."""

    x: torch.Tensor
    y: torch.Tensor
    x_test: torch.Tensor
    y_test: torch.Tensor


def _cifar10(folder: Path, train: bool, size: int) -> Samples:
    split = "train" if train else "test"
    table = pd.read_parquet(folder / "cifar10.parquet", filters=[("split", "==", split)])
    labels, _ = pd.factorize(table["label"], sort=True)
    rows = balanced_subset(labels, size)
    # Hugging Face stores an image's bytes in a record with its path.
    encoded = [
        cell["bytes"] if isinstance(cell, dict) else cell for cell in table["image"].iloc[rows]
    ]
    return [Image.open(io.BytesIO(file)) for file in encoded], labels[rows]


def _mnist(folder: Path, train: bool, size: int) -> Samples:
    suffix = "" if train else "_test"
    with np.load(folder / "mnist.npz") as arrays:
        return _subset(arrays[f"x{suffix}"], arrays[f"y{suffix}"], size)


def _fashion_mnist(train: bool, size: int) -> Samples:
    split = sources.read("fmnist", train, size)
    return _subset(split.images, split.labels, size)


def _subset(images: np.ndarray, labels: np.ndarray, size: int) -> Samples:
    rows = balanced_subset(labels, size)
    return [Image.fromarray(image) for image in images[rows]], labels[rows]


def _joined(folder: Path, train: bool) -> tuple[list[Image.Image], torch.Tensor]:
    """Return the images of each domain's first classes, and their labels numbered by domain."""
    size = _CLASSES_PER_SOURCE * (TRAIN_PER_CLASS if train else TEST_PER_CLASS)
    try:
        domains = [_cifar10(folder, train, size), _mnist(folder, train, size)]
    except (OSError, KeyError, ValueError, BadZipFile) as error:
        cause = str(error).partition("\n")[0]
        raise fs.ConfigError(
            f"{folder}: the images could not be read ({cause}); give a folder with cifar10.parquet "
            "(image, label, split) and mnist.npz (x, y, x_test, y_test)"
        ) from None
    kept = []
    classes = []
    for number, (images, labels) in enumerate([*domains, _fashion_mnist(train, size)]):
        rows = np.flatnonzero(labels < CLASSES_PER_DOMAIN)
        kept += [images[row] for row in rows]
        classes.append(labels[rows] + number * CLASSES_PER_DOMAIN)
    return kept, torch.from_numpy(np.concatenate(classes)).long()


@torch.no_grad()
def _logits(images: list[Image.Image]) -> torch.Tensor:
    model = timm.create_model(MODEL, pretrained=True, img_size=SIDE).eval()
    pixels = np.stack([np.asarray(image.convert("RGB").resize((SIDE, SIDE))) for image in images])
    batches = torch.from_numpy(pixels).permute(0, 3, 1, 2).split(32)
    # The model was trained on pixels between −1 and 1.
    return torch.cat([model(batch / 127.5 - 1) for batch in track(batches, "features")])


def load(folder: Path, cache: Path) -> Features:
    """Return the features of the images in `folder`, which the file `cache` keeps."""
    if not cache.exists():
        images, y = _joined(folder, train=True)
        test_images, y_test = _joined(folder, train=False)
        features = Features(_logits(images), y, _logits(test_images), y_test)
        files.write_bytes(cache.parent, cache.name, save(features._asdict()))
    return Features(**load_file(cache))
