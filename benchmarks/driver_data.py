"""Measure the data that the driver holds and sends in every built-in sweep at the paper's scale.

Command: python benchmarks/driver_data.py [NAME ...]

NAME is a built-in sweep, or a paper of `fedscale reproduce`. Nothing is downloaded or trained, and
Ray is not started. Arrays of the published sizes stand in for images and weights, and occupy little
memory because they are mostly zeros. `size` counts each dataset and each model once. `held` counts
the distinct buffers after loading, and `sent` the bytes that would enter Ray's object store. Exits
with 1 if either exceeds 1.4 times the size, or if the object store of cluster.yaml's head is full.

The driver held and sent at most 1.01 times the size. The largest case, `fedscale reproduce
fedopal`, has 2.0 GB, or 39 % of that store. Three sweeps have no stand-ins. With their real
files, `dolly` and `language_prompts` send 1.00 times their size, and `flamby_heart` sends 132 kB
for its 77 kB of data.
"""

from __future__ import annotations

import itertools
import pickle
import sys
import zlib
from collections.abc import Iterable
from typing import Any
from unittest import mock

import click
import numpy as np
import torch
from rich.console import Console

from fedscale.config import ConfigError, RunConfig
from fedscale.data.builtin import sources
from fedscale.data.builtin.formats import RawSplit
from fedscale.data.builtin.layouts import DTD_SIDE, MMAFEDB_SIDE, SOURCES
from fedscale.engine.problems import problem_key
from fedscale.engine.shared_arrays import put_problems
from fedscale.models.pretrained import weights
from fedscale.models.problem import Problem
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.reproduce.command import find_paper
from fedscale.sweep import shipped
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.options import sweep_options
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tune_runner import load_problems

PAPERS = ("dfrost", "ssdfl", "fedopal")
SIDES = dict.fromkeys(["mnist", "mnist_m", "fmnist", "notmnist"], 28)
SIDES |= {"dtd": DTD_SIDE, "mmafedb": MMAFEDB_SIDE}
MAX_RATIO = 1.4
STORE_BYTES = 0.3 * 16 * 2**30
"""Ray's object store gets 30 % of the head's memory."""


def stand_in(name: str, shape: tuple[int, ...], dtype: type) -> np.ndarray:
    """Return an array of zeros, except for a few values that distinguish it from all others."""
    array = np.zeros(shape, dtype)
    start = array.reshape(-1)[:16]
    start[:] = np.random.default_rng(zlib.crc32(name.encode())).integers(256, size=len(start))
    return array


def read_images(name: str, train: bool, size: int = 0) -> RawSplit:
    """Stand in for the files of a dataset."""
    side = SIDES.get(name, 32)
    images = stand_in(f"{name} {train}", (size, side, side, 3), np.uint8)
    return RawSplit(images, np.arange(size) % SOURCES[name].classes, size)


def load_weights(network: Any, source: str = "pretrained", _: str = "") -> dict[str, np.ndarray]:
    """Stand in for the file of a pretrained model."""
    if source == "random":
        return {}
    with torch.device("meta"):
        state = network.make(0).state_dict()
    return {
        key: stand_in(f"{network.name} {key}", tuple(value.shape), np.float32)
        for key, value in state.items()
    }


def runs_of(name: str) -> list[RunConfig]:
    """Return runs that need all datasets and models of a sweep or a paper."""
    if name in PAPERS:
        experiments = Experiments(find_paper(name))
        return [config for config, _ in experiments.runs(experiments.chosen_items).values()]
    sweep = shipped.load(shipped.scripts()[name])
    command = sweep_options(name, "", [], sweep.seeds, sweep.search, sweep.from_flags)
    flags = command.make_context(name, ["--scale", "paper", "--seeds", "0", "--download"]).params
    del flags["name"], flags["overrides"]
    return Plan.make(sweep, sweep.request([], **flags)).every


def images_of(problem: Problem) -> list[np.ndarray]:
    """Return the input arrays of all splits."""
    splits = filter(None, (problem.dataset.train, problem.dataset.test, problem.public))
    return [array for split in splits for array in split.images]


def distinct_bytes(arrays: Iterable[np.ndarray]) -> int:
    """Return the bytes of the arrays, counting each buffer once."""
    return sum({array.ctypes.data: array.nbytes for array in arrays}.values())


def sent_bytes(problems: Iterable[Problem]) -> int:
    """Return the serialized size of what a driver would put into the object store of a cluster."""
    sizes = []

    def put(value: object) -> None:
        buffers: list[pickle.PickleBuffer] = []
        sizes.append(len(pickle.dumps(value, protocol=5, buffer_callback=buffers.append)))
        sizes.extend(memoryview(buffer).nbytes for buffer in buffers)

    with mock.patch("ray.put", put):
        put_problems(problems, num_nodes=9)
    return sum(sizes)


def measure(name: str) -> tuple[int, int, int]:
    """Return the size of the datasets and models, and the bytes that are held and sent."""
    runs = {problem_key(run): run for run in runs_of(name)}
    problems = load_problems(list(runs.values()), StopHandler(Console()))
    sizes: dict[str, int] = {}
    held = []
    for key, problem in problems.items():
        arrays = {
            runs[key].data.name: images_of(problem),
            runs[key].backbone.display_name: list(problem.weights.values()),
        }
        for part, values in arrays.items():
            sizes[part] = max(sizes.get(part, 0), distinct_bytes(values))
        held += itertools.chain(*arrays.values())
    return sum(sizes.values()), distinct_bytes(held), sent_bytes(problems.values())


@click.command(help=__doc__)
@click.argument("names", nargs=-1, metavar="[NAME]...")
@mock.patch.object(sources, "read", read_images)
@mock.patch.object(weights, "load", load_weights)
@mock.patch.object(sources, "_download_atomically", mock.Mock(side_effect=OSError("no stand-in")))
@mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", new=True)
@mock.patch("fedscale.sweep.planning.run_checks.check", lambda *_: None)
def main(names: tuple[str, ...]) -> None:
    """Print a line for each sweep and paper, and name the largest."""
    sent_by_name = {}
    ratios = []
    for name in names or (*shipped.scripts(), *PAPERS):
        try:
            size, held, sent = measure(name)
        except ConfigError as error:
            print(f"{name:24} not measured: {error}")
            continue
        sent_by_name[name] = sent
        ratios.append(max(held, sent) / size)
        figures = f"size {size / 1e9:.3f} GB, held {held / 1e9:.3f} GB, sent {sent / 1e9:.3f} GB"
        print(f"{name:24} {figures}, ratio {ratios[-1]:.2f}", flush=True)
    largest = max(sent_by_name, key=sent_by_name.__getitem__)
    share = sent_by_name[largest] / STORE_BYTES
    print(f"{largest} is the largest, and fills {share:.0%} of the head's object store")
    sys.exit(max(ratios) > MAX_RATIO or share > 1)


if __name__ == "__main__":
    main()
