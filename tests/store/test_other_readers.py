"""Optuna, Polars, DuckDB and pandas read a sweep's results without fedscale's help."""

import shutil

import duckdb
import optuna
import pandas as pd
import pytest

import fedscale as fs
from fedscale.store.parquet import packs
from tests.support.edited_project import SMALL, fedscale, sweep

pytestmark = pytest.mark.usefixtures("project")


def read_everywhere(folder):
    pl = pytest.importorskip("polars")
    pattern = f"{folder}/*.parquet"
    return [
        pd.read_parquet(folder),
        pl.read_parquet(folder).to_pandas(),
        pl.read_parquet(pattern).to_pandas(),
        duckdb.sql(f"SELECT * FROM '{pattern}'").df(),
        duckdb.sql(f"SELECT * FROM read_parquet('{pattern}', union_by_name = true)").df(),
    ]


def assert_same_values(folder, table, keys):
    expected = fs.load(folder, table).sort_values(keys)
    for frame in read_everywhere(f"{folder}/{table}"):
        frame = frame.astype({"run_id": str}).sort_values(keys)
        for name in frame.dropna(axis=1, how="all").columns.drop("attempt_id", errors="ignore"):
            assert frame[name].dropna().tolist() == expected[name].dropna().tolist(), name


def test_parquet_readers_need_no_options(monkeypatch):
    monkeypatch.setattr(packs, "SIZE", 1)
    assert sweep("fedavg,fedlc optimizer.name=sgd,adam --seeds 0") == 0
    assert_same_values("results/main", "runs", ["run_id"])
    assert_same_values("results/main", "rounds", ["run_id", "round"])
    assert "algorithm.temperature" not in fs.load("results/main", "runs")

    assert sweep("fedprox local.mu=0.25 --seeds 0 --results theirs") == 0
    shutil.copytree("results", "theirs", dirs_exist_ok=True)
    assert pd.read_parquet("theirs/main/runs")["local.mu"].sum() == 0.25
    assert fedscale("runs clean theirs --yes") == 0
    assert_same_values("theirs/main", "runs", ["run_id"])


def test_a_study_has_the_times_and_curves_of_its_runs():
    grid = {"local.lr": fs.Axis(low=0.01, high=1)}
    settings = SMALL | {"rounds": 4, "eval_every": 2}
    search = fs.Sweep("fedavg", grid=grid, overrides=settings, name="s", search=2, seeds=2)
    search.run(address="local", workers=0, results="results")
    study = fs.load_study("results/s")
    runs = fs.load("results/s", "runs")
    starts = pd.to_datetime(runs["start"])
    ends = starts + pd.to_timedelta(runs["seconds"], unit="s")
    for trial in study.trials:
        is_own = runs["trial"] == trial.user_attrs["trial"]
        assert trial.datetime_start.astimezone() == starts[is_own].min()
        seconds = (ends[is_own].max() - starts[is_own].min()).total_seconds()
        assert trial.duration.total_seconds() == pytest.approx(seconds, abs=1e-5) != 0
        rounds = fs.load("results/s", where={"local.lr": trial.params["local.lr"], "round": [2, 4]})
        means = rounds.groupby("round")["accuracy_mean"].mean()
        assert trial.intermediate_values == pytest.approx(means.to_dict())
        assert trial.intermediate_values[4] == pytest.approx(trial.value)
    assert len(optuna.visualization.plot_intermediate_values(study).data) == 2

    assert fedscale("runs remove results/s trial=1 --yes") == 0
    removed, kept = fs.load_study("results/s").trials
    assert removed.datetime_complete == kept.datetime_start == study.trials[1].datetime_start
