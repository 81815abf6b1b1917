"""DP-SGD's gradients are compared with Opacus and a per-sample loop, and its noise is measured."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import nn

import fedscale as fs
from fedscale.local import poisson, private_gradients
from fedscale.local.base import Train
from fedscale.models.dp_sgd.ghost_clipping import GhostClipping
from tests.support import tabular, tiny_run
from tests.support.dp_sgd import assert_round_equals, sample_loop
from tests.support.fake_gpu import simulated_gpu
from tests.updates.support import column, models, train

DP = {"privacy.name": "dp_sgd", "privacy.noise": 0}


def images(method="fedavg", **keys):
    x = np.random.default_rng(0).integers(256, size=(36, 8, 8, 3), dtype=np.uint8)
    y = np.arange(36) % 3
    settings = {"data": ((x[:30], y[:30]), (x[30:], y[30:])), "regime.participation": 1}
    settings |= {"rounds": 1, "local.batch_size": 6, "local.epochs": 1, "privacy.clip": 2}
    return tabular.config(method, clients=2, **DP | settings | keys)


def opacus(module, loss, batches, expected_size, config):
    GradSampleModule(module)
    params = [p for p in module.parameters() if p.requires_grad]
    optimizer = DPOptimizer(
        torch.optim.SGD(params, config.local.lr, momentum=config.optimizer.momentum),
        noise_multiplier=0,
        max_grad_norm=config.privacy.clip,
        expected_batch_size=expected_size,
    )
    for rows in batches:
        optimizer.zero_grad()
        loss(module, rows).backward()
        optimizer.step()


def every_rule():
    return nn.Sequential(
        nn.Conv2d(3, 6, (3, 5), padding="same"),
        nn.GroupNorm(2, 6),
        nn.Conv2d(6, 8, (3, 2), stride=(2, 1), padding=(1, 0), bias=False),
        nn.Tanh(),
        nn.Conv2d(8, 8, 3, stride=2),
        nn.Flatten(2),
        nn.Linear(3, 5),
        nn.LayerNorm(5),
        nn.Flatten(),
        nn.Linear(40, 3),
    )


def in_place():
    layers = nn.Linear(8, 4), nn.ReLU(inplace=True), nn.Linear(4, 4), nn.ReLU(inplace=True)
    layers[0].weight.requires_grad_(False)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(96, 3))


def tied():
    twice = nn.Linear(8, 8)
    return nn.Sequential(twice, nn.Tanh(), twice, nn.Flatten(), nn.Linear(192, 3))


def grouped():
    return nn.Sequential(nn.Conv2d(3, 3, 3, groups=3), nn.Flatten(), nn.Linear(108, 3))


class ConstantInput(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.eye(2))
        self.weight = nn.Parameter(torch.ones(3, 2))
        self.head = nn.Linear(192, 3)

    def forward(self, x):
        return self.head(x.flatten(1)) + F.linear(self.table, self.weight).sum(0)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(64, 4, batch_first=True)
        self.head = nn.Linear(4, 3)

    def forward(self, x):
        return self.head(self.gru(x.flatten(2))[0][:, -1])


@pytest.fixture
def ghost_passes(monkeypatch):
    """Use ghost clipping even for tiny models, split its batches, and list their sizes."""
    add, sizes = GhostClipping.add_clipped_gradients, []

    def counted(self, totals, model, x, *args):
        sizes.append(len(x))
        return add(self, totals, model, x, *args)

    monkeypatch.setattr(private_gradients, "MIN_GHOST_VALUES", 0)
    monkeypatch.setattr(GhostClipping, "samples_per_pass", lambda *_: 4)
    monkeypatch.setattr(GhostClipping, "add_clipped_gradients", counted)
    return sizes


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("path", ["ghost", "vmap", "copies", "plain"])
@pytest.mark.parametrize(
    "keys",
    [
        {"backbone.name": "mlp", "optimizer.momentum": 0.9, "privacy.clip": 3.5},
        {"backbone.name": "cnn", "backbone.channels": "6-8", "privacy.clip": 0.5},
        {"backbone": every_rule},
    ],
    ids=["mlp", "cnn", "every_rule"],
)
def test_weights_equal_those_of_opacus(keys, path, ghost_passes, monkeypatch):
    if path == "vmap":
        monkeypatch.setattr(GhostClipping, "of", lambda *_: None)
    if path == "copies":
        monkeypatch.setattr(private_gradients, "MIN_GHOST_VALUES", np.inf)
        monkeypatch.setattr(private_gradients, "MAX_COPIED_WEIGHTS", {"cpu": 2**16})
    assert_round_equals(opacus, images(fast_paths=path != "plain", **keys))
    assert bool(ghost_passes) == (path == "ghost")


@pytest.mark.parametrize(
    ("keys", "is_ghost"),
    [
        ({"backbone": in_place}, True),
        ({"backbone": tied}, False),
        ({"backbone": grouped}, False),
        ({"backbone": ConstantInput}, False),
        ({"backbone": Recurrent}, False),
        ({"backbone": every_rule, "backbone.train": "lora", "backbone.rank": 2}, False),
        ({"backbone.name": "mlp", "backbone.batch_norm": True, "backbone.train": "head"}, True),
        ({"method": "fedprox", "local.mu": 2, "local.batch_size": 1}, True),
    ],
)
def test_weights_equal_those_of_a_per_sample_loop(keys, is_ghost, ghost_passes):
    assert_round_equals(sample_loop, images(**keys | {"privacy.clip": 0.5}))
    assert bool(ghost_passes) == is_ghost


def test_prompts_equal_those_of_a_per_sample_loop(small_transformers):
    keys = {"regime.name": "server", "rounds": 1, "data.clients": 2, "data.train_size": 14}
    keys |= {"local.lr": 0.5, "local.prompt_lr": 0, "prompts.head_init": "uniform"}
    assert_round_equals(sample_loop, tiny_run.config("dpsgd_pt", **DP | tiny_run.ONE_DOMAIN | keys))


def test_batches_are_poisson_samples():
    local = Train(batch_size=3, epochs=1000)
    rng = np.random.default_rng(0)
    schedule = poisson.PoissonSchedule([np.arange(10)], np.ones(1, bool), local, [rng])
    _, batches = next(schedule.tiles(1, torch.device("cpu")))
    counts = np.array([np.bincount(batch.rows, minlength=10) for batch in batches])
    assert counts.shape == (4000, 10) and counts.max() == 1
    np.testing.assert_allclose(counts.mean(0), 1 / 4, atol=0.025)
    with_next_step = np.hstack([counts[:-1], counts[1:]])
    np.testing.assert_allclose(np.corrcoef(with_next_step.T), np.eye(20), atol=0.06)


@pytest.mark.parametrize("are_empty", [False, True])
def test_every_step_gets_independent_noise_of_the_stated_scale(are_empty, monkeypatch):
    compute, draws = private_gradients.PrivateGradients.__call__, []

    def recorded(self, *args):
        grads, losses = compute(self, *args)
        draws.append(torch.cat([grad.flatten(1) for grad in grads.values()], 1).numpy())
        return grads, losses

    monkeypatch.setattr(private_gradients.PrivateGradients, "__call__", recorded)
    if are_empty:
        monkeypatch.setattr(poisson, "_draw_batches", lambda rows, _, n, rng: [rows[:0]] * n)
    keys = {"backbone.name": "mlp", "backbone.width": 2000, "privacy.clip": 0.3}
    keys |= {"privacy.epsilon": 2, "rounds": 2, "local.batch_size": 4, "local.epochs": 1}
    run = train(clients=3, **DP | keys)

    clients = sorted(run.tables["clients"], key=lambda row: -row["samples"] // 4)
    assert len({row["privacy_noise"] for row in clients}) > 1
    for step in draws:
        for noise, row in zip(step, clients, strict=False):
            expected_size = row["samples"] // -(-row["samples"] // 4)
            assert noise.std() == pytest.approx(0.3 * row["privacy_noise"] / expected_size, 0.02)
    correlations = np.corrcoef(np.concatenate(draws))
    np.testing.assert_allclose(correlations, np.eye(sum(column(run, "gradient_steps"))), atol=0.03)
    assert (column(run, "loss") == [None, None]) == are_empty


def test_full_batches_without_clipping_or_noise_equal_ordinary_training():
    private, ordinary = train(**DP, privacy__clip=1e6), train()
    np.testing.assert_allclose(models(private), models(ordinary), atol=1e-6)
    assert column(private, "loss") == pytest.approx(column(ordinary, "loss"), 1e-5)
    assert column(private, "privacy_epsilon") == [None] * 4


def with_dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 64), nn.Dropout(), nn.Linear(64, 3))


@pytest.mark.parametrize("batch_size", [2, 8], ids=["copies", "ghost"])
def test_a_resumed_run_is_identical(batch_size, tmp_path):
    keys = {"rounds": 4, "regime.participation": 0.5, "privacy.epsilon": 3}
    keys |= {"local.batch_size": batch_size, "local.random_flip": True}
    config = images(backbone=with_dropout, **keys)
    whole = tiny_run.finish(tabular.start(config))
    tabular.start(config, tmp_path).advance()
    resumed = tiny_run.finish(tabular.start(config, tmp_path, resume=True))
    assert tiny_run.same(resumed.payload(), whole.payload())
    assert column(resumed, "privacy_epsilon") == column(whole, "privacy_epsilon")[2:]
    for row, expected in zip(resumed.tables["clients"], whole.tables["clients"][2:], strict=True):
        assert row["privacy_epsilon"] == expected["privacy_epsilon"]


@pytest.mark.slow
def test_workers_change_neither_noise_nor_budget():
    keys = DP | {"privacy.noise": 2, "local.batch_size": 4, "regime.participation": 0.5}
    one, three = train(**keys), train(workers=3, **keys)
    np.testing.assert_allclose(models(one), models(three), atol=1e-6)
    assert column(one, "privacy_epsilon") == column(three, "privacy_epsilon")


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [2, 8], ids=["copies", "ghost"])
def test_a_gpu_computes_the_same_gradients(batch_size):
    config = images(**{"backbone.name": "mlp", "local.batch_size": batch_size})
    with simulated_gpu():
        on_gpu = fs.run(config).payload
        noisy = fs.run(config.replace({"privacy.noise": 1})).payload
    tabular.assert_close(on_gpu, fs.run(config).payload)
    assert not tiny_run.same(on_gpu, noisy)
