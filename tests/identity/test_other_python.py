"""Runs with custom code that another version of Python has stored are reused, unless it differs."""

from pathlib import Path

import pytest

import fedscale as fs
from fedscale.config import other_pythons
from fedscale.identity import code, portable_hash, translation
from tests.support.edited_project import SMALL, sweep

METHOD = """
import os
import torch.nn.functional as F
import fedscale as fs

SCALE = {scale}

def scaled(loss):
    return SCALE * loss

class Mine(fs.Algorithm):
    smoothing: float = 0.1

    def client_loss(self, client, outputs, y):
        return scaled(F.cross_entropy(outputs, y, label_smoothing=self.smoothing))
"""
FROM_ENVIRONMENT = 'float(os.environ["SCALE"])'
pytestmark = pytest.mark.usefixtures("project")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCALE", "2")
    monkeypatch.setattr(translation, "_translate", None)
    yield
    portable_hash.foreign_hashes.clear()


@pytest.fixture
def change_python(monkeypatch):
    """Return a function after which all code has other bytecode, as in a later Python."""

    def change():
        monkeypatch.setattr(code, "NO_OPS", code.NO_OPS | {"RETURN_VALUE"})
        monkeypatch.setattr(code, "_cache", {})
        for module in (portable_hash, other_pythons):
            monkeypatch.setattr(module, "THIS_PYTHON", "3.99")

    return change


def write_method(scale="2.0"):
    Path("mine.py").write_text(METHOD.format(scale=scale))


def run_id(method="mine.py:Mine"):
    return fs.run(fs.preset(method, **SMALL), results="results").config.run_id


def stored(name="main"):
    runs = fs.load(f"results/{name}", "runs", replaced=True)
    return runs[["run_id", "start", "seconds", "version_status"]].to_numpy().tolist()


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_single_run_keeps_its_id_and_loads_without_a_warning(change_python):
    write_method(FROM_ENVIRONMENT)
    original = run_id()
    change_python()
    assert fs.preset("mine.py:Mine", **SMALL).run_id != original
    assert fs.load_run("results/runs", original, algorithm="mine.py:Mine").config.run_id == original
    assert [run_id(), run_id()] == [original, original]
    assert fs.load("results/runs", "runs")["version_status"].tolist() == ["current"]


@pytest.mark.parametrize("change", ["value", "code"])
def test_other_values_and_edits_give_new_runs(change, change_python, monkeypatch):
    write_method(FROM_ENVIRONMENT)
    original = run_id()
    change_python()
    source = Path("mine.py").read_text()
    if change == "value":
        monkeypatch.setenv("SCALE", "3")
        source += "\n"  # The file is then imported again.
    else:
        source = source.replace("SCALE * loss", "SCALE + loss")
    Path("mine.py").write_text(source)
    assert run_id() != original


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("options", ["", "--tune 2"])
def test_a_sweep_trains_only_its_new_seed(options, change_python):
    write_method()
    assert sweep(f"mine.py:Mine --seeds 0 {options}") == 0
    before = stored()
    trials = stored("main-validation") if options else None
    change_python()
    assert sweep(f"mine.py:Mine --seeds 0,1 {options}") == 0
    assert stored()[:1] == before and [run[-1] for run in stored()] == ["current"] * 2
    assert fs.load("results/main", "runs")["algorithm.code"].nunique() == 1
    assert not options or stored("main-validation") == trials


def test_a_decorator_of_pytorch_keeps_the_portable_hash_that_earlier_releases_stored():
    file = Path(__file__).parents[1] / "released/326b504d/parts/gossip.py"
    config = fs.preset(f"{file}:SlowMomentum", **SMALL)
    assert portable_hash.portable_hash(type(config.algorithm)) == "1e3713779a161521"
