"""Training without vmap, compared with a plain PyTorch loop."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.core.payload import DRAWS, Payload
from fedscale.engine.problems import load_problem
from fedscale.models import passes
from fedscale.models.fast import direct as fast_direct
from fedscale.models.fast import fourier, processor, vmap
from fedscale.models.fast.fused_sgd import FusedSGD, clipping_factors
from fedscale.models.fast.perceptron import PerceptronPasses
from tests.support import tabular
from tests.support.tiny_run import finish, same

SIDE, CLASSES = 8, 3
COUNTS = [5, 5, 2, 40, 1]
EXACT = {"rtol": 0, "atol": 0}


def mlp():
    layers = nn.Linear(64, 80, bias=False), nn.ReLU(inplace=True), nn.Linear(80, CLASSES)
    return nn.Sequential(nn.Flatten(), *layers)


def deep():
    relu = nn.ReLU()
    layers = nn.Linear(64, 80), relu, nn.Linear(80, 16), nn.Linear(16, 16), relu
    return nn.Sequential(nn.Flatten(), *layers, nn.Linear(16, CLASSES), relu)


def tied():
    shared = nn.Linear(64, 64)
    return nn.Sequential(nn.Flatten(), shared, nn.ReLU(), shared, nn.Linear(64, CLASSES))


def partly_frozen():
    model = deep()
    model[3].requires_grad_(False)
    return model


def hooked():
    """Its hook has no effect on the small values of a trial step."""
    model = mlp()
    model[1].register_forward_hook(lambda layer, inputs, z: z.clamp(max=1000))
    return model


def with_dropout():
    return nn.Sequential(mlp()[:3], nn.Dropout(0.3), nn.Linear(80, CLASSES))


def convolutional():
    first = nn.Conv2d(1, 8, 3, padding=1), nn.ReLU(inplace=True), nn.MaxPool2d(2)
    second = nn.Conv2d(8, 64, (3, 2), stride=2, padding=1, bias=False), nn.BatchNorm2d(64)
    return nn.Sequential(*first, *second, nn.ReLU(), nn.Flatten(), nn.Linear(384, CLASSES))


def large_kernels():
    first = nn.Conv2d(1, 32, 3, padding=1), nn.Tanh()
    second = nn.Conv2d(32, 32, 7, padding=3), nn.ReLU(inplace=True), nn.MaxPool2d(2)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, CLASSES))


class ViewingLargeKernel(nn.Module):
    """Only its second convolution fails in the channels-last layout."""

    def __init__(self):
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(1, 32, 3, padding=1), nn.MaxPool2d(1))
        self.second, self.last = nn.Conv2d(32, 32, 7, padding=3), nn.Linear(2048, CLASSES)

    def forward(self, x):
        return self.last(self.second(self.first(x)).view(-1, 2048))


class Custom(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(64, 64), nn.Linear(64, 64)
        self.last = nn.Linear(64, CLASSES)


class Reused(Custom):
    def forward(self, x):
        hidden = self.first(x.view(x.size(0), -1)).tanh()
        return self.last(self.second(self.second(hidden).relu()))


class Rows(Custom):
    def forward(self, x):
        return self.last(self.second(self.first(x.repeat(1, 1, 1, 8)).relu()).mean((1, 2)))


class SequenceFirst(Custom):
    def forward(self, x):
        rows = x[:, 0].repeat(1, 1, 8).transpose(0, 1)
        return self.last(self.second(self.first(rows).relu()).mean(0))


class Transposed(Custom):
    def forward(self, x):
        return self.last(self.second(self.first(x.flatten(1)).relu() @ self.first.weight))


class MixesLater(Custom):
    """Its samples are independent only as long as the second layer is zero."""

    def __init__(self):
        super().__init__()
        nn.init.zeros_(self.second.weight)

    def forward(self, x):
        hidden = self.first(x.flatten(1))
        return self.last(hidden + self.second(hidden).mean(0))


class Viewing(nn.Module):
    """It flattens a convolution's output with `view`, which fails in the channels-last layout."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Conv2d(1, 40, 3), nn.Linear(1440, CLASSES)

    def forward(self, x):
        return self.last(self.first(x).relu().view(-1, 1440))


