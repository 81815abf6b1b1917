"""Schedulers that step with every mini-batch, and optimizers' functions that take the model."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.optim import lr_scheduler as schedulers

import fedscale as fs
from fedscale.local import cohort
from tests.support import plain_federation, reference, tabular
from tests.support.plain_federation import (
    BATCH_SIZE,
    CLIENTS,
    LR,
    X,
    Y,
    flat,
    network,
    trained_weights,
)
from tests.support.tiny_run import finish, same

KEY = "local.lr_schedule"
ROUNDS, STEPS = 2, 7


def config(method, keys):
    return plain_federation.config(method, {"rounds": ROUNDS} | keys)


def one_cycle(optimizer, rounds, steps_per_round=STEPS):
    peaks = [2 * group["lr"] for group in optimizer.param_groups]
    return schedulers.OneCycleLR(optimizer, peaks, epochs=rounds, steps_per_epoch=steps_per_round)


def from_zero(optimizer, steps_per_round=STEPS):
    return schedulers.LambdaLR(optimizer, lambda step: min(1, step / 10))


def by_name(model, lr):
    named = dict(model.named_parameters())
    groups = [
        {"params": [named["0.weight"]], "lr": lr / 10} if "0.weight" in named else {"params": []},
        {"params": [value for name, value in named.items() if name.endswith("bias")]},
        {"params": [value for name, value in named.items() if name == "2.weight"]},
    ]
    groups[1]["weight_decay"] = 0
    return optim.AdamW(groups, lr, weight_decay=0.1)


def by_layer(net, lr):
    head = {"params": net[2].parameters(), "lr": 3 * lr}
    return optim.SGD([{"params": net[0].parameters()}, head], lr, momentum=0.5)


def whole(model, lr):
    return optim.SGD(model.parameters(), lr, momentum=0.5)


def expected_weights(run, make_optimizer, make_scheduler):
    """Give every client its own scheduler, and move it to each step's share of the round."""
    rows = tabular.start(run).pool.workers[0].context.partition
    sizes = torch.tensor([len(rows[client]) for client in range(CLIENTS)], dtype=torch.float32)
    weights = torch.ones(CLIENTS) if run.method == "scaffold" else sizes
    mixing = (weights / weights.sum()).expand(CLIENTS, -1)
    models = [network() for _ in range(CLIENTS)]
    optimizers = [make_optimizer(model, lr=LR) for model in models]
    own_schedulers = [make_scheduler(optimizer) for optimizer in optimizers]
    variates = torch.zeros(CLIENTS, len(flat(models[0])))
    for round in range(1, run.rounds + 1):
        shifts = variates.mean(0) - variates
        for client, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            if not run.optimizer.carry:
                optimizer.state.clear()
            options = {"batch_size": BATCH_SIZE, "epochs": 2, "round": round, "client": client}
            batches = cohort.batches(np.asarray(rows[client]), seed=run.seed, **options)
            start = flat(model)
            probe = torch.zeros(1, dtype=torch.float64, requires_grad=True)
            probe_optimizer = optim.SGD([probe], LR)  # It measures the reach of a gradient of 1.
            for index, batch in enumerate(batches):
                target = (round - 1) * STEPS + index * STEPS // len(batches)
                while own_schedulers[client].last_epoch < target:
                    own_schedulers[client].step()
                optimizer.zero_grad()
                vector = nn.utils.parameters_to_vector(model.parameters())
                loss = F.cross_entropy(model(torch.tensor(X[batch])), torch.tensor(Y[batch]))
                proximal = getattr(run.local, "mu", 0) / 2 * (vector - start).square().sum()
                (loss + proximal + shifts[client] @ vector).backward()
                optimizer.step()
                if run.method == "scaffold":
                    group = optimizer.param_groups[0]
                    probe_optimizer.param_groups[0].update(group | {"params": [probe]})
                    probe.grad = torch.ones_like(probe)
                    probe_optimizer.step()
            if run.method == "scaffold":
                variates[client] = (flat(model) - start) / probe.item() - shifts[client]
        if run.method == "dpsgd":
            mixing = torch.tensor(reference.metropolis(run.graph.network(run, round))).float()
        mixed = mixing @ torch.stack([flat(model) for model in models])
        for model, vector in zip(models, mixed, strict=True):
            nn.utils.vector_to_parameters(vector.clone(), model.parameters())
    return mixed


