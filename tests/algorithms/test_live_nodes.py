"""Nodes that stay alive between exchanges give the results of nodes that are stored after each."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedscale as fs
from fedscale.algorithms.runtime.entries import CLIENT, LOGS, SERVER
from fedscale.algorithms.runtime.models import Models
from fedscale.algorithms.runtime.values import decode
from fedscale.engine.algorithm import live_nodes
from fedscale.engine.errors import ClientFailedError, DivergedError
from tests.algorithms.examples import Delegating, OwnLoop, Picky, Plain, network
from tests.algorithms.test_deferred_steps import MixThenStep
from tests.algorithms.test_exchanges import BATCH, RING, Addressed, Gossiping, MixFirst, Mixing
from tests.algorithms.test_results import column, model, run
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.tiny_run import execute, finish, same

KEYS = RING | BATCH | {"backbone": network, "local.steps": 3, "rounds": 2}
ONE_ROUND = KEYS | {"clients": 3, "rounds": 1}
MOMENTUM = {"optimizer.momentum": 0.5, "optimizer.weight_decay": 0.1, "local.decay": 0.5}
COLUMNS = "loss bytes_sent bytes_downloaded gradient_steps gradient_samples trained_weights rho"


def normalized(num_classes):
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, num_classes))


class Tied(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.first, self.second = nn.Linear(6, 6), nn.Linear(6, 6)
        self.head = nn.Linear(6, num_classes)
        self.second.weight = self.first.weight

    def forward(self, x):
        return self.head(self.second(self.first(x).tanh()))


class Aliasing(fs.Algorithm):
    """Stores tensors that share memory with its module, its messages and each other."""

    def client_update(self, client, message):
        state, zeros = client.state, torch.zeros(2)
        client.train(client.model)
        for name, parameter in client.model.named_parameters():
            for key in sorted({"own", "start", "received"} & {*state}):
                parameter.data.lerp_(state[key][name], 0.1)
        state.update(own=client.model.state_dict(), start=message["model"])
        state.setdefault("a", zeros).add_(1)
        state.setdefault("b", zeros).add_(random.random() + np.random.rand() + torch.rand(()))
        state["c"] = state["a"]
        state.setdefault("array", np.zeros(2))[0] += 1
        client.log("sum", state["a"].sum() + state["b"].sum())
        client.count_bytes(sent=3)
        return {"model": client.model.state_dict(), "a": state["a"]}

    def aggregate(self, server, updates):
        server.client.state["a"].mul_(2)
        server.client.state["received"] = updates[1]["model"]
        server.state["seen"] = [update["a"].add_(1) for update in updates]
        for value in updates[1]["model"].values():
            value.data.mul_(0.9)
        updates[2]["model"].popitem()
        updates[0].weight *= 2
        super().aggregate(server, updates)


class Partial(fs.Algorithm):
    """Sends other tensors in every step."""

    def client_update(self, client, message):
        client.train(client.model)
        items = [*client.model.state_dict().items()]
        return {"model": dict(items[: 1 + (client.step + client.id) % 3])}


class GivenOptimizer(fs.Algorithm):
    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        optimizer.param_groups[0]["lr"] /= 2
        for x, y in client.loader():
            client.loss(client.model(x), y).backward()  # A new module has no gradients.
            optimizer.step()
        return {"model": client.model.state_dict()}


def with_empty_client():
    (x, y), test = tabular.dataset(12)
    return {
        "clients": 6,
        "data": ((x, y), test),
        "data.partition": "dirichlet",
        "data.alpha": 0.01,
        "data.allow_empty": True,
    }


CASES = {
    "plain": (Plain(), MOMENTUM | {"optimizer.max_grad_norm": 0.1}),
    "qg_dsgdm": ("qg_dsgdm", {"backbone": normalized, "workers": 2}),
    "relaysgd": ("relaysgd", MOMENTUM | {"workers": 2, "local.steps": 3, "clients": 6}),
    "aliasing": (Aliasing(), {"local.steps": 3}),
    "aliasing-workers": (Aliasing(), {"workers": 3}),
    "partial": (Partial(), {"regime.participation": 0.7, "local.steps": 3}),
    "own-optimizer": (OwnLoop(), MOMENTUM),
    "given-optimizer": (GivenOptimizer(), MOMENTUM),
    "adam": (Mixing(), {"optimizer.name": "adam", "backbone": Tied}),
    "sam": (Delegating(), {"optimizer.name": "sam", "optimizer.momentum": 0.5, "backbone": Tied}),
    "mix-first": (MixFirst(), MOMENTUM | {"regime.participation": 0.7}),
    "mix-then-step": (MixThenStep(), {}),
    "select": (Picky(), {"graph.name": "complete", "workers": 2}),
    "addressed": (Addressed(), {"workers": 2}),
    "exchanges": (Gossiping(), MOMENTUM | {"regime.mix_after": "round"}),
    "dense": (
        Plain(),
        {"clients": 12, "graph.name": "complete", "graph.link_drop": 0.1, "workers": 2},
    ),
    "empty": (Plain(), with_empty_client()),
    "empty-aggregate": (Delegating(), with_empty_client()),
    "per-client": (Plain(), {"backbone.init": "per_client", "backbone": normalized}),
}


def states(session):
    payload = session.payload()
    return {
        name: [decode(row, {}, "cpu") for row in payload[name]] for name in (CLIENT, SERVER, LOGS)
    }


def assert_same_results(actual, expected):
    tabular.assert_close(model(actual), model(expected), 1e-5)
    torch.testing.assert_close(states(actual), states(expected), rtol=1e-4, atol=1e-4)
    for name in {*COLUMNS.split(), "sum"} & {*expected.tables["rounds"][0]}:
        assert column(actual, name) == pytest.approx(column(expected, name), rel=1e-5), name
    assert actual.warnings == expected.warnings


@pytest.mark.slow_except("plain")
@pytest.mark.parametrize("name", CASES)
def test_live_nodes_equal_stored_ones(name, monkeypatch):
    algorithm, keys = CASES[name]
    method, keys = (
        (algorithm, keys)
        if isinstance(algorithm, str)
        else ("dpsgd", keys | {"algorithm": algorithm})
    )
    keys = {"clients": 4, "local.steps": 2} | keys
    live = run(method, **KEYS | keys)
    monkeypatch.setattr(live_nodes, "MEMORY_BUDGET", 0)
    stored = run(method, **KEYS | keys)
    assert live.executor.has_live_nodes and not stored.executor.has_live_nodes
    assert_same_results(live, stored)


@pytest.mark.slow
def test_a_state_above_the_budget_is_encoded_with_the_same_result(monkeypatch):
    expected = run("dpsgd", algorithm=Aliasing(), **KEYS, **MOMENTUM)
    monkeypatch.setattr(live_nodes, "MEMORY_BUDGET", 6 * 4 * 83 * live_nodes.MODEL_COPIES)
    actual = run("dpsgd", algorithm=Aliasing(), **KEYS, **MOMENTUM)
    assert actual.pool.workers[0].nodes.max_value_bytes == 0
    assert_same_results(actual, expected)


@pytest.mark.slow
def test_a_run_continues_exactly_after_an_interruption_within_a_round(tmp_path):
    failures = [KeyboardInterrupt()]

    class Interrupted(Aliasing):
        def aggregate(self, server, updates):
            if server.step == 5 and server.client.id == 3 and failures:
                raise failures.pop()
            super().aggregate(server, updates)

    config = tabular.config("dpsgd", algorithm=Interrupted(), eval_every=1, **KEYS, **MOMENTUM)
    generators = torch.get_rng_state(), random.getstate()
    with pytest.raises(KeyboardInterrupt):
        finish(tabular.start(config, tmp_path))
    assert torch.get_rng_state().equal(generators[0]) and random.getstate() == generators[1]
    resumed = tabular.start(config, tmp_path, resume=True)
    assert resumed.committed == 1
    assert same(model(finish(resumed)), model(finish(tabular.start(config))))


def fail(*_):
    pytest.fail("a hook has lasted")


def rebind(module):
    vector_to_parameters(0 * parameters_to_vector(module.parameters()), module.parameters())


CHANGES = {
    "nothing": (lambda module: None, False),
    "mode": (lambda module: module[2].eval(), False),
    "memory": (rebind, False),
    "dtype": (lambda module: module.double(), False),
    "gradient": (lambda module: module(torch.ones(1, 6)).sum().backward(), False),
    "option": (lambda module: setattr(module[2], "p", 1.0), True),
    "array": (lambda module: setattr(module[2], "p", np.ones(2)), True),
    "layer": (lambda module: module.__setitem__(1, nn.Tanh()), True),
    "class": (lambda module: setattr(module[1], "__class__", nn.Tanh), True),
    "parameter": (lambda module: setattr(module[0], "bias", nn.Parameter(torch.ones(8))), True),
    "frozen": (lambda module: module[0].requires_grad_(False), True),
    "forward hook": (lambda module: module[3].register_forward_pre_hook(fail), True),
    "gradient hook": (lambda module: module[0].weight.register_hook(fail), True),
    "late hook": (lambda module: module[0].bias.register_post_accumulate_grad_hook(fail), True),
    "mark": (lambda module: setattr(module[0].weight, "mark", 1), True),
}


@pytest.fixture(scope="module")
def unchanged():
    return model(run("dpsgd", algorithm=Plain(), **ONE_ROUND))


@pytest.mark.slow_except("nothing", "layer")
@pytest.mark.parametrize("name", CHANGES)
def test_a_module_is_built_again_only_if_a_call_has_changed_it(name, unchanged, monkeypatch):
    (change, is_rebuilt), built, copy = CHANGES[name], [], Models.copy

    class Changing(fs.Algorithm):
        def client_update(self, client, message):
            first = client.model[0].weight
            assert first.grad is None and not vars(first) and client.model[2].training
            client.train(client.model)
            state = {key: value.clone() for key, value in client.model.state_dict().items()}
            change(client.model)
            return {"model": state}

    session = tabular.start(tabular.config("dpsgd", algorithm=Changing(), **ONE_ROUND))
    monkeypatch.setattr(Models, "copy", lambda *args: built.append(1) or copy(*args))
    assert same(model(finish(session)), unchanged)
    assert len(built) == (9 if is_rebuilt else 3)


class Counting(nn.Linear):
    """Changes an attribute of the given kind in every forward pass."""

    def __init__(self, kind):
        super().__init__(6, 3)
        self.calls = {"list": [0], "array": np.zeros(1), "tensor": torch.zeros(1)}[kind]

    def forward(self, x):
        if self.weight.requires_grad and self.training:
            self.calls[0] += 1
        return super().forward(x)


@pytest.mark.slow_except("list")
@pytest.mark.parametrize("kind", ["list", "array", "tensor"])
def test_what_a_layer_keeps_in_an_attribute_does_not_last(kind):
    seen = set()

    class Watching(Plain):
        def client_update(self, client, message):
            seen.add(float(client.model.calls[0]))
            return super().client_update(client, message)

    session = run("dpsgd", algorithm=Watching(), **ONE_ROUND | {"backbone": lambda: Counting(kind)})
    assert session.executor.has_live_nodes and len(seen) == 1


class Late(Delegating):
    """Makes a mistake in the third step of node 4."""

    mistake: str = ""

    def client_update(self, client, message):
        update = super().client_update(client, message)
        if (client.step, client.id) == (3, 4):
            weights = update["model"]
            if self.mistake == "shape":
                weights["0.bias"] = torch.zeros(1)
            elif self.mistake == "state":
                client.state["model"] = client.model
            elif self.mistake == "infinite":
                weights["0.bias"] = weights["0.bias"] / 0
            elif self.mistake == "error":
                raise KeyError("late")
        return update

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        if server.step == 3 and self.mistake == "server":
            server.model[0].bias.data /= 0
        if server.step == 3 and self.mistake == "server shape":
            server.model[0].bias.data = torch.zeros(1)


@pytest.mark.slow_except("shape-*")
@pytest.mark.parametrize(
    "mistake, error, text",
    [
        ("shape", fs.ConfigError, r"update\[\"model\"\]\['0.bias'\] has the shape"),
        ("state", fs.ConfigError, "store its state_dict"),
        ("infinite", DivergedError, "round 1, client 4"),
        ("error", ClientFailedError, "round 1, client 4.*late"),
        ("server", DivergedError, "server.model is not finite"),
        ("server shape", fs.ConfigError, r"server.model\['0.bias'\] has the shape"),
    ],
)
def test_a_mistake_in_a_later_step_is_reported(mistake, error, text):
    with pytest.raises(error, match=text):
        run("dpsgd", algorithm=Late(mistake=mistake), **KEYS)


def deep(depth=1):
    layers = [layer for _ in range(depth) for layer in (nn.Linear(6, 6), nn.Tanh())]
    return nn.Sequential(*layers, nn.Linear(6, 3))


class Logging(Plain):
    def client_update(self, client, message):
        client.log("norm", client.model[0].weight.norm())
        return super().client_update(client, message)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["qg_dsgdm", Logging], ids=["qg_dsgdm", "logging"])
def test_the_waits_for_a_gpu_depend_on_neither_the_nodes_nor_the_tensors(method):
    def waits_per_step(clients, depth):
        keys = KEYS | {"backbone": deep, "backbone.depth": depth, "clients": clients}
        keys |= {"local.steps": 2} | ({} if isinstance(method, str) else {"algorithm": method()})
        name = method if isinstance(method, str) else "dpsgd"
        with simulated_gpu() as gpu:
            session = tabular.start(tabular.config(name, **keys), device="cuda")
            execute(session, next(session.steps))
            before = gpu.waits
            assert execute(session, next(session.steps))["loss"] > 0
            return (gpu.waits - before) / 2

    assert waits_per_step(3, 1) == waits_per_step(6, 3) <= 10


@pytest.mark.slow
def test_the_loss_of_training_on_a_gpu_is_a_number():
    class Reading(fs.Algorithm):
        def client_update(self, client, message):
            result = client.train(client.model)
            loss, steps = result
            assert isinstance(result, tuple) and type(loss) is float and steps == 1
            assert result.loss == result[0] == loss and type(result.loss) is float
            client.log("read", loss)
            return {"model": client.model.state_dict()}

    config = tabular.config("dpsgd", algorithm=Reading(), **KEYS | {"rounds": 1, "local.steps": 1})
    with simulated_gpu():
        summary = fs.run(config).summary
    assert summary["read"] == pytest.approx(summary["loss"])
