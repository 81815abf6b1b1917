"""The runnable analyses in `analysis/`, checked against NumPy."""

import importlib
import pkgutil
import runpy
import subprocess
import sys
from itertools import product

import numpy as np
import pytest

import analysis
import fedscale as fs
from analysis.ablation import ablation
from analysis.client_spread import client_spread
from analysis.communication import communication
from analysis.sensitivity import sensitivity
from fedscale.report.values import objective
from fedscale.store.parquet import store
from tests.support import grids, records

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
    # The highest mean lacks its failed run, so it ranks last, as in the sweep's table.
    np.testing.assert_allclose(table["mean"], [0.61, 0.4, 0.31, 0.21, 0.71])
    np.testing.assert_allclose(table["gap"], [0, -0.21, -0.3, -0.4, 0.1])
    assert table["seeds"].tolist() == [2] * 5 and table["name"][1] == "baseline"


@pytest.mark.slow
def test_sensitivity(folder):
    table = sensitivity(folder)
    assert table["setting"].tolist() == ["merge.epsilon"] * 2 + ["merge.lam"] * 2
    best = {(row["setting"], row["best"], row["worst"]) for _, row in table.iterrows()}
    assert best == {
        ("merge.epsilon", 0.5, 0.1),
        ("merge.epsilon", 0.1, 0.5),  # At λ = 0.2, ε = 0.5 has a failed run.
        ("merge.lam", 0.2, 0.1),
        ("merge.lam", 0.1, 0.2),
    }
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


@pytest.fixture
def run_script(monkeypatch, capsys):
    def run(analyse, path):
        monkeypatch.setattr(sys, "argv", ["analysis", str(path)])
        runpy.run_path(analyse.__code__.co_filename, run_name="__main__")
        return capsys.readouterr().out

    return run


def assert_describes_the_runs(printed):
    assert "10 completed, 1 failed" in printed and "dfrost" in printed
    assert "left out: 1 failed (dfrost, merge.epsilon=0.5, merge.lam=0.2)" in printed


@pytest.mark.slow
@pytest.mark.parametrize("analyse", [sensitivity, communication, client_spread])
def test_command_line(analyse, folder, run_script):
    assert_describes_the_runs(run_script(analyse, folder))


@pytest.mark.slow
def test_the_shared_command_line_takes_a_folder_of_sweeps(folder, run_script, capsys):
    everything = run_script(ablation, folder.parent)
    printed = run_script(ablation, folder)
    assert_describes_the_runs(printed)
    assert printed in everything and "No completed runs" in everything
    with pytest.raises(SystemExit, match="2"):
        run_script(ablation, folder / "missing")
    assert capsys.readouterr().err.count("\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("analyse", [sensitivity, communication, client_spread])
def test_a_sweep_of_one_run_can_be_analysed(analyse, folder, run_script):
    assert "1 completed" in run_script(analyse, folder.parent / "single")


def write_folds(root, missing=None):
    """Write runs with the accuracy ε + fold / 10 + seed / 100."""
    for epsilon, fold, seed in product((0.1, 0.5), range(3), (0, 2)):
        config = records.config(seed, 2, epsilon=epsilon)
        config["data"] |= {"folds": 3, "fold": fold}
        if (epsilon, fold, seed) != missing:
            records.write(root, "s", config, accuracy=epsilon + fold / 10 + seed / 100)
    return root / "s"


@pytest.mark.slow
def test_folds_are_averaged_within_each_seed(tmp_path):
    folder = write_folds(tmp_path)
    std = np.std([0, 0.02], ddof=1)
    table = ablation(folder)
    np.testing.assert_allclose(table[["seeds", "mean", "std"]], [[2, 0.61, std], [2, 0.21, std]])
    np.testing.assert_allclose(sensitivity(folder)[["range", "seed_std"]], [[0.4, std]])
    np.testing.assert_allclose(communication(folder)["std"], [std, std])


@pytest.mark.slow
def test_a_seed_that_lacks_a_fold_is_left_out(tmp_path):
    folder = write_folds(tmp_path, missing=(0.5, 0, 2))
    np.testing.assert_allclose(ablation(folder)[["seeds", "mean"]], [[1, 0.6], [2, 0.21]])
    assert set(sensitivity(folder)["setting"]) == {"merge.epsilon"}


def test_neither_a_lone_survivor_nor_a_diverged_value_is_best(tmp_path):
    for (rate, score), seed in product({0.01: 0.4, 0.1: 0.5, 1: 0.9, 10: 0.9}.items(), range(3)):
        status = "diverged" if rate == 10 or (rate == 1 and seed > 0) else "completed"
        grids.write(tmp_path, {"local.lr": rate}, seed, score, status=status)
    (row,) = sensitivity(tmp_path / "s").to_dict("records")
    assert (row["best"], row["worst"], row["seeds"], row["lost"]) == (0.1, 10, 0, 5)


def test_the_sweeps_objective_ranks_the_rows(tmp_path):
    for rate, score, loss in [(0.01, 0.4, 1.0), (0.1, 0.5, 3.0)]:
        grids.write(tmp_path, {"local.lr": rate}, 0, score, loss=loss)
    objective.save(tmp_path / "s", "loss:min")
    table = ablation(tmp_path / "s")[["metric", "local.lr", "mean", "gap"]]
    assert table.to_numpy().tolist() == [["loss", 0.01, 1, 0], ["loss", 0.1, 3, 2]]
    assert sensitivity(tmp_path / "s")["best"].tolist() == [0.01]


@pytest.mark.slow
def test_tuned_values_are_no_settings_of_the_grid(tmp_path, without_ray):
    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}
    grid = {"local.batch_size": (20, 40), "local.lr": fs.Axis(low=1e-4, high=0.1, log=True)}
    sweep = fs.Sweep("fedavg", grid=grid, tune=2, tune_repeats=3, name="s", overrides=small)
    sweep.run(results=str(tmp_path))
    folder = tmp_path / "s"
    assert fs.load(folder, "runs")["local.lr"].nunique() > 1
    assert ablation(folder)["seeds"].tolist() == [3, 3]
    assert sensitivity(folder)["setting"].tolist() == ["local.batch_size"]
    assert len(communication(folder)) == 2 and len(client_spread(folder)) == 4


@pytest.mark.slow
def test_a_search_has_a_true_reason_for_no_sensitivity(tmp_path, run_script):
    for value in (0.1, 0.2):
        records.write(tmp_path, "s", records.config(epsilon=value, lam=value))
    assert "differ in just one setting" in run_script(sensitivity, tmp_path)


def test_every_re_export_is_the_original_object():
    for info in pkgutil.iter_modules(analysis.__path__, "analysis."):
        module = importlib.import_module(info.name)
        for name, value in vars(getattr(module, "_module", module)).items():
            assert name.startswith("_") or getattr(module, name) is value


def test_a_users_analysis_folder_adds_to_the_shipped_scripts(tmp_path):
    (tmp_path / "analysis").mkdir()
    (tmp_path / "analysis/ablation.py").write_text("print('mine')")
    code = "import importlib.util as u, analysis.ablation; assert u.find_spec('analysis.common')"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True)
    assert (done.returncode, done.stdout) == (0, b"mine\n")
