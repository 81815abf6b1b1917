"""Tests of the CUDA code paths on a simulated GPU; see `tests.support.fake_gpu`."""

import json
import sys
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.core import machine
from fedscale.core.payload import Payload
from fedscale.data.catalogue import Split
from fedscale.engine import devices
from fedscale.engine.problems import load_problem, resolve_precision
from fedscale.local import cohort, ondemand
from fedscale.local.base import Train
from fedscale.local.optimizers import Adam
from fedscale.models.base import Nano
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from tests.support import languages
from tests.support.cnn import cnn_learner
from tests.support.fake_gpu import simulated_gpu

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


def custom_model(num_classes):
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, stride=4),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Dropout(0.2),
        nn.Flatten(),
        nn.Linear(196, num_classes),
    )


CASES = {
    "dfrost": TWO,
    "ssdfl": CYCLES,
    "fedopal": {},
    "fedpft": {"data.partition": "extreme", "data.train_size": 120},
    "coboosting": {"merge.epochs": 1, "merge.generator_steps": 1, "backbone.channels": "4-8"},
    "scaffold": {**TWO, "backbone": custom_model},
    "fedavg": {**TWO, "backbone": custom_model, "backbone.train": "lora"},
}


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", CASES)
def test_tensors_are_on_the_right_device(method):
    config = fs.preset(method, "offline", {**SMALL, **CASES[method]}, spare=[])
    on_cpu = fs.run(config)
    with simulated_gpu():
        on_gpu = fs.run(config)
    assert (on_cpu.summary["device"], on_gpu.summary["device"]) == ("cpu", "simulated")
    for name, value in on_cpu.payload.items():
        # Adam amplifies rounding errors near 0, and FedPFT's mixtures reach other optima.
        distance = np.linalg.norm(on_gpu.payload[name] - value)
        # A bias before BatchNorm has no gradient, so its control variate is only rounding error.
        assert distance <= 0.2 * np.linalg.norm(value) + 1e-5, name


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["prompts", "pool", "cnn", "all", "lora"])
def test_steps_do_not_wait_for_the_gpu(kind):
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (36, 32, 32, 3), dtype=np.uint8)
    waits = []
    with simulated_gpu() as gpu:
        if kind == "cnn":
            model = cnn_learner(5, 32, 3, (4, 8), "cuda")
            start = model.initial(range(3), init="shared")
        elif kind in ("all", "lora"):
            keys = {**SMALL, "backbone": custom_model, "backbone.train": kind}
            run = fs.preset("fedavg", "offline", keys, spare=[])
            model = run.backbone.learner(run, load_problem(run), "float32", "cuda")
            assert model.random and not model.one_by_one
            start = model.initial(range(3), init="shared")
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


@pytest.mark.slow
@pytest.mark.parametrize("train", ["prompts", "lora"])
@pytest.mark.parametrize("causal", [False, True], ids=["bert", "gpt2"])
def test_language_models_train_on_the_gpu(causal, train, tmp_path):
    languages.write(tmp_path / "model", causal)
    rng = np.random.default_rng(0)
    rows = [{"text": " ".join(rng.choice(languages.WORDS, 8)), "label": i % 2} for i in range(40)]
    (tmp_path / "texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    keys = {
        "backbone.name": f"hf:{tmp_path / 'model'}",
        "backbone.train": train,
        "backbone.length": 12,
        "task.name": "tokens" if causal else "classes",
        "data.name": str(tmp_path / "texts.jsonl"),
        "data.clients": 2,
        "data.partition": "iid",
        "regime.participation": 1,
        "local.steps": 2,
    }
    method = "fedprompt" if train == "prompts" else "fedavg"
    config = fs.preset(method, workers=0, precision="float32", **TWO, **keys)
    on_cpu = fs.run(config)
    with simulated_gpu():
        on_gpu = fs.run(config)
    assert on_gpu.summary["device"] == "simulated"
    np.testing.assert_allclose(on_gpu.rounds["loss"], on_cpu.rounds["loss"], rtol=1e-3)


@pytest.mark.parametrize(
    ("share", "host", "kind"),
    [
        (1, 100, torch.Tensor),
        (0.5, 100, ondemand.HostCache),
        (0.5, 2, ondemand.OnDemand),
        (0.25, 100, ondemand.OnDemand),
    ],
)
def test_input_cache_respects_the_gpu_share(share, host, kind, monkeypatch):
    x = np.random.default_rng(0).random((300, 5), np.float32)
    split, rows = Split((x,), np.zeros(300, int), np.zeros(300, int)), np.arange(299, 9, -1)
    monkeypatch.setattr(machine, "total_memory", lambda: host * x.nbytes)
    batches, warnings = [], []

    def prepare(samples):
        batches.append(len(samples))
        return torch.tensor(samples, device="cuda")

    with simulated_gpu(memory=4 * x.nbytes):
        inputs = ondemand.load_inputs(split, rows, prepare, share, warnings.append)
        calls = len(batches)
        selected = ondemand.select_inputs(inputs, torch.tensor([7, 280, 3]))[1:]
        assert type(inputs) is kind and selected.is_cuda
        np.testing.assert_array_equal(selected.cpu().numpy(), x[rows[[280, 3]]])
    assert max(batches) <= ondemand.ON_DEMAND_BATCH
    assert (len(batches) > calls) == bool(warnings) == (kind is ondemand.OnDemand)


@pytest.mark.parametrize(
    ("assigned", "share"), [({"GPU": 0.25}, 0.25), ({"GPU": 2}, 1), ({}, 1), (AssertionError, 1)]
)
def test_gpu_share_comes_from_the_ray_reservation(assigned, share, monkeypatch):
    ray = mock.Mock()
    ray.get_runtime_context().get_assigned_resources.side_effect = [assigned]
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "ray", ray)
        assert devices.reserved_share("cuda") == share


def test_simulated_gpu_supports_meta_tensors_and_checks_generators():
    with simulated_gpu():
        assert torch.ones(1, device="meta").device == torch.ones(1).to("meta").device
        assert torch.ones(1, device="meta").device.type == "meta"
        assert torch.rand(1, generator=torch.Generator("cuda"), device="cuda").is_cuda
        with pytest.raises(RuntimeError, match="expected a generator on cuda"):
            torch.rand(1, generator=torch.Generator(), device="cuda")


@pytest.mark.parametrize(("generation", "precision"), [(7, "float32"), (8, "bfloat16")])
def test_auto_precision_uses_bfloat16_if_supported(monkeypatch, generation, precision):
    class Card:
        major = generation

    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.current_device", lambda: 0)
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda device: Card)
    monkeypatch.setattr("torch.cuda._check_bf16_tensor_supported", lambda device: True)
    assert resolve_precision("auto", "cuda") == precision
