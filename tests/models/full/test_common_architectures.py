"""Typical user models must train correctly, or fail with a one-line explanation."""

import os
import re
import threading
from functools import cached_property
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem
from fedscale.sweep.planning import reuse

KEYS = {
    "rounds": 4,
    "eval_every": 2,
    "data.clients": 3,
    "regime.participation": 1,
    "local.epochs": 2,
}
IMAGES = {"data.train_size": 120, "data.test_size": 40}
RNG = np.random.default_rng(0)
NUMBERS = RNG.normal(size=(151, 6)).astype(np.float32)
TOKENS = RNG.integers(1, 50, (151, 7))
SERIES = RNG.normal(size=(151, 9, 4)).astype(np.float32)
DATA = {
    "numbers": (NUMBERS, (NUMBERS[:, 0] + NUMBERS[:, 1] > 0).astype(int)),
    "tokens": (TOKENS, (TOKENS[:, 0] > 25).astype(int)),
    "series": (SERIES, (SERIES[:, -1, 0] > 0).astype(int)),
}


def normed_numbers(shape, num_classes):
    return nn.Sequential(nn.BatchNorm1d(shape[0]), nn.Linear(shape[0], num_classes))


class Recurrent(nn.Module):
    kind = nn.LSTM

    def __init__(self, shape, num_classes):
        super().__init__()
        self.read = self.kind(shape[-1], 8, batch_first=True)
        self.out = nn.Linear(8, num_classes)

    def forward(self, x):
        return self.out(self.read(x)[0][:, -1])


class Gated(Recurrent):
    kind = nn.GRU


