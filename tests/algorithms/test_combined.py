"""An `fs.Algorithm` keeps the correction, state and bytes of FedProx, SCAFFOLD and FedDyn."""

import copy
import functools

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.local import cohort
from tests.support import plain_federation as plain
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.resuming import whole_and_resumed
from tests.support.tiny_run import finish, same

SAMPLED = {"regime.participation": 0.5}
MU = 0.5
ROUNDS = 3


class NoHooks(fs.Algorithm):
    pass


class Delegating(fs.Algorithm):
    def aggregate(self, server, updates):
        super().aggregate(server, updates)


class Both(Delegating):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


class Median(fs.Algorithm):
    def aggregate(self, server, updates):
        models = [update["model"] for update in updates]
        stacked = {key: torch.stack([model[key] for model in models]) for key in models[0]}
        server.model.load_state_dict({key: rows.quantile(0.5, 0) for key, rows in stacked.items()})


class Smoothed(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return F.cross_entropy(outputs, y, label_smoothing=0.2)


class SmoothedMedian(Median):
    def client_update(self, client, message):
        def loss(model, x, y):
            return F.cross_entropy(model(x), y, label_smoothing=0.2)

        client.train(client.model, loss)
        return {"model": client.model.state_dict()}


class EpochByEpoch(fs.Algorithm):
    def client_update(self, client, message):
        for _ in range(client.config.local.epochs):
            client.train(client.model, epochs=1)
        return {"model": client.model.state_dict()}


class WithPersonalModel(fs.Algorithm):
    def client_update(self, client, message):
        personal = copy.deepcopy(client.model)
        client.train(client.model)
        client.train(personal)
        client.state["personal"] = personal.state_dict()
        return {"model": client.model.state_dict()}


class FastHead(fs.Algorithm):
    def client_update(self, client, message):
        body, _, head = client.model
        groups = [{"params": body.parameters()}, {"params": head.parameters(), "lr": 2 * client.lr}]
        client.train(client.model, parameters=groups)
        return {"model": client.model.state_dict()}


class FrozenHead(fs.Algorithm):
    def initialize(self, server):
        server.model[2].requires_grad_(False)


class OnlyBody(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model, parameters=client.model[0].parameters())
        return {"model": client.model.state_dict()}


class WithoutFirst(fs.Algorithm):
    def select(self, server, candidates):
        return candidates[1:]


class Sending(Delegating):
    evaluates_global = True

    def broadcast(self, server, client_id):
        return {"model": server.model.state_dict()}


class Recording(fs.Algorithm):
    def aggregate(self, server, updates):
        server.state.setdefault("cohorts", []).append([update.client_id for update in updates])


@functools.cache
def cohorts(participation):
    keys = {"regime.participation": participation, "rounds": ROUNDS}
    return fs.run(plain.config("fedavg", keys, algorithm=Recording())).server_state()["cohorts"]


@functools.cache
def partition():
    return tabular.start(plain.config("fedavg")).pool.workers[0].context.partition


def plain_loop(run, median=False, smoothing=0.0, head_factor=1, skipped=0):
    """Return the global weights of FedProx or SCAFFOLD, with plain SGD on a flat vector."""
    rows = partition()
    model = plain.network()
    w = plain.flat(model)
    rates = torch.full_like(w, plain.LR)
    rates[-len(plain.flat(model[2])) :] *= head_factor
    c, variates = torch.zeros_like(w), torch.zeros(plain.CLIENTS, len(w))
    mu = getattr(run.local, "mu", 0)
    for round, candidates in enumerate(cohorts(run.regime.participation), 1):
        sampled = candidates[skipped:]
        trained = []
        for client in sampled:
            options = {"batch_size": plain.BATCH_SIZE, "epochs": 2, "round": round}
            batches = cohort.batches(np.asarray(rows[client]), seed=0, client=client, **options)
            y = w.clone()
            for batch in batches:
                nn.utils.vector_to_parameters(y.clone(), model.parameters())
                x, labels = torch.tensor(plain.X[batch]), torch.tensor(plain.Y[batch])
                loss = F.cross_entropy(model(x), labels, label_smoothing=smoothing)
                grad = nn.utils.parameters_to_vector(torch.autograd.grad(loss, model.parameters()))
                y = y - rates * (grad + mu * (y - w) + c - variates[client])
            if run.method == "scaffold":
                variates[client] += ((w - y) / (len(batches) * rates)).nan_to_num() - c
            trained.append(y)
        c = variates.mean(0)
        sizes = torch.tensor([1.0 if run.method == "scaffold" else len(rows[u]) for u in sampled])
        trained = torch.stack(trained)
        w = trained.quantile(0.5, 0) if median else sizes / sizes.sum() @ trained
    return w


@pytest.mark.slow_except("scaffold-Median-options0", "fedprox-Smoothed-*", "scaffold-Epoch*")
@pytest.mark.parametrize(
    "method, algorithm, options",
    [
        ("scaffold", Median, {"median": True}),
        ("scaffold", Median, {"median": True, "participation": 1}),
        ("scaffold", Smoothed, {"smoothing": 0.2}),
        ("scaffold", SmoothedMedian, {"median": True, "smoothing": 0.2}),
        ("scaffold", EpochByEpoch, {}),
        ("scaffold", WithPersonalModel, {}),
        ("scaffold", WithoutFirst, {"skipped": 1, "participation": 1}),
        ("scaffold", FastHead, {"head_factor": 2}),
        ("scaffold", FrozenHead, {"head_factor": 0}),
        ("scaffold", OnlyBody, {"head_factor": 0}),
        ("fedprox", Smoothed, {"smoothing": 0.2}),
        ("fedprox", SmoothedMedian, {"median": True, "smoothing": 0.2}),
        ("fedprox", EpochByEpoch, {}),
    ],
)
def test_a_combination_equals_a_plain_loop(method, algorithm, options):
    options = dict(options)
    keys = {"regime.participation": options.pop("participation", 0.5), "rounds": ROUNDS}
    keys |= {"local.mu": MU} if method == "fedprox" else {}
    run = plain.config(method, keys, algorithm=algorithm())
    actual = plain.flat(fs.load_model(fs.run(run)))
    torch.testing.assert_close(actual, plain_loop(run, **options), rtol=0, atol=1e-5)
    uncorrected = plain_loop(run.replace({"local.name": "train", "method": "fedavg"}), **options)
    assert (actual - uncorrected).abs().max() > 1e-3


def assert_equals_method(method, algorithms, keys):
    keys = {"local.batch_size": 4, "backbone": plain.network, "rounds": 3} | keys
    expected = finish(tabular.start(tabular.config(method, 6, **keys)))
    entries = expected.payload()  # These include the method's state.
    names = [name for name in entries if not name.startswith("kept.moments")]
    for algorithm in algorithms:
        actual = finish(tabular.start(tabular.config(method, 6, algorithm=algorithm(), **keys)))
        combined = actual.payload()
        for name in names:
            np.testing.assert_allclose(combined[name], entries[name], atol=1e-5, err_msg=name)
        for column in "bytes_sent", "bytes_downloaded", "gradient_steps", "gradient_samples":
            assert actual.last()[column] == expected.last()[column], (algorithm, column)
        assert actual.warnings == expected.warnings


@pytest.mark.slow_except("scaffold", "feddyn")
@pytest.mark.parametrize("method", ["fedprox", "scaffold", "feddyn", "tracking"])
def test_an_algorithm_that_changes_nothing_gives_the_method(method):
    keys = {"local.epochs": 1} | ({} if method == "tracking" else SAMPLED)
    assert_equals_method(method, [NoHooks, Both, Sending], keys)


def one_cycle(optimizer):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=3)


