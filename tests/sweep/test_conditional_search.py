"""Searches whose space is conditional: methods and parts with settings of their own."""

import importlib.util
import json
from pathlib import Path

import pytest
from rich.console import Console

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.sweep import Axis, Request, Sweep
from fedscale.sweep.plan import Plan

JOINT = Path(__file__).parents[2] / "sweeps" / "joint.py"
SPACE = {
    "merge.epsilon": Axis(low=1e-3, high=1, log=True),
    "regime.tau_a": Axis(low=1, high=5),
    "local.mu": Axis((0.1, 1.0)),
}
OWN = {
    "dfrost": {"merge.epsilon"},
    "fedopal": {"local.mu"},
    "ssdfl": {"regime.tau_a"},
    "fedavg": set(),
}


def plan(results, sweep, **flags):
    asked = {"search": "optuna", "num_samples": 40, "seeds": (0,), "workers": 0, "address": "local"}
    return Plan.make(sweep, Request(results=str(results), **{**asked, **flags}))


def walk(study, until, value):
    while len(study.told) < until:
        number = study.next()
        study.tell(number, value(study.points[number]))
    return study


def test_a_method_is_asked_for_its_own_settings(tmp_path):
    study = plan(tmp_path, Sweep([*OWN], grid=SPACE)).study
    points = [study.points[study.next()] for _ in range(40)]
    assert {point["method"] for point in points} == {*OWN}
    for point in points:
        assert point.keys() - {"method"} == OWN[point["method"]]
    assert {type(p["regime.tau_a"]) for p in points if "regime.tau_a" in p} == {int}


def test_a_part_is_asked_for_its_own_settings(tmp_path):
    class Half(fs.Merge):
        share: float = 0.5

        def merge(self, near):
            return near.each(lambda v: self.share * v.sum(0))

    grid = {"merge.share": Axis(low=0, high=1), "merge.epsilon": Axis(low=1e-3, high=1, log=True)}
    sweep = Sweep("dpsgd_pt", grid={**grid, "merge": ["mean", "ot", Half(), Half(share=0.1)]})
    asked = plan(tmp_path, sweep)
    study = asked.study
    for _ in range(20):
        point = study.points[study.next()]
        named = point["merge"].partition("(")[0].rpartition(".")[2]
        own = {"mean": set(), "ot": {"merge.epsilon"}, "Half": {"merge.share"}}[named]
        assert point.keys() - {"merge"} == own
        run = asked.space.run(point, 3)
        assert run.seed == 3 and all(run.flat()[key] == point[key] for key in own)
    assert json.loads((tmp_path / sweep.name / "_search.json").read_text())[-1]["events"]


def test_it_goes_on_as_if_it_had_not_ended_and_says_what_matters(tmp_path):
    def value(point):
        return point.get("regime.tau_a", 0) / 5 + 0.1 * (point["method"] == "dfrost")

    sweep = Sweep([*OWN], grid=SPACE, name="joint")
    whole = walk(plan(tmp_path / "whole", sweep).study, 40, value)
    walk(plan(tmp_path / "cut", sweep).study, 13, value)
    again = walk(plan(tmp_path / "cut", sweep).study, 40, value)
    assert again.points == whole.points and again.told == whole.told
    best, title, *lines = whole.findings()
    assert best == "best of the search: method=ssdfl, regime.tau_a=5 (accuracy_mean 1.0000)"
    assert "accuracy_mean depends on" in title and lines[0] == "  all: method 1.00"
    assert "  ssdfl: regime.tau_a 1.00" in lines
    assert any(line.startswith("  dfrost: ") for line in lines)


@pytest.mark.parametrize(
    ("grid", "says"),
    [
        ({"regime.tau_a": Axis(low=1, high=5)}, "tau_a belongs to"),
        ({"merge.epsilon": Axis(low=-1, high=5)}, "merge.epsilon=-1"),
        ({"prompts.count": Axis(low=1, high=4.5)}, "whole numbers"),
        ({}, "no axis to search"),
    ],
)
def test_a_space_that_no_run_belongs_to_is_refused(tmp_path, grid, says):
    with pytest.raises(ConfigError, match=says) as caught:
        plan(tmp_path, Sweep("dfrost", grid=grid))
    assert "\n" not in str(caught.value)
    if grid:
        with pytest.raises(ConfigError, match="an interval needs a search"):
            plan(tmp_path, Sweep("dfrost", grid=grid), search="grid")


@pytest.mark.parametrize("scale", ["offline", "paper"])
def test_the_script_compares_on_the_same_images(tmp_path, scale, capsys):
    spec = importlib.util.spec_from_file_location("joint", JOINT)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    asked = plan(tmp_path, module.SWEEP, scale=scale, overrides={})
    assert len({(run.data.name, run.data.clients) for run in asked.space.bases.values()}) == 1
    asked.describe(Console(soft_wrap=True))
    assert "regime.tau_a = 1 … 5  (searched)" in capsys.readouterr().out
    assert not (tmp_path / "joint").exists()