class Words(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.words, self.out = nn.Embedding(60, 8), nn.Linear(56, num_classes)

    def forward(self, x):
        return self.out(self.words(x).flatten(1))


class Carried(Gated):
    """Carries its hidden state over from the previous batch."""

    state = None

    def forward(self, x):
        before = self.state if self.state is not None and self.state.shape[1] == len(x) else None
        result, state = self.read(x, before)
        self.state = state.detach()
        return self.out(result[:, -1])


def small(*middle, classes=10):
    body = nn.Sequential(nn.Conv2d(1, 4, 3, 2), *middle, nn.ReLU(), nn.Flatten())
    return nn.Sequential(body, nn.Linear(676, classes))


class Wrapper(nn.Module):
    """Wraps a small CNN; each subclass changes one behaviour."""

    def __init__(self):
        super().__init__()
        self.net = small()

    def forward(self, x):
        return self.net(x)


class Größe(Wrapper):
    """A model with a non-ASCII class name."""


class Trainer(Wrapper):
    """Has its own optimizer and training step, like a Lightning module."""

    def __init__(self):
        super().__init__()
        self.optimizer = torch.optim.Adam(self.parameters())

    def training_step(self, batch, number):
        return F.cross_entropy(self(batch[0]), batch[1])


class Printing(Wrapper):
    def forward(self, x):
        print(x.shape)
        return self.net(x)


class Squeezed(Wrapper):
    """Drops the batch dimension for a single sample."""

    def forward(self, x):
        return self.net(x).squeeze()


class Caching(Wrapper):
    """Caches values that do not affect later outputs."""

    mask = None

    @cached_property
    def scale(self):
        return torch.ones(1)

    def forward(self, x):
        if self.mask is None or len(self.mask) != len(x):
            self.mask = torch.ones(len(x), 1)
        self.seen = x * self.scale
        return self.net(self.seen) * self.mask


class Counting(Wrapper):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return self.net(x) / self.calls


class Averaging(Wrapper):
    def __init__(self):
        super().__init__()
        self.mean = torch.zeros(1)

    def forward(self, x):
        self.mean = 0.99 * self.mean + 0.01 * x.detach().mean()
        return self.net(x - self.mean)


HISTORY = []


class Listing(Wrapper):
    def forward(self, x):
        HISTORY.append(len(x))
        return self.net(x)


class Noisy(Wrapper):
    def __init__(self):
        super().__init__()
        self.rng = np.random.default_rng(0)

    def forward(self, x):
        return self.net(x + 0.01 * self.rng.normal())


class Listed(Wrapper):
    """Keeps layers in a plain list, so PyTorch does not register them."""

    def __init__(self):
        super().__init__()
        self.more = [nn.Linear(10, 10), nn.ReLU()]

    def forward(self, x):
        return self.net(x) + self.more[1](self.more[0](self.net(x)))


class Scaled(Wrapper):
    """Has a trainable tensor that is not an nn.Parameter."""

    def __init__(self):
        super().__init__()
        self.factor = torch.ones(10, requires_grad=True)

    def forward(self, x):
        return self.net(x) * self.factor


class NoGrad(Wrapper):
    """Accidentally blocks the gradients of all layers but the last."""

    def forward(self, x):
        with torch.no_grad():
            read = self.net[0](x)
        return self.net[1](read)


class TimeMajor(Recurrent):
    """Omits batch_first=True, so the LSTM treats samples as time steps."""

    def __init__(self, shape, num_classes):
        super().__init__(shape, num_classes)
        self.read = nn.LSTM(shape[-1], 8)


class Centred(Wrapper):
    def forward(self, x):
        return self.net(x - x.mean(0))


class Pair(Wrapper):
    def forward(self, x):
        return self.net(x), self.net(-x)


class Answer(Wrapper):
    def forward(self, x):
        return SimpleNamespace(logits=self.net(x))


class Sixteen(Wrapper):
    def forward(self, x):
        return self.net(x.view(16, 1, 28, 28))


def lazy(num_classes):
    first = nn.LazyConv2d(4, 3, 2), nn.LazyBatchNorm2d(), nn.ReLU(), nn.Dropout(0.1)
    return nn.Sequential(*first, nn.Flatten(), nn.LazyLinear(num_classes))


def uncalled():
    result = Wrapper()
    result.other = nn.LazyLinear(3)
    return result


def single_logit(shape):
    return nn.Linear(shape[0], 1)


TRAINED = {
    "batch norm of numbers": (normed_numbers, "numbers"),
    "LSTM": (Recurrent, "series"),
    "GRU": (Gated, "series"),
    "embedding": (Words, "tokens"),
    "dropout": (lambda: small(nn.Dropout2d(0.2)), ""),
    "group norm": (lambda: small(nn.GroupNorm(2, 4)), ""),
    "an object": (small(), ""),
    "log-softmax": (lambda: nn.Sequential(small(), nn.LogSoftmax(1)), ""),
    "float64": (lambda: small().double(), ""),
    "a name": (Größe, ""),
    "a trainer": (Trainer, ""),
    "prints": (Printing, ""),
    "squeezed": (Squeezed, ""),
    "memo": (Caching, ""),
    "lazy": (lazy, ""),
    "a lazy object": (lazy(10), ""),
}
WITH_FROZEN_BODY = "batch norm of numbers", "GRU", "log-softmax", "squeezed", "memo", "lazy"
WITH_ADAPTERS = "GRU", "embedding", "dropout", "float64", "a trainer", "a lazy object"


def run(network, data="", **keys):
    data_keys = {"data": DATA[data], "data.partition": "iid", "local.lr": 0.5} if data else IMAGES
    return fs.run(fs.preset("fedavg", backbone=network, **{**KEYS, **data_keys, **keys}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "train"),
    [
        *((name, "all") for name in TRAINED),
        *((name, "head") for name in WITH_FROZEN_BODY),
        *((name, "lora") for name in WITH_ADAPTERS),
    ],
)
def test_model_trains(name, train):
    network, data = TRAINED[name]
    rounds = 4 if data else 2  # The small datasets take longer to learn.
    result = run(network, data, rounds=rounds, eval_every=rounds, **{"backbone.train": train})
    losses = result.rounds["loss"].dropna()
    assert losses.iloc[-1] < losses.iloc[0]
    if name == "a trainer":
        (warning,) = result.summary["warnings"].splitlines()
        assert "never calls training_step" in warning
    else:
        assert not result.summary["warnings"]


WARNED = {
    "softmax": (lambda: nn.Sequential(small(), nn.Softmax(1)), "the loss takes logits"),
    "sigmoid": (lambda: nn.Sequential(small(), nn.Sigmoid()), "the loss takes logits"),
    "a counter": (Counting, "self.calls changes from batch to batch"),
    "a mean": (Averaging, "self.mean changes .* make it a buffer"),
    "a list": (Listing, "HISTORY changes from"),
    "a generator": (Noisy, "self.rng changes from"),
    "a state": (Carried, "self.state changes from"),
    "a plain list": (Listed, "self.more is never trained because it is not registered"),
    "a plain tensor": (Scaled, "self.factor is never trained because it is not registered"),
    "no gradients": (NoGrad, "self.net.0.0 is never trained: its output is not used"),
    "ReLU at the end": (lambda: nn.Sequential(small(), nn.ReLU()), "are never negative"),
    "samples as time": (TimeMajor, "depends on the others in its batch, .* batch_first=True"),
    "a mean of the batch": (Centred, "depends on the others in its batch"),
}


class RoundingByBatchSize(nn.Module):
    """In bfloat16, its outputs depend slightly on the batch size, as on a GPU."""

    def __init__(self):
        super().__init__()
        self.net = small()

    def forward(self, x):
        logits = self.net(x)
        is_rounded = logits.dtype == torch.bfloat16 and len(x) % 2
        return logits * 1.01 if is_rounded else logits


def test_rounding_in_bfloat16_is_no_dependence_on_the_batch():
    assert not run(RoundingByBatchSize, precision="bfloat16").summary["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize("name", WARNED)
def test_common_mistakes_give_a_warning(name):
    network, message = WARNED[name]
    data = "series" if network in (Carried, TimeMajor) else ""
    result = run(network, data, rounds=1, eval_every=1, **{"local.epochs": 1})
    assert re.search(message, result.summary["warnings"])


REFUSED = {
    "two results": (Pair, "2 of the model's outputs .* have the prediction's shape"),
    "an answer": (Answer, "returns SimpleNamespace for 4 samples"),
    "one batch size": (Sixteen, r"architectures.py:\d+: RuntimeError: shape '\[16, 1, 28"),
    "7 classes": (small(classes=7), r"returns \(4, 7\) for 4 samples of 10 classes"),
    "never called": (uncalled, "other.weight belongs to a lazy layer that is never called"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_models_are_rejected_before_training(name):
    network, message = REFUSED[name]
    with pytest.raises(fs.ConfigError, match=message) as result:
        run(network)
    assert "\n" not in str(result.value)


def test_exploding_loss_gives_a_warning():
    linear = nn.Sequential(nn.Flatten(), nn.Linear(784, 10))  # whose gradients stay finite
    result = run(linear, rounds=1, eval_every=1, **{"local.lr": 1e6})
    assert result.summary["status"] == "completed"
    assert "loss rose above 10,000" in result.summary["warnings"]


def test_unseeded_module_suggests_manual_seed():
    before, now = (fs.preset("fedavg", backbone=small(), **KEYS, **IMAGES) for _ in "12")
    runs = pd.DataFrame([{"run_id": before.run_id, "config": before.json_text()}])
    assert (
        "or its weights: see torch.manual_seed" in reuse.describe_code_changes([(now, "")], runs)[0]
    )


def test_error_names_the_uncopyable_attribute():
    network = small()
    network[0].lock = threading.Lock()
    with pytest.raises(fs.ConfigError, match=r"self\.0\.lock in the model cannot be copied"):
        run(network)


def test_binary_classification_needs_two_logits():
    with pytest.raises(
        fs.ConfigError, match=r"logits of shape \(4, 2\), one for each of two classes"
    ):
        run(single_logit, "numbers")


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [nn.DataParallel, torch.compile])
def test_parallel_and_compile_wrappers_are_removed(wrap):
    plain = small()
    inside = nn.Sequential(wrap(plain[0]), plain[1])
    result = [run(each, rounds=1, eval_every=1) for each in (plain, wrap(plain), inside)]
    for other in result[1:]:
        assert other.payload.keys() == result[0].payload.keys()
        assert all(np.array_equal(v, result[0].payload[k]) for k, v in other.payload.items())


def test_lazy_initialization_is_seeded_and_keeps_statistics():
    config = fs.preset("fedavg", backbone=lazy, **KEYS, **IMAGES)
    problem = load_problem(config)
    first, again = (config.backbone.learner(config, problem, "float32", "cpu") for _ in "12")
    initial = [each.initial(range(2), init="shared") for each in (first, again)]
    assert all(torch.equal(v, initial[1][k]) for k, v in initial[0].items())
    assert not initial[0]["sent.buffers.1.running_mean"].any()
    other = config.replace({"seed": 1})
    drawn = other.backbone.learner(other, problem, "float32", "cpu").initial([0], init="shared")
    assert not torch.equal(drawn["head.weight"][0], initial[0]["head.weight"][0])


@pytest.mark.slow
def test_default_dtype_does_not_affect_results():
    def network():
        return small()

    expected = run(network, rounds=1, eval_every=1)
    torch.set_default_dtype(torch.float64)
    try:
        result = run(network, rounds=1, eval_every=1)
        assert torch.get_default_dtype() == torch.float64
    finally:
        torch.set_default_dtype(torch.float32)
    assert all(np.array_equal(v, expected.payload[k]) for k, v in result.payload.items())


@pytest.mark.slow
@pytest.mark.parametrize("train", ["all", "head"])
def test_weights_of_another_architecture_are_rejected(train, tmp_path):
    def make(num_classes, width=8):
        body = nn.Sequential(nn.Flatten(), nn.Linear(784, width), nn.ReLU())
        return nn.Sequential(body, nn.Linear(width, num_classes))

    def other(num_classes, width=8):
        return nn.Sequential(make(num_classes, 2 * width), nn.Linear(num_classes, num_classes))

    result = run(make, rounds=1, eval_every=1, **{"backbone.width": 6, "backbone.train": train})
    fs.save_model(result, tmp_path / "m.safetensors")
    loaded = fs.load_model(tmp_path / "m.safetensors", backbone=make)
    assert loaded.network[0][1].weight.shape == (6, 784)
    with pytest.raises(fs.ConfigError, match=r"other: .*differs from .* \d tensors do not match"):
        fs.load_model(tmp_path / "m.safetensors", backbone=other)


def test_checkpoint_of_another_architecture_is_ignored(tmp_path, monkeypatch):
    """The architecture depends on an environment variable, which the run ID does not cover."""

    def make(num_classes):
        width = int(os.environ["WIDTH"])
        return nn.Sequential(nn.Flatten(), nn.Linear(784, width), nn.Linear(width, num_classes))

    config = fs.preset("fedavg", backbone=make, **{**KEYS, **IMAGES, "eval_every": 1})

    def start():
        problem = load_problem(config)
        pool, sink = InlinePool(1, "cpu"), Sink(str(tmp_path), "sweep")
        return RoundOrchestrator(config, problem, problem.dataset, pool, sink, resume=True)

    monkeypatch.setenv("WIDTH", "4")
    start().advance()
    assert start().committed == 1
    monkeypatch.setenv("WIDTH", "6")
    again = start()
    assert again.committed == 0 and again.advance()["round"] == 1
    pattern = r"the run restarted .body.1.bias had the shape \(4,\).* \(6,\)"
    assert re.search(pattern, " ".join(again.warnings))
