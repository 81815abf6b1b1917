"""The default `client_update` and `client_loss` give the plain loop's results when batched."""

import random

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.algorithms.fedlc import FedLC
from fedscale.algorithms.fedper import FedPer
from fedscale.algorithms.fedsam import FedSAM
from fedscale.engine.algorithm import batched_loss, batched_training
from fedscale.engine.algorithm.batched_loss import BatchedLoss
from fedscale.engine.algorithm.training_path import describe_training_path
from fedscale.engine.problems import load_problem
from tests.algorithms.examples import OwnLoop, network
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.resuming import whole_and_resumed
from tests.support.tiny_run import finish, same, untimed

RING = {"method": "dpsgd", "graph.name": "ring"}
LIVE = RING | {"regime.mix_after": "batch", "optimizer.momentum": 0.7, "local.steps": 3}
CALLS = []


def config(algorithm, method="fedavg", **keys):
    settings = {"rounds": 2, "local.batch_size": 8}
    if method in ("fedavg", "dpsgd"):
        settings["regime.participation"] = 0.8
    if "backbone" not in keys:
        settings |= {"backbone.name": "mlp", "backbone.width": 8}
    return tabular.config(method, 6, 16, algorithm=algorithm, **settings | keys)


def trained(algorithm, **keys):
    CALLS.clear()
    return finish(tabular.start(config(algorithm, **keys)))


def assert_same_results(actual, expected):
    actual_model, expected_model = (
        {name: rows for name, rows in run.payload().items() if rows.dtype.kind == "f"}
        for run in (actual, expected)
    )
    tabular.assert_close(actual_model, expected_model, 2e-5)
    rows = [untimed(pd.DataFrame(run.tables["rounds"])) for run in (actual, expected)]
    rows = [frame.select_dtypes("number") for frame in rows]
    pd.testing.assert_frame_equal(*rows, check_dtype=False, atol=1e-4)
    assert actual.warnings == expected.warnings


@pytest.fixture
def paths(monkeypatch):
    """Collect the names of the fast paths that have returned a result."""
    used = set()

    def watch(owner, attribute, name):
        original = getattr(owner, attribute)

        def watched(*args):
            result = original(*args)
            used.add(name)
            return result

        monkeypatch.setattr(owner, attribute, watched)

    watch(batched_training, "train_together", "batched")
    watch(BatchedLoss, "_vectorized", "vmap")
    return used


def with_loss(function):
    class Hook(fs.Algorithm):
        def client_loss(self, client, outputs, y):
            return function(client, outputs, y)

    return Hook()


def with_own_loop(function):
    class Reference(fs.Algorithm):
        def client_update(self, client, message):
            model, losses = client.model, []
            optimizer = torch.optim.SGD(model.parameters(), lr=client.lr)
            for _ in range(client.config.local.epochs):
                for x, y in client.loader():
                    optimizer.zero_grad()
                    losses.append(function(client, model(x), y))
                    losses[-1].backward()
                    optimizer.step()
            client.log("loss", torch.stack(losses).mean())
            return {"model": model.state_dict()}

    return Reference()


def smoothed(client, outputs, y):
    return F.cross_entropy(outputs, y, label_smoothing=0.1 * client.round)


def weighted(client, outputs, y):
    return F.cross_entropy(outputs, y, weight=1 / (client.label_counts + 1), label_smoothing=0.1)


def coupled(client, outputs, y):
    return client.loss(outputs - outputs.mean(0), y) + outputs.square().sum() / len(y) ** 2


def branching(client, outputs, y):
    outputs /= 2
    loss = client.loss(outputs, y)
    return loss / loss.item() if y[0] == 1 else loss


def stateful(client, outputs, y):
    client.state["steps"] = client.state.get("steps", client.id) + 1
    client.log("confidence", outputs.max())
    return client.loss(outputs, y) / client.state["steps"]


def edits_counts(client, outputs, y):
    return client.loss(outputs + client.label_counts.add_(1).log(), y)


def torch_noise(client, outputs, y):
    return client.loss(outputs + torch.randn_like(outputs), y)


def late_torch_noise(client, outputs, y):
    return (torch_noise if client.state else stateful)(client, outputs, y)