@pytest.fixture(autouse=True)
def small_models_count_as_large(monkeypatch):
    monkeypatch.setattr(fast_direct, "MIN_WEIGHTS_ALONE", 2**12)
    monkeypatch.setattr(fast_direct, "CACHE_BYTES", 2**16)
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: False)  # It would rule out `fourier`.


def configure(make, method="fedavg", **settings):
    rng = np.random.default_rng(0)
    x, y = rng.integers(0, 256, (130, SIDE, SIDE), np.uint8), rng.integers(0, CLASSES, 130)
    keys = {"data.clients": 4, "local.batch_size": 8, "rounds": 2}
    keys |= {"regime.participation": 1} if method == "fedavg" else {}
    data = (x[:110], y[:110]), (x[110:], y[110:])
    return fs.preset(method, backbone=make, data=data, cpus_per_worker=1, **keys | settings)


def fused_step(learner, sgd, state, x, y, counts):
    clients = slice(len(counts))
    batch = {"payload": state.at(clients), "inputs": x, "labels": y, "counts": counts}
    backward = partial(learner._path.add_gradients, **batch, chunk=40)
    sgd.at(clients).step(batch["payload"], backward)


def prepare(make):
    config = configure(make)
    problem = load_problem(config)
    learner = config.backbone.learner(config, problem, "float32", "cpu")
    payload = learner.initial(range(len(COUNTS)), init="per_client")
    train = problem.dataset.train
    x, y = learner.inputs(train.images[0][: sum(COUNTS)]), torch.tensor(train.labels[: sum(COUNTS)])
    return learner, payload, x, y


@pytest.mark.slow_except("mlp-True", "Rows-True")
@pytest.mark.parametrize(
    ("make", "together"),
    [
        (mlp, True),
        (deep, True),
        (tied, True),
        (partly_frozen, True),
        (Reused, True),
        (Rows, True),
        (SequenceFirst, None),
        (Transposed, False),
        (hooked, None),
        (MixesLater, None),
        (convolutional, False),
        (Viewing, False),
        (large_kernels, False),
        (ViewingLargeKernel, False),
    ],
)
def test_gradients_and_steps_equal_those_of_a_plain_loop(make, together):
    learner, payload, x, y = prepare(make)
    assert getattr(learner._path, "together", None) is together
    assert bool(learner.plain_reason) is (together is None)
    stepped = copy.deepcopy(payload)
    models = [learner.one(payload.at([client])) for client in range(len(COUNTS))]
    grads, losses = learner.gradients(payload, x, y, COUNTS)
    sgd = FusedSGD(dict.fromkeys(payload.trained, 0.1))
    if together is None:
        stepped = payload - grads * 0.1
    else:
        fused_step(learner, sgd, stepped, x, y, COUNTS)
    batches = zip(models, learner.ready(x).split(COUNTS), y.split(COUNTS), strict=True)
    for client, (model, inputs, labels) in enumerate(batches):
        loss = F.cross_entropy(model.requires_grad_().train(len(labels) > 1)(inputs), labels)
        loss.backward()
        torch.testing.assert_close(losses[client], loss.detach())
        for name, key in learner.network._trained_paths.items():
            value = model.get_parameter(key)
            torch.testing.assert_close(grads[name][client], value.grad)
            torch.testing.assert_close(stepped[name][client], (value - 0.1 * value.grad).detach())
        expected = model.eval()(learner.ready(x))
        torch.testing.assert_close(learner.logits(payload, x)[client], expected)
        for name, key in learner.network._buffer_paths.items():
            torch.testing.assert_close(stepped[name][client], model.get_buffer(key).float())


