"""Every training path leaves out the same last batches as a PyTorch loop with `drop_last`."""

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.local.cohort import batches

X = np.random.default_rng(0).normal(size=(90, 4)).astype(np.float32)
Y = X[:, :2].argmax(1)
KEYS = {
    "cpus_per_worker": 1,
    "data.partition": "iid",
    "data.clients": 1,
    "regime.participation": 1,
    "local.batch_size": 8,
    "local.epochs": 2,
    "local.lr": 0.1,
    "optimizer.momentum": 0,
    "rounds": 1,
}
DROP = {"local.drop_last": True}


def make():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 2))


class OwnLoop(fs.Algorithm):
    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                nn.functional.cross_entropy(client.model(x), y).backward()
                optimizer.step()
        return {"model": client.model.state_dict()}


def train(size, keys=(), method="fedavg", backbone=make):
    data = (X[:size], Y[:size]), (X[70:], Y[70:])
    return fs.run(fs.preset(method, data=data, backbone=backbone, **KEYS | dict(keys)))


@pytest.mark.parametrize(("size", "keys"), [(17, {}), (19, {}), (21, DROP)])
@pytest.mark.parametrize(
    ("method", "fast"), [("fedavg", True), ("fedavg", False), ("fednova", True), (OwnLoop, True)]
)
def test_training_equals_a_loop_without_the_last_batch(size, keys, method, fast):
    model = make()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for rows in batches(np.arange(size), batch_size=8, epochs=2, seed=0, round=1, client=0):
        if len(rows) == 8:
            optimizer.zero_grad()
            logits = model(torch.tensor(X[rows]))
            nn.functional.cross_entropy(logits, torch.tensor(Y[rows])).backward()
            optimizer.step()
    run = train(size, keys | {"fast_paths": fast}, method)
    torch.testing.assert_close(fs.load_model(run)(X), model.eval()(torch.tensor(X)))
    assert run.summary["gradient_samples"] == 32
    assert "BatchNorm" not in run.summary["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dpsgd", "qg_dsgdm"])
@pytest.mark.parametrize(("size", "keys", "steps"), [(17, {}, 6), (19, DROP, 4)])
def test_gossip_after_every_batch_takes_only_full_batches(method, size, keys, steps):
    ring = {"graph.name": "ring", "data.clients": 3, "regime.mix_after": "batch"}
    assert train(3 * size, keys | ring, method).summary["gradient_samples"] == 3 * steps * 8


@pytest.mark.slow
def test_other_small_batches_are_kept():
    def with_positions():
        return nn.Sequential(
            nn.Unflatten(1, (2, 2)), nn.BatchNorm1d(2), nn.Flatten(), nn.Linear(4, 2)
        )

    def without_batch_norm():
        return nn.Linear(4, 2)

    for size, keys, backbone in [
        (20, {}, make),
        (18, {"local.drop_tiny_batch": False}, make),
        (17, {"local.drop_tiny_batch": False}, with_positions),
        (17, {"local.drop_tiny_batch": True}, without_batch_norm),
        (3, DROP, make),
    ]:
        summary = train(size, keys, backbone=backbone).summary
        assert summary["gradient_samples"] == 2 * size
        assert ("only one batch" in summary["warnings"]) == (size == 3)


@pytest.mark.slow
def test_the_clock_does_not_count_dropped_samples():
    keys = DROP | {"devices.name": "uniform"}
    assert train(19, keys).summary["sim_seconds"] == train(16, keys).summary["sim_seconds"]
