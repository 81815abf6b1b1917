"""vmap gives the weights of a per-sample loop, or is not used."""

import random

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.local import poisson
from fedscale.models.dp_sgd import vmap_clipping
from fedscale.models.dp_sgd.vmap_clipping import VmapClipping
from tests.support import tabular, tiny_run
from tests.support.dp_sgd import assert_round_equals, sample_loop

DP = {
    "privacy.name": "dp_sgd",
    "privacy.noise": 0,
    "privacy.clip": 0.5,
    "regime.participation": 1,
    "rounds": 1,
}


def config(backbone, **keys):
    keys = DP | {"local.batch_size": 6, "local.epochs": 1} | keys
    return tabular.config(clients=2, per_client=15, backbone=backbone, **keys)


@pytest.fixture
def vmap_passes(monkeypatch):
    """Split the batches of vmap, and list their sizes."""
    add, sizes = VmapClipping.add_clipped_gradients, []

    def counted(self, totals, model, x, *args):
        sizes.append(len(x))
        return add(self, totals, model, x, *args)

    monkeypatch.setattr(VmapClipping, "samples_per_pass", lambda *_: 4)
    monkeypatch.setattr(VmapClipping, "add_clipped_gradients", counted)
    return sizes


def prelu(*middle):
    return nn.Sequential(nn.Linear(6, 8), nn.PReLU(), *middle, nn.Linear(8, 3))


class Padded(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(4, 5, padding_idx=0)
        self.head = nn.Linear(5, 3)
        nn.init.normal_(self.embedding.weight)

    def forward(self, x):
        return self.head(self.embedding((2 * x).long().clamp(0, 3)).mean(1))


class Transformer(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.patches = nn.Linear(2, 8)
        self.token = nn.Parameter(torch.zeros(1, 1, 8))
        self.block = nn.TransformerEncoderLayer(8, 2, 16, dropout, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        tokens = [self.token.expand(len(x), -1, -1), self.patches(x.view(-1, 3, 2))]
        return self.head(self.block(torch.cat(tokens, 1))[:, 0])


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.body = nn.Linear(6, 6), nn.Linear(6, 6), prelu()
        self.second.weight = self.first.weight

    def forward(self, x):
        return self.body(self.second(self.first(x).tanh()))


class Branching(Tied):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


class Aliased(Tied):
    """`functional_call` does not replace a parameter that is reached through a list."""

    def __init__(self):
        super().__init__()
        self.aliases = [self.first.bias]

    def forward(self, x):
        return super().forward(x + self.aliases[0])


def hooked():
    model = prelu()
    model[0].weight.register_hook(lambda grad: grad.clamp(-0.05, 0.05))
    return model


@pytest.mark.slow_except("prelu", "Aliased")
@pytest.mark.parametrize("backbone", [prelu, Padded, Transformer, Tied, Branching, Aliased, hooked])
def test_weights_equal_those_of_a_per_sample_loop(backbone, vmap_passes):
    assert_round_equals(sample_loop, config(backbone))
    assert bool(vmap_passes) == (backbone in (prelu, Padded, Transformer, Tied))


def with_dropout():
    return prelu(nn.Dropout())


class PythonNoise(Tied):
    def forward(self, x):
        return super().forward(x * random.random())


@pytest.mark.slow
@pytest.mark.parametrize("backbone", [with_dropout, PythonNoise])
def test_each_sample_keeps_the_random_numbers_of_the_plain_path(backbone, vmap_passes):
    plain = fs.run(config(backbone, fast_paths=False)).payload
    assert not vmap_passes
    tabular.assert_close(fs.run(config(backbone)).payload, plain)
    assert bool(vmap_passes) == (backbone is with_dropout)


def attention_dropout():
    return Transformer(dropout=0.5)


@pytest.mark.slow
def test_dropout_in_attention_differs_between_samples_and_is_reproducible():
    learner = tabular.start(config(attention_dropout)).pool.workers[0].context.learner
    model = vmap_clipping._trial_weights(learner)
    x, y = learner.examples[[0, 0]], learner.labels[[0, 0]]
    compute = VmapClipping.of(learner)._sample_gradients
    first, again = (compute(model, ["head.weight"], x, y, [1, 2])[1] for _ in range(2))
    assert first[0] != first[1] and first.equal(again)


def parametrized():
    return prelu(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)))


def with_hook():
    return prelu(nn.utils.spectral_norm(nn.Linear(8, 8)))


@pytest.mark.slow
@pytest.mark.parametrize("backbone", [parametrized, with_hook])
def test_spectral_norm_follows_only_the_weights(backbone, monkeypatch):
    unclipped = {"privacy.clip": 1e6, "local.batch_size": 1000, "local.epochs": 3, "rounds": 2}
    private = config(backbone, **unclipped)
    ordinary = fs.run(private.replace({"privacy.name": "none"})).payload
    tabular.assert_close(fs.run(private).payload, ordinary, 1e-5)

    monkeypatch.setattr(poisson, "_draw_batches", lambda rows, _, n, rng: [rows[:0]] * n)
    run = tabular.start(config(backbone, **{"privacy.noise": 5}))
    before = {name: np.array(rows) for name, rows in run.payload().items()}
    after = tiny_run.finish(run).payload()
    assert not any(np.allclose(rows, after[name]) for name, rows in before.items())


def test_images_of_bytes_are_normalized_and_convolved_under_vmap(vmap_passes):
    def backbone():
        images = nn.Conv2d(1, 4, 3), nn.PReLU(), nn.MaxPool2d(2)
        return nn.Sequential(*images, nn.Flatten(), nn.Linear(36, 3))

    rng = np.random.default_rng(0)
    split = rng.integers(0, 256, (30, 8, 8), np.uint8), np.arange(30) % 3
    fs.run(config(backbone, data=(split, split), **{"data.partition": "iid"}))
    assert max(vmap_passes) == 4
