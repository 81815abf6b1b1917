"""Compressors, error feedback, CHOCO and byte counts."""

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.updates.compression import Quantize, RandK, TopK
from tests.engine import test_methods
from tests.support.tiny_run import finish
from tests.updates.support import change, column, models, start, train

RING = {"graph__name": "ring", "graph__resample": False}


class Pull(fs.Local):
    """A deterministic update that differs between clients."""

    cohort_aware = True

    def train(self, me):
        return me.trained * (0.5 + 0.04 * np.array(me.ids))


def top(vectors, k):
    return np.where(np.abs(vectors) >= np.sort(np.abs(vectors))[:, [-k]], vectors, 0)


@pytest.mark.slow_except("dpsgd")
@pytest.mark.parametrize("method", ["fedavg", "scaffold", "dpsgd", "sdfl"])
def test_keeping_everything_equals_no_compression(method):
    plain = train(method)
    for compression in TopK(ratio=1), RandK(ratio=1), Quantize(bits=32):
        np.testing.assert_array_equal(models(train(method, compression=compression)), models(plain))


def test_error_feedback_equals_a_plain_loop():
    run = start(local=Pull(), compression=TopK(ratio=0.2), regime__average="uniform")
    x, error = models(run), 0
    for _ in range(4):
        wanted = x * (0.04 * np.arange(12)[:, None] - 0.5) + error
        error = wanted - top(wanted, 4)
        x = x + top(wanted, 4).mean(0)
    np.testing.assert_allclose(models(finish(run)), x, atol=1e-6)


def test_choco_equals_a_plain_loop():
    run = start("dpsgd", local=Pull(), compression=TopK(ratio=0.2, gamma=0.4), workers=2, **RING)
    x = estimate = models(run)
    for step in run.config.regime.steps(run.config, {}, 1):
        x = x * (0.5 + 0.04 * np.arange(12)[:, None])
        estimate = estimate + top(x - estimate, 4)
        x = x + 0.4 * (step.weights @ estimate - estimate)
    np.testing.assert_allclose(models(finish(run)), x, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("compression", [TopK(), RandK(ratio=0.3), Quantize(bits=2)], ids=repr)
def test_choco_reaches_consensus_on_a_ring(compression):
    mean = change("dpsgd", clients=6, **RING).mean(0)
    keys = {"rounds": 200, "eval_every": 200, "regime__train_rounds": 1, **RING}
    assert np.abs(change("dpsgd", clients=6, compression=compression, **keys) - mean).max() < 1e-5


@pytest.mark.parametrize(("factor", "converges"), [(1, True), (3, False)])
def test_the_default_gamma_of_topk_is_near_the_stability_limit(factor, converges):
    compression, rng = TopK(ratio=0.05), np.random.default_rng(0)
    x, estimate = rng.standard_normal((16, 400)), np.zeros((16, 400))
    for _ in range(200):  # CHOCO on a complete graph.
        estimate += top(x - estimate, 20)
        x += factor * compression.default_gamma * (estimate.mean(0) - estimate)
    assert x.std(0).mean() < 1e-3 if converges else x.std(0).mean() > 1


@pytest.mark.parametrize("kind", [RandK(ratio=0.5), Quantize(bits=1), Quantize(bits=3)], ids=repr)
def test_random_compressors_are_contractive_with_feedback_and_unbiased_without(kind):
    rng, x = np.random.default_rng(0), torch.linspace(-1, 0.7, 600) ** 3
    assert (kind.compress(x, rng) - x).norm() < x.norm()
    assert not kind.compress(0 * x, rng).any()
    unbiased = kind.model_copy(update={"error_feedback": False})
    mean = torch.stack([unbiased.compress(x, rng) for _ in range(1600)]).mean(0)
    assert (mean - x).abs().max() < 0.11


def test_messages_hold_no_more_than_is_counted():
    rng = np.random.default_rng(0)
    assert len(Quantize(bits=3).compress(torch.linspace(-1, 1, 512), rng).unique()) == 8
    assert TopK().compress(torch.ones(100), rng).count_nonzero() == 10


@pytest.mark.slow_except("fedavg-keys0-84-84")
@pytest.mark.parametrize(
    ("method", "keys", "sent", "downloaded"),
    [  # 21 parameters take 84 bytes. Two values with 5-bit indices take 74 bits.
        ("fedavg", {}, 84, 84),
        ("fedavg", {"compression": TopK()}, 10, 84),
        ("fedavg", {"compression": Quantize(bits=4)}, 11 + 4, 84),
        ("fedavg", {"compression": TopK(), "local__name": "scaffold"}, 10 + 84, 2 * 84),
        ("dpsgd", {"compression": TopK(), **RING}, 2 * 10, 2 * 10),
        ("dpsgd", {"compression": TopK()}, 11 * 10, 11 * 10),  # Anybody may become a neighbour.
    ],
)
def test_bytes_per_client(method, keys, sent, downloaded):
    run = train(method, **keys)
    assert column(run, "bytes_sent") == [12 * sent] * 4
    assert column(run, "bytes_downloaded") == [12 * downloaded] * 4


def test_downloads_include_the_weight_corrections_of_fedex_lora():
    keys = {"backbone__name": "mlp", "backbone__width": 8, "backbone__train": "lora", "rounds": 1}
    row = train(merge__name="products", **keys).last()
    assert row["bytes_downloaded"] - row["bytes_sent"] == 12 * 4 * (8 * 6)


@pytest.mark.usefixtures("small_transformers")
def test_clients_download_a_closed_form_head_instead_of_the_statistics():
    run = finish(test_methods.run(test_methods.config("afl")))
    head = sum(run.payload()[name].nbytes for name in ("head.weight", "head.bias"))
    assert run.last()["bytes_downloaded"] == head


def test_only_clients_that_trained_have_a_residual():
    keys = {"regime__clients_per_round": 5, "privacy__noise": 0, "attack__name": "sign_flip"}
    run = train(clients=5000, per_client=1, compression=TopK(), **keys)
    assert (
        0 < len(run.pool.workers[0].state.stateful_clients()) <= sum(column(run, "active_clients"))
    )
