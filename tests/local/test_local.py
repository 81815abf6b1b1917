"""Compare every local update with its paper's algorithm, written as a loop over clients.

The reference has its own model, gradients, mixing weights and averaging. It takes only the initial
parameters, the partition and the cohorts from fedscale.
"""

import networkx as nx
import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale
from fedscale.data import catalogue
from tests.support.cnn import ReferenceCnn

SMALL = {
    "data.clients": 5,
    "data.train_size": 60,
    "data.test_size": 20,
    "data.min_size": 2,
    "backbone.channels": "3",
    "local.epochs": 3,  # steps: every batch is a client's whole data
    "local.batch_size": 1000,
    "local.lr": 0.1,
    "rounds": 4,
    "eval_every": 4,
    "precision": "float32",
}
LR, STEPS = SMALL["local.lr"], SMALL["local.epochs"]


class Tree(fedscale.Graph):
    def draw(self, clients, rng):
        return nx.Graph([(0, 1), (1, 2), (1, 3), (3, 4)])


METROPOLIS = np.array(
    [
        [3 / 4, 1 / 4, 0, 0, 0],
        [1 / 4, 1 / 4, 1 / 4, 1 / 4, 0],
        [0, 1 / 4, 3 / 4, 0, 0],
        [0, 1 / 4, 0, 5 / 12, 1 / 3],
        [0, 0, 0, 1 / 3, 2 / 3],
    ]
)
"""The mixing weights of `Tree`. An edge has the weight 1 / (1 + the larger degree of its ends)."""


class Reference:
    """An independent implementation of the clients' gradients and local SGD."""

    def __init__(self, run):
        train = catalogue.load("fashion", SMALL["data.train_size"], 20).train
        images = torch.tensor(train.images[0]).permute(0, 3, 1, 2).float()
        self.x = images.mean(1, keepdim=True) / 127.5 - 1
        self.y = torch.tensor(train.labels)
        self.rows = run.data.rows(train.labels, train.domains, run.seed)
        samples = np.array([len(local) for local in self.rows])
        self.steps = list(run.regime.steps(run, {"samples": samples}, 1))
        cnn = ReferenceCnn(10, 28, 1, (3,), torch.float32)
        start = {k: v[0].double() for k, v in cnn.initial([0], seed=run.seed).items()}
        self.shapes = {k: v.shape for k, v in start.items()}
        self.start = torch.cat([v.flatten() for v in start.values()])

    def gradient(self, client, w):
        """The gradient of a client's mean loss at the flat parameters w."""
        w = w.detach().requires_grad_()
        sizes = [shape.numel() for shape in self.shapes.values()]
        conv, bias, head, last = (
            part.view(shape)
            for part, shape in zip(w.split(sizes), self.shapes.values(), strict=True)
        )
        rows = self.rows[client]
        h = F.relu(F.conv2d(self.x[rows].double(), conv, bias, padding=1))
        logits = F.max_pool2d(h, 2).flatten(1) @ head.T + last
        return torch.autograd.grad(F.cross_entropy(logits, self.y[rows]), w)[0]

    def descend(self, client, w, correct=lambda g, p: g):
        p = w
        for _ in range(STEPS):
            p = p - LR * correct(self.gradient(client, p), p)
        return p


def assert_follows(method, expected, **keys):
    run = fedscale.preset(method, **{**SMALL, **keys})
    payload = fedscale.run(run).payload
    actual = np.concatenate(
        [payload[k].reshape(len(payload[k]), -1) for k in payload if "." in k and k[:4] not in
         ("kept", "sent")], axis=1)  # fmt: skip
    reference = Reference(run)
    want = expected(reference)
    np.testing.assert_allclose(actual, torch.stack(want).numpy(), atol=2e-5)
    moved = (torch.stack(want) - reference.start).abs().max()
    assert moved > 1e-2, "training must change the parameters"


def average(models, row):
    return sum(float(weight) * model for weight, model in zip(row, models, strict=True))


def fedavg(r, correct=lambda g, p, w: g):
    w = r.start
    for step in r.steps:
        sampled = np.flatnonzero(step.active)
        sizes = np.array([len(r.rows[u]) for u in sampled], dtype=float)
        new = [r.descend(u, w, lambda g, p, w=w: correct(g, p, w)) for u in sampled]
        w = average(new, sizes / sizes.sum())
    return [w] * len(r.rows)


def test_fedavg_samples_clients_and_weighs_by_their_data():
    assert_follows("fedavg", fedavg, **{"regime.participation": 0.6})


def test_fedprox():
    assert_follows(
        "fedprox",
        lambda r: fedavg(r, lambda g, p, w: g + 0.5 * (p - w)),
        **{"regime.participation": 0.6, "local.mu": 0.5},
    )


