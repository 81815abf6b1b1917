"""Any optimizer of `torch.optim`, or a user's own, against plain PyTorch loops."""

import pickle
import shlex
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import optim

import fedscale as fs
from fedscale.config import from_json
from fedscale.config.rerun import command_for
from fedscale.local.optimizers import SGD
from tests.support import plain_federation as plain
from tests.support import tabular
from tests.support.inline_tune import without_figures
from tests.support.plain_federation import assert_equals_plain_loop
from tests.support.resuming import whole_and_resumed
from tests.support.small_sweeps import assert_same_runs, command, interrupt_at, sweep
from tests.support.tiny_run import finish, same

NESTEROV = {"momentum": 0.9, "nesterov": True}
OPTIONS = {
    "RMSprop": {"alpha": 0.9, "momentum": 0.5, "centered": True},
    "Adagrad": {"lr_decay": 0.1, "initial_accumulator_value": 0.1},
    "NAdam": {"betas": (0.8, 0.9), "weight_decay": 0.1},
    "AdamW": {"amsgrad": True, "foreach": True},
    "Adadelta": {"rho": 0.5},
    "RAdam": {},
    "Adamax": {},
    "ASGD": {},
    "Adafactor": {"eps": (1e-6, 1e-2)},
    "Rprop": {"etas": (0.4, 1.1)},
    "SGD": {"momentum": 0.9, "dampening": 0.3},
}


def config(method, settings):
    """Return two rounds, so that the second starts from the first one's state."""
    return plain.config(method, settings | {"local.epochs": 1}, rounds=2)


def keys(name, **options):
    return {"optimizer.name": name} | {f"optimizer.{key}": options[key] for key in options}


class Counting(optim.Optimizer):
    """Written in an older style: it counts in Python numbers, and assigns `data`."""

    def __init__(self, params, lr=1e-3, betas=(0.9, 0.5), limit=None):
        super().__init__(params, {"lr": lr, "betas": betas, "limit": limit})

    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state["step"] = state.get("step", 0) + 1
                state["mean"] = group["betas"][0] * state.get("mean", 0) + p.grad
                change = state["mean"] / state["step"] ** group["betas"][1]
                limit = group["limit"] or 1e9
                p.data = p.data - group["lr"] * change.clamp(-limit, limit)


