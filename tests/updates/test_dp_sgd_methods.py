"""A method's own server hooks run under DP-SGD, and nothing reaches a client's data without it."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.batched_loss import NeedsPlainLoopError
from fedscale.local import poisson
from tests.support import tabular, tiny_run
from tests.updates.support import column, train
from tests.updates.test_dp_sgd_vmap import with_dropout

DP = {"privacy.name": "dp_sgd", "privacy.epsilon": 4, "local.batch_size": 4, "clients": 5}


class Mine(fs.Algorithm):
    """The README's method."""

    beta: float = 0.9

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        for name, weight in server.model.state_dict().items():
            step = weight - server.state.get(name, weight)
            server.state[name] = weight.clone()
            weight += self.beta * step


class BySize(fs.Algorithm):
    def broadcast(self, server, client_id):
        return {"model": server.model.state_dict()}

    def aggregate(self, server, updates):
        total = sum(server.num_samples(update.client_id) for update in updates)
        for name, weight in server.model.state_dict().items():
            weight.copy_(sum(u["model"][name] * u.num_samples for u in updates) / total)


def weights(run):
    names = [name for name in sorted(run.payload()) if name.startswith(("head.", "body."))]
    return np.hstack([run.payload()[name].reshape(run.config.data.clients, -1) for name in names])


SAMPLED = {"regime.participation": 0.5, "privacy.calibration": "sampled_rounds"}


@pytest.mark.slow_except("gossip")
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("dpsgd", {}),
        ("dpsgd", {"optimizer.momentum": 0.9, "optimizer.carry": True, **SAMPLED}),
        ("fedavg", {"optimizer.name": "adam", "optimizer.carry": True, **SAMPLED}),
        ("fedavg", {"backbone": with_dropout, "workers": 2}),
        ("fedavg", {"backbone.name": "mlp", "backbone.train": "lora", "backbone.rank": 2}),
        ("fedavg", {"fast_paths": False, "local.batch_size": 1, "local.steps": 1}),
        ("fedavg", {"algorithm": BySize(), "devices.name": "lognormal"}),
    ],
    ids=["gossip", "momentum", "adam", "dropout", "lora", "empty_batches", "broadcast"],
)
def test_without_momentum_the_method_equals_the_built_in_one(method, keys):
    own = train(method, **DP | {"algorithm": Mine(beta=0)} | keys)
    built_in = train(method, **DP | {key: keys[key] for key in keys.keys() - {"algorithm"}})
    np.testing.assert_allclose(weights(own), weights(built_in), atol=1e-5)
    for name in "privacy_epsilon", "gradient_steps", "gradient_samples":
        assert column(own, name) == column(built_in, name)
    assert 3.996 <= column(own, "privacy_epsilon")[-1] <= 4


def test_the_method_sees_data_only_in_noisy_batches(monkeypatch):
    (x, y), test = tabular.dataset(50)
    keys = DP | {"algorithm": Mine(), "data.partition": "iid", "rounds": 2}
    monkeypatch.setattr(poisson, "_draw_batches", lambda rows, _, n, rng: [rows[:0]] * n)
    first = train("dpsgd", data=((x, y), test), **keys)
    second = train("dpsgd", data=((-x, y[::-1].copy()), test), **keys)
    assert np.array_equal(weights(first), weights(second))


class FrozenBody(fs.Algorithm):
    def initialize(self, server):
        next(server.model.parameters()).requires_grad_(False)


def test_frozen_parameters_do_not_count_towards_the_clip_norm(monkeypatch):
    keys = {"privacy.name": "dp_sgd", "privacy.noise": 0, "privacy.clip": 0.01}
    keys |= {"local.lr": 1, "local.epochs": 1}
    keys |= {"clients": 1, "rounds": 1, "algorithm": FrozenBody()}
    monkeypatch.setattr(poisson, "_draw_batches", lambda rows, *_: [rows[:1]])
    run = tabular.start(tabular.config(**keys))
    before = weights(run)
    change = weights(tiny_run.finish(run)) - before
    assert np.count_nonzero(change) == tabular.CLASSES
    assert np.linalg.norm(change) == pytest.approx(0.01 / 10, 1e-3)


class Updating(fs.Algorithm):
    def client_update(self, client, message):
        return super().client_update(client, message)


class Losing(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return client.loss(outputs, y)


class Evaluating(fs.Algorithm):
    def eval_model(self, client, message):
        return client.model


class Measuring(fs.Algorithm):
    def metrics(self, client, model, loader):
        return {}


@pytest.mark.parametrize(
    ("algorithm", "hook"),
    [
        (Updating, "client_update"),
        (Losing, "client_loss"),
        (Evaluating, "eval_model"),
        (Measuring, "metrics"),
    ],
)
def test_hooks_that_get_a_client_are_refused(algorithm, hook):
    with pytest.raises(fs.ConfigError, match=rf"the {hook}\(\) of .* without noise"):
        tabular.config(algorithm=algorithm(), **DP)


class Peeking(fs.Algorithm):
    def aggregate(self, server, updates):
        server.log("first", server.client.label_counts[0])


def test_a_node_cannot_reach_its_own_data():
    with pytest.raises(Exception, match=r"does not cover server\.client"):
        train("dpsgd", algorithm=Peeking(), **DP)


def needs_plain_loop(*_):
    raise NeedsPlainLoopError("of a test")


@pytest.mark.parametrize(
    ("name", "replacement"), [("obstacle", lambda *_: "any"), ("train_together", needs_plain_loop)]
)
def test_training_never_falls_back_to_a_loop_without_privacy(name, replacement, monkeypatch):
    monkeypatch.setattr(batched_training, name, replacement)
    with pytest.raises(Exception, match="DP-SGD"):
        train(algorithm=Mine(), **DP)


@pytest.mark.slow
def test_a_resumed_run_is_identical(tmp_path):
    keys = DP | SAMPLED | {"optimizer.momentum": 0.9, "optimizer.carry": True}
    config = tabular.config("dpsgd", algorithm=Mine(), **keys)
    whole = tiny_run.finish(tabular.start(config))
    tabular.start(config, tmp_path).advance()
    resumed = tiny_run.finish(tabular.start(config, tmp_path, resume=True))
    assert np.array_equal(weights(resumed), weights(whole))
    assert column(resumed, "privacy_epsilon") == column(whole, "privacy_epsilon")[2:]
