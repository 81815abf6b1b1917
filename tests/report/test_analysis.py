"""The runnable analyses in `analysis/`, checked against NumPy."""

import importlib
import pkgutil
import runpy
import sys

import numpy as np
import pytest

import analysis
from analysis.ablation import ablation
from analysis.client_spread import client_spread
from analysis.communication import communication
from analysis.sensitivity import sensitivity
from fedscale.records import store
from tests.support import records

CLIENT_SCORES = np.array([0.1, 0.2, 0.4, 0.9])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A grid with accuracy ε + λ + seed / 100, a reference without ε, and a failed run."""
    root = tmp_path_factory.mktemp("analysis")
    for seed in (0, 2):
        for epsilon in (0.1, 0.5):
            for lam in (0.1, 0.2):
                config = records.config(seed, 4, epsilon=epsilon, lam=lam)
                records.write(root, "s", config, accuracy=epsilon + lam + seed / 100)
        config = records.config(seed, 4, "dpsgd") | {"merge": {"name": "mean"}}
        run_id = records.write(root, "s", config, label="baseline", accuracy=0.4)
        rows = [records.client_row(4, k, v + seed / 100) for k, v in enumerate(CLIENT_SCORES)]
        store.write_rows(root, "s", run_id, "clients", rows)
    for sweep in ("s", "failed"):
        records.write(root, sweep, records.config(7, 4, epsilon=0.5, lam=0.2), "failed", upto=2)
    records.write(root, "single", records.config())
    return root / "s"


def test_ablation(folder):
    table = ablation(folder)
    np.testing.assert_allclose(table["mean"], [0.71, 0.61, 0.4, 0.31, 0.21])
    np.testing.assert_allclose(table["gap"], [0, -0.1, -0.31, -0.4, -0.5])
    assert table["seeds"].tolist() == [2] * 5 and table["name"][2] == "baseline"


@pytest.mark.slow
def test_sensitivity(folder):
    table = sensitivity(folder)
    assert table["setting"].tolist() == ["merge.epsilon"] * 2 + ["merge.lam"] * 2
    assert table["best"].tolist() == [0.5, 0.5, 0.2, 0.2]
    np.testing.assert_allclose(table["range"], [0.4, 0.4, 0.1, 0.1])


@pytest.mark.slow
def test_communication_counts_unevaluated_rounds(folder):
    rows = communication(folder).query("name == 'baseline'")
    np.testing.assert_allclose(rows[["megabytes", "mean"]], [[0.008, 0.2], [0.016, 0.4]])


@pytest.mark.slow
def test_client_spread(folder):
    rows = client_spread(folder).query("name == 'baseline' and scope == 'global'")
    expected = [*np.quantile(CLIENT_SCORES + 0.01, [0, 0.1, 0.5, 1]), CLIENT_SCORES.std()]
    np.testing.assert_allclose(rows[["min", "p10", "median", "max", "std"]], [expected])


@pytest.mark.slow
@pytest.mark.parametrize("analyse", [ablation, sensitivity, communication, client_spread])
def test_command_line(analyse, folder, monkeypatch, capsys):
    def run(path):
        monkeypatch.setattr(sys, "argv", ["analysis", str(path)])
        runpy.run_path(analyse.__code__.co_filename, run_name="__main__")
        return capsys.readouterr().out

    one, everything = run(folder), run(folder.parent)
    assert "10 completed, 1 failed" in one and "dfrost" in one
    assert one in everything and "No completed runs" in everything
    with pytest.raises(SystemExit, match="2"):
        run(folder / "missing")
    assert capsys.readouterr().err.count("\n") == 1


def test_every_re_export_is_the_original_object():
    for info in pkgutil.iter_modules(analysis.__path__, "analysis."):
        module = importlib.import_module(info.name)
        for name, value in vars(getattr(module, "_module", module)).items():
            assert name.startswith("_") or getattr(module, name) is value