def per_batch(optimizer, steps_per_round=4):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=3 * steps_per_round)


def mixup(x, y):
    weight = torch.rand(())
    targets = F.one_hot(y, tabular.CLASSES).float()
    return x.lerp(x.flip(0), weight), targets.lerp(targets.flip(0), weight)


EMPTY_CLIENTS = {"data.allow_empty": True, "data": tabular.dataset(9), "data.clients": 12}
CLIPPED = {"optimizer.max_grad_norm": 0.3, "optimizer.weight_decay": 0.01}
SETTINGS = {
    "momentum": ("scaffold", {"optimizer.momentum": 0.9, "optimizer.nesterov": True} | CLIPPED),
    "torch": ("scaffold", {"optimizer.name": "torch.optim:SGD", "optimizer.momentum": 0.5}),
    "schedule": ("scaffold", {"local.lr_schedule": one_cycle, "optimizer.momentum": 0.9}),
    "per batch": ("scaffold", {"local.lr_schedule": per_batch, "optimizer.momentum": 0.9}),
    "recipe": (
        "scaffold",
        {"batch_transform": mixup, "loss": nn.CrossEntropyLoss(label_smoothing=0.1)},
    ),
    "adam": ("fedprox", {"optimizer.name": "adam", "optimizer.carry": True, "local.lr": 0.01}),
    "adamw": ("fedprox", {"optimizer.name": "adamw", "local.lr": 0.01} | CLIPPED),
    "sam": ("fedprox", {"optimizer.name": "sam", "local.mu": MU} | CLIPPED),
    "plain path": ("scaffold", {"fast_paths": False}),
    "server optimizer": ("scaffold", {"server.name": "sgd", "server.lr": 0.5}),
    "median": ("scaffold", {"merge.name": "median"}),
    "compression": ("scaffold", {"compression.name": "topk"}),
    "compressed gossip": ("tracking", {"compression.name": "topk"}),
    "attack": ("scaffold", {"attack.name": "sign_flip", "attack.fraction": 0.2}),
    "every batch": ("tracking", {"regime.mix_after": "batch", "local.steps": 2, "rounds": 2}),
    "fedbuff": ("fedbuff", {"local.name": "fedprox", "local.mu": MU, "regime.buffer": 2}),
}


