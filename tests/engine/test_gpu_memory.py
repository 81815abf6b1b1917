"""Pass sizes, memory limits and out-of-memory errors on the simulated GPU."""

import re
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.engine import devices
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.rounds.training import LocalTrainer
from fedscale.local.batched import BatchedSteps
from fedscale.models import memory
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full import stacked
from fedscale.models.full.stacked import Stacked
from tests.support.cnn import cnn_learner
from tests.support.fake_gpu import simulated_gpu

FULL = "CUDA out of memory. Tried to allocate 512.00 MiB."
SMALL = {
    "rounds": 2,
    "data.clients": 4,
    "data.train_size": 20,
    "data.test_size": 10,
    "data.partition": "iid",
    "regime.participation": 1,
    "local.epochs": 1,
}
CALLS = []


@pytest.fixture(autouse=True)
def record_calls(monkeypatch):
    """Record the number of clients in each call of the `train` hook."""
    CALLS.clear()
    train = LocalTrainer._train

    def recorded(self, step, ids, block):
        CALLS.append(len(ids))
        return train(self, step, ids, block)

    monkeypatch.setattr(LocalTrainer, "_train", recorded)
    yield
    memory.use_scale(1)


def normalized(num_classes):
    layers = nn.Conv2d(1, 2, 7, stride=7), nn.BatchNorm2d(2), nn.Flatten()
    return nn.Sequential(*layers, nn.Linear(32, num_classes))


class Undeclared(fs.Local):
    def train(self, me):
        return me.fit().params


class TooLarge(fs.Algorithm):
    def client_update(self, client, message):
        raise torch.OutOfMemoryError(FULL)


def run(**settings):
    return fs.run(fs.preset("fedavg", **(SMALL | {"backbone": normalized} | settings)))


def limit_clients(monkeypatch, cls, method, limit):
    """Make a method, whose first argument holds stacked parameters, fail after doing its work."""
    original = getattr(cls, method)

    def limited(self, payload, *args, **options):
        result, first = original(self, payload, *args, **options), next(iter(payload.values()))
        if first.is_cuda and len(first) > limit:
            raise torch.OutOfMemoryError(FULL)
        return result

    monkeypatch.setattr(cls, method, limited)


def assert_same_models(actual, expected):
    for name, value in expected.payload.items():
        np.testing.assert_allclose(actual.payload[name], value, atol=1e-5, err_msg=name)


def test_smaller_passes_keep_the_result_and_call_hooks_once(monkeypatch):
    expected, forward = run(local=Undeclared()), VmapPasses._vmap_forward
    CALLS.clear()

    def limited(*args, **options):
        result = forward(*args, **options)  # This has updated the BatchNorm statistics.
        if result[0].is_cuda and len(result[0]) > 2:
            raise torch.OutOfMemoryError(FULL)
        return result

    monkeypatch.setattr(VmapPasses, "_vmap_forward", limited)
    monkeypatch.setitem(stacked.CHUNK_VALUES, "cuda", 2**12)
    with simulated_gpu():
        actual = run(local=Undeclared())
    assert CALLS == [4, 4] and "smaller passes" in str(actual.summary["warnings"])
    assert_same_models(actual, expected)


@pytest.mark.slow
def test_evaluation_retries_with_smaller_passes(monkeypatch):
    expected, logits = run(), Stacked.logits

    def limited(self, payload, inputs):
        if len(inputs) > 4:
            raise torch.OutOfMemoryError(FULL)
        return logits(self, payload, inputs)

    monkeypatch.setattr(Stacked, "logits", limited)
    monkeypatch.setitem(stacked.CHUNK_VALUES, "cuda", 2**12)
    with simulated_gpu():
        actual = run()
    assert memory.was_reduced()
    np.testing.assert_allclose(actual.clients["loss"], expected.clients["loss"], rtol=1e-5)


@pytest.mark.slow
def test_fewer_clients_train_together_if_smaller_passes_do_not_help(monkeypatch):
    settings = {"backbone": fs.preset("fedavg").backbone, "backbone.channels": "2-2"}
    expected = run(local=Undeclared(), **settings)
    CALLS.clear()
    limit_clients(monkeypatch, Stacked, "gradients", 2)
    with simulated_gpu():
        actual = run(local=Undeclared(), **settings)
    # The stored state leaves the GPU before the groups shrink.
    assert CALLS == [4, 4, 2, 2, 2, 2] and not memory.was_reduced()
    assert_same_models(actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("share", "advice"),
    [(1, "lower local.batch_size"), (0.25, "this worker may use 25% of it, so set gpus_per_")],
)
def test_one_line_names_the_setting(share, advice, monkeypatch):
    settings = {"backbone": fs.preset("fedavg").backbone, "backbone.channels": "2-2"}
    failing = mock.Mock(side_effect=torch.OutOfMemoryError(FULL))
    monkeypatch.setattr(BatchedSteps, "_gradients", failing)
    monkeypatch.setattr(devices, "reserved_share", lambda device: share)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", limit := mock.Mock())
    expected = f"^round 1, client 0: the GPU ran out of memory; {re.escape(advice)}.*$"
    with simulated_gpu(memory=50 * 10**9):
        with pytest.raises(ClientFailedError, match=expected):
            run(local=Undeclared(), **settings)
        with pytest.raises(ClientFailedError, match=expected):
            fs.run(fs.preset(TooLarge, **SMALL, backbone=normalized))
    assert CALLS == [4, 4, 2, 1]  # The dense layout would train all four clients again.
    assert limit.call_args == (mock.call(0.24) if share < 1 else None)


@pytest.mark.parametrize(
    ("gigabytes", "share", "factor"),
    [(15.8, 1, 1), (17.1, 1, 1), (85, 1, 4), (150, 1, 4), (85, 0.25, 1), (25, 0.125, 0.125)],
)
def test_pass_sizes_follow_the_share_of_the_card(gigabytes, share, factor, monkeypatch):
    monkeypatch.setattr(devices, "reserved_share", lambda device: share)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", mock.Mock())
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (0, gigabytes * 1e9))
    cpu, gpu = (cnn_learner(2, 4, 1, (2,)) for _ in range(2))
    gpu.device = torch.device("cuda")
    gpu.network._activations_per_sample = 64
    before = cpu._samples_per_pass(), gpu._samples_per_pass()
    devices.configure_memory("cuda")
    assert (cpu._samples_per_pass(), gpu._samples_per_pass()) == (before[0], factor * before[1])
