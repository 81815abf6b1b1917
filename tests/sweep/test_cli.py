"""The informational commands."""

import subprocess
import sys

import pytest

import fedscale
from fedscale.cli.main import cli
from fedscale.config import method_list
from fedscale.config.methods import METHODS
from fedscale.sweep.options import run_command


def test_version(capsys):
    assert run_command(cli, ["--version"]) == 0
    assert capsys.readouterr().out == f"fedscale {fedscale.__version__}\n"


def test_methods_prints_one_line_with_summary_and_paper_per_method(capsys):
    assert run_command(cli, ["methods"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["Averaging:", "method", "fedavg"]
    rows = {line.split()[0]: line for line in lines[2:] if line and not line.endswith(":")}
    assert rows.keys() == METHODS.keys() and "McMahan" in rows["fedavg"]
    for name, method in METHODS.items():
        assert all(text in rows[name] for text in (method.summary, method.paper, method.sends))
    servers = {"fedavg": "optional", "fedadam": "required", "fedbuff": "required"}
    servers |= {"tthf": "required", "dfrost": "none", "local": "none"}
    assert {name: rows[name].split()[1] for name in servers} == servers


def test_methods_describes_one_method(capsys):
    assert run_command(cli, ["methods", "ditto"]) == 0
    text = capsys.readouterr().out
    assert "ditto.py" in text and "local.lam=0.1" in text and "pull towards the global" in text
    assert run_command(cli, ["methods", "dito"]) == 2
    assert "did you mean ditto?" in capsys.readouterr().err


@pytest.mark.slow
def test_every_method_can_be_described():
    assert all(".py)" in method_list.describe(name) for name in METHODS)


def test_the_index_of_methods_is_current():
    defined = {name: [*method_list.Entry.of(name)] for name in METHODS}
    assert defined == method_list.INDEX, "run python -m tools.manual.method_table"


def test_a_method_that_the_index_lacks_is_listed(monkeypatch):
    complete = method_list.indexed()
    monkeypatch.delitem(method_list.INDEX, "fedlc")
    assert method_list.indexed() == complete


@pytest.mark.slow
def test_listing_methods_and_benchmarks_imports_neither_torch_nor_ray():
    program = """
import sys
from fedscale.cli.main import cli, run_command
for command in ("methods", "benchmarks", "benchmarks fmnist-ring-v3"):
    assert run_command(cli, command.split()) == 0
assert not {"torch", "ray"} & {*sys.modules}
"""
    subprocess.run([sys.executable, "-c", program], check=True, stdout=subprocess.DEVNULL)


@pytest.mark.parametrize("command", ["run", "sweep"])
def test_a_file_without_a_class_gets_a_hint(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    source = "class Net(nn.Module): ...\nclass Mine(fs.Algorithm): ...\nraise SystemExit"
    (tmp_path / "mine.py").write_text(source)
    assert run_command(cli, [command, "mine.py"]) == 2
    assert capsys.readouterr().err.endswith("add its fs.Algorithm, as in mine.py:Mine\n")
    assert run_command(cli, [command, "fedavg,absent.py" if command == "sweep" else "absent.py"])
    assert capsys.readouterr().err.endswith("as in absent.py:CLASS\n")