def scaffold(r):
    clients = len(r.rows)
    x, c, local = r.start, torch.zeros_like(r.start), [torch.zeros_like(r.start)] * clients
    for step in r.steps:
        sampled = np.flatnonzero(step.active)
        new, moved = [], torch.zeros_like(x)
        for u in sampled:
            y = r.descend(u, x, lambda g, p, u=u, c=c: g - local[u] + c)
            after = local[u] - c + (x - y) / (STEPS * LR)
            moved, local[u] = moved + after - local[u], after
            new.append(y)
        x, c = sum(new) / len(sampled), c + moved / clients
    return [x] * clients


@pytest.mark.slow_except("0.4")
@pytest.mark.parametrize("share", [0.4, 1.0])
def test_scaffold(share):
    assert_follows("scaffold", scaffold, **{"regime.participation": share})


def tracking(r):
    """x ← W (x − η Σ d), d ← W (d + new mean gradient − old one)."""
    x, d = [r.start] * len(r.rows), [torch.zeros_like(r.start)] * len(r.rows)
    local = list(d)
    for _ in r.steps:
        new, tracked = [], []
        for u in range(len(x)):
            y = r.descend(u, x[u], lambda g, p, u=u, d=d: g - local[u] + d[u])
            mean = local[u] - d[u] + (x[u] - y) / (STEPS * LR)
            tracked.append(d[u] + mean - local[u])
            local[u] = mean
            new.append(y)
        x = [average(new, row) for row in METROPOLIS]
        d = [average(tracked, row) for row in METROPOLIS]
    return x


def test_scaffold_without_a_server_is_gradient_tracking():
    assert_follows("tracking", tracking, graph=Tree(resample=False))


def feddyn(r, alpha=0.3):
    w, clients = r.start, len(r.rows)
    h, slope = torch.zeros_like(w), [torch.zeros_like(w)] * clients
    for step in r.steps:
        new = {}
        for u in np.flatnonzero(step.active):
            new[u] = r.descend(u, w, lambda g, p, u=u, w=w: g - slope[u] + alpha * (p - w))
            slope[u] = slope[u] - alpha * (new[u] - w)
        h = h - alpha * sum(model - w for model in new.values()) / clients
        w = sum(new.values()) / len(new) - h / alpha
    return [w] * clients


@pytest.mark.slow_except("0.4")
@pytest.mark.parametrize("share", [0.4, 1.0])
def test_feddyn(share):
    assert_follows("feddyn", feddyn, **{"regime.participation": share, "local.alpha": 0.3})


def d2(r):
    x, before = [r.start] * len(r.rows), None
    lazy = (np.eye(len(x)) + METROPOLIS) / 2  # D² needs all eigenvalues to exceed −1/3.
    for _ in r.steps:
        new = [r.descend(u, x[u]) for u in range(len(x))]
        sent = (
            new if before is None else [a + b - c for a, b, c in zip(x, new, before, strict=True)]
        )
        x, before = [average(sent, row) for row in lazy], new
    return x


def test_d2():
    # With some seeds, rounding changes the choice of a ReLU or of the pooling on some processors.
    assert_follows("d2", d2, graph=Tree(resample=False), seed=5)


def test_ditto_evaluates_personal_models():
    run = fedscale.preset("ditto", **{**SMALL, "regime.participation": 0.6, "local.lam": 0.5})
    actual = fedscale.run(run)
    r = Reference(run)
    local, w = [r.start] * len(r.rows), r.start
    for step in r.steps:
        sampled = np.flatnonzero(step.active)
        for u in sampled:
            local[u] = r.descend(u, local[u], lambda g, v, w=w: g + 0.5 * (v - w))
        w = sum(r.descend(u, w) for u in sampled) / len(sampled)
    kept = [actual.payload[f"kept.own.{name}"] for name in r.shapes]
    personal = np.concatenate([value.reshape(len(value), -1) for value in kept], axis=1)
    np.testing.assert_allclose(personal, torch.stack(local).numpy(), atol=2e-5)
    shared = np.concatenate([actual.payload[n].reshape(5, -1) for n in r.shapes], axis=1)
    np.testing.assert_allclose(shared, torch.stack([w] * 5).numpy(), atol=2e-5)
    assert actual.clients["accuracy"].nunique() > 1, "clients are scored by their own models"


@pytest.mark.parametrize(
    "method, keys, message",
    [
        ("scaffold", {"optimizer.name": "adam"}, "needs optimizer.name=sgd"),
        (
            "scaffold",
            {"optimizer.momentum": 0.9, "optimizer.carry": True},
            "needs optimizer.(carry=False|momentum=0)",
        ),
        ("feddyn", {"regime.average": "samples"}, "regime.average=uniform"),
        ("d2", {"regime.lazy": False}, "regime.lazy=True"),
        ("d2", {"graph.link_drop": 0.1}, "graph.link_drop=0"),
        ("ssdfl", {"local.name": "fedprox"}, "optimizer.name=mixed"),
    ],
)
def test_incompatible_settings_are_rejected(method, keys, message):
    with pytest.raises(fedscale.ConfigError, match=message):
        fedscale.preset(method, **keys)
