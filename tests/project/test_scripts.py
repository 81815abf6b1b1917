"""Each sweep script has a valid grid without duplicate runs, and a report."""

import importlib.util
import inspect
import json
import re
import shlex
from pathlib import Path

import pandas as pd
import pytest
from matplotlib.figure import Figure

from fedscale.config import ConfigError
from fedscale.sweep import Request, Sweep
from fedscale.sweep.output import summary
from fedscale.sweep.planning.plan import Plan
from tests.support import records
from tools.manual.published import resolve_command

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
    kind = (arguments["function"], arguments["figure"], has_further_axes, *arguments["arguments"])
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


def next_command(advice, *words):
    sweep = Sweep("fedavg", grid={"local.lr": (0.1,)}, name="first", advice=advice)
    flags = {"scale": "offline", "search": "grid", "num_samples": None, "results": "my results"}
    sweep, request = sweep._with_arguments(words, seeds=(0,), address="local", **flags)
    return summary._next_command(Plan.make(sweep, request))


def test_advice_keeps_the_results_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    commands = next_command("fedscale sweep fedprox, or fedscale sweep scaffold").split(", or ")
    folders = [Path(resolve_command(command).request.results).name for command in commands]
    assert folders == ["my results"] * 2


@pytest.mark.parametrize("word", ["data.name=scenes", "local.lr=0.3", "data.alpha=1,2"])
def test_advice_that_would_drop_the_typed_settings_is_not_printed(word, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert shlex.split(next_command("fedscale sweep fedprox", word))[1] == "report"
    assert next_command("python plot.py", word) == "python plot.py"


def test_no_script_has_advice_that_its_copies_would_inherit():
    assert not [path.stem for path in SCRIPTS if "advice=" in path.read_text()]


def copy_with_other_key(name, key, values, folder):
    """Load a copy of a script whose first axis is replaced."""
    source = (SCRIPTS[0].parent / f"{name}.py").read_text()
    first_axis = r'(?<= grid=\{)"[\w.]+": (Axis\(.*\)(?=\})|\(.*?\))'
    edited, count = re.subn(first_axis, f'"{key}": {values}', source)
    assert count == 1
    (folder / "mine.py").write_text(edited)
    return load(folder / "mine.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "key", "values"),
    [
        ("dfrost_eps", "graph.name", ("ring", "complete")),
        ("dfrost_lambda", "prompts.count", (4, 8)),
        ("fedopal_mu", "local.prompt_lr", (0.01, 0.1)),
        ("ssdfl_periods", "graph.probability", (0.3, 0.5)),
    ],
)
def test_a_copy_with_another_key_reports_that_key(name, key, values, tmp_path, monkeypatch):
    monkeypatch.setattr(Figure, "savefig", lambda _, sink, **__: sink.write(b"figure"))
    sweep = copy_with_other_key(name, key, values, tmp_path)
    plan = Plan.make(sweep, Request(seeds=(0,), address="local", results=str(tmp_path)))
    for number, (config, label) in enumerate(plan.grid):
        keys = json.loads(config.json_text()) | {"rounds": 2}
        records.write(tmp_path, sweep.name, keys, label=label, accuracy=0.3 + 0.001 * number)
    sweep.report(str(tmp_path), sweep.name)
    table = pd.read_csv(tmp_path / "figures" / f"{sweep.name}.csv")
    assert len(table) == len(plan.grid) and set(values) <= set(table[key])


def test_a_leftover_paper_grid_is_refused_at_its_scale(tmp_path):
    sweep = copy_with_other_key("dfrost_eps", "merge.steps", (1, 50), tmp_path)
    with pytest.raises(ConfigError, match=r"merge\.epsilon is not a key of grid; remove it"):
        Plan.make(sweep, Request(scale="paper", address="local"))
