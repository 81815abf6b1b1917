"""Oversized sweeps are rejected by counting, before any run is built."""

import itertools
import math

import pytest

from fedscale.cli.main import cli
from fedscale.config import ConfigError
from fedscale.sweep import Axis, Sweep
from fedscale.sweep.options import run_command

KEYS = "merge.epsilon merge.lam merge.steps merge.sigma2 local.lr local.epochs prompts.count"
HUGE_GRID = [f"{key}=1,2,3,4,5,6,7,8,9,10" for key in KEYS.split()]
COMMAND = ["sweep", "dfrost", "--address", "local", "--dry-run"]
SEARCH = ["--search", "optuna"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (HUGE_GRID, "30,000,000 runs (10,000,000 configurations × 3 seeds)"),
        ([*HUGE_GRID[:2], "--seeds", "0-9999"], "1,000,000 runs"),
        (["--seeds", "0-999999999999"], "too many seeds"),
        (["--seeds", "0-9000,10000-19000"], "too many seeds"),
        ([*HUGE_GRID, *SEARCH, "--num-samples", "10000000"], "--num-samples"),
        ([*HUGE_GRID, *SEARCH, "--num-samples", "9000", "--seeds", "0-999"], "9,000,000 runs"),
        (["merge.steps=1..1e30", *SEARCH], "range is too large"),
    ],
)
def test_oversized_command_is_rejected(arguments, message, capsys):
    assert run_command(cli, [*COMMAND, *arguments]) == 2
    stderr = capsys.readouterr().err
    assert message in stderr and stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"seeds": 10**12}, "too many seeds"),
        ({"seeds": range(10**12)}, "too many seeds"),
        ({"grid": {"rounds": range(1, 10**12)}}, "rounds: the grid lists more than 100,000 values"),
        (
            {"grid": {"rounds": itertools.count(1)}},
            "rounds: the grid lists more than 100,000 values",
        ),
        ({"grid": {"rounds": (1, 2)}, "search": 10**9}, "too many trials"),
        ({"grid": {"local.lr": Axis(low=0, high=1, log=True)}, "search": 2}, "start above 0"),
    ],
)
def test_oversized_python_sweep_is_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        Sweep("dfrost", **options).run(address="local", dry_run=True)


def test_infinite_range_is_rejected():
    with pytest.raises(ConfigError, match=r"high=inf: .* finite"):
        Axis(low=1, high=math.inf)


@pytest.mark.parametrize("axes", [HUGE_GRID, ["data.eval_size=2..1e9"]])
def test_a_huge_space_can_be_searched(axes, capsys):
    assert run_command(cli, [*COMMAND, *axes, *SEARCH]) == 0
    assert "runs: 48 " in capsys.readouterr().out
