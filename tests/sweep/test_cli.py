"""The informational commands."""

import fedscale
from fedscale.cli import cli
from fedscale.methods import METHODS
from fedscale.sweep.options import run_command


def test_version(capsys):
    assert run_command(cli, ["--version"]) == 0
    assert capsys.readouterr().out == f"fedscale {fedscale.__version__}\n"


def test_methods_prints_one_line_with_summary_and_paper_per_method(capsys):
    assert run_command(cli, ["methods"]) == 0
    rows = {line.split()[0]: line for line in capsys.readouterr().out.splitlines()[1:]}
    assert rows.keys() == METHODS.keys() and "McMahan" in rows["fedavg"]
    for name, method in METHODS.items():
        assert method.summary in rows[name] and method.paper in rows[name]
