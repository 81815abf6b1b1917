"""Small runs of each kind of method, and what one of their rounds copies on the simulated GPU."""

from collections import Counter
from dataclasses import dataclass
from unittest import mock

import numpy as np
from torch import nn

import fedscale as fs
from fedscale.engine.rounds.execution import StepExecutor
from tests.support.fake_gpu import simulated_gpu


def network():
    return nn.Sequential(
        nn.Conv2d(3, 8, 3),
        nn.GroupNorm(2, 8),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(288, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    )


def images(count):
    pixels = np.random.default_rng(count).integers(256, size=(count, 8, 8, 3), dtype=np.uint8)
    return pixels, np.arange(count) % 10


SERVER = {
    "backbone": network,
    "data": (images(240), images(10)),
    "data.partition": "iid",
    "regime.participation": 1,
    "local.batch_size": 4,
    "local.epochs": 1,
    "local.lr": 0.001,
}
RING = SERVER | {"graph.name": "ring", "graph.resample": False}
EACH_BATCH = RING | {"regime.mix_after": "batch", "local.steps": 6}
PROMPTS = {"data.train_size": 60, "data.test_size": 10, "data.eval_size": 0, "local.steps": 6}
CASES = {
    "fedavg": ("fedavg", SERVER),
    "scaffold": ("scaffold", SERVER),
    "ditto": ("ditto", SERVER),
    "fedper": ("fedper", SERVER),
    "moon": ("moon", SERVER),
    "fednova": ("fednova", SERVER),
    "mime": ("mime", SERVER),
    "fedadam": ("fedadam", SERVER),
    "privacy": ("fedavg", SERVER | {"privacy.clip": 1.0, "privacy.noise": 0.01}),
    "median": ("fedavg", SERVER | {"merge.name": "median"}),
    "top-k": ("fedavg", SERVER | {"compression.name": "topk"}),
    "dpsgd": ("dpsgd", RING),
    "dpsgd, each batch": ("dpsgd", EACH_BATCH),
    "sgp": ("sgp", RING),
    "qg_dsgdm": ("qg_dsgdm", EACH_BATCH),
    "dfrost": ("dfrost", PROMPTS | {"precision": "float32"}),
}
"""Ten clients, each of which takes six steps in every round."""


def config(case, **overrides):
    method, settings = CASES[case]
    common = {"data.clients": 10, "workers": 0, "cpus_per_worker": 1}
    return fs.preset(method, "offline", common | settings | overrides, spare=[])


@dataclass
class RoundUsage:
    """A round's waits by source line, and its copied bytes in multiples of one client's model."""

    waits: Counter
    models_to_gpu: float
    models_to_host: float


def second_round(case):
    """Count from the start of the second round to that of the third, with no evaluation between."""
    submit, totals = StepExecutor.submit, []

    def counted(self, step):
        totals.append((Counter(gpu.wait_sites), gpu.bytes_to_gpu, gpu.bytes_to_host))
        return submit(self, step)

    with simulated_gpu() as gpu, mock.patch.object(StepExecutor, "submit", counted):
        run = fs.run(config(case, rounds=3, eval_every=3))
    model_bytes = 4 * run.rounds["trained_weights"].iloc[-1]
    waits, up, down = (after - before for before, after in zip(*totals[-2:], strict=True))
    return RoundUsage(waits, up / model_bytes, down / model_bytes)