@pytest.mark.slow_except("momentum")
@pytest.mark.parametrize("case", SETTINGS)
def test_other_settings_act_as_without_an_algorithm(case):
    method, keys = SETTINGS[case]
    assert_equals_method(method, [NoHooks, Both], {"local.epochs": 1} | keys)


def with_dropout():
    return nn.Sequential(nn.Dropout(0.2), *plain.network())


@pytest.mark.slow
@pytest.mark.parametrize(
    "method, algorithm, keys",
    [
        ("scaffold", Delegating, {"backbone": with_dropout}),
        ("scaffold", NoHooks, EMPTY_CLIENTS | {"data.partition": "iid"}),
        ("fedprox", NoHooks, {"privacy.name": "dp_sgd", "privacy.epsilon": 8}),
    ],
)
def test_dropout_empty_clients_and_dp_sgd_act_as_without_an_algorithm(method, algorithm, keys):
    assert_equals_method(method, [algorithm], keys)


@pytest.mark.slow_except("scaffold-SmoothedMedian")
@pytest.mark.parametrize(
    "method, algorithm",
    [("scaffold", Median), ("scaffold", SmoothedMedian), ("fedprox", Smoothed), ("feddyn", Both)],
)
def test_a_run_with_two_workers_resumes_exactly(method, algorithm, tmp_path):
    run = tabular.config(method, 6, algorithm=algorithm(), workers=2, rounds=3, **SAMPLED)
    whole, resumed = whole_and_resumed(run, tmp_path)
    assert same(resumed.payload(), whole.payload())
    alone = finish(tabular.start(run.replace({"workers": 1})))
    tabular.assert_close(whole.payload(), alone.payload())


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Median, SmoothedMedian])
def test_a_combination_runs_on_the_simulated_gpu(algorithm):
    run = plain.config("scaffold", {"local.steps": 1}, algorithm=algorithm(), rounds=2)
    with simulated_gpu():
        summary = fs.run(run).summary
    assert (summary["device"], summary["status"]) == ("simulated", "completed")


class OwnLoop(fs.Algorithm):
    def client_update(self, client, message):
        client.model.train()
        self.fit(client)
        return {"model": client.model.state_dict()}

    def fit(self, client):
        optimizer = client.optimizer(client.model.parameters())
        for x, y in client.loader():
            optimizer.zero_grad()
            client.loss(client.model(x), y).backward()
            optimizer.step()


class TwoExchanges(fs.Algorithm):
    exchanges = 2


@pytest.mark.parametrize(
    "method, keys, reason",
    [
        ("fedprox", {"algorithm": OwnLoop()}, "loop of its own replaces local.name=fedprox"),
        ("scaffold", {"algorithm": TwoExchanges()}, "once per round"),
        ("scaffold", {"algorithm.name": "fedproto"}, "upload none"),
        ("feddyn", {"algorithm.name": "fedavg"}, "replaces local.name=feddyn"),
        ("tracking", {"algorithm.name": "dac"}, "server.client"),
        ("d2", {"algorithm": NoHooks()}, "local.name=d2 does not"),
    ],
)
def test_a_known_conflict_is_refused_before_starting(method, keys, reason):
    with pytest.raises(fs.ConfigError, match=f"^algorithm.name=.*{reason}[^\n]*$"):
        tabular.config(method, **keys)


class LoopAfterTrain(OwnLoop):
    def client_update(self, client, message):
        client.train(client.model)
        return super().client_update(client, message)


class StepByHand(fs.Algorithm):
    def client_update(self, client, message):
        model = client.model.train(True)
        x, y = next(iter(client.loader()))
        client.loss(model(x), y).backward()
        return {"model": {key: p - client.lr * p.grad for key, p in model.named_parameters()}}


class TrainsCopy(fs.Algorithm):
    also_original: bool = False

    def client_update(self, client, message):
        model = copy.deepcopy(client.model)
        client.train(model)
        if self.also_original:
            client.train(client.model)
        return {"model": model.state_dict()}


@pytest.mark.parametrize(
    "method, keys, reason",
    [
        ("fedprox", {"algorithm": LoopAfterTrain()}, "loop of its own"),
        ("scaffold", {"algorithm": StepByHand()}, "loop of its own"),
        ("fedprox", {"algorithm": TrainsCopy()}, "corrects only client.model"),
        ("fedprox", {"algorithm": TrainsCopy(also_original=True)}, "corrects only client.model"),
        ("scaffold", {"algorithm.name": "fedper"}, "lacks the trained 2.weight"),
        ("feddyn", {"algorithm": Median()}, "local.name=feddyn was not applied"),
    ],
)
def test_training_that_the_method_cannot_reach_is_refused_in_round_one(method, keys, reason):
    with pytest.raises(fs.ConfigError, match=f"^algorithm.name=.*{reason}[^\n]*$"):
        fs.run(plain.config(method, keys, rounds=1))
