"""Runs on a GPU, as far as a machine without one can tell; see `pretended`."""

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.engine.problems import resolve_precision
from fedscale.local import cohort
from fedscale.local.base import Train
from fedscale.local.optimizers import Adam
from fedscale.models.base import Nano
from fedscale.models.full.cnn import Cnn
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.payload import Payload
from tests.support.fake_gpu import pretended_gpu

SMALL = {
    "workers": 0,
    "precision": "float32",
    "data.clients": 4,
    "data.train_size": 20,
    "data.test_size": 10,
    "local.epochs": 1,
    "graph.degree": 2,
    "merge.steps": 5,
    "backbone.weights": "random",
}
TWO = {"rounds": 2, "eval_every": 2}
CYCLES = {"rounds": 1, "eval_every": 1, "regime.tau_a": 2, "backbone.channels": "4-8"}


def own(num_classes):
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, stride=4),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(196, num_classes),
    )


CASES = {
    "dfrost": TWO,
    "ssdfl": CYCLES,
    "fedopal": {},
    "fedpft": {"data.partition": "extreme", "data.train_size": 120},
    "coboosting": {"merge.epochs": 1, "merge.generator_steps": 1, "backbone.channels": "4-8"},
    "scaffold": {**TWO, "backbone": own},
}


@pytest.mark.parametrize("method", CASES)
def test_tensors_are_where_they_belong(method):
    config = fs.preset(method, "offline", {**SMALL, **CASES[method]}, spare=[])
    here = fs.run(config)
    with pretended_gpu():
        there = fs.run(config)
    assert (here.summary["device"], there.summary["device"]) == ("cpu", "pretended")
    for name, value in here.payload.items():
        # Adam makes whole steps of rounding near 0, FedPFT's mixtures fall into other optima.
        apart = np.linalg.norm(there.payload[name] - value)
        assert apart <= 0.2 * np.linalg.norm(value), name


@pytest.mark.parametrize("kind", ["prompts", "pool", "cnn"])
def test_steps_do_not_wait_for_the_gpu(kind):
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (36, 32, 32, 3), dtype=np.uint8)
    waits = []
    with pretended_gpu() as gpu:
        if kind == "cnn":
            model = Cnn(5, widths=(4, 8), device=torch.device("cuda"))
            start = model.initial(range(3), seed=0)
        else:
            frozen = Nano(weights="random").module()
            prompted = FastPrompted(frozen, Nano().spec, device="cuda")
            model = PromptLearner(prompted, selected=2 if kind == "pool" else 0)
            start = model.initial(range(3), count=4, patch=8, num_classes=5, seed=0)
        start = Payload({name: value.to("cuda") for name, value in start.items()})
        labels = torch.from_numpy(rng.integers(0, 5, 36)).to("cuda")
        rows = np.split(np.arange(36), 3)
        data = cohort.CohortData(model.inputs(images), labels, rows)
        for steps in (1, 1, 5):
            before = gpu.waits
            local = Train(batch_size=6, epochs=6, steps=steps)
            options = {"seed": 0, "round": 1, "clients": range(3), "active": np.ones(3, bool)}
            cohort.train(model, start, data, local, Adam(), **options)
            waits.append(gpu.waits - before)
    assert waits[1] == waits[2]


@pytest.mark.parametrize(("generation", "precision"), [(7, "float32"), (8, "bfloat16")])
def test_bfloat16_is_taken_where_the_gpu_computes_in_it(monkeypatch, generation, precision):
    class Card:
        major = generation

    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.current_device", lambda: 0)
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda device: Card)
    monkeypatch.setattr("torch.cuda._check_bf16_tensor_supported", lambda device: True)
    assert resolve_precision("auto", "cuda") == precision
