"""Ordinary mistakes in an `fs.Algorithm`, and unsupported combinations, end with one clear line."""

import copy
import textwrap

import pytest
import torch
from click.testing import CliRunner

import fedscale as fs
from fedscale.algorithms.fedavg import FedAvg
from fedscale.cli.main import cli
from fedscale.engine.errors import ClientFailedError, DivergedError
from tests.algorithms.examples import Delegating, Explicit, OwnLoop, Plain
from tests.support import tabular

UPDATE = "def client_update(self, client, message):\n    "
AGGREGATE = "def aggregate(self, server, updates):\n    "
MISTAKES = {
    UPDATE + "client.train(client.model)": "returned nothing; return a dict",
    UPDATE + "return client.model.state_dict()": 'but no "model"',
    UPDATE + "return {'model': client.model}": "not a dict; use model.state_dict",
    UPDATE + "return {'model': {'wieght': torch.ones(1)}}": "unknown entry 'wieght'",
    UPDATE + "return {'model': {k: v[:1] for k, v in message['model'].items()}}": "has the shape",
    UPDATE + "client.state['m'] = client.model; return {}": r"state\['m'\] is a .* state_dict",
    UPDATE + "client.state[0] = {torch.ones(()): 1}; return {}": "has a key of type Tensor",
    UPDATE + "client.momentum = 1": r"use client.state\['momentum'\]",
    UPDATE + "client.log('accuracy_mean', 1)": "invalid or taken",
    UPDATE + "client.public_loader()": "set data.public",
    UPDATE + "self.last = client.id": "self.last cannot be set.*client.state",
    UPDATE + "self._last = client.id; return {}": "self._last changed.*client.state",
    UPDATE + "self._c[client.id] = 1; return {}\n_c: dict = {}": "self._c changed",
    UPDATE + "self.c.append(1); return {}\nc: typing.ClassVar = []": "self.c changed",
    AGGREGATE + "return fs.average([u['model'] for u in updates])": "returned a dict; change",
    AGGREGATE + "server.model = updates[0]['model']": "not a module",
    AGGREGATE + "[p.data.div_(0) for p in server.model.parameters()]": "not finite",
    "def broadcast(self, server, client_id):\n    return {'model': {'w': 1}}": "unknown entry 'w'",
    "def broadcast(self, server, client_id):\n    return {'w': 1}": 'has no "model"',
    "def eval_model(self, client, message):\n    client.train(client.model)": "returned nothing",
    "def agregate(self, server, updates): pass\n" + UPDATE + "return {}": "mean aggregate",
    "def fit(self, client, message): pass": "did you mean client_update",
    "def client_update(self, client): pass": r"define it as client_update\(self, client, message",
}


@pytest.mark.slow_except("body4")
@pytest.mark.parametrize("body", MISTAKES)
def test_a_mistake_names_the_file_and_line(body, tmp_path):
    head = "import typing, torch, fedscale as fs\nclass Mine(fs.Algorithm):\n"
    (tmp_path / "mine.py").write_text(head + textwrap.indent(body, "    "))
    errors = fs.ConfigError, ClientFailedError, DivergedError
    with pytest.raises(errors, match=rf"mine\.py:[34]: .*{MISTAKES[body]}") as caught:
        fs.run(tabular.config(f"{tmp_path}/mine.py:Mine"))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "method, algorithm, keys, reason",
    [
        ("ditto", Plain, {}, "local.name=ditto does not"),
        ("centralized", Plain, {}, "has no clients"),
        ("fedadam", FedAvg, {}, "replaces server.name=adam"),
        ("fedavg", FedAvg, {"merge.name": "median"}, "replaces merge.name=median"),
        ("fedavg", Explicit, {"merge.head": "local"}, "merge.head=mixed"),
        ("fedavg", Delegating, {"privacy.epsilon": 1}, "before the server adds noise"),
        ("dpsgd", Delegating, {"regime.train_rounds": 1}, "regime.train_rounds"),
        *((each, Delegating, {}, "regime.name=") for each in ("fedasync", "adpsgd", "sdfl")),
    ],
)
def test_unsupported_combinations_are_refused_before_starting(method, algorithm, keys, reason):
    with pytest.raises(fs.ConfigError, match=f"algorithm.name=.*{reason}"):
        tabular.config(method, algorithm=algorithm(), **keys)


def test_a_model_is_refused_before_any_round():
    class Narrowing(Plain):
        def check_model(self, server):
            server.new_model(depth=2)

    with pytest.raises(fs.ConfigError, match=r"algorithm\.name=.*depth"):
        fs.run(tabular.config(algorithm=Narrowing()))


class Once(fs.Algorithm):
    def client_update(self, client, message):
        return {"model": message["model"], "batches": len([*client.loader()])}


class Stale(Plain):
    def client_update(self, client, message):
        received = copy.deepcopy(client.model.state_dict())
        client.train(client.model)
        return {"model": received}


class Rebinding(Plain):
    def aggregate(self, server, updates):
        server.model.state_dict().update(updates[0]["model"])


class OnlyParameters(Plain):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": dict(client.model.named_parameters())}


class NotPersonal(Plain):
    personalized = True


