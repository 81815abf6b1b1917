"""Any PyTorch scheduler as `local.lr_schedule`, against plain PyTorch loops."""

import json
import shlex
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import optim
from torch.optim import lr_scheduler as schedulers

import fedscale as fs
from fedscale.config import from_json
from fedscale.config.overrides import parse_overrides
from fedscale.config.rerun import command_for
from fedscale.local import cohort
from fedscale.local.base import Train
from tests.support import plain_federation, tabular, tiny_run
from tests.support.plain_federation import ROUNDS, assert_equals_plain_loop
from tests.support.small_sweeps import after_each_round, assert_same_runs, command, sweep

KEY = "local.lr_schedule"
SOURCE = """
from torch.optim.lr_scheduler import CosineAnnealingLR, MultiStepLR


def multistep(optimizer, gamma=0.5):
    return MultiStepLR(optimizer, [1, 3], gamma)


def cosine(optimizer, rounds):
    return CosineAnnealingLR(optimizer, rounds)
"""


def config(method, keys):
    return plain_federation.config(method, keys | {"local.epochs": 1})


def multistep(optimizer, gamma=0.3):
    return schedulers.MultiStepLR(optimizer, [1, 3], gamma)


def restarts(optimizer):
    return schedulers.CosineAnnealingWarmRestarts(optimizer, 3, eta_min=0.01)


def sequential(optimizer):
    phases = [schedulers.LinearLR(optimizer, 0.1, 1, 2), schedulers.ExponentialLR(optimizer, 0.7)]
    return schedulers.SequentialLR(optimizer, phases, [2])


def pausing(optimizer):
    return schedulers.LambdaLR(optimizer, lambda round: round % 2)


def one_cycle(optimizer):
    return schedulers.OneCycleLR(optimizer, 0.1, total_steps=ROUNDS, pct_start=0.4)


def cyclic(optimizer):
    return schedulers.CyclicLR(optimizer, 0.01, 0.1, step_size_up=2)


