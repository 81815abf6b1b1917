"""Closed-form heads: exactness with a server, convergence under gossip, and message sizes."""

import numpy as np
import pytest
import torch
from sklearn.linear_model import Ridge

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.data import catalogue
from fedscale.engine import blocks
from fedscale.engine.errors import ClientFailedError
from fedscale.heads.sums import _denoise
from fedscale.local.fedprox import FedProx
from fedscale.local.statistics import pack_symmetric, unpack_symmetric
from fedscale.regimes.graphs import mixing
from tests.engine.test_methods import config, finish, run

pytestmark = pytest.mark.usefixtures("small_transformers")
GRAM = "sent.stats.gram"
WIDTH = 32


def test_server_head_matches_pooled_ridge():
    c = config("afl", **{"head.lam": 1e-3})
    result = finish(run(c))
    worker = result.pool.workers[0]
    payload = blocks.tensors(blocks.trained(result.payload()), "cpu")
    data = worker.context.cached_data
    rows = np.concatenate([*data.rows])
    parts = worker.learner.features(payload, data.inputs[torch.from_numpy(rows)], 0)
    h = torch.cat([part for _, part in parts]).double().numpy()
    y = np.eye(40)[data.labels[torch.from_numpy(rows)].numpy()]
    expected = Ridge(alpha=1e-3, fit_intercept=False, solver="svd").fit(h, y).coef_
    clients = worker.context.view(
        np.arange(c.data.clients), blocks.tensors(result.payload(), "cpu")
    )
    weight = c.head.eval_parameters(clients)["head.weight"][0]
    np.testing.assert_allclose(weight, expected, rtol=1e-3, atol=1e-4)


def test_a_client_solves_the_same_head_alone_as_among_all_clients():
    """λ is large, so the head depends on whether the mean statistics are scaled to their sums."""
    c = config("afl", **{"head.lam": 100})
    result = finish(run(c))
    context = result.pool.workers[0].context
    payload = fs.Payload(blocks.tensors(result.payload(), "cpu"))
    together = c.head.eval_parameters(context.view(np.arange(c.data.clients), payload))
    alone = c.head.eval_parameters(context.view(np.arange(1), payload.at(slice(1))))
    np.testing.assert_allclose(alone["head.weight"][0], together["head.weight"][0], rtol=1e-6)


@pytest.mark.parametrize(
    ("eigenvalues", "repaired"), [([-2, 1, 5], [2, 2, 5]), ([0.5, 1, 5], [0.5, 1, 5])]
)
def test_a_noisy_gram_matrix_has_no_eigenvalue_below_the_noise_level(eigenvalues, repaired):
    vectors, _ = np.linalg.qr(np.random.default_rng(0).normal(size=(3, 3)))
    noisy = torch.from_numpy(vectors @ np.diag(eigenvalues) @ vectors.T)
    gram = _denoise(fs.Payload(gram=pack_symmetric(noisy)))["gram"]
    np.testing.assert_allclose(unpack_symmetric(gram), vectors @ np.diag(repaired) @ vectors.T)


@pytest.mark.slow
def test_gossip_head_error_decays_at_the_mixing_rate():
    """The error per round falls by λ₂(W), fitted over its straight part, within 10 %."""
    c = config(
        "fedopal_gossip",
        rounds=30,
        **{
            "data.clients": 8,
            "graph.name": "ring",
            "graph.resample": False,
            "head.lam": 1e-2,
            "local.epochs": 1,
            "data.test_size": 10,
        },
    )
    result = finish(run(c))
    rounds = result.tables["rounds"]
    error = np.array([row["head_error"] for row in rounds])
    rho = rounds[0]["rho"]
    straight = (error < 1e-2) & (error > 1e-6)
    assert straight.sum() >= 4, error
    rounds_in = np.flatnonzero(straight)
    slope = np.polyfit(rounds_in, np.log(error[straight]), 1)[0]
    assert slope == pytest.approx(np.log(rho), rel=0.1)
    assert mixing.mixing_factor(np.full((3, 3), 1 / 3)) == pytest.approx(0, abs=1e-12)


