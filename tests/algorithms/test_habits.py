"""Ordinary PyTorch habits in an `fs.Algorithm` give PyTorch's result, or a warning."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import fedscale as fs
from fedscale.algorithms.runtime.loader import Loader, Samples
from tests.algorithms.examples import Delegating, OwnLoop, Plain
from tests.support import tabular
from tests.support.tiny_run import finish


def normalized(num_classes):
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, num_classes))


def config(algorithm, method="fedavg", **keys):
    usual = {"rounds": 2, "backbone": normalized, "data.partition": "iid", "local.epochs": 1}
    usual |= {"regime.participation": 1} if method == "fedavg" else {"graph.name": "ring"}
    return tabular.config(method, 4, algorithm=algorithm, **usual | keys)


def run(algorithm, method="fedavg", **keys):
    return fs.run(config(algorithm, method, **keys))


def weights(result):
    return fs.load_model(result, 0, backbone=normalized).state_dict()


def test_indices_select_what_they_select_in_a_tensor():
    values = torch.arange(20)
    samples = Samples(20, lambda rows: (values[rows], values[rows]))
    mask = values % 3 == 1
    positions = values[mask]
    forms = mask, mask.numpy(), mask.tolist(), [*mask], mask.to(torch.uint8), mask.nonzero()
    forms += torch.where(mask), {*positions.tolist()}, range(1, 20, 3), slice(1, None, 3)
    for indices in forms:
        assert next(iter(Loader(samples.subset(indices), 20, None)))[1].equal(positions)
    assert samples[mask][1].equal(positions) and samples[-1][1] == 19
    assert not [*Loader(samples.subset(mask & False), 4, np.random.default_rng(0))]
    for indices in mask[1:], mask.long(), mask.float(), [0.5], [20]:
        with pytest.raises(ValueError, match="indices"):
            samples.subset(indices)


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("is_sorted", [True, False])
def test_only_samples_that_are_sorted_by_class_get_another_order(is_sorted):
    (x, y), test = tabular.dataset(240)
    order = np.argsort(y) if is_sorted else np.arange(240)
    x = np.concatenate([np.arange(240, dtype=np.float32)[:, None] / 240, x[order, 1:]], 1)
    seen = {}

    class First(Plain):
        def client_update(self, client, message):
            for name, loader in ("own", client.loader), ("public", client.public_loader):
                x, y = next(iter(loader(12, shuffle=False)))
                assert len(y.unique()) > 1 and (x[:, 0].diff() > 0).all() != is_sorted
                assert y.equal(next(iter(loader(shuffle=False, indices=range(12))))[1])
                key = name, client.id * (name == "own")
                assert seen.setdefault(key, x).equal(x)
            assert client.dataset[:12][0].equal(seen["own", client.id])
            return super().client_update(client, message)

    keys = {"data": ((x, y[order]), test), "data.public": 40, "local.batch_size": 16}
    torch.testing.assert_close(weights(run(First(), **keys)), weights(run(fs.Algorithm(), **keys)))


def test_opacus_can_rebuild_a_loader():
    opacus = pytest.importorskip("opacus.data_loader")
    loader = Loader(Samples(20, lambda rows: (torch.tensor(rows),) * 2), 5, None)
    assert isinstance(loader, DataLoader)
    assert opacus.DPDataLoader.from_data_loader(loader).sample_rate == 0.25


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("own_loop", [True, False])
def test_parameter_groups_act_as_in_pytorch(own_loop):
    def groups(model):
        head = {"params": model[3].parameters(), "lr": 0.5, "weight_decay": 0.1}
        return [{"params": model[:3].parameters()}, head]

    def step(client, model, optimizer):
        model.requires_grad_()
        x, y = client.dataset[:]
        client.loss(model(x), y).backward()
        optimizer.step()

    class Groups(Plain):
        def client_update(self, client, message):
            model, expected = client.model, copy.deepcopy(client.model)
            step(client, expected, torch.optim.SGD(groups(expected), client.lr))
            if own_loop:  # A layer may be unfrozen after the optimizer was created.
                model[0].requires_grad_(False)
                step(client, model, client.optimizer(groups(model)))
            else:
                client.train(model, parameters=groups(model))
            torch.testing.assert_close(model.state_dict(), expected.state_dict())
            return {"model": model.state_dict()}

    assert not run(Groups()).summary["warnings"]


class ThreeExchanges(fs.Regime):
    def steps(self, run, client_stats, start):
        for number in range(start, self.total(run) + 1):
            mixing = fs.metropolis(run.graph.network(run, number))
            yield fs.Step(round=number, weights=mixing, train=number % 3 == 1)


@pytest.mark.slow
def test_a_custom_aggregate_mixes_in_rounds_without_training():
    keys = {"regime": ThreeExchanges(), "rounds": 4, "eval_every": 1}
    own, default = (run(each(), "dpsgd", **keys).rounds for each in (Delegating, Plain))
    for column in "disagreement", "bytes_sent":
        assert own[column].tolist() == pytest.approx(default[column].tolist(), rel=1e-4)
    with pytest.raises(fs.ConfigError, match=r"aggregate.*without training"):
        run("fedem", "dpsgd", **keys)


def test_a_layer_that_initialize_freezes_stays_frozen_after_resuming(tmp_path):
    class Frozen(Plain):
        def initialize(self, server):
            nn.init.constant_(server.model[3].bias, 0.5).requires_grad_(False)

    frozen = config(Frozen(), eval_every=1)
    tabular.start(frozen, tmp_path).advance()
    resumed = finish(tabular.start(frozen, tmp_path, resume=True))
    assert sum((value == 0.5).all() for value in resumed.payload().values()) == 1
    assert not resumed.warnings


@pytest.mark.slow
def test_validating_the_server_model_leaves_it_unchanged():
    class Validating(Plain):
        def aggregate(self, server, updates):
            super().aggregate(server, updates)
            server.model(torch.randn(8, 6))

    torch.testing.assert_close(weights(run(Validating())), weights(run(Delegating())))


def test_the_clients_table_has_the_latest_logged_value():
    class Logging(Plain):
        def client_update(self, client, message):
            client.log("trained", 1), client.log("trained", 3)
            return super().client_update(client, message)

        def eval_model(self, client, message):
            client.log("scored", 1), client.log("scored", 3)
            client.warn("needs more rounds")
            return client.model

    result, names = run(Logging()), ["trained", "scored"]
    assert (result.clients[names] == 3).all(axis=None) and (
        result.rounds[names].iloc[-1] == 2
    ).all()
    assert result.summary["warnings"].endswith("Logging: needs more rounds")


class OnlyParameters(Plain):
    def broadcast(self, server, client_id):
        return {"model": dict(server.model.named_parameters())}


class AveragesParameters(Plain):
    def aggregate(self, server, updates):
        for name, value in server.model.named_parameters():
            value.data = sum(update.weight * update["model"][name] for update in updates)


class Aliased(fs.Algorithm):
    def client_update(self, client, message):
        old = client.model.state_dict()
        client.train(client.model)
        return {"delta": {k: v - old[k] for k, v in client.model.state_dict().items()}}

    def aggregate(self, server, updates):
        delta = fs.average([update["delta"] for update in updates])
        server.model.load_state_dict(
            {k: v + delta[k] for k, v in server.model.state_dict().items()}
        )


class ForgetsHead(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": fs.body_and_head(client.model)[0]}


class Periodic(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()} if client.round % 2 == 0 else {}


class KeepsTraining(Periodic):
    def client_update(self, client, message):
        client.model.load_state_dict(client.state, strict=False)
        update = super().client_update(client, message)
        client.state = {} if update else client.model.state_dict()
        return update


class Projector(fs.Algorithm):
    trains: bool = False

    def client_update(self, client, message):
        extra, teacher = nn.Linear(3, 3), copy.deepcopy(client.model)

        def loss(model, x, y):
            return client.loss(extra(model(x)) + teacher(x), y)

        parameters = [*client.model.parameters(), *[*extra.parameters()] * self.trains]
        client.train(client.model, loss, parameters)
        return {"model": client.model.state_dict()}


class OwnRate(fs.Algorithm):
    lr: float = 0.01

    def client_update(self, client, message):
        x, y = client.dataset[:]
        client.loss(client.model(x), y).backward()
        torch.optim.SGD(client.model.parameters(), self.rate(client)).step()
        return {"model": client.model.state_dict()}

    def rate(self, client):
        return self.lr


class UnscheduledRate(OwnRate):
    def rate(self, client):
        return client.config.local.lr


class FixedStatistics(Plain):
    def client_update(self, client, message):
        client.model[1].eval()
        return super().client_update(client, message)


class Tanh(Plain):
    def initialize(self, server):
        server.model[2] = nn.Tanh()


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm, keys, warning",
    [
        (OnlyParameters(), {}, "BatchNorm"),
        (AveragesParameters(), {}, "BatchNorm"),
        (Aliased(), {}, "weights never changed"),
        (ForgetsHead(), {}, "initial values of 3.weight, 3.bias"),
        (Periodic(), {}, "training was discarded"),
        (Periodic(), {"method": "dpsgd"}, "training was discarded"),
        (KeepsTraining(), {"method": "dpsgd"}, ""),
        (Projector(), {}, "parameters outside the model"),
        (Projector(trains=True), {}, ""),
        (OwnRate(), {}, "does not use local.lr"),
        (UnscheduledRate(), {"local.decay": 0.5}, "does not use local.lr"),
        (UnscheduledRate(), {}, ""),
        (OwnLoop(), {"local.decay": 0.5}, ""),
        (FixedStatistics(), {}, "back in training mode"),
        (Tanh(), {}, "initialize() changed server.model.2"),
        ("ccvr", {"optimizer.momentum": 0.9, "local.epochs": 2, "algorithm.steps": 1}, ""),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_misleading_outcome_gets_a_warning_and_others_get_none(algorithm, keys, warning):
    found = finish(tabular.start(config(algorithm, **keys))).warnings
    assert len(found) == bool(warning) and all(warning in text for text in found)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, is_scored", [("local_only", False), ("fedper", False), ("fedbabu", True), ("apfl", True)]
)
def test_unseen_clients_have_no_score_with_an_untrained_layer(name, is_scored):
    result = run(name, **{"data.local_test": 0.25, "data.unseen_clients": 1})
    assert (result.summary["accuracy_unseen"] is not None) == is_scored


def test_a_failed_allocation_names_the_setting():
    class Large(Plain):
        width: int = 4
        depth: int = 2

        def initialize(self, server):
            torch.empty(self.width, self.width)

    with pytest.raises(fs.ConfigError, match=r"memory ran out; lower algorithm.width=100000000$"):
        run(Large(width=10**8))


def test_the_default_hooks_use_the_message_that_they_are_given():
    class Renamed(fs.Algorithm):
        def broadcast(self, server, client_id):
            return {"weights": server.model.state_dict()}

        def client_update(self, client, message):
            return super().client_update(client, {"model": message["weights"]})

        def eval_model(self, client, message):
            return super().eval_model(client, {"model": message["weights"]})

    torch.testing.assert_close(weights(run(Renamed())), weights(run(Plain())))


def test_mistakes_in_a_class_name_their_remedy():
    class Optional(Plain):
        clip: float | None = None

    class Unknown(fs.Algorithm):
        def on_round_end(self):
            pass

    with pytest.raises(fs.ConfigError, match="use 0 or '' for None"):
        config(Optional())
    with pytest.raises(fs.ConfigError, match=r"docs/reference/algorithms\.md"):
        config(Unknown())