@pytest.mark.parametrize("make", [large_kernels, ViewingLargeKernel])
def test_only_large_batches_are_convolved_in_the_fourier_domain(make, monkeypatch):
    learner, payload, x, y = prepare(make)
    conv2d, batches = fourier.conv2d, []
    monkeypatch.setattr(fourier, "conv2d", lambda x, *a: batches.append(len(x)) or conv2d(x, *a))
    learner.gradients(payload, x, y, COUNTS)
    assert batches == [40]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "settings"),
    [
        ("fedavg", {"privacy.noise": 0.5}),
        ("fedavg", {"compression.name": "randk"}),  # Rounding would change what top-k selects.
        ("scaffold", {}),
        ("dpsgd", {"graph.name": "ring"}),
    ],
)
def test_runs_in_the_fourier_domain_resume_exactly_and_equal_those_with_vmap(
    method, settings, tmp_path, monkeypatch
):
    keys = {"data.clients": 3, "data.partition": "iid", "local.batch_size": 40, "eval_every": 1}
    config = configure(large_kernels, method, **keys | settings)
    conv2d, backward = fourier.conv2d, []
    monkeypatch.setattr(
        fourier, "conv2d", lambda x, *a: backward.append(x.requires_grad) or conv2d(x, *a)
    )
    whole = finish(tabular.start(config)).payload()
    assert sum(backward) > 1
    tabular.start(config, tmp_path).advance()
    resumed = tabular.start(config, tmp_path, resume=True)
    assert resumed.committed == 1 and same(finish(resumed).payload(), whole)
    monkeypatch.setattr(fast_direct.DirectPasses, "choose", lambda *_: None)
    tabular.assert_close(whole, finish(tabular.start(config)).payload(), 1e-5)


@pytest.mark.parametrize("seed", range(40))
def test_fourier_convolution_equals_the_direct_one(seed):
    rng, generator = np.random.default_rng(seed), torch.Generator().manual_seed(seed)
    batch, inputs, outputs = rng.integers(1, 4, 3)
    kernel, padding = rng.integers(1, 8, 2), rng.integers(0, 9, 2)
    image = np.maximum(1, kernel - 2 * padding) + rng.integers(0, 9, 2)
    shapes = (batch, inputs, *image), (outputs, inputs, *kernel), (outputs,)
    x, weight, bias = (torch.randn(s, generator=generator, requires_grad=True) for s in shapes)
    arguments, padding = (x, weight, bias if seed % 2 else None), tuple(padding.tolist())
    expected = F.conv2d(*arguments, 1, padding)
    result = fourier.conv2d(*arguments, padding)
    direction = torch.randn(expected.shape, generator=generator)
    values = [
        (y, *torch.autograd.grad(y, [x, weight, bias], direction, materialize_grads=True))
        for y in (result, expected)
    ]
    torch.testing.assert_close(*values, rtol=1e-5, atol=5e-5)


@pytest.mark.parametrize("make", [tied, partly_frozen, with_dropout, Reused])
def test_models_that_are_not_plain_perceptrons_use_autograd(make):
    assert type(prepare(make)[0]._path) is fast_direct.DirectPasses


@pytest.mark.parametrize("make", [mlp, deep])
@pytest.mark.parametrize("chunk", [7, 1000])
def test_perceptron_gradients_are_identical_to_those_of_autograd(make, chunk):
    learner, payload, x, y = prepare(make)
    assert isinstance(learner._path, PerceptronPasses)
    grads, losses = learner.gradients(payload, x, y, COUNTS, chunk=chunk)
    learner._path = fast_direct.DirectPasses(learner, together=True)
    expected, expected_losses = learner.gradients(payload, x, y, COUNTS, chunk=chunk)
    torch.testing.assert_close((dict(grads), losses), (dict(expected), expected_losses), **EXACT)