@pytest.mark.slow
def test_message_size():
    c = config("fedopal")
    result = finish(run(c))
    row = result.tables["rounds"][-1]
    d, K, n = WIDTH, 40, c.prompts.count
    one = 8 * (d * (d + 1) // 2 + d * K) + 4 * n * d
    assert row["bytes_sent"] == c.data.clients * one
    assert row["bytes_prompts"] == c.data.clients * 4 * n * d


@pytest.mark.slow
def test_restat_recomputes_statistics():
    first = finish(run(config("fedopal")))
    second = finish(run(config("fedopal", **{"regime.restat": True})))
    assert [row["phase"] for row in second.tables["rounds"]] == ["server", "restat"]
    a, b = (result.payload()[GRAM] for result in (first, second))
    assert not np.allclose(a, b)
    again = second.tables["rounds"][0]["accuracy_mean"]
    assert again == first.tables["rounds"][0]["accuracy_mean"]


def test_singular_system_fails_the_run_with_a_remedy():
    c = config("fedcgs", **{"head.lam": 0.0, "data.train_size": 20})
    with pytest.raises(ClientFailedError, match=r"head\.lam=0: .*rank \d+ of 32.*head\.lam > 0"):
        finish(run(c))


@pytest.mark.slow
def test_normalisation_changes_the_statistics():
    plain, scaled = (
        finish(run(config("afl", **{"head.normalise": on}))).payload()[GRAM] for on in (False, True)
    )
    packed = scaled[0] * 4
    diagonal = packed[np.cumsum([0, *range(WIDTH, 1, -1)])]
    total = run(config("afl")).shares["samples"].sum()
    assert diagonal.sum() == pytest.approx(total, rel=1e-3)
    assert plain[0].sum() != pytest.approx(scaled[0].sum())


TIMM = {
    "backbone.name": "timm:test_resnet",
    "backbone.weights": "random",
    "backbone.train": "head",
    "data.name": "fashion",
    "data.train_size": 200,
    "data.test_size": 50,
    "data.clients": 3,
    "precision": "float32",
}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["afl", "fedcgs", "fedpft"])
def test_closed_form_head_on_a_timm_model(method):
    partition = {"data.partition": "iid"} if method == "fedpft" else {}
    result = fs.run(fs.preset(method, **TIMM, **partition))
    assert set(result.payload) > {"head.weight", "head.bias"} and result.config.local is None
    # 200 images are few for mixtures per client and class.
    assert result.rounds["accuracy_mean"].iloc[-1] > (0 if method == "fedpft" else 0.2)
    model = fs.load_model(result).network
    if method != "afl":
        return
    train = catalogue.load("fashion", 200, 50).train
    mean, std = (np.array(model.pretrained_cfg[key]) for key in ("mean", "std"))
    x = torch.tensor((train.images[0] / 255 - mean) / std).permute(0, 3, 1, 2)
    with torch.no_grad():
        model = model.double()
        h = model.forward_head(model.forward_features(x), pre_logits=True).numpy()
    gram, sums = np.zeros((h.shape[1],) * 2), np.zeros((h.shape[1], 10))
    for row, label in zip(h, train.labels, strict=True):
        gram += np.outer(row, row)
        sums[:, label] += row
    expected = np.linalg.solve(gram + 1e-6 * np.eye(len(gram)), sums)
    np.testing.assert_allclose(h @ model.fc.weight.detach().numpy().T, h @ expected, atol=1e-3)


def test_heads_in_closed_form_need_a_linear_last_layer():
    with pytest.raises(ConfigError, match=r"needs a frozen backbone.*use backbone.train=head"):
        fs.preset("afl", **{**TIMM, "backbone.train": "all"})
    odd = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10, bias=False))
    keys = {key: value for key, value in TIMM.items() if key[:9] != "backbone."}
    with pytest.raises(ConfigError, match=r"last layer is Linear; it must be .* with a bias"):
        fs.run(fs.preset("afl", backbone=odd, **keys, **{"backbone.train": "head"}))


def test_the_server_averages_the_prompts_uniformly(monkeypatch):
    train, prompts = FedProx.train, []

    def recorded(self, clients):
        trained = train(self, clients)
        prompts.extend(trained["prompts"].clone())
        return trained

    monkeypatch.setattr(FedProx, "train", recorded)
    keys = {"local.steps": 2, "local.batch_size": 2, "local.prompt_lr": 0.1, "data.clients": 8}
    result = finish(run(config("fedopal", **keys, **{"data.partition": "dirichlet"})))
    assert len({*result.pool.workers[0].context.partition.sizes}) > 1
    expected = torch.stack(prompts).mean(0)
    assert torch.dist(prompts[0], expected) > 0.01
    np.testing.assert_allclose(result.payload()["prompts"][0], expected, atol=1e-6)
