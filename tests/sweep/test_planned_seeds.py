"""A grid point is validated once, and its seeds get the runs that would be built one by one."""

import subprocess
import sys

import networkx as nx
import numpy as np
import pytest

import fedscale as fs
from fedscale.sweep.estimates import duration
from fedscale.sweep.planning.plan import Plan
from tests.sweep.test_axes import SMALL, Scaled


class Picky(fs.Merge):
    def merge(self, neighbourhood):
        return neighbourhood.own

    def check(self, run):
        if run.seed == 2:
            raise ValueError("seed=2: this rule refuses the seed")


@pytest.mark.parametrize("method", ["fedavg", "dfrost", "ssdfl", "scaffold", Scaled])
def test_the_seeds_of_a_point_are_the_runs_that_are_built_alone(method):
    sweep = fs.Sweep(method, seeds=[3, 0, np.int64(7), 1], grid={"rounds": [1, 2]})
    runs = [run for run, _ in Plan.make(sweep, sweep._request()).grid]
    alone = [
        fs.preset(method, rounds=rounds, workers=1).replace({"seed": seed})
        for rounds in (1, 2)
        for seed in (3, 0, 7, 1)
    ]
    assert [run.run_id for run in runs] == [run.run_id for run in alone]
    assert [run.json_text() for run in runs] == [run.json_text() for run in alone]
    assert list(duration._cost_keys(runs)) == [duration._cost_key(run) for run in alone]
    assert len({run.ticket for run in runs}) == len(runs)


@pytest.mark.parametrize("seeds, overrides", [([0, -1], {}), ([0, 2], {"merge": Picky()})])
def test_every_seed_is_checked(seeds, overrides):
    sweep = fs.Sweep(
        "dpsgd", seeds=seeds, overrides={**SMALL, "graph": nx.path_graph(4)} | overrides
    )
    with pytest.raises(fs.ConfigError, match=f"seed={seeds[1]}"):
        Plan.make(sweep, sweep._request())


@pytest.mark.slow
def test_planning_imports_neither_networkx_nor_pytorch():
    program = """
import sys, fedscale as fs, fedscale.cli.main
from fedscale.sweep.planning.plan import Plan
sweep = fs.Sweep("dpsgd", grid={"local.lr": [1, 2]}, seeds=[0, 1, 2])
plan = Plan.make(sweep, sweep._request())
print(len(plan.grid), *sys.modules.keys() & {"networkx", "torch"})
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["6"]
