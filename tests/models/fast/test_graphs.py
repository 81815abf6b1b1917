"""CUDA graphs change no result. The tests use the simulated GPU, and a real one if present."""

import logging
from contextlib import nullcontext
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.engine.problems import load_problem
from fedscale.models import memory
from fedscale.models.fast import cuda_graphs, graphed
from tests.support.fake_gpu import simulated_gpu
from tests.support.gpu_rounds import images
from tests.support.tiny_run import same

REAL_GPU = [
    pytest.mark.hardware,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]


def network(norm=nn.BatchNorm2d):
    first = nn.Conv2d(3, 5, 3, bias=False), norm(5), nn.ReLU(inplace=True), nn.Dropout2d(0.2)
    return nn.Sequential(*first, nn.Flatten(), nn.Dropout(0.3), nn.Linear(180, 10))


def with_batch_norm():
    return network()


def with_group_norm():
    return network(partial(nn.GroupNorm, 1))


def configure(method="fedavg", **changes):
    settings = {
        "backbone": with_batch_norm,
        "data": (images(60), images(10)),
        "data.clients": 3,
        "data.partition": "dirichlet",
        "data.alpha": 5.0,
        "regime.participation": 1,
        "local.batch_size": 6,
        "local.epochs": 1,
        "local.lr": 0.02,
        "rounds": 3,
        "eval_every": 3,
        "workers": 0,
        "precision": "float32",
    }
    return fs.preset(method, "offline", settings | changes)


@pytest.fixture(params=["simulated", pytest.param("real", marks=REAL_GPU)])
def gpu(request):
    with simulated_gpu() if request.param == "simulated" else nullcontext():
        yield


@pytest.fixture
def launches(monkeypatch):
    """Return a list with an item for each backward pass that no graph replays."""
    calls, launch = [], cuda_graphs._Pass.launch_backward
    monkeypatch.setattr(
        cuda_graphs._Pass, "launch_backward", lambda self: calls.append(1) or launch(self)
    )
    return calls


def run_without_graphs(config):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cuda_graphs, "MAX_SHAPES", 0)
        return fs.run(config)


def without_times(run):
    return run.rounds.loc[:, ~run.rounds.columns.str.contains("(?<!sim_)seconds|memory")]


CASES = {
    "batch norm": {},
    "padding": {"backbone": with_group_norm},
    "scaffold": {"method": "scaffold", "optimizer.momentum": 0.9},
    "two passes": {"optimizer.name": "sam"},
    "criterion": {"loss": nn.CrossEntropyLoss(label_smoothing=0.1)},
    "lora": {"backbone": with_group_norm, "backbone.train": "lora", "backbone.rank": 2},
    "simulated time": {"devices.name": "uniform"},
}


@pytest.mark.slow_except("*-batch norm-streams", "*-padding-vmap")
@pytest.mark.parametrize(
    ("case", "lanes"),
    [("batch norm", "vmap"), ("padding", "vmap"), *((case, "streams") for case in CASES)],
)
def test_replays_equal_ordinary_calls_and_agree_with_the_plain_path(
    gpu, case, lanes, launches, monkeypatch
):
    if lanes == "streams":
        monkeypatch.setattr(graphed, "MIN_ACTIVATIONS_IN_STREAMS", 0)
    config = configure(**CASES[case])
    run = fs.run(config)
    with_graphs = len(launches)
    launches.clear()
    ordinary = run_without_graphs(config)
    assert 0 < with_graphs < len(launches)
    assert same(run.payload, ordinary.payload)
    pd.testing.assert_frame_equal(without_times(run), without_times(ordinary), check_exact=True)
    plain = fs.run(config.replace({"fast_paths": False}))
    for name, value in plain.payload.items():
        np.testing.assert_allclose(run.payload[name], value, atol=2e-5, err_msg=name)


SCALE = 1.0
SHIFTS = [[0.0] * 200]
OFFSET = torch.tensor(0.0)


class Annealed(nn.Module):
    temperature = 1.0

    def __init__(self):
        super().__init__()
        self.fc = nn.Linear(192, 10)

    def forward(self, x):
        return self.fc(SCALE * x.flatten(1) + SHIFTS[0][-1] + OFFSET) / self.temperature


