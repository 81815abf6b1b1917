"""Built-in sweeps, run by name and included in the wheel."""

import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from fedscale.cli.main import cli
from fedscale.config import ConfigError
from fedscale.config.methods import METHODS
from fedscale.sweep import shipped
from fedscale.sweep.options import run_command

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_wheel_contains_sweeps_claims_and_html_template(tmp_path):
    pytest.importorskip("setuptools")
    source = tmp_path / "source"
    for name in ("fedscale", "analysis", "sweeps", "clusters", "tools"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    baselines = "fedscale/benchmarks/example.baselines.jsonl"
    (source / baselines).touch()
    code = f"import setuptools.build_meta as build; build.build_wheel({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", code], cwd=source, check=True, capture_output=True)
    names = zipfile.ZipFile(next(tmp_path.glob("*.whl"))).namelist()
    scripts = {f"fedscale/scripts/{path.name}" for path in (ROOT / "sweeps").glob("*.py")}
    scripts |= {"fedscale/clusters/slurm.sh", baselines}
    page = {f"fedscale/report/html/{name}" for name in ("page.html", "page.css", "scripts/page.js")}
    assert scripts | page | {"fedscale/report/claims.csv"} <= {*names}
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {
        "analysis",
        "fedscale",
        "fedscale_sweeps",
    }


def test_sweep_by_name_equals_its_script(capsys, monkeypatch):
    assert run_command(cli, ["sweep", "ssdfl_graphs", "rounds=3", "--dry-run"]) == 0
    by_name = capsys.readouterr().out
    script = shipped.load(shipped.scripts()["ssdfl_graphs"])
    monkeypatch.setattr(sys, "argv", ["x", "rounds=3", "--dry-run"])
    with pytest.raises(SystemExit):
        script.main()
    assert capsys.readouterr().out == by_name
    assert "seed = 0, 1  (each run once)" in by_name


def test_listing_and_hints_for_unknown_names(capsys):
    assert run_command(cli, ["sweep", "--list"]) == run_command(cli, ["sweep"]) == 0
    output = capsys.readouterr().out
    assert re.search(r"(?m)^dfrost_local +\w+", output)
    names = re.findall(r"(?m)^(\w+)  ", shipped.format_list())
    assert names[:4] == ["dfrost_eps", "dfrost_lambda", "fedopal_mu", "ssdfl_periods"]
    assert sorted(names) == sorted(shipped.scripts())
    assert shipped.scripts().keys() & METHODS.keys() == {"fedopal_gossip"}
    assert shipped.find("fedopal_gossip") is None
    assert re.search(r"method of this name; for the sweep, run: \S*python", capsys.readouterr().out)
    for argument, hint in {
        "dfrost_esp": "did you mean dfrost_eps",
        "sweeps/dfrost_eps.py": "run: fedscale sweep dfrost_eps",
        "mine.py": "run: python mine.py",
    }.items():
        with pytest.raises(ConfigError, match=hint):
            shipped.find(argument)


def test_save_copies_a_built_in_script(tmp_path, capsys):
    assert run_command(cli, ["sweep", "joint", "--save", str(tmp_path / "mine.py")]) == 0
    assert (tmp_path / "mine.py").read_text() == (ROOT / "sweeps" / "joint.py").read_text()
