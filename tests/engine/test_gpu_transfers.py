"""Copies between the host and the simulated GPU, and the scope of TF32."""

import pickle

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.engine import blocks, client_actors, scheduling
from fedscale.engine.context import RunContext
from fedscale.engine.rounds.execution import StepExecutor
from fedscale.engine.rounds.server import Upload
from fedscale.merge.mean import Mean
from tests.support.fake_gpu import simulated_gpu

SMALL = {"rounds": 1, "data.clients": 2, "data.train_size": 10, "data.test_size": 10}
FLAGS = []


@pytest.mark.parametrize(("limit", "waits"), [(2**20, 3), (110, 5)])
def test_arrays_of_one_dtype_share_a_transfer(limit, waits, monkeypatch):
    monkeypatch.setattr("fedscale.models.transfers.TRANSFER_BYTES", limit)
    rng = np.random.default_rng(0)
    block = {
        "transposed": rng.random((5, 3, 2), np.float32).T,
        "counts": np.array([2**60 + 1, 2]),
        "empty": np.zeros((2, 0), np.float32),
        "read-only": np.broadcast_to(rng.random(7, np.float32), (2, 7)),
        "mask": np.array([True, False]),
        "steps": np.array([3, 4]),
        "matrix": rng.random((2, 9), np.float32),
    }
    with simulated_gpu() as gpu:
        tensors = blocks.views(block, "cuda")
        assert gpu.waits == 0
        assert all(x.is_cuda and x.storage_offset() % 64 == 0 for x in tensors.values())
        returned = blocks.arrays(tensors | {"host": torch.ones(2)})
        assert gpu.waits == waits
    assert [*returned] == [*block, "host"]
    for name, value in block.items():
        np.testing.assert_array_equal(returned[name], value, strict=True)


SAMPLED = {
    "rounds": 2,
    "eval_every": 2,
    "data.clients": 12,
    "data.partition": "iid",
    "data.train_size": 24,
    "data.test_size": 10,
    "local.epochs": 1,
    "regime.participation": 0.7,
}
PRIVACY = {"privacy.clip": 0.05, "privacy.noise": 0.05}
MODEL_BYTES = 4 * 7850


def summed_on_gpu(sums, models, *args, accumulate=Mean._accumulate, **options):
    totals = {name: total.cuda() for name, total in sums.items()}
    accumulate(totals, {name: rows.cuda() for name, rows in models.items()}, *args, **options)
    sums |= {name: total.cpu() for name, total in totals.items()}


def compare(settings, monkeypatch, method="fedavg"):
    """Return the waits of a run's last round, and the number of models that it copies to the host.

    The result must equal that of processing the updates on the CPU. Both runs train on the GPU,
    because other rounding in training would change which of two almost equal values top-k keeps.
    For the same reason, both sum compressed updates there.
    """
    config = fs.preset(method, "offline", {**SAMPLED, "backbone": linear, **settings}, spare=[])
    with simulated_gpu(), monkeypatch.context() as patch:
        patch.setattr(RunContext, "device_for", lambda *_: "cpu")
        if "compression.name" in settings:
            patch.setattr(Mean, "_accumulate", staticmethod(summed_on_gpu))
        expected, submit, counts = fs.run(config), StepExecutor.submit, []

    def counted(self, step):
        waits, copied = gpu.waits, gpu.bytes_to_host
        pending = submit(self, step)
        counts.append((gpu.waits - waits, round((gpu.bytes_to_host - copied) / MODEL_BYTES)))
        return pending

    monkeypatch.setattr(StepExecutor, "submit", counted)
    with simulated_gpu() as gpu:
        actual = fs.run(config)
    for name, value in expected.payload.items():
        np.testing.assert_allclose(actual.payload[name], value, atol=1e-6, err_msg=name)
    assert actual.rounds["bytes_sent"].tolist() == expected.rounds["bytes_sent"].tolist()
    return counts[-1]


