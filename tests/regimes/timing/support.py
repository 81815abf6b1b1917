"""Three devices with round numbers, and a NumPy implementation of local training."""

import numpy as np

import fedscale as fs
from tests.support.tabular import CLASSES, config, dataset, start
from tests.support.tiny_run import finish

MESSAGE = 84 * 8 / 1e6
"""The linear model's 21 float32 values, in Mbit."""
SECONDS = [(1, 1, 0.5, 0.25), (2, 2, 0.5, 0), (8, 1, 1, 0.5)]
"""Each client's time to train, upload and download, and its latency.

A round trip to a server therefore takes 3, 4.5 and 11 seconds.
"""
PATH = {"graph.name": "edge_list", "graph.edges": "0-1 1-2", "graph.directed": False}


class Three(fs.Devices):
    sample_flops: float = 1e9

    def device(self, client, rng):
        compute, upload, download, latency = SECONDS[client]
        return fs.Device(8 / compute, MESSAGE / upload, MESSAGE / download, latency)


def three(method, **overrides):
    """Return a run in which each of the three clients takes four steps on eight samples."""
    keys = {"devices": Three(), "local.epochs": 1, "local.batch_size": 2, "rounds": 2}
    if method in ("fedavg", "ditto") and "regime.clients_per_round" not in overrides:
        keys["regime.participation"] = 1
    return config(method, 3, 8, **keys | overrides)


def execute(run):
    return finish(start(run))


def column(session, name="sim_seconds"):
    return [row[name] for row in session.tables["rounds"]]


def models(session):
    """Return every client's weights with the bias as the last column."""
    trained = {k: v for k, v in session.payload().items() if not k.startswith("kept.")}
    bias, weight = sorted(trained.values(), key=np.ndim)
    return np.concatenate([weight, bias[..., None]], axis=2).astype(float)


def train(session, client, model, steps=2):
    """Take full-batch gradient steps of softmax regression."""
    (x, y), _ = dataset(int(session.client_stats["samples"].sum()))
    rows = session.parts[client]
    x, targets = np.c_[x[rows], np.ones(len(rows))], np.eye(CLASSES)[y[rows]]
    for _ in range(steps):
        odds = np.exp(x @ model.T)
        model = model - 0.1 * (odds / odds.sum(1, keepdims=True) - targets).T @ x / len(x)
    return model


def assert_models(session, expected):
    actual = models(session)
    np.testing.assert_allclose(actual, np.broadcast_to(expected, actual.shape), atol=5e-6)