class GroupCounting(optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            for p in group["params"]:
                p -= group["lr"] * p.grad / group["count"]


class SelfCounting(optim.SGD):
    count = 0

    @torch.no_grad()
    def step(self, closure=None):
        self.count += 1
        for p in self.param_groups[0]["params"]:
            p -= self.param_groups[0]["lr"] * p.grad / self.count


class Langevin(optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p -= self.param_groups[0]["lr"] * (p.grad + torch.randn_like(p))


class Extragradient(optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        moves = [group["lr"] * p.grad for p in group["params"]]
        for p, move in zip(group["params"], moves, strict=True):
            p -= move
        with torch.enable_grad():
            closure()
        for p, move in zip(group["params"], moves, strict=True):
            p += move - group["lr"] * p.grad


def without_bias_decay(params, lr, decay=0.1):
    params = list(params)
    weights = {"params": [p for p in params if p.ndim > 1], "weight_decay": decay}
    return optim.SGD([{"params": [p for p in params if p.ndim == 1]}, weights], lr, momentum=0.5)


def nesterov_sgd(params, lr):
    return optim.SGD(params, lr, **NESTEROV)


def with_faster_head(params, lr):
    return optim.SGD([{"params": params[:-2]}, {"params": params[-2:], "lr": 10 * lr}], lr)


class Stepping(fs.Algorithm):
    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                client.loss(client.model(x), y).backward()
                optimizer.step()
        return {"model": client.model.state_dict()}


class Training(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


@pytest.mark.parametrize(
    ("name", "carry"), [*((name, True) for name in OPTIONS), ("Adagrad", False), ("NAdam", False)]
)
def test_fedavg_equals_a_plain_loop(name, carry):
    run = config("fedavg", keys(f"torch.optim:{name}", carry=carry, **OPTIONS[name]))
    assert_equals_plain_loop(run, partial(getattr(optim, name), **OPTIONS[name]))


@pytest.mark.parametrize(
    ("method", "make", "options"),
    [
        ("fedavg", Counting, {"carry": True, "limit": 0.3, "betas": (0.5, 0.2)}),
        ("fedavg", GroupCounting, {"carry": True}),
        ("fedavg", without_bias_decay, {"carry": True, "decay": 0.5}),
        ("fedavg", optim.LBFGS, {"max_iter": 2}),
        ("fedprox", Extragradient, {}),
        ("scaffold", optim.SGD, NESTEROV),
        ("scaffold", nesterov_sgd, {}),
    ],
)
def test_other_kinds_of_optimizers_equal_a_plain_loop(method, make, options):
    run = config(method, keys(make, **options) | ({"local.mu": 0.5} if method == "fedprox" else {}))
    own = {name: value for name, value in options.items() if name != "carry"}
    assert_equals_plain_loop(run, partial(make, **own))


@pytest.mark.parametrize(("algorithm", "make"), [(Stepping, optim.NAdam), (Training, Counting)])
def test_an_algorithm_gets_the_optimizer_and_keeps_its_state(algorithm, make):
    result, actual = plain.trained_weights(config(algorithm, keys(make, carry=True)))
    expected, _ = plain.expected_weights(config("fedavg", keys(make, carry=True)), make)
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)
    assert not result.summary["warnings"]


@pytest.mark.parametrize(
    ("method", "more"),
    [
        ("fedavg", {}),
        ("fedavg", {"fast_paths": False}),
        ("fedprox", {}),
        (Stepping, {}),
        (Training, {}),
    ],
)
def test_nesterov_momentum_equals_a_plain_loop(method, more):
    run = config(method, keys("sgd", weight_decay=0.1, carry=True, **NESTEROV) | more)
    assert_equals_plain_loop(run, partial(optim.SGD, weight_decay=0.1, **NESTEROV))


@pytest.mark.parametrize("max_grad_norm", [0, 0.1])
def test_the_fused_step_has_nesterov_momentum(max_grad_norm):
    options = keys("sgd", weight_decay=0.1, max_grad_norm=max_grad_norm, **NESTEROV)
    run = tabular.config(**options, **{"backbone.name": "mlp", "backbone.width": 500}, rounds=2)
    expected = fs.run(run.replace({"fast_paths": False})).payload
    tabular.assert_close(fs.run(run).payload, expected)


def test_effective_steps_count_nesterov_momentum():
    weight = torch.zeros(1, requires_grad=True)
    optimizer = optim.SGD([weight], 1, **NESTEROV)
    for steps in range(1, 5):
        weight.grad = torch.ones(1)
        optimizer.step()
        assert SGD(**NESTEROV).effective_steps(steps) == pytest.approx(-weight.item())


@pytest.mark.parametrize("make", [optim.NAdam, Counting, Langevin])
def test_sampled_clients_resume_and_agree_between_workers(make, tmp_path):
    run = tabular.config(**keys(make, carry=True), **{"regime.participation": 0.3})
    whole, resumed = whole_and_resumed(run, tmp_path)
    expected = dict(whole.payload())
    assert same(dict(resumed.payload()), expected)
    tabular.assert_close(finish(tabular.start(run.replace({"workers": 3}))).payload(), expected)


@pytest.mark.parametrize(
    ("method", "more"),
    [
        ("sdfl", {"regime.tau_a": 2}),
        ("dpsgd", {"regime.mix_after": "batch", "local.steps": 2, "local.batch_size": 4}),
        ("ditto", {"optimizer.carry": True}),
        ("feddyn", {}),
        ("fedsam", {}),
        ("fedavg", {"privacy.name": "dp_sgd", "privacy.noise": 1.0, "optimizer.carry": True}),
    ],
)
def test_pytorchs_adam_equals_the_built_in_one_in_other_methods(method, more):
    more = more | {"local.lr": 0.01, "rounds": 2}
    more |= {} if method == "sdfl" else {"regime.participation": 1}
    built_in, actual = (
        fs.run(tabular.config(method, 5, **keys(name), **more)).payload
        for name in ("adam", "torch.optim:Adam")
    )
    np.testing.assert_allclose(actual["head.weight"], built_in["head.weight"], atol=1e-5)


def test_creating_an_optimizer_does_not_change_the_run_id():
    class Own(optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    class Heir(Own):
        pass

    # PyTorch wraps `step` of each class when it creates the first instance, as `preset` does.
    first, second = ([fs.preset("fedavg", optimizer=c).run_id for c in (Heir, Own)] for _ in "12")
    assert first == second


def test_every_spelling_gives_the_same_run():
    spellings = [
        {"optimizer.name": "torch.optim:NAdam", "optimizer.beta1": "0.8", "optimizer.beta2": "0.9"},
        {"optimizer.name": "torch.optim.nadam:NAdam", "optimizer.betas": "0.8,0.9"},
        {"optimizer.name": optim.NAdam, "optimizer.betas": (0.8, 0.9)},
        {"optimizer": optim.NAdam, "optimizer.betas": [0.8, 0.9]},
        {"optimizer": {"name": "torch.optim:NAdam", "betas": (0.8, 0.9)}},
    ]
    (run_id,) = {fs.preset("fedavg", "offline", each).run_id for each in spellings}
    run = fs.preset("fedavg", "offline", spellings[0])
    assert from_json(run.json_text()).run_id == run_id
    assert from_json(run.json_text(), optimizer=optim.NAdam).run_id == run_id
    assert pickle.loads(pickle.dumps(run)).optimizer == run.optimizer
    assert run.replace({"optimizer.foreach": "true"}).optimizer.options["foreach"] is True
    assert shlex.split(command_for(run))[3] == "optimizer.name=torch.optim:NAdam"


@pytest.mark.parametrize(
    ("method", "overrides", "message"),
    [
        ("scaffold", keys("torch.optim:RMSprop"), "needs optimizer.name=sgd.*torch.optim:RMSprop"),
        ("scaffold", keys(optim.SGD, momentum=0.9, dampening=0.1), "needs optimizer"),
        ("scaffold", keys(with_faster_head), "has its own learning rate"),
        ("fednova", keys(Counting), "needs optimizer.name=sgd.*Counting"),
        ("mime", keys(optim.Adagrad), "needs optimizer.name=sgd.*Adagrad"),
        ("fedavg", keys("torch.optim:RMSProp"), "no such optimizer; use .*RMSprop"),
        ("fedavg", keys(optim.RMSprop, alpha=-1), "Invalid alpha"),
        ("fedavg", keys(optim.RMSprop, alpah=0.5), "did you mean optimizer.alpha"),
        ("fedavg", keys(optim.RMSprop, lr=0.5), "local.lr"),
        ("fedavg", keys(optim.Adam, betas=0.5), "set optimizer.beta1 and optimizer.beta2"),
        ("fedavg", keys(optim.SparseAdam), "dense gradients"),
        ("fedavg", keys(optim.Rprop, weight_decay=0.1), "has no weight decay"),
        ("fedavg", keys(optim.LBFGS, carry=True), "optimizer.carry=false"),
        ("fedavg", keys(SelfCounting, carry=True), "optimizer.carry=false"),
        (Training, keys(GroupCounting, carry=True), "optimizer.carry=false"),
        ("dfrost", keys(optim.LBFGS), "needs a closure"),
        ("fedprox", keys(optim.LBFGS, line_search_fn="strong_wolfe"), "lacks the correction"),
        ("fedavg", {"optimizer": partial(optim.Adam, lr=0.1)}, "set local.lr"),
        ("fedavg", {"optimizer": optim.Adam([torch.zeros(1)])}, "pass the class Adam"),
        ("fedavg", keys("sgd", nesterov=True), "optimizer.momentum=0"),
        ("fedavg", keys(Langevin) | {"privacy.name": "dp_sgd"}, "outside the noisy gradient"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(method, overrides, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.preset(method, "offline", overrides)
    assert "\n" not in str(error.value)


OWN = """
import torch


class Sign(torch.optim.SGD):
    def __init__(self, params, lr, power=0.0):
        super().__init__(params, lr)
        self.power = power

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            self.state[p]["sum"] = self.state[p].get("sum", 0) + p.grad
            total = self.state[p]["sum"]
            p -= self.param_groups[0]["lr"] * total.sign() * total.abs() ** self.power
"""


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
def test_options_are_swept_and_an_interrupted_sweep_resumes():
    Path("own.py").write_text(OWN)
    words = "fedavg optimizer.name=own.py:Sign,torch.optim:Adam optimizer.carry=true rounds=3"
    words += " optimizer.power=0,0.5 optimizer.beta2=0.5,0.9 eval_every=1 --seeds 0"
    assert sweep(words, "whole") == 0
    final = fs.load("results/whole", "final")
    assert len(final) == final["loss"].nunique() == 4
    with interrupt_at(seed=0, last_round=2):
        sweep(words, "parts")
    assert sweep(words, "parts") == 0
    assert_same_runs("results/whole", "results/parts")
    for run_id, name in zip(final["run_id"], final["optimizer.name"], strict=True):
        own = {"optimizer": name} if name.startswith("own") else {}
        assert fs.load_run("results/whole", run_id, **own).config.run_id == run_id


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
def test_a_grid_in_python_takes_classes_and_tuples():
    grid = {"optimizer": [optim.Adamax, Counting], "optimizer.betas": [(0.5, 0.9), (0.8, 0.7)]}
    overrides = {"data.name": "synthetic", "backbone.name": "linear", "rounds": 1}
    grid_sweep = fs.Sweep("fedavg", grid=grid, overrides=overrides, seeds=[0], name="s")
    grid_sweep.run()
    table = grid_sweep.table()
    assert sorted(table["optimizer.beta2"]) == [0.7, 0.7, 0.9, 0.9]


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
def test_options_are_tuned():
    words = "fedavg optimizer.name=torch.optim:RMSprop optimizer.alpha=0.5..0.99 rounds=2"
    assert sweep(f"{words} --tune 2 --seeds 0") == 0
    assert fs.load("results/s-validation", "runs")["optimizer.alpha"].nunique() > 1
    with without_figures():
        assert command("report results --sweep s") == 0