class Training(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


class EpochByEpoch(fs.Algorithm):
    def client_update(self, client, message):
        for _ in range(client.config.local.epochs):
            client.train(client.model, epochs=1)
        return {"model": client.model.state_dict()}


def test_several_calls_of_train_continue_in_the_schedule():
    methods = "fedavg", EpochByEpoch
    runs = [fs.run(tabular.config(method, rounds=2, **{KEY: from_zero})) for method in methods]
    np.testing.assert_allclose(*(run.payload["head.weight"] for run in runs), atol=1e-6)


class OwnLoop(fs.Algorithm):
    def client_update(self, client, message):
        model = client.model
        optimizer = client.optimizer(model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                F.cross_entropy(model(x), y).backward()
                optimizer.step()
        return {"model": model.state_dict()}


def adam(model, lr):
    return optim.Adam(model.parameters(), lr)


MOMENTUM = {"optimizer.momentum": 0.5}
CASES = {
    "batched": ("fedavg", MOMENTUM, whole),
    "plain": ("fedavg", MOMENTUM | {"fast_paths": False}, whole),
    "adam": ("fedprox", {"optimizer.name": "adam", "optimizer.carry": True}, adam),
    "torch.optim": ("dpsgd", {"optimizer": optim.Adam}, adam),
    "scaffold": ("scaffold", MOMENTUM, whole),
    "scaffold with torch.optim": ("scaffold", MOMENTUM | {"optimizer": optim.SGD}, whole),
    "by name": ("fedprox", {"optimizer": by_name, "local.mu": 0.5}, by_name),
    "by name, carried": ("dpsgd", {"optimizer": by_name, "optimizer.carry": True}, by_name),
    "by layer": ("fedavg", {"optimizer": by_layer}, by_layer),
    "client.train": (Training, MOMENTUM, whole),
    "client.train by name": (Training, {"optimizer": by_name}, by_name),
    "own loop": (OwnLoop, {"optimizer": by_layer}, by_layer),
}


@pytest.mark.slow_except("by name")
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler")
@pytest.mark.parametrize("case", CASES)
def test_one_cycle_per_batch_equals_a_plain_loop(case):
    method, settings, make_optimizer = CASES[case]
    run = config(method, settings | {KEY: one_cycle})
    result, actual = trained_weights(run)
    expected = expected_weights(run, make_optimizer, partial(one_cycle, rounds=ROUNDS))
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)
    assert not result.summary["warnings"]


@pytest.mark.slow
def test_scaffold_follows_a_warm_up_from_zero():
    run = config("scaffold", MOMENTUM | {KEY: from_zero})
    result, actual = trained_weights(run)
    torch.testing.assert_close(actual, expected_weights(run, whole, from_zero), rtol=0, atol=1e-5)
    assert result.rounds["lr"][0] == pytest.approx(LR * 0.3)  # the mean of 0, 0.1, …, 0.6


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dpsgd", OwnLoop])
def test_nodes_that_mix_after_every_batch_follow_the_schedule(method):
    """Without momentum, such a round equals as many rounds of one step."""

    def decay(optimizer):
        return schedulers.ExponentialLR(optimizer, 0.7)

    keys = {"regime.name": "gossip", "graph.name": "ring", "local.epochs": 1, KEY: decay}
    keys["graph.resample"] = False
    split = {"regime.mix_after": "batch", "local.epochs": 3, "scheduler.steps_per_round": 3}
    actual = fs.run(tabular.config(method, 4, rounds=2, **keys | split)).payload
    expected = fs.run(tabular.config(method, 4, rounds=6, eval_every=6, **keys)).payload
    np.testing.assert_allclose(actual["head.weight"], expected["head.weight"], atol=1e-6)


@pytest.mark.slow
def test_a_function_that_takes_the_model_leaves_fixed_layers_alone():
    def of_parameters(params, lr):
        return optim.SGD(params, lr, momentum=0.5)

    for method in ("fedrep", "ditto"):
        runs = [fs.run(config(method, {"optimizer": make})) for make in (whole, of_parameters)]
        assert same(*(run.payload for run in runs))


@pytest.mark.slow
def test_sampled_clients_resume_exactly(tmp_path):
    keys = {"optimizer": by_name, "optimizer.carry": True, "regime.participation": 0.5}
    run = config("fedavg", keys | {KEY: one_cycle, "rounds": 4, "eval_every": 2})
    tabular.start(run, tmp_path).advance()
    resumed = finish(tabular.start(run, tmp_path, resume=True))
    assert same(resumed.payload(), finish(tabular.start(run)).payload())


@pytest.mark.slow
def test_timms_scheduler_may_count_batches():
    from timm.scheduler import StepLRScheduler

    def halving(optimizer):
        return StepLRScheduler(optimizer, decay_t=1, decay_rate=0.5, t_in_epochs=False)

    run = tabular.config(**{KEY: halving, "scheduler.steps_per_round": 2})
    np.testing.assert_allclose(fs.run(run).rounds["lr"], 0.075 * 0.25 ** np.arange(4))
    with pytest.raises(fs.ConfigError, match="counts mini-batches; set scheduler"):
        run.replace({"scheduler.steps_per_round": 1})


def test_the_column_lr_shows_a_rate_that_the_function_states():
    def fixed(model, lr):
        return optim.SGD(model.parameters(), 0.02)

    run = tabular.config(optimizer=fixed, **{"local.decay": 0.5})
    np.testing.assert_allclose(fs.run(run).rounds["lr"], 0.02 * 0.5 ** np.arange(4))


def test_a_function_may_call_a_method_of_the_model():
    def without_decay(model, lr):
        skipped = model.no_weight_decay()
        return optim.SGD([p for n, p in model.named_parameters() if n not in skipped], lr)

    assert fs.preset("fedavg", optimizer=without_decay).optimizer._takes_model


def test_scaffold_notices_rates_that_only_the_real_names_reveal():
    def faster_head(model, lr):
        groups = [
            {"params": [value], "lr": 10 * lr if name.startswith("head") else lr}
            for name, value in model.named_parameters()
        ]
        return optim.SGD(groups, lr)

    model = nn.Sequential(*copy.deepcopy(network())[:2])
    model.add_module("head", nn.Linear(5, tabular.CLASSES))
    with pytest.raises(Exception, match="has its own learning rate"):
        fs.run(tabular.config("scaffold", backbone=model, optimizer=faster_head))


@pytest.mark.parametrize(
    ("method", "overrides", "message"),
    [
        ("fednova", {KEY: from_zero}, "constant within a round"),
        ("fedavg", {KEY: from_zero, "scheduler.steps_per_round": 99_999}, "over 1,000,000 steps"),
        ("dfrost", {"optimizer": whole}, "trained without a module"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(method, overrides, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.preset(method, "offline", overrides)
    assert "\n" not in str(error.value)
