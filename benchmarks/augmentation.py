"""Measure the CPU time and the memory of training on a dataset with random transforms.

python benchmarks/augmentation.py time cifar10.parquet
python benchmarks/augmentation.py memory

`time` trains FedAvg with RandAugment, in turns with a plain loop that has a DataLoader per client.
The Parquet file has the columns `image` (encoded files) and `label`. fedscale's time includes
reading and hashing the dataset. Neither time includes imports.

`memory` runs one round on an ImageFolder in a new process, and again with ten times the files.

On an AMD EPYC, with 4,000 JPEG copies of CIFAR-10's images, a `Dataset` with the transform took
1.04 of the loop's time, and the setting `augment` 0.72. Each further file, whose tensor has 49 kB,
added 270 bytes to the peak memory.
"""

from __future__ import annotations

import io
import multiprocessing
import resource
import tempfile
import time
from copy import deepcopy
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from PIL import Image
from pyarrow import parquet
from torch import nn
from torch.utils.data import DataLoader, Dataset, random_split
from torchvision import transforms
from torchvision.datasets import ImageFolder

import fedscale as fs

CLIENTS = 10
BATCH_SIZE = 50
LR = 0.05
PLAIN = transforms.Compose(
    [transforms.ToTensor(), transforms.Normalize((0.49, 0.48, 0.45), (0.25, 0.24, 0.26))]
)
AUGMENTED = transforms.Compose([transforms.RandAugment(), PLAIN])
KEYS = {
    "data.partition": "iid",
    "data.clients": CLIENTS,
    "regime.participation": 1,
    "local.epochs": 1,
    "local.batch_size": BATCH_SIZE,
    "local.lr": LR,
    "optimizer.name": "sgd",
    "optimizer.momentum": 0,
    "cpus_per_worker": 1,
}


class Images(Dataset):
    """Images in memory, as torchvision's CIFAR10 holds them."""

    def __init__(self, pixels: np.ndarray, labels: np.ndarray, transform: Any) -> None:
        self.pixels = pixels
        self.labels = labels
        self.transform = transform

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return self.transform(Image.fromarray(self.pixels[index])), int(self.labels[index])


def network() -> nn.Module:
    """Return a small CNN, beside which the transforms' share of the time is large."""
    return nn.Sequential(
        nn.Conv2d(3, 16, 3), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3), nn.ReLU(), nn.AdaptiveMaxPool2d(3),
        nn.Flatten(), nn.Linear(32 * 9, 10),
    )  # fmt: skip


def plain_loop(train: Images, test: Images, rounds: int) -> float:
    """Train FedAvg with equally large clients, test after each round, and return the accuracy."""
    model = network()
    shards = random_split(train, [1 / CLIENTS] * CLIENTS)
    for _ in range(rounds):
        states = []
        for shard in shards:
            local = deepcopy(model)
            optimizer = torch.optim.SGD(local.parameters(), LR)
            for x, y in DataLoader(shard, BATCH_SIZE, shuffle=True):
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(x), y).backward()
                optimizer.step()
            states.append(local.state_dict())
        model.load_state_dict({key: sum(s[key] for s in states) / CLIENTS for key in states[0]})
        with torch.no_grad():
            correct = sum((model(x).argmax(1) == y).sum() for x, y in DataLoader(test, 128))
    return float(correct / len(test))


def with_dataset(train: Images, test: Images, rounds: int) -> float:
    """Train the same run on the same datasets with fedscale."""
    return _accuracy(rounds, data=(train, test))


def with_setting(train: Images, test: Images, rounds: int) -> float:
    """Train on the arrays, with RandAugment as the setting `augment`."""
    data = (train.pixels, train.labels), (test.pixels, test.labels)
    return _accuracy(rounds, data=data, augment=transforms.RandAugment())


def _accuracy(rounds: int, **settings: Any) -> float:
    config = fs.preset("fedavg", backbone=network(), rounds=rounds, eval_every=1, **KEYS | settings)
    return float(fs.run(config).rounds["accuracy_mean"].iloc[-1])


@click.group()
def main() -> None:
    """Measure training with random transforms."""
    torch.set_num_threads(1)


@main.command("time")
@click.argument("file")
@click.option("--images", default=4000, help="The training images; a fifth as many are tested.")
@click.option("--rounds", default=4)
@click.option("--turns", default=2, help="How often each system runs.")
def compare_times(file: str, images: int, rounds: int, turns: int) -> None:
    """Print each system's CPU time, and its ratio to the plain loop's."""
    table = parquet.read_table(file, columns=["image", "label"])
    rows = np.random.default_rng(0).choice(len(table), images + images // 5, replace=False)
    chosen = table.take(rows).to_pydict()
    encoded = [image["bytes"] if isinstance(image, dict) else image for image in chosen["image"]]
    pixels = np.stack([Image.open(io.BytesIO(content)).convert("RGB") for content in encoded])
    _, labels = np.unique(chosen["label"], return_inverse=True)
    train = Images(pixels[:images], labels[:images], AUGMENTED)
    test = Images(pixels[images:], labels[images:], PLAIN)

    seconds = dict.fromkeys((plain_loop, with_dataset, with_setting), 0.0)
    for system in seconds:  # The first run of each system imports modules.
        system(Images(pixels[:100], labels[:100], AUGMENTED), test, rounds=1)
    for _ in range(turns):
        for system in seconds:
            started = time.process_time()
            accuracy = system(train, test, rounds)
            elapsed = time.process_time() - started
            seconds[system] += elapsed
            print(f"{system.__name__:<13} {elapsed:5.1f} s, accuracy {accuracy:.1%}")
    for system, total in seconds.items():
        print(f"{system.__name__:<13} {total / seconds[plain_loop]:.2f} times the loop's time")


def _peak_megabytes(folder: Path) -> float:
    keys = KEYS | {"local.steps": 2}
    data = ImageFolder(folder, AUGMENTED)
    fs.run(fs.preset("fedavg", data=data, backbone=network(), rounds=1, **keys))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000  # Linux counts kilobytes.


@main.command("memory")
@click.option("--files", default=2000, help="The smaller number of files.")
@click.option("--side", default=64, help="The width and height of the images.")
def compare_memory(files: int, side: int) -> None:
    """Print the peak resident memory for `files` and for ten times as many."""
    rng = np.random.default_rng(0)
    peaks = []
    with tempfile.TemporaryDirectory() as folder:
        for first, count in ((0, files), (files, 10 * files)):
            for number in range(first, count):
                path = Path(folder, str(number % 10), f"{number}.bmp")
                path.parent.mkdir(exist_ok=True)
                Image.fromarray(rng.integers(256, size=(side, side, 3), dtype=np.uint8)).save(path)
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                peaks.append(pool.apply(_peak_megabytes, (Path(folder),)))
            print(f"{count:,} files: {peaks[-1]:.0f} MB")
    per_file = (peaks[1] - peaks[0]) * 1e6 / (9 * files)
    print(f"{per_file:,.0f} bytes per further file, whose tensor has {side * side * 12:,}")


if __name__ == "__main__":
    main()