def numpy_noise(client, outputs, y):
    return client.loss(outputs, y) * np.random.rand()


def late_noise(client, outputs, y):
    return stateful(client, outputs, y) * (random.random() if len(y) < 8 else 1)


def reads_weights(client, outputs, y):
    return client.loss(outputs, y) + sum(w.square().sum() for w in client.model.parameters()) / 9


def global_state(client, outputs, y):
    CALLS.append(len(y))
    return client.loss(outputs, y) / len(CALLS)


@pytest.mark.slow_except("smoothed-expected0", "torch_noise-expected6")
@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        *((loss, {"batched", "vmap"}) for loss in (smoothed, weighted, coupled)),
        *((loss, {"batched"}) for loss in (branching, stateful, edits_counts)),
        *((loss, set()) for loss in (torch_noise, late_noise, late_torch_noise)),
        *((loss, set()) for loss in (reads_weights, global_state)),
        (numpy_noise, {"vmap"}),  # The draw is noticed afterwards, and the attempt is discarded.
    ],
)
def test_a_loss_gives_the_result_of_a_loop_in_plain_pytorch(loss, expected, paths, monkeypatch):
    monkeypatch.setattr(batched_loss, "MIN_VMAP_CLIENTS", 2)
    assert_same_results(trained(with_loss(loss)), trained(with_own_loop(loss)))
    assert paths == expected


class Halving(fs.Algorithm):
    def aggregate(self, server, updates):
        super().aggregate(server, updates[::2])


class PartlyFrozen(fs.Algorithm):
    def initialize(self, server):
        fs.output_layer(server.model).requires_grad_(False)


class ScaledBody(fs.Algorithm):
    def broadcast(self, server, client_id):
        server.state["sent"] = server.state.get("sent", 0) + 1
        server.log("messages_so_far", server.state["sent"])
        body, _ = fs.body_and_head(server.model)
        return {"model": {key: w.detach() * (1 - client_id / 20) for key, w in body.items()}}


def noise_in_step_two(client, outputs, y):
    return (torch_noise if client.step == 2 else branching)(client, outputs, y)


IMAGES = np.random.default_rng(0).integers(256, size=(60, 12, 12), dtype=np.uint8)
IMAGE_DATA = (IMAGES, np.arange(60) % 3), (IMAGES[:9] // 2, np.arange(9) % 3)
SGD = {"optimizer.momentum": 0.7, "optimizer.weight_decay": 0.01, "optimizer.max_grad_norm": 0.5}
DEADLINE = {"name": "uniform", "sample_flops": 1e8, "deadline": 0.25, "late": "partial"}
CASES = {
    "aggregate": (Halving(), {"local.lr_schedule": "cosine"}),
    "gossip": (Halving(), RING),
    "live": (with_loss(noise_in_step_two), LIVE),
    "live aggregate": (Halving(), LIVE | {"backbone.train": "head", "workers": 2}),
    "live frozen": (PartlyFrozen(), LIVE | SGD | {"backbone.width": 200}),
    "live counts": (with_loss(edits_counts), LIVE),
    "stored nodes": (FedLC(), LIVE | {"optimizer.momentum": 0, "compression.name": "topk"}),
    "frozen": (PartlyFrozen(), SGD),
    "broadcast": (ScaledBody(), {}),
    "node broadcast": (ScaledBody(), RING),
    "sam": (FedSAM(), SGD),
    "sam with buffers": (FedSAM(), {"backbone.batch_norm": True, "data.partition": "iid"}),
    "fused": (FedLC(), SGD | {"backbone.width": 200}),
    "adam": (FedLC(), {"optimizer.name": "adamw", "local.lr": 0.001, "local.steps": 3}),
    "one sample": (
        FedLC(),
        {"backbone.batch_norm": True, "data.partition": "iid", "local.batch_size": 15},
    ),
    "augmentation": (FedLC(), {"data": IMAGE_DATA, "local.random_crop": 1, "local.lr": 0.01}),
    "cnn": (FedLC(), {"data": IMAGE_DATA, "backbone": fs.preset("ssdfl").backbone}),
    "privacy": (FedLC(), {"privacy.name": "gaussian", "privacy.noise": 0.1}),
    "attack": (Halving(), {"attack.name": "sign_flip", "attack.fraction": 0.3}),
    "label flip": (FedLC(), {"attack.name": "label_flip", "attack.fraction": 0.3}),
    "compression": (FedLC(), RING | {"compression.name": "topk"}),
    "deadline": (FedLC(), {f"devices.{key}": value for key, value in DEADLINE.items()}),
    "fedbuff": (FedLC(), {"method": "fedbuff", "devices.sample_flops": 1e8}),
    "push-sum": (FedLC(), {"method": "sgp"}),
}


@pytest.mark.slow_except("aggregate")
@pytest.mark.parametrize("case", CASES)
def test_results_and_costs_equal_those_without_fast_paths(case, paths):
    algorithm, keys = CASES[case]
    keys = {"local.epochs": 1} | keys
    expected = trained(algorithm, fast_paths=False, **keys)
    assert not paths
    assert_same_results(trained(algorithm, **keys), expected)
    assert "batched" in paths


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, RING, LIVE], ids=["server", "ring", "live"])
def test_results_survive_a_restart_and_a_second_worker(keys, tmp_path, monkeypatch):
    def loss(client, outputs, y):
        return (smoothed, stateful, torch_noise)[client.round - 1](client, outputs, y)

    monkeypatch.setitem(batched_training.ALGORITHM_GROUP_BYTES, "cpu", 2000)  # several groups
    run = config(with_loss(loss), rounds=3, eval_every=1, **keys, **{"local.epochs": 1})
    whole, resumed = whole_and_resumed(run, tmp_path)
    assert same(resumed.payload(), whole.payload())
    assert_same_results(finish(tabular.start(run.replace({"workers": 2}))), whole)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, LIVE], ids=["server", "live"])