@pytest.mark.slow_except("Once-keys0-*")
@pytest.mark.parametrize(
    "algorithm, keys, warning",
    [
        (Once, {}, "local.epochs=2, but"),
        (Once, {}, "returned the weights that it received"),
        (Stale, {}, "returned the weights that it received"),
        (OwnLoop, {"optimizer.momentum": 0.9}, "does not use the run's optimizer"),
        (OwnLoop, {"local.steps": 1, "local.batch_size": 2}, "local.steps=1, but"),
        (Rebinding, {}, "changed neither server.model nor server.state"),
        (
            OnlyParameters,
            {"backbone.name": "mlp", "backbone.batch_norm": True},
            "BatchNorm is evaluated with its initial statistics",
        ),
        (NotPersonal, {}, "the global model is scored"),
    ],
)
def test_a_run_with_misleading_results_gets_a_warning(algorithm, keys, warning):
    keys = keys | {"rounds": 2}
    assert warning in fs.run(tabular.config(algorithm, **keys)).summary["warnings"]
    control = fs.run(tabular.config(Explicit, **keys)).summary["warnings"]
    if "backbone.batch_norm" in keys:  # These clients are tiny, whatever the algorithm.
        assert control == (
            "4 of 12 clients have only one batch, of size 4 or less, which is too small for "
            "BatchNorm; use larger clients or GroupNorm"
        )
    else:
        assert not control


def test_a_client_without_gradients_gets_no_warning():
    """FedRoD's balanced softmax is constant for a client that has only one class."""
    (x, y), test = tabular.dataset(120)
    keys = {"data": ((x, y, y), test), "data.partition": "natural", "algorithm.gamma": 8}
    result = fs.run(tabular.config("fedrod", clients=3, **keys, **{"regime.participation": 1}))
    assert not result.summary["warnings"]


def test_privacy_refuses_any_other_upload():
    class Leaky(Plain):
        def client_update(self, client, message):
            return super().client_update(client, message) | {"size": client.num_samples}

    class Declared(Leaky):
        uploads = ("model", "size")

    with pytest.raises(fs.ConfigError, match="'size' would leave the clients unprotected"):
        fs.run(tabular.config(algorithm=Leaky(), **{"privacy.noise": 1}))
    with pytest.raises(fs.ConfigError, match="'size' would leave the clients unprotected"):
        tabular.config(algorithm=Declared(), **{"privacy.noise": 1})


def test_privacy_hides_the_cohort_and_the_clients_without_data():
    class Recording(Plain):
        def broadcast(self, server, client_id):
            server.state["last"] = client_id
            return super().broadcast(server, client_id)

    class Counting(Delegating):
        def aggregate(self, server, updates):
            server.state["senders"] = [u.client_id for u in updates if len(u["model"]) == 2]

    with pytest.raises(fs.ConfigError, match="could reveal the sampled clients"):
        fs.run(tabular.config(Recording, **{"privacy.noise": 1}))
    keys = {"privacy.noise": 1, "privacy.mode": "local", "regime.participation": 1, "rounds": 1}
    keys |= {"data.partition": "iid", "data.allow_empty": True, "data": tabular.dataset(9)}
    run = fs.run(tabular.config(Counting, **keys))
    assert (run.client_stats["samples"] == 0).any() and run.server_state()["senders"] == [
        *range(12)
    ]


def test_fedbuff_refuses_personal_starting_models():
    class Personal(Delegating):
        def broadcast(self, server, client_id):
            return {"model": server.new_model().state_dict()}

    with pytest.raises(fs.ConfigError, match="started from other weights"):
        fs.run(tabular.config("fedbuff", algorithm=Personal()))


def test_an_aggregation_rule_is_never_skipped_silently():
    class Sometimes(Plain):
        def aggregate(self, server, updates):
            if server.round > 1:
                super().aggregate(server, updates)

    with pytest.raises(fs.ConfigError, match=r"merge\.name=median was not applied"):
        fs.run(tabular.config(algorithm=Sometimes(), **{"merge.name": "median"}))


def test_average_refuses_what_has_no_mean():
    one = {"w": torch.ones(2), "n": torch.tensor(1)}
    assert fs.average([one, one | {"n": torch.tensor(4)}], [2, 1])["n"].item() == 2
    for dicts, weights in [
        ([], None),
        ([one], [1, 2]),
        ([one], [0]),
        ([one, {"w": one["w"]}], None),
        ([one, one | {"w": torch.ones(1)}], None),
    ]:
        with pytest.raises(ValueError, match=r"fs\.average"):
            fs.average(dicts, weights)


@pytest.mark.slow
@pytest.mark.final_table
@pytest.mark.usefixtures("without_ray")
def test_a_class_is_a_method_of_a_sweep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(
        "import fedscale as fs\n"
        "class Mine(fs.Algorithm):\n"
        "    lam: float = 0.1\n"
        "    def client_update(self, client, message):\n"
        "        client.log('strength', self.lam)\n"
        "        return super().client_update(client, message)\n"
    )
    words = "sweep fedavg,mine.py:Mine algorithm.lam=0.1,1 data.name=synthetic data.clients=4"
    words += " backbone.name=linear rounds=1 --seeds 0 --workers 0 --name m --address local"
    result = CliRunner().invoke(cli, words.split(), catch_exceptions=False)
    rows = fs.load("results/m").sort_values(["method", "strength"])
    assert rows["method"].tolist() == ["Mine", "Mine", "fedavg"], result.output
    assert rows["strength"].tolist()[:2] == [0.1, 1] and "Mine" in result.output
    assert "Mine: algorithm.lam had no effect, because 0.1, 1 gave" in result.output
    run = fs.load_run("results/m", rows["run_id"].iloc[0], algorithm="mine.py:Mine")
    assert run.config.run_id == fs.preset("mine.py:Mine", overrides=_changes(run)).run_id


def _changes(run):
    keys = "data.name", "data.clients", "backbone.name", "rounds"
    return {key: run.config.flat()[key] for key in keys}