@pytest.mark.slow_except("topk-False")
@pytest.mark.parametrize(
    "settings",
    [
        {},
        PRIVACY,
        PRIVACY | {"privacy.mode": "local", "attack.name": "gaussian"},
        PRIVACY | {"privacy.name": "adaptive"},
        *(
            {"compression.name": name, "compression.error_feedback": False}
            for name in ("topk", "randk", "quantize")
        ),
        {"merge.name": "trimmed_mean", "merge.bucket_size": 2, "attack.name": "alie"},
        {"merge.name": "krum", "attack.name": "mimic"},
    ],
    ids=lambda settings: "-".join(map(str, settings.values())),
)
def test_no_model_leaves_the_gpu(settings, monkeypatch):
    waits, models = compare(settings, monkeypatch)
    assert waits <= 10 and models == 0


class Plain(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


@pytest.mark.slow
def test_the_models_of_an_algorithm_are_clipped_and_summed_on_the_gpu(monkeypatch):
    assert compare({"algorithm": Plain(), **PRIVACY}, monkeypatch)[1] == 0


@pytest.mark.slow
def test_compressed_robust_gossip_agrees_with_the_cpu(monkeypatch):
    settings = {"merge.name": "median", "compression.name": "topk", "graph.link_drop": 0.6}
    assert compare(settings | {"graph.degree": 3}, monkeypatch, "dpsgd")[0] <= 20


@pytest.mark.slow
def test_updates_that_exceed_a_group_are_aggregated_on_the_cpu(monkeypatch):
    monkeypatch.setitem(scheduling.CHUNK_BYTES, "cuda", MODEL_BYTES)
    settings = {"merge.name": "median", "regime.participation": 1}
    assert compare(settings, monkeypatch)[1] == 12 + 1  # The updates and the global model


class NumpyTopK(fs.Compression):
    def compress(self, update, rng):
        values = update.numpy()
        return torch.from_numpy(values * (abs(values) >= np.median(abs(values))))

    def size(self, count):
        return 2 * count


class NumpyMedian(fs.RobustMerge):
    def aggregate(self, updates, senders):
        return torch.from_numpy(np.median(updates.numpy(), axis=0))


@pytest.mark.slow
@pytest.mark.parametrize("part", [NumpyTopK(), NumpyMedian()], ids=lambda part: part.slot)
def test_custom_hooks_receive_updates_on_the_cpu(part, monkeypatch):
    compare({part.slot: part}, monkeypatch)


def test_an_upload_reaches_another_process_as_arrays():
    with simulated_gpu():
        ones = torch.ones(2, 3, device="cuda")
        upload = Upload({"sum": ones[:1]}, [{"rows": (np.arange(2), ones)}], "cuda")
        received = pickle.loads(pickle.dumps(upload))
    values = received.sums["sum"], received.rows[0]["rows"][1]
    assert [(type(each), each.sum()) for each in values] == [(np.ndarray, 3), (np.ndarray, 6)]


def flags():
    return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32


def linear(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(784, num_classes))


class RecordsFlags(fs.Local):
    def train(self, me):
        FLAGS.append(flags())
        return me.fit().params


def run(precision):
    FLAGS.clear()
    settings = {"precision": precision, "backbone": linear, "local": RecordsFlags()}
    return fs.run(fs.preset("fedavg", **SMALL, **settings))


def test_tf32_applies_only_to_its_own_run(monkeypatch):
    with simulated_gpu():
        pool = client_actors.InlinePool(1, "cuda")
        with monkeypatch.context() as patch:  # Both runs use one worker, as in a sweep.
            patch.setattr(pool, "close", lambda: None)
            patch.setattr(client_actors, "InlinePool", lambda *_: pool)
            for precision, enabled in [("tf32", True), ("float32", False)]:
                assert run(precision).summary["precision"] == precision
                assert [(enabled, enabled)] == FLAGS and flags() == (False, False)
        pool.close()


def test_a_cpu_states_that_it_uses_float32_instead_of_tf32():
    expected, actual = run("float32"), run("tf32")
    assert actual.summary["precision"] == "float32" and FLAGS == [(False, False)]
    assert "has no TF32" in str(actual.summary["warnings"])
    np.testing.assert_equal(dict(actual.payload), dict(expected.payload))
