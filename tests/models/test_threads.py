"""Results do not depend on the number of threads that run forward and backward passes."""

import copy
import os
import threading
import time
from typing import ClassVar

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.models import passes
from fedscale.models.full import stacked
from fedscale.models.prompted import learner as prompts
from tests.support.tiny_run import config, same, untimed

pytestmark = pytest.mark.usefixtures("small_transformers")

CPU = torch.device("cpu")


class Noisy(nn.Module):
    """Uses BatchNorm and a random operation that vmap does not support."""

    def __init__(self, num_classes):
        super().__init__()
        self.inner = nn.Linear(784, 12)
        self.norm = nn.BatchNorm1d(12)
        self.out = nn.Linear(12, num_classes)

    def forward(self, x):
        x = F.rrelu(self.norm(self.inner(x.flatten(1))), training=self.training)
        return self.out(x)


class StoresActivations(nn.Module):
    """Stores a non-leaf tensor, which cannot be deep-copied."""

    def __init__(self, num_classes):
        super().__init__()
        self.inner = torch.nn.utils.weight_norm(nn.Linear(784, 12))
        self.out = nn.Linear(12, num_classes)

    def forward(self, x):
        self.seen = [torch.tanh(self.inner(x.flatten(1)))]
        return self.out(self.seen[0])


def with_attention():
    layer = nn.TransformerEncoderLayer(28, 2, 32, dropout=0.0, batch_first=True)
    return nn.Sequential(nn.Flatten(1, 2), layer, nn.Flatten(), nn.Linear(784, 10))


def with_dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 12), nn.Dropout(0.5), nn.Linear(12, 10))


@pytest.fixture
def threads():
    """Yield a function that sets the thread count, and restore the count afterwards."""
    before = torch.get_num_threads()
    yield passes.use_threads
    passes.use_threads(1)
    torch.set_num_threads(before)


PLAIN = Noisy, StoresActivations, with_attention
SETTINGS = {
    "regime.participation": 1,
    "rounds": 2,
    "data.clients": 4,
    "data.train_size": 120,
    "data.test_size": 40,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "run",
    [
        config(rounds=2, **{"local.steps": 2}),
        config("dfrost_pp", rounds=2, **{"local.steps": 2}),
        config("fedavg", **SETTINGS),
        fs.preset("fedavg", backbone=Noisy, **SETTINGS),
        fs.preset("fedavg", backbone=with_dropout, **SETTINGS),
        fs.preset("fedavg", backbone=StoresActivations, **SETTINGS),
        fs.preset("fedavg", backbone=with_attention, **{**SETTINGS, "data.clients": 5}),
    ],
    ids=["prompts", "pool", "cnn", "alone", "stacked", "keeping", "with_attention"],
)
def test_results_are_identical_for_any_number_of_cpus(run, monkeypatch):
    monkeypatch.setattr(prompts, "STEP_VALUES", (2**12, 2**18))
    monkeypatch.setitem(stacked.CHUNK_VALUES, "cpu", 2**10)
    passes._pool.cache_clear()
    one, three = (fs.run(run.replace({"cpus_per_worker": count})) for count in (1, 3))
    # Only the fast paths use the thread pool, because a plain module may have side effects.
    is_plain = any(each in PLAIN for each in getattr(run.backbone, "source", ()))
    assert bool(passes._pool(os.getpid(), 3)._threads) != is_plain
    assert same(one.payload, three.payload)
    assert untimed(one.rounds).equals(untimed(three.rounds))
    assert (one.summary["threads"], three.summary["threads"]) == (1, 3)


class Noised(fs.Local):
    """Uses a random loss that depends on how often it has been called."""

    def train(self, me):
        self.calls.clear()
        return me.fit(loss=self.loss).params

    def loss(self, own, labels):
        self.calls.append(len(labels))
        time.sleep(0.002 * (len(self.calls) % 3))
        noisy = own.logits + torch.randn_like(own.logits) * len(self.calls)
        return F.cross_entropy(noisy, labels, reduction="none")

    calls: ClassVar[list[int]] = []


@pytest.mark.slow
def test_random_losses_are_independent_of_threads_and_global_state():
    results = []
    for count in (1, 4, 4):
        torch.rand(1)
        keys = {**SETTINGS, "data.clients": 12, "cpus_per_worker": count}
        results.append(fs.run(fs.preset("fedavg", local=Noised(), **keys)).payload)
    assert same(results[0], results[1]) and same(results[1], results[2])


def test_passes_run_concurrently_and_return_in_order(threads):
    threads(3)
    together = threading.Barrier(3, timeout=20)

    def work(item):
        together.wait()
        time.sleep(0.01 * (3 - item % 3))
        return item, torch.is_grad_enabled(), torch.get_num_threads()

    with torch.no_grad():
        results = list(passes.parallel_map(work, range(6), CPU))
    assert results == [(item, False, 1) for item in range(6)]


def test_prefetching_is_bounded(threads):
    threads(2)
    started = []
    stream = passes.parallel_map(started.append, range(100), CPU)
    next(stream)
    time.sleep(0.05)
    assert len(started) <= 5


def test_nested_passes_need_no_extra_thread(threads):
    threads(2)

    def outer(item):
        return sum(passes.parallel_map(lambda inner: item * inner, range(3), CPU))

    assert list(passes.parallel_map(outer, range(8), CPU)) == [3 * item for item in range(8)]


def test_an_error_stops_the_remaining_passes(threads):
    threads(2)
    started, ended = [], []

    def work(item):
        started.append(item)
        time.sleep(0.02 * item)
        ended.append(1 // item)

    with pytest.raises(ZeroDivisionError):
        list(passes.parallel_map(work, range(20), CPU))
    assert len(started) == len(ended) + 1 < 6


def test_a_loaded_model_can_be_deep_copied():
    model = fs.load_model(fs.run(fs.preset("fedavg", backbone=with_dropout, **SETTINGS)))
    x = np.zeros((2, 28, 28, 3), np.uint8)
    assert torch.equal(copy.deepcopy(model)(x), model(x))


def test_a_run_restores_the_torch_thread_count(threads):
    torch.set_num_threads(2)
    fs.run(config(rounds=1))
    assert torch.get_num_threads() == 2
