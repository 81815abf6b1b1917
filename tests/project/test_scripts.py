"""Each sweep script has a valid grid without duplicate runs, and a report."""

import importlib.util
import inspect
import json
import shlex
from pathlib import Path

import pandas as pd
import pytest
from matplotlib.figure import Figure

from analysis.published import resolve_command
from fedscale.sweep import Request, Sweep
from fedscale.sweep._output import summary
from fedscale.sweep.plan import Plan
from tests.support import records

SCRIPTS = sorted((Path(__file__).parents[2] / "sweeps").glob("*.py"))
EXCLUDED = "dolly", "flamby_heart", "joint", "language_prompts"
"""A search and sweeps that need downloads; other test files cover them."""
SCRIPTS = [path for path in SCRIPTS if path.stem not in EXCLUDED]
SCRIPTS = [path for path in SCRIPTS if not path.stem.endswith("_tuned")]  # see test_tuning.py


def load(path) -> Sweep:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.SWEEP


def declaration(sweep):
    """Return the keys of a sweep's declared report, and what determines the report's code path."""
    arguments = inspect.getclosurevars(sweep.report).nonlocals
    arguments |= inspect.getclosurevars(arguments["write_scale"]).nonlocals
    keys = [arguments["key"]] if isinstance(arguments["key"], str) else arguments["key"]
    has_further_axes = bool(sweep.axes.keys() - keys)
    kind = (arguments["function"], arguments["figure"], has_further_axes, *arguments["options"])
    return keys, kind


def one_script_per_report():
    """Return the first script with each kind of report."""
    first = {}
    for path in SCRIPTS:
        first.setdefault(declaration(load(path))[1], path)
    return list(first.values())


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["offline", "paper"])
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_the_grid_is_valid(path, scale):
    sweep = load(path)
    assert sweep.name == path.stem and sweep.report is not None
    request = Request(scale=scale, seeds=sweep.seeds, address="local")
    plan = Plan.make(sweep, request)
    assert len(sweep.seeds) >= 2, "a spread needs two seeds"
    assert len(plan.run_ids) == len(plan.grid), "two points of the grid are one run"
    values = 1
    for axis in plan.sweep.axes.values():
        values *= len(axis.values)
    points = len(sweep.methods) * max(1, len(sweep.cases_at(scale))) * values
    assert len(plan.grid) == (points + len(sweep.references)) * len(sweep.seeds)
    assert all(config.scale == scale for config, _ in plan.grid)
    swept = {"case", "method"}.union(plan.sweep.axes, *sweep.cases_at(scale).values())
    assert set(declaration(sweep)[0]) <= swept, "the report's axis is not swept"


@pytest.mark.slow
@pytest.mark.parametrize("path", one_script_per_report(), ids=lambda path: path.stem)
def test_the_report_has_every_point_of_the_grid(path, tmp_path, monkeypatch):
    # Skip rendering, which takes seconds per figure; tests/report covers it.
    monkeypatch.setattr(Figure, "savefig", lambda _, sink, **__: sink.write(b"figure"))
    sweep = load(path)
    plan = Plan.make(sweep, Request(seeds=(0,), address="local", results=str(tmp_path)))
    for number, (config, label) in enumerate(plan.grid):
        keys = json.loads(config.json_text())
        keys["rounds"] = min(keys["rounds"], 2)  # files are written per round
        records.write(tmp_path, sweep.name, keys, label=label, accuracy=0.3 + 0.001 * number)
    written = [Path(name) for name in sweep.report(str(tmp_path), sweep.name)]
    assert all(name.is_file() and name.stat().st_size for name in written)
    assert {name.suffix for name in written} == {".csv", ".tex", ".png", ".svg"}
    table = pd.read_csv(tmp_path / "figures" / f"{sweep.name}.csv")
    assert len(table.columns) == len(set(table.columns))
    assert len(table) == len(plan.grid) and set(table["runs"]) == {1}


@pytest.mark.slow_except("dfrost_barycenter")
@pytest.mark.parametrize(
    "path", [p for p in SCRIPTS if "advice=" in p.read_text()], ids=lambda p: p.stem
)
def test_advice_works_outside_a_checkout_and_keeps_the_results_folder(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    plan = Plan.make(load(path), Request(seeds=(0,), address="local", results="my results"))
    for command in summary._next_command(plan).split(", or "):
        assert shlex.split(command)[0] == "fedscale"
        assert resolve_command(command).request.results == plan.request.results