@pytest.mark.parametrize("variable", ["global", "item", "tensor", "class attribute"])
def test_a_replay_follows_a_variable_that_changes(gpu, variable, launches, monkeypatch):
    config = configure(backbone=Annealed)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cuda")
    payload = learner.initial([0], init="shared")
    batch = learner.examples, learner.labels.long(), [len(learner.labels)]
    launches.clear()
    before = [learner.gradients(payload, *batch)[1].item() for _ in range(5)]
    assert len(launches) == 3
    if variable == "global":
        monkeypatch.setitem(globals(), "SCALE", 2.0)
    elif variable == "item":
        monkeypatch.setitem(globals(), "SHIFTS", [[0.0] * 200])
        learner.gradients(payload, *batch)
        SHIFTS[0][-1] = 1.0
    elif variable == "tensor":
        monkeypatch.setitem(globals(), "OFFSET", torch.tensor(0.0))
        learner.gradients(payload, *batch)
        OFFSET.fill_(1.0)
    else:
        monkeypatch.setattr(Annealed, "temperature", 2.0)
    after = learner.gradients(payload, *batch)[1].item()
    expected = learner._network_path.gradients(payload, *batch, None)[1].item()
    assert after == pytest.approx(expected, rel=1e-5) and after != pytest.approx(before[-1])


def product(params, inputs):
    inputs["calls"].add_(1)
    return params["w"] * inputs["x"]


def take_steps(function, sizes, in_streams=True):
    """Call a cache for these numbers of clients, and compare each result with its formula."""
    cache = cuda_graphs.GraphCache(function, torch.device("cuda"))
    results = []
    for size in sizes:
        w = torch.rand(size, 3, device="cuda").requires_grad_()
        inputs = {
            "x": torch.rand(size, 3, device="cuda"),
            "calls": torch.zeros(size, device="cuda"),
        }
        outputs = cache({"w": w}, inputs, modified=["calls"], in_streams=in_streams)
        (grad,) = torch.autograd.grad(2 * outputs.sum(), w)
        results.append((w, inputs, outputs, grad))
    for w, inputs, outputs, grad in results:  # Later calls must not have overwritten them.
        assert torch.equal(outputs, w * inputs["x"])
        assert torch.equal(grad, 2 * inputs["x"])
        assert inputs["calls"].tolist() == [1] * len(w)


@pytest.mark.parametrize("in_streams", [False, True])
def test_shapes_may_alternate_and_grow(gpu, launches, in_streams):
    take_steps(product, [2, 2, 2, 11, 1, 2, 11, 11, 2, 11, 1], in_streams)
    assert len(launches) == 3 + 3 + 2  # Two calls of each shape, and two captures


def test_a_function_that_needs_the_host_runs_without_graphs(gpu, launches, caplog):
    def reads_a_value(params, inputs):
        assert inputs["x"].sum().item() > 0
        return product(params, inputs)

    with caplog.at_level(logging.DEBUG, cuda_graphs.__name__):
        take_steps(reads_a_value, [2] * 5)
    assert len(launches) == 5
    assert caplog.text.count("without further CUDA graphs") == 1
    take_steps(product, [2] * 5)
    assert len(launches) == 5 + 3


def test_a_counter_of_operations_sees_a_captured_shape(gpu, launches, monkeypatch):
    is_observed = iter([False, False, False, True, False])
    monkeypatch.setattr(cuda_graphs, "may_observe_operators", lambda: next(is_observed))
    take_steps(product, [2] * 5)
    assert len(launches) == 3 + 1


def test_the_graphs_are_freed_before_smaller_passes_are_tried(gpu, monkeypatch):
    calls, caches, call = [], set(), cuda_graphs.GraphCache.__call__

    def failing_once(self, *args, **kwargs):
        calls.append(len(self._passes))
        caches.add(self)
        if len(calls) == 8:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return call(self, *args, **kwargs)

    expected = fs.run(configure())
    monkeypatch.setattr(cuda_graphs.GraphCache, "__call__", failing_once)
    run = fs.run(configure())
    assert memory.was_reduced()
    assert calls[7] > 0 and calls[8] == 0
    for name, value in expected.payload.items():
        np.testing.assert_allclose(run.payload[name], value, atol=2e-5, err_msg=name)


def test_the_setting_compile_is_accepted_and_changes_nothing():
    run, expected = (fs.run(configure(compile=value, rounds=1)) for value in (True, False))
    assert run.config.run_id == expected.config.run_id
    assert same(run.payload, expected.payload)
