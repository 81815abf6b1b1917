"""`compile=true` changes results only by rounding, compiles once, and falls back with a warning."""

import shutil

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.models.fast import compiled
from tests.models.full.test_direct import configure, convolutional, mlp
from tests.support import tabular
from tests.support.tiny_run import same


def network():
    model = convolutional()
    model.insert(7, nn.Dropout(0.3))
    return model


class Branching(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 3))

    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


@pytest.fixture(autouse=True)
def the_cpu_stands_in_for_a_gpu(monkeypatch):
    monkeypatch.setattr(compiled, "DEVICES", ("cpu",))


def use_backend(monkeypatch, backend):
    torch.compiler.reset()
    call = torch.compile(compiled._call, backend=backend, dynamic=False, fullgraph=True)
    monkeypatch.setattr(compiled, "_compiled_call", lambda: call)


def assert_same_weights(run, expected):
    for name, value in expected.payload.items():
        np.testing.assert_allclose(run.payload[name], value, atol=1e-5)


@pytest.mark.slow
def test_one_compilation_serves_other_seeds_learning_rates_and_optimizers(monkeypatch):
    graphs, calls = [], []

    def backend(graph, examples):
        graphs.append(graph)
        return lambda *inputs: calls.append(1) or graph(*inputs)

    use_backend(monkeypatch, backend)
    other = {"seed": 1, "local.lr": 0.02, "optimizer.momentum": 0.9, "devices.name": "uniform"}
    for settings in ({}, other):
        calls.clear()
        compiled = fs.run(configure(network, compile=True, **settings))
        assert len(calls) > 10 and len(graphs) == 1
        expected = fs.run(configure(network, **settings))
        assert_same_weights(compiled, expected)
        assert compiled.config.run_id == expected.config.run_id
    assert compiled.rounds.sim_seconds.equals(expected.rounds.sim_seconds)


def without_batch_norm():
    return nn.Sequential(*(layer for layer in network() if not isinstance(layer, nn.BatchNorm2d)))


@pytest.mark.slow_except("privacy.name")
@pytest.mark.parametrize(
    "settings",
    [
        {"privacy.name": "gaussian", "privacy.epsilon": 8},
        {"compression.name": "topk"},
        {"regime.name": "gossip", "graph.name": "ring"},
        {"local.name": "scaffold", "regime.average": "uniform"},
        {"data.validation": 0.2},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_other_features_give_the_same_weights_with_and_without_it(settings, monkeypatch):
    calls = []
    use_backend(monkeypatch, lambda graph, _: lambda *inputs: calls.append(1) or graph(*inputs))
    compiled = fs.run(configure(without_batch_norm, compile=True, **settings))
    assert len(calls) > 10
    assert_same_weights(compiled, fs.run(configure(without_batch_norm, **settings)))


@pytest.mark.slow
def test_a_resumed_run_equals_an_uninterrupted_one(monkeypatch, tmp_path):
    use_backend(monkeypatch, "aot_eager")
    run = configure(network, compile=True, eval_every=1)
    whole = tabular.start(run)
    for each in (whole, whole, tabular.start(run, tmp_path)):
        each.advance()
    resumed = tabular.start(run, tmp_path, resume=True)
    assert resumed.committed == 1
    resumed.advance()
    assert same(resumed.payload(), whole.payload())
    assert not any("uncompiled" in text for text in resumed.warnings)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="torch.compile needs a C++ compiler")
def test_the_default_compiler_gives_the_same_weights():
    torch.compiler.reset()
    compiled = fs.run(configure(network, compile=True))
    assert "uncompiled" not in compiled.summary["warnings"]
    assert_same_weights(compiled, fs.run(configure(network)))


@pytest.mark.parametrize("make", [mlp, network])
def test_a_cpu_trains_uncompiled(make, monkeypatch):
    monkeypatch.setattr(compiled, "DEVICES", ("cuda",))
    run = fs.run(configure(make, compile=True))
    assert "uncompiled (it trains faster on a CPU without it)" in run.summary["warnings"]
    assert same(run.payload, fs.run(configure(make)).payload)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "settings", "reason"),
    [
        (network, {}, "no C++ compiler"),
        (Branching, {}, "it needs the plain path: Branching.forward"),
        (network, {"backbone.train": "lora"}, "backbone.train=lora"),
        (network, {"algorithm": fs.Algorithm()}, "its own training code"),
    ],
)
def test_a_model_that_is_not_compiled_trains_with_one_warning(make, settings, reason, monkeypatch):
    def backend(graph, examples):
        raise RuntimeError("no C++ compiler")

    use_backend(monkeypatch, backend)
    run = fs.run(configure(make, compile=True, **settings))
    (line,) = (line for line in run.summary["warnings"].split("; ") if "uncompiled" in line)
    assert reason in line
    assert_same_weights(run, fs.run(configure(make, **settings)))
