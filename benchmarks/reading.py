"""Compare the first load of a user's data with reading it in pandas, Pillow or a DataLoader.

python benchmarks/reading.py [NAME...]

fedscale also hashes, checks, encodes, splits and caches the data, which the alternatives do not.
Each reading has its own process, and excludes the imports. The figures are the medians of
interleaved readings: CPU time, and the growth of the peak memory. This needs Linux.
"""

from __future__ import annotations

import io
import logging
import os
import resource
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image, ImageOps
from pyarrow import csv
from torch.utils.data import DataLoader
from torchvision import datasets, transforms

from fedscale.data.custom import loading

SIDE = 64
"""The side length to which photos are reduced."""


def write_numbers(path: Path, rows: int) -> None:
    """Write a CSV file with 20 numeric features."""
    rng = np.random.default_rng(0)
    features = {f"f{index}": rng.standard_normal(rows).round(4) for index in range(20)}
    csv.write_csv(pa.table(features | {"label": rng.integers(0, 2, rows)}), path)


def write_records(path: Path, rows: int) -> None:
    """Write a CSV file with IDs, dates, categories, free text and missing numbers."""
    rng = np.random.default_rng(0)
    columns = {
        "patient_id": [f"P{number}" for number in rng.integers(0, rows // 5, rows)],
        "date": np.datetime64("2020-01-01") + rng.integers(0, 1000, rows).astype("m8[D]"),
        "age": pa.array(rng.integers(18, 90, rows), mask=rng.random(rows) < 0.05),
        "weight": pa.array(rng.normal(75, 12, rows).round(1), mask=rng.random(rows) < 0.2),
        "income": rng.lognormal(10, 1, rows).round(2),
        "sex": rng.choice(["female", "male"], rows),
        "city": rng.choice(["Bern", "Köln", "New York", "Oslo", ""], rows),
        "note": [f"seen in room {number}, and sent home" for number in rng.integers(0, rows, rows)],
        "label": rng.choice(["no", "yes"], rows),
    }
    csv.write_csv(pa.table(columns), path)


def picture(number: int, size: tuple[int, int]) -> Image.Image:
    """Return a smooth random image."""
    pixels = np.random.default_rng(number).integers(0, 256, (12, 16, 3), np.uint8)
    return Image.fromarray(pixels).resize(size)


def write_photos(path: Path, count: int, size: tuple[int, int] = (800, 600)) -> None:
    """Write JPEG files into one folder per class."""
    for number in range(count):
        folder = path / f"class{number % 2}"
        folder.mkdir(parents=True, exist_ok=True)
        picture(number, size).save(folder / f"{number}.jpg")


def write_thumbnails(path: Path, count: int) -> None:
    """Write small JPEG files into one folder per class."""
    write_photos(path, count, (32, 32))


def write_parquet(path: Path, count: int) -> None:
    """Write small PNG files into a column, as Hugging Face does."""
    files = [io.BytesIO() for _ in range(count)]
    for number, file in enumerate(files):
        picture(number, (32, 32)).save(file, "PNG", compress_level=1)
    images = [{"bytes": file.getvalue(), "path": None} for file in files]
    pq.write_table(pa.table({"image": images, "label": np.arange(count) % 2}), path)


def load(path: Path, side: int = 0) -> None:
    """Load a dataset as a run does."""
    options = loading.ReadOptions(side=side)
    loading.load(str(path), loading.inspect_dataset(str(path), options).sha256, options)


def reduce_photos(path: Path) -> np.ndarray:
    """Crop and resize photos with Pillow, which decodes them at a reduced resolution."""
    images = []
    for file in path.glob("*/*.jpg"):
        with Image.open(file) as image:
            image.draft("RGB", (SIDE, SIDE))
            images.append(np.asarray(ImageOps.fit(image, (SIDE, SIDE))))
    return np.stack(images)


def decode_parquet(path: Path) -> np.ndarray:
    """Decode a column of image files with Pillow."""
    cells = pq.read_table(path)["image"].to_pylist()
    return np.stack([np.asarray(Image.open(io.BytesIO(cell["bytes"]))) for cell in cells])


def torch_dataset(path: Path) -> Any:
    """Return a torchvision dataset of tensors."""
    return datasets.ImageFolder(path, transforms.ToTensor())


class Case(NamedTuple):
    """A kind of input, its small and large number of samples, and two ways to read it."""

    write: Callable[[Path, int], None]
    sizes: tuple[int, int]
    ours: Callable[[Path], Any]
    theirs: Callable[[Path], Any]


CASES = {
    "numbers.csv": Case(write_numbers, (5000, 500_000), load, pd.read_csv),
    "records.csv": Case(write_records, (5000, 500_000), load, pd.read_csv),
    "photos": Case(write_photos, (50, 500), lambda path: load(path, SIDE), reduce_photos),
    "png.parquet": Case(write_parquet, (500, 10_000), load, decode_parquet),
    "torchvision": Case(
        write_thumbnails,
        (500, 4000),
        lambda path: loading.register_dataset(torch_dataset(path)),
        lambda path: list(DataLoader(torch_dataset(path), batch_size=64)),
    ),
}


def measure(name: str, reader: str, path: Path) -> tuple[float, float]:
    """Read a dataset with an empty cache; return the CPU seconds and the added peak MiB."""
    with tempfile.TemporaryDirectory() as cache:
        os.environ["XDG_CACHE_HOME"] = cache
        initial_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        started = time.process_time()
        getattr(CASES[name], reader)(path)
        seconds = time.process_time() - started
        return seconds, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - initial_kib) / 1024


def in_child(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in a fork of this process."""
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        return pool.submit(function, *arguments).result()


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--repeats", default=3, help="The number of readings.")
def main(names: tuple[str, ...], repeats: int) -> None:
    """Measure the named kinds of input, or all of them."""
    logging.disable()
    readers = ("ours", "theirs")
    for name in names or CASES:
        with tempfile.TemporaryDirectory() as folder:
            warm_up = Path(folder, name)
            CASES[name].write(warm_up, 40)
            for reader in readers:  # This imports what the readers need.
                measure(name, reader, warm_up)
            for size in CASES[name].sizes:
                path = Path(folder, f"{size}-{name}")
                in_child(CASES[name].write, path, size)
                runs = [
                    [in_child(measure, name, reader, path) for reader in readers]
                    for _ in range(repeats)
                ]
                (seconds, memory), (their_seconds, their_memory) = np.median(runs, axis=0)
                print(
                    f"{name:<12} {size:>7,}: "
                    f"{seconds:.2f} s / {their_seconds:.2f} s = {seconds / their_seconds:.2f}, "
                    f"{memory:.0f} MiB / {their_memory:.0f} MiB = {memory / their_memory:.2f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
