"""User files next to a script neither shadow fedscale's imports nor are shadowed by them."""

import subprocess
import sys

import pytest

from tests.support import records


def python(folder, code):
    (folder / "go.py").write_text(code)
    done = subprocess.run(
        [sys.executable, "-B", "go.py"], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_user_files_may_have_the_names_of_fedscales_folders(tmp_path):
    records.write_sweep(tmp_path / "results", epsilons=(0.1, 1.0))
    (tmp_path / "analysis.py").write_text("raise SystemExit('it is mine')\n")
    for name in ("data", "sweeps", "metrics"):
        (tmp_path / f"{name}.py").write_text(f"mine = {name!r}\n")
    code = """
import fedscale
import data, metrics
from fedscale.cli.main import cli
from fedscale.report.figures.curves import epsilon_curve

fedscale.preset("dfrost", "offline")
print(data.mine, metrics.mine)
epsilon_curve(fedscale.load("results/eps"))
cli(["report"])
"""
    output = python(tmp_path, code)
    assert output.startswith("data metrics\n") and "results/figures/eps.png" in output


@pytest.mark.slow
def test_the_analysis_package_merges_with_a_user_folder(tmp_path):
    (tmp_path / "analysis").mkdir()
    (tmp_path / "analysis" / "mine.py").write_text("x = 'mine'\n")
    code = """
from analysis import common, mine

print(mine.x, common.__name__)
"""
    assert python(tmp_path, code) == "mine analysis.common\n"
