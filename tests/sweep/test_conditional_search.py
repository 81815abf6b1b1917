"""Conditional search spaces, in which methods and components have different settings."""

import importlib.util
import json
from pathlib import Path

import pytest
from rich.console import Console

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.report.search.importance import format_importances
from fedscale.sweep import Axis, Request, Sweep
from fedscale.sweep.estimates import dry_run
from fedscale.sweep.planning.plan import Plan

JOINT = Path(__file__).parents[2] / "sweeps" / "joint.py"
SPACE = {
    "merge.epsilon": Axis(low=1e-3, high=1, log=True),
    "regime.tau_a": Axis(low=1, high=5),
    "local.mu": Axis((0.1, 1.0)),
}
KEYS_BY_METHOD = {
    "dfrost": {"merge.epsilon"},
    "fedopal": {"local.mu"},
    "ssdfl": {"regime.tau_a"},
    "fedavg": set(),
}


def plan(results, sweep, **flags):
    base = {"search": "optuna", "num_samples": 40, "seeds": (0,), "workers": 0, "address": "local"}
    return Plan.make(sweep, Request(results=str(results), **{**base, **flags}))


def optimize(study, until, value):
    while len(study.told) < until:
        number = study.next()
        study.tell(number, value(study.points[number]))
    return study


@pytest.mark.slow
def test_only_the_chosen_methods_settings_are_sampled(tmp_path):
    study = plan(tmp_path, Sweep([*KEYS_BY_METHOD], grid=SPACE)).study
    points = [study.points[study.next()] for _ in range(16)]
    assert {point["method"] for point in points} == {*KEYS_BY_METHOD}
    for point in points:
        assert point.keys() - {"method"} == KEYS_BY_METHOD[point["method"]]
    assert {type(p["regime.tau_a"]) for p in points if "regime.tau_a" in p} == {int}


def test_only_the_chosen_components_settings_are_sampled(tmp_path):
    class Half(fs.Merge):
        share: float = 0.5

        def merge(self, near):
            return near.each(lambda v: self.share * v.sum(0))

    grid = {"merge.share": Axis(low=0, high=1), "merge.epsilon": Axis(low=1e-3, high=1, log=True)}
    sweep = Sweep("dpsgd_pt", grid={**grid, "merge": ["mean", "ot", Half(), Half(share=0.1)]})
    planned = plan(tmp_path, sweep)
    study = planned.study
    for _ in range(10):
        point = study.points[study.next()]
        named = point["merge"].partition("(")[0].rpartition(".")[2]
        expected = {"mean": set(), "ot": {"merge.epsilon"}, "Half": {"merge.share"}}[named]
        assert point.keys() - {"merge"} == expected
        run = planned.space.run(point, 3)
        assert run.seed == 3 and all(run.flat()[key] == point[key] for key in expected)
    assert json.loads((tmp_path / sweep.name / "_search.json").read_text())[-1]["events"]


def test_optional_server_optimizer_can_be_searched(tmp_path):
    grid = {"server.lr": Axis(low=0.1, high=1)}
    space = plan(tmp_path, Sweep(["fedavg", "dpsgd"], grid=grid)).space
    assert space.applies({"method": "fedavg"}, "server.lr")
    assert not space.applies({"method": "dpsgd"}, "server.lr")
    assert space.run({"method": "fedavg", "server.lr": 0.5}).server.lr == 0.5
    space = plan(tmp_path, Sweep("fedavg", grid={**grid, "server.name": ["none", "adam"]})).space
    assert space.applies({}, "server.name") and space.applies({"server.name": "adam"}, "server.lr")
    assert not space.applies({"server.name": "none"}, "server.lr")


@pytest.mark.slow
def test_conditional_search_resumes_and_reports_importances(tmp_path):
    def value(point):
        return point.get("regime.tau_a", 0) / 5 + 0.1 * (point["method"] == "dfrost")

    sweep = Sweep([*KEYS_BY_METHOD], grid=SPACE, name="joint")
    uninterrupted = optimize(plan(tmp_path / "whole", sweep).study, 40, value)
    optimize(plan(tmp_path / "cut", sweep).study, 13, value)
    resumed = optimize(plan(tmp_path / "cut", sweep).study, 16, value)
    assert resumed.points == uninterrupted.points[:16]
    assert resumed.told == {number: uninterrupted.told[number] for number in range(16)}
    best, title, *lines = uninterrupted.findings()
    assert best == "best of the search: method=ssdfl, regime.tau_a=5 (accuracy_mean 1.0000)"
    assert "accuracy_mean" in title and "main effects" in title
    assert lines[0].startswith("  all: method 1.00 (")
    # With one seed, five trials are too few for the test, even in a perfect order.
    assert "  ssdfl: the differences between the trials could be noise" in lines
    study = fs.load_study(uninterrupted.place)
    for trial in study.get_trials(deepcopy=False):
        trial.set_user_attr("scores", {seed: trial.value + seed for seed in range(3)})
    assert "  ssdfl: regime.tau_a 1.00 (" in "\n".join(format_importances(study, "accuracy_mean"))
    assert any(line.startswith("  dfrost: ") for line in lines)


@pytest.mark.parametrize(
    ("grid", "message"),
    [
        ({"regime.tau_a": Axis(low=1, high=5)}, "tau_a belongs to"),
        ({"merge.epsilon": Axis(low=-1, high=5)}, "merge.epsilon=-1"),
        ({"prompts.count": Axis(low=1, high=4.5)}, "whole numbers"),
        ({}, "no hyperparameter to search"),
    ],
)
def test_invalid_space_is_rejected(tmp_path, grid, message):
    with pytest.raises(ConfigError, match=message) as caught:
        plan(tmp_path, Sweep("dfrost", grid=grid))
    assert "\n" not in str(caught.value)
    if grid:
        with pytest.raises(ConfigError, match="a range needs a search"):
            plan(tmp_path, Sweep("dfrost", grid=grid), search="grid")


@pytest.mark.slow_except("offline")
@pytest.mark.parametrize("scale", ["offline", "paper"])
def test_joint_script_compares_methods_on_the_same_data(tmp_path, scale, capsys):
    spec = importlib.util.spec_from_file_location("joint", JOINT)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    planned = plan(tmp_path, module.SWEEP, scale=scale, overrides={})
    assert len({(run.data.name, run.data.clients) for run in planned.space.bases.values()}) == 1
    dry_run.describe(planned, Console(soft_wrap=True))
    assert "regime.tau_a = 1 … 5  (searched)" in capsys.readouterr().out
    assert not (tmp_path / "joint").exists()


def test_upper_bounds_are_checked_before_the_search_starts(tmp_path):
    assert plan(tmp_path, Sweep("fedavg", grid={"optimizer.momentum": Axis(low=0, high=1)})).space
    with pytest.raises(ConfigError, match=r"optimizer\.momentum=2"):
        plan(tmp_path, Sweep("fedavg", grid={"optimizer.momentum": Axis(low=0, high=2)}))