@pytest.mark.slow_except("settings0")
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"optimizer.name": "adam", "local.lr": 0.01},
        {"local.name": "scaffold"},
        {"local.name": "ditto"},
        {"merge.head": "local"},
    ],
)
def test_perceptron_runs_are_identical_to_those_with_autograd(settings, monkeypatch):
    result = fs.run(configure(mlp, **settings))
    monkeypatch.setattr(PerceptronPasses, "of", lambda learner: None)
    expected = fs.run(configure(mlp, **settings))
    torch.testing.assert_close(dict(result.payload), dict(expected.payload), **EXACT)


@pytest.mark.parametrize("chunk", [7, 1000])
def test_dropout_masks_and_split_batches_equal_those_of_vmap(chunk):
    learner, payload, x, y = prepare(with_dropout)
    payload[DRAWS] = torch.arange(len(COUNTS)) * 1000
    assert learner._path.together
    expected, _ = vmap.VmapPasses(learner).gradients(copy.deepcopy(payload), x, y, COUNTS, chunk)
    grads, _ = learner.gradients(payload, x, y, COUNTS, chunk=chunk)
    torch.testing.assert_close(dict(grads), dict(expected))


@pytest.mark.parametrize("make", [mlp, convolutional])
@pytest.mark.parametrize(
    "settings", [{}, {"momentum": 0.9, "weight_decay": 0.1, "max_grad_norm": 0.3}]
)
def test_a_step_does_not_depend_on_the_thread_count(make, settings):
    learner, payload, x, y = prepare(make)
    results = []
    for threads in (3, 1):
        passes.use_threads(threads)
        results.append(state := Payload(copy.deepcopy(payload)))
        rates = dict.fromkeys(payload.trained, 0.1)
        sgd = FusedSGD(rates, **settings, momentum_buffers=payload.trained * 0)
        fused_step(learner, sgd, state, x, y, COUNTS)
        fused_step(learner, sgd, state, x[:10], y[:10], COUNTS[:2])
    torch.testing.assert_close(*map(dict, results), rtol=0, atol=0)


@pytest.mark.parametrize("group_size", [1, 3, 8])
def test_a_clients_clipping_does_not_depend_on_the_size_of_its_group(group_size):
    grads = torch.randn(20, 48, 5)  # 20 parameters of 48 clients
    in_groups = [clipping_factors(group, 0.3) for group in grads.split(group_size, dim=1)]
    assert torch.equal(torch.cat(in_groups), clipping_factors(grads, 0.3))


@pytest.mark.slow_except("settings0-with_dropout")
@pytest.mark.parametrize("make", [with_dropout, convolutional])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"optimizer.weight_decay": 0.5},
        {"optimizer.momentum": 0.9},
        {"optimizer.max_grad_norm": 0.1},
        {"local.name": "fedprox", "local.mu": 1},
    ],
)
def test_runs_equal_those_with_vmap(make, settings, monkeypatch):
    direct = fs.run(configure(make, **settings))
    monkeypatch.setattr(fast_direct.DirectPasses, "choose", lambda *_: None)
    expected = fs.run(configure(make, **settings))
    for name, value in expected.payload.items():
        np.testing.assert_allclose(direct.payload[name], value, atol=1e-5)


@pytest.mark.slow_except("convolutional-8")
@pytest.mark.parametrize(
    ("make", "batch_size"), [(convolutional, 8), (mlp, 8), (large_kernels, 40)]
)
def test_simulated_time_counts_the_same_operations(make, batch_size, monkeypatch):
    config = configure(
        make, rounds=1, **{"devices.name": "uniform", "local.batch_size": batch_size}
    )
    direct = fs.run(config).rounds.sim_seconds
    monkeypatch.setattr(fast_direct.DirectPasses, "choose", lambda *_: None)
    assert direct.equals(fs.run(config).rounds.sim_seconds)