def test_a_loss_is_batched_on_a_gpu(keys, paths):
    keys = keys | {"local.steps": 2}
    with simulated_gpu():
        assert fs.run(config(FedLC(), **keys)).summary["device"] == "simulated"
    assert "batched" in paths


@pytest.mark.slow
def test_a_loss_applies_to_an_inherited_client_update_or_is_reported():
    class Doubling:
        def client_loss(self, client, outputs, y):
            return 2 * client.loss(outputs, y)

    class Personal(Doubling, FedPer):
        pass

    class Ignoring(Doubling, OwnLoop):
        pass

    doubled, faster = trained(Personal()), trained(FedPer(), **{"local.lr": 0.2})
    assert same(doubled.payload(), faster.payload())
    assert "client_loss() has no effect" in str(trained(Ignoring()).warnings)


def test_a_loss_per_sample_is_refused():
    with pytest.raises(Exception, match=r"client_loss\(\) must return a scalar"):
        trained(with_loss(lambda client, outputs, y: outputs.sum(1)))


class Uncalibrated(FedLC):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


def test_a_subclass_with_its_own_update_does_not_inherit_a_built_in_loss():
    run = trained(Uncalibrated())
    tabular.assert_close(run.payload(), trained(OwnLoop()).payload())
    assert "client_loss()" not in str(run.warnings)


class OwnGenerator(fs.Algorithm):
    _rng = np.random.default_rng(0)

    def client_loss(self, client, outputs, y):
        return super().client_loss(client, outputs, y) * self._rng.random()


@pytest.mark.parametrize(
    ("algorithm", "keys", "text"),
    [
        (FedLC(), {}, "batched"),
        (OwnLoop(), {}, "it defines client_update()"),
        (FedLC(), {"backbone": network}, "dropout"),
        (FedLC(), SGD | {"optimizer.carry": True}, "keeps its state"),
        (FedLC(), LIVE, "batched"),
        (with_loss(torch_noise), {}, "draws random numbers"),
        (with_loss(reads_weights), {}, "uses client.model"),
        (with_loss(global_state), {}, "uses the variable CALLS"),
        (OwnGenerator(), {}, "uses the attribute _rng"),
    ],
)
def test_a_dry_run_says_why_a_method_is_not_batched(algorithm, keys, text):
    run = config(algorithm, **keys)
    assert text in describe_training_path(run, load_problem(run))
