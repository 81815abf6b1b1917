"""A custom method continues a shorter run unless its first rounds could have been different."""

from pathlib import Path

import pytest

import fedscale as fs
from fedscale.engine import extension
from fedscale.store.checkpoints import checkpoint
from tests.support import edited_project
from tests.support.small_sweeps import after_each_round, assert_same_runs, interrupt_at, sweep

pytestmark = [
    pytest.mark.usefixtures("cache", "without_ray"),
    pytest.mark.final_table(computed=False),
]

ALGORITHM = """
import copy
import json

import torch

import fedscale as fs

CALLS = []


def length(config):
    return getattr(config, "round" + "s")


class Mine(fs.Algorithm):
    def client_update(self, client, message):
        client.state["visits"] = client.state.get("visits", 0) + 1
        config = client.config
        scale = 1 / client.state["visits"] / ({divisor})
        client.model.load_state_dict(message["model"])
        for x, y in client.loader():
            client.model.zero_grad()
            client.loss(client.model(x), y).backward()
            with torch.no_grad():
                for weight in client.model.parameters():
                    weight -= scale * client.lr * weight.grad
        client.train(client.model)
        return {{"model": client.model.state_dict()}}
"""
MERGE = """
import fedscale as fs


class Mine(fs.Merge):
    def check(self, run):
        {check}

    def merge(self, neighbourhood):
        factor = 1 - 0.1 / ({divisor})
        return {{name: factor * value for name, value in neighbourhood.mean().items()}}
"""


def extend(method, source, capsys):
    """Raise the rounds from 2 to 3; return the rounds that this trains, and the output."""
    Path("mine.py").write_text(source)
    assert sweep(f"{method} rounds=2 eval_every=1 --seeds 0") == 0
    capsys.readouterr()
    with after_each_round() as trained:
        assert sweep(f"{method} rounds=3 eval_every=1 --seeds 0") == 0
    return [round for _, round in trained], capsys.readouterr().out


def assert_equals_a_fresh_run(method):
    assert sweep(f"{method} rounds=3 eval_every=1 --seeds 0 --results fresh") == 0
    assert_same_runs("results/s", "fresh/s", rounds=3)


@pytest.mark.slow_except("")
@pytest.mark.parametrize(
    "keys", ["", "local.lr_schedule=step local.lr_step_rounds=1 local.warmup_rounds=1"]
)
def test_an_extended_algorithm_equals_a_fresh_run(keys, capsys):
    method = f"mine.py:Mine {keys}"
    rounds, _ = extend(method, ALGORITHM.format(divisor="config.local.epochs"), capsys)
    assert rounds == [3]
    assert_equals_a_fresh_run(method)


def test_an_algorithm_that_reads_rounds_starts_again(capsys):
    rounds, output = extend("mine.py:Mine", ALGORITHM.format(divisor="length(config)"), capsys)
    assert rounds == [1, 2, 3] and extension.READS_ROUNDS in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "divisor",
    [
        "config.total_steps",
        "config.regime.total(config)",
        "config.flat()['rounds']",
        "config.model_dump()['rounds']",
        "json.loads(config.json_text())['rounds']",
        "vars(config)['rounds']",
        "dict(config)['rounds']",
        "copy.copy(config).rounds",
        "ord(config.run_id[-1])",
    ],
)
def test_an_indirect_read_of_rounds_is_saved_as_an_obstacle(divisor):
    Path("mine.py").write_text(ALGORITHM.format(divisor=divisor))
    config = fs.preset("mine.py:Mine", **edited_project.SMALL | {"rounds": 1})
    fs.run(config, results="results")
    saved = checkpoint.read("results/runs", config.run_id)
    assert saved.past["extension_obstacle"] == extension.READS_ROUNDS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "divisor", "reason"),
    [
        ("local.lr_schedule=cosine", "1", "the cosine schedule depends on rounds"),
        ("", "CALLS.append(0) or len(CALLS)", extension.KEEPS_STATE),
    ],
)
def test_a_schedule_or_a_global_variable_prevents_an_extension(keys, divisor, reason, capsys):
    rounds, output = extend(f"mine.py:Mine {keys}", ALGORITHM.format(divisor=divisor), capsys)
    assert rounds == [1, 2, 3] and reason in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "divisor", "first_round"),
    [("pass", "1", 3), ("pass", "neighbourhood.run.rounds", 1), ("assert run.rounds", "1", 1)],
)
def test_components_are_observed_too(check, divisor, first_round, capsys):
    method = "fedavg merge.name=mine.py:Mine"
    rounds, _ = extend(method, MERGE.format(check=check, divisor=divisor), capsys)
    assert rounds[0] == first_round
    if first_round > 1:
        assert_equals_a_fresh_run(method)


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_resumed_run_remembers_its_first_rounds(is_recorded, capsys):
    source = ALGORITHM.format(divisor="config.rounds if client.round == 1 else 1")
    Path("mine.py").write_text(source)
    with interrupt_at(0, 2):
        sweep("mine.py:Mine rounds=2 eval_every=1 --seeds 0")
    if not is_recorded:  # A release that did not observe custom code has saved the checkpoint.
        run_id = fs.load("results/s", "runs")["run_id"].item()
        saved = checkpoint.read("results/s", run_id)
        del saved.past["extension_obstacle"]
        checkpoint.write("results", "s", run_id, saved)
    rounds, _ = extend("mine.py:Mine", source, capsys)
    assert rounds == [1, 2, 3]
