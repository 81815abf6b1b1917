"""`regime.mix_after=batch`: equation (11) of SSD-FL at every mini-batch."""

import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.core import seeds
from tests.support import reference, tabular, tiny_run

CLIENTS, TAU_A, STEPS, BATCH, CYCLES, LR, MOMENTUM = 4, 2, 3, 4, 2, 0.1, 0.5
MODEL_BYTES = 4 * (tabular.FEATURES + 1) * tabular.CLASSES


def config(method="sdfl", **overrides):
    keys = {
        "regime.mix_after": "batch",
        "regime.tau_a": TAU_A,
        "local.steps": STEPS,
        "local.epochs": 1,
        "local.batch_size": BATCH,
        "local.lr": LR,
        "optimizer.name": "sgd",
        "optimizer.momentum": MOMENTUM,
        "graph.name": "ring",
        "data.partition": "iid",
        "rounds": CYCLES,
        "eval_every": 1,
    }
    return tabular.config(method, CLIENTS, **keys | overrides)


def rounds(session):
    return tiny_run.untimed(pd.DataFrame(tiny_run.finish(session).tables["rounds"]))


@pytest.mark.parametrize("method", ["sdfl", "pdfl"])
def test_training_matches_a_pytorch_loop(method):
    run = config(method)
    session = tabular.start(run)
    x, y = map(torch.from_numpy, tabular.dataset(10 * CLIENTS)[0])
    names = sorted(session.payload(), key=lambda name: "bias" in name)
    models = [torch.nn.Linear(tabular.FEATURES, tabular.CLASSES) for _ in range(CLIENTS)]
    tensors = [[model.weight.data for model in models], [model.bias.data for model in models]]
    for name, values in zip(names, tensors, strict=True):
        for value in values:
            value.copy_(torch.tensor(session.payload()[name][0]))
    network = torch.tensor(reference.metropolis(run.graph.network(run))).float()

    def communicate(matrix, work):
        changes = [torch.tensordot(matrix - torch.eye(CLIENTS), torch.stack(t), 1) for t in tensors]
        work()
        for values, change in zip(tensors, changes, strict=True):
            for value, delta in zip(values, change, strict=True):
                value += delta

    def train():
        for client, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            rng = seeds.stream(run.seed, "batches", number, client)
            batch = rng.permutation(session.parts[client])[:BATCH]
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()

    number = 1
    for _ in range(CYCLES):
        optimizers = [torch.optim.SGD(model.parameters(), LR, MOMENTUM) for model in models]
        for _ in range(TAU_A * STEPS):
            communicate(network if method == "sdfl" else torch.eye(CLIENTS), train)
            number += 1
        communicate(network, lambda: None)
        number += 1
    expected = {name: torch.stack(t).numpy() for name, t in zip(names, tensors, strict=True)}
    tabular.assert_close(tiny_run.finish(session).payload(), expected)


def test_every_mini_batch_costs_one_message_and_one_batch_of_time():
    devices = {"devices.name": "uniform", "devices.speed": 1.0, "devices.sample_flops": 1e9}
    table = rounds(tabular.start(config(**devices)))
    assert list(table["phase"]) == (["intra"] * TAU_A * STEPS + ["inter"]) * CYCLES
    assert set(table["bytes_sent"]) == {2 * CLIENTS * MODEL_BYTES}
    single = {"regime.mix_after": "instance", "regime.tau_a": TAU_A * STEPS, "local.steps": 1}
    expected = rounds(tabular.start(config(**devices, **single)))
    assert list(table["sim_seconds"]) == list(expected["sim_seconds"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keys"),
    [("stc", {}), ("tthf", {"regime.mix_every": 2}), ("sdfl", {"diagnostics": True})],
)
def test_other_protocols_and_the_bounds_treat_each_mini_batch_as_a_step(method, keys):
    single = {"regime.mix_after": "instance", "regime.tau_a": TAU_A * STEPS, "local.steps": 1}
    actual, expected = (rounds(tabular.start(config(method, **keys, **k))) for k in ({}, single))
    pd.testing.assert_frame_equal(actual, expected)


@pytest.mark.slow
def test_a_resumed_run_is_identical_and_workers_change_only_rounding(tmp_path):
    run = config("stc", workers=2)
    tabular.start(run, tmp_path).advance()
    resumed = tabular.start(run, tmp_path, resume=True)
    assert resumed.committed == TAU_A * STEPS + 1
    actual = tiny_run.finish(resumed).payload()
    assert tiny_run.same(actual, tiny_run.finish(tabular.start(run)).payload())
    tabular.assert_close(actual, tiny_run.finish(tabular.start(config("stc"))).payload())


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"local.steps": 0}, "set local.steps"),
        ({"local.epochs": 2}, "local.epochs=1"),
    ],
)
def test_unsupported_settings_are_refused(keys, message):
    with pytest.raises(fs.ConfigError, match=f"regime.mix_after=batch: .*{message}"):
        config(**keys)