class Training(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


@pytest.mark.parametrize("make", [multistep, restarts, sequential, pausing, one_cycle, cyclic])
def test_fedavg_equals_a_plain_loop(make):
    run = config("fedavg", {KEY: make, "optimizer.momentum": 0.5})
    assert_equals_plain_loop(run, partial(optim.SGD, momentum=0.5), make)


@pytest.mark.parametrize(
    ("method", "make", "name", "options"),
    [
        ("fedprox", multistep, "RMSprop", {"alpha": 0.9, "eps": 1e-3}),
        ("dpsgd", restarts, "NAdam", {}),
        ("dpsgd", one_cycle, "Adam", {}),
        ("scaffold", multistep, "SGD", {"momentum": 0.9, "nesterov": True}),
        ("scaffold", pausing, "SGD", {}),
        ("scaffold", one_cycle, "SGD", {"momentum": 0.9}),
        (Training, one_cycle, "SGD", {"momentum": 0.9}),
    ],
)
def test_methods_keep_their_corrections(method, make, name, options):
    keys = {f"optimizer.{key}": value for key, value in options.items()} | {KEY: make}
    keys |= {"local.mu": 0.5} if method == "fedprox" else {}
    built_in = [name.lower()] if name in ("SGD", "Adam") else []
    for choice in [f"torch.optim:{name}", *built_in]:
        run = config(method, keys | {"optimizer.name": choice})
        assert_equals_plain_loop(run, partial(getattr(optim, name), **options), make)


def slow_body(params, lr):
    params = list(params)
    groups = [{"params": params[-2:]}, {"params": params[:-2], "lr": lr / 10, "momentum": 0.8}]
    return optim.SGD(groups, lr, momentum=0.5)


def fixed_body_rate(params, lr, body_lr=0.02):
    params = list(params)
    return optim.SGD([{"params": params[-2:]}, {"params": params[:-2], "lr": body_lr}], lr)


def undecayed_biases(params, lr):
    params = list(params)
    biases = {"params": [each for each in params if each.ndim == 1], "weight_decay": 0}
    return optim.AdamW([{"params": [each for each in params if each.ndim > 1]}, biases], lr)


def two_peaks(optimizer):
    momenta = {"base_momentum": [0.5, 0.7], "max_momentum": [0.6, 0.9]}
    return schedulers.OneCycleLR(optimizer, [0.1, 0.02], ROUNDS, pct_start=0.4, **momenta)


@pytest.mark.slow_except("fedavg-slow_body-two_peaks-*")
@pytest.mark.parametrize(
    ("method", "make_optimizer", "make", "carry"),
    [
        ("fedavg", slow_body, two_peaks, True),
        ("fedprox", slow_body, restarts, False),
        ("dpsgd", undecayed_biases, two_peaks, True),
        ("fedavg", fixed_body_rate, multistep, False),
        (Training, slow_body, two_peaks, True),
    ],
)
def test_each_parameter_group_follows_the_scheduler(method, make_optimizer, make, carry):
    run = config(method, {KEY: make, "optimizer": make_optimizer, "optimizer.carry": carry})
    assert_equals_plain_loop(run, make_optimizer, make)


def test_a_built_in_schedule_reaches_a_group_with_a_fixed_rate():
    run = config("fedavg", {KEY: "cosine", "optimizer": fixed_body_rate})
    cosine = partial(schedulers.CosineAnnealingLR, T_max=ROUNDS)
    assert_equals_plain_loop(run, fixed_body_rate, cosine)


@pytest.mark.parametrize(
    ("make_optimizer", "schedule", "is_corrected"),
    [
        (fixed_body_rate, "cosine", True),
        (fixed_body_rate, "constant", False),
        (slow_body, "cosine", False),
        (slow_body, restarts, True),
        (undecayed_biases, restarts, False),
    ],
)
def test_only_corrected_groups_change_the_run_id(make_optimizer, schedule, is_corrected):
    run = fs.preset("fedavg", optimizer=make_optimizer, **{KEY: schedule})
    assert bool(run.flat().get("local.code")) == is_corrected
    assert not run.replace({KEY: "constant"}).flat().get("local.code")


@pytest.mark.slow
def test_a_scheduler_may_take_the_epoch():
    from timm.scheduler import CosineLRScheduler

    def cosine(optimizer):
        return CosineLRScheduler(optimizer, t_initial=ROUNDS, warmup_t=2, warmup_lr_init=0.001)

    def stepping_by_epoch(optimizer):
        scheduler, epochs = cosine(optimizer), count(1)
        return SimpleNamespace(step=lambda: scheduler.step(next(epochs)))

    assert_equals_plain_loop(config("fedavg", {KEY: cosine}), optim.SGD, stepping_by_epoch)


def warming_up(optimizer, steps=1000):
    return schedulers.LinearLR(optimizer, 0.001, total_iters=steps)


def test_a_short_trial_may_end_within_its_warm_up():
    for rounds, steps in [(2, 1000), (8, 20)]:
        assert fs.preset("fedavg", rounds=rounds, **{KEY: warming_up, "scheduler.steps": steps})


def decaying_biases_only(optimizer):
    return schedulers.LambdaLR(optimizer, [lambda round: 1, lambda round: 0.5**round])


def two_equal_groups(params, lr):
    params = list(params)
    return optim.SGD([{"params": params[:-1]}, {"params": params[-1:]}], lr)


@pytest.mark.usefixtures("small_transformers")
def test_dfrost_trains_its_prompts_as_a_plain_loop_does(monkeypatch):
    calls, train = [], cohort.train

    def recording(*args, **options):
        fit = train(*args, **options)
        start, end = ({k: v.clone() for k, v in each.items()} for each in (fit.start, fit.params))
        calls.append((options["context"], start, end))
        return fit

    monkeypatch.setattr(cohort, "train", recording)
    keys = {KEY: restarts, "optimizer": optim.RMSprop, "optimizer.eps": 1e-2, "local.decay": 1}
    run = tiny_run.config(**keys, **{"local.lr": 0.02, "local.prompt_lr": 0.05})
    tiny_run.finish(tiny_run.orchestrator(run))
    assert run.optimizer.carry and len(calls) == 3

    for client in (0, 7):
        own = {name: rows[client].clone().requires_grad_() for name, rows in calls[0][1].items()}
        groups = [
            {"params": [own[name]], "lr": 0.05 if name == "prompts" else 0.02} for name in own
        ]
        optimizer = optim.RMSprop(groups, eps=1e-2)
        scheduler = restarts(optimizer)
        for round, (clients, start, end) in enumerate(calls, 1):
            for name, value in own.items():
                value.data.copy_(start[name][client])  # the result of the last aggregation
            options = {"batch_size": 4, "epochs": 1, "seed": 0, "round": round, "client": client}
            for batch in cohort.batches(clients.data.rows[client], **options):
                weights = clients.payload.at(slice(client, client + 1))
                weights |= {name: value[None] for name, value in own.items()}
                inputs = clients.data.stored.inputs[torch.from_numpy(batch)]
                logits = clients.model.outputs(weights, inputs[None]).logits[0]
                optimizer.zero_grad()
                F.cross_entropy(logits, clients.data.labels[batch]).backward()
                optimizer.step()
            scheduler.step()
            for name, value in own.items():
                torch.testing.assert_close(end[name][client], value.detach(), rtol=0, atol=1e-5)


def test_the_scheduler_follows_the_warm_up_and_multiplies_the_decay():
    run = tabular.config(rounds=5, **{KEY: multistep, "local.warmup_rounds": 2, "local.decay": 0.5})
    expected = 0.1 * 0.5 ** np.arange(5) * [0.5, 1, 1, 0.3, 0.3]
    np.testing.assert_allclose(fs.run(run).rounds["lr"], expected)


@pytest.mark.parametrize(
    ("method", "more"),
    [("sdfl", {"regime.tau_a": 2}), ("fedavgm", {"server.follow_schedule": True}), ("mime", {})],
)
def test_step_lr_equals_the_built_in_schedule(method, more):
    built_in = {KEY: "step", "local.lr_step_rounds": 2}
    own = {KEY: schedulers.StepLR, "scheduler.step_size": 2}
    expected, actual = (fs.run(tabular.config(method, **keys, **more)) for keys in (built_in, own))
    np.testing.assert_allclose(actual.rounds["lr"], expected.rounds["lr"])
    np.testing.assert_allclose(
        actual.payload["head.bias"], expected.payload["head.bias"], atol=1e-6
    )


def test_a_round_with_the_rate_zero_causes_no_warning():
    assert not fs.run(tabular.config(Training, **{KEY: pausing})).summary["warnings"]


def test_a_method_may_log_its_own_rate():
    class Logging(Training):
        def client_update(self, client, message):
            client.log("lr", 7)
            return super().client_update(client, message)

    assert set(fs.run(tabular.config(Logging)).rounds["lr"]) == {7}


@pytest.mark.usefixtures("cache")
def test_the_run_id_depends_on_the_code_and_not_on_its_file():
    Path("sub").mkdir()
    for name in ("a.py", "sub/b.py"):
        Path(name).write_text(SOURCE)
    first, moved = (
        fs.preset("fedavg", **{KEY: f"{name}:multistep"}) for name in ("a.py", "sub/b.py")
    )
    assert first.run_id == moved.run_id != first.replace({"scheduler.gamma": 0.1}).run_id
    assert first.replace({KEY: "constant"}).run_id == fs.preset("fedavg").run_id
    assert moved.replace({"seed": 1}).local.lr_schedule == "b.py:multistep"
    words = shlex.split(command_for(moved))[3:]
    assert fs.preset("fedavg", "offline", parse_overrides(words)).run_id == moved.run_id
    Path("a.py").write_text(SOURCE.replace("[1, 3]", "[1, 4]"))
    assert fs.preset("fedavg", **{KEY: "a.py:multistep"}).run_id != first.run_id


def test_a_component_may_hold_the_function():
    expected = fs.preset("fedavg", **{KEY: multistep})
    assert fs.preset("fedavg", local=Train(lr_schedule=multistep)).run_id == expected.run_id
    assert expected.replace({"local.name": "fedprox"}).scheduler == expected.scheduler
    assert fs.preset("afl", "offline", {KEY: multistep}, []).scheduler is None


@pytest.mark.usefixtures("cache")
def test_a_stored_configuration_never_executes_its_schedule():
    Path("a.py").write_text(SOURCE)
    run = fs.preset("fedavg", **{KEY: "a.py:multistep"})
    assert from_json(run.json_text(), scheduler="a.py:multistep").run_id == run.run_id
    Path("a.py").write_text("open('executed', 'w')")
    tree = json.loads(run.json_text())
    for stored in (tree, {key: tree[key] for key in tree if key != "scheduler"}):
        with pytest.raises(fs.ConfigError, match="scheduler"):
            from_json(json.dumps(stored))
    assert not Path("executed").exists()


@pytest.mark.parametrize(
    ("method", "overrides", "message"),
    [
        ("fedavg", {KEY: schedulers.ReduceLROnPlateau}, "needs the argument metrics"),
        ("fedavg", {KEY: lambda optimizer: 0.1}, "returned float, not a scheduler"),
        ("fedavg", {KEY: lambda round: 0.1 * round}, "must take an optimizer"),
        ("fedavg", {KEY: lambda o: schedulers.LambdaLR(o, lambda r: 3 - r)}, "rate -0.05"),
        ("fedavg", {KEY: one_cycle, "optimizer.momentum": 0.9}, "failed in round 7 of 30"),
        ("fedavg", {KEY: cyclic}, "set optimizer.momentum=0.9, or pass cycle_momentum=False"),
        ("fednova", {KEY: cyclic, "optimizer.momentum": 0.9}, "takes to be constant"),
        ("decentlam", {KEY: pausing}, "by which algorithm.name=decentlam divides"),
        ("fedavg", {KEY: warming_up}, "over 300 steps, but the scheduler steps only 30 times"),
        ("scaffold", {"optimizer": fixed_body_rate, "optimizer.body_lr": 0.01}, "its own learning"),
        ("scaffold", {"optimizer": two_equal_groups, KEY: decaying_biases_only}, "one schedule"),
        ("scaffold", {"optimizer": two_equal_groups, KEY: cyclic}, "a parameter momentum"),
        ("fedavg", {KEY: "multistep"}, "use constant, cosine, step, or a function"),
        ("fedavg", {KEY: "missing.py:f"}, "local.lr_schedule=missing.py:f: missing.py"),
        ("fedavg", {KEY: multistep, "scheduler.gama": 1}, "did you mean scheduler.gamma"),
        ("fedavg", {KEY: multistep, "rounds": 1}, "there is only one"),
        ("fedavg", {"scheduler.gamma": 1}, "scheduler.gamma"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(method, overrides, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.preset(method, "offline", overrides)
    assert "\n" not in str(error.value)


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
@pytest.mark.parametrize(("name", "rounds"), [("multistep", [3, 4]), ("cosine", [1, 2, 3, 4])])
def test_an_extended_run_equals_a_fresh_one(name, rounds):
    Path("a.py").write_text(SOURCE)
    words = f"fedavg {KEY}=a.py:{name} optimizer.name=torch.optim:NAdam optimizer.carry=true"
    words += " eval_every=1 --seeds 0"
    assert sweep(f"{words} rounds=2") == 0
    with after_each_round() as trained:
        assert sweep(f"{words} rounds=4") == 0
    assert [round for _, round in trained] == rounds
    assert sweep(f"{words} rounds=4 --results fresh") == 0
    assert_same_runs("results/s", "fresh/s", rounds=4)


@pytest.mark.usefixtures("cache", "without_ray")
def test_schedules_and_their_options_are_swept(capsys):
    Path("a.py").write_text(SOURCE)
    words = f"fedavg {KEY}=cosine,a.py:multistep,a.py:cosine scheduler.gamma=0.1,0.2"
    assert sweep(f"{words} rounds=3 --seeds 0") == 0
    assert "scheduler.name" not in capsys.readouterr().out
    last = fs.load("results/s").query("round == 3").sort_values([KEY, "scheduler.gamma"])
    assert last[KEY].tolist() == ["a.py:cosine", "a.py:multistep", "a.py:multistep", "cosine"]
    np.testing.assert_allclose(last["lr"] / last["local.lr"], [0.25, 0.1, 0.2, 0.25])


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.usefixtures("cache", "without_ray")
def test_a_tuned_sweep_passes_its_schedule_on(capsys):
    Path("a.py").write_text(SOURCE)
    words = f"fedavg {KEY}=a.py:multistep scheduler.gamma=0.1..0.9 rounds=3"
    assert sweep(f"{words} --tune 2 --seeds 0") == 0
    assert fs.load("results/s-validation", "runs")["trial"].notna().all()
    (tuned,) = fs.load("results/s", "runs")["run_id"]
    assert command("sweep fedavg --from results/s --seeds 0 --name next") == 2
    assert KEY in capsys.readouterr().err
    assert command(f"sweep fedavg --from results/s {KEY}=a.py:multistep --seeds 0 --name next") == 0
    assert fs.load("results/next", "runs")["run_id"].tolist() == [tuned]
