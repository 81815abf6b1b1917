"""Runs on a subset of their dataset give its sample counts wherever their results appear."""

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import subsets
from fedscale.report import dispatch
from fedscale.report.figures import titles
from fedscale.report.html import html_report
from fedscale.report.values.view import SweepView
from fedscale.sweep.options import run_command
from tests.support import records

FMNIST = {"name": "fmnist", "train_size": 2000, "test_size": 500}
COUNTS = "2,000 of 60,000 training and 500 of 10,000 test samples"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (FMNIST, COUNTS),
        (FMNIST | {"train_size": 0, "test_size": 0}, None),
        (FMNIST | {"train_size": 60_000, "test_size": 10**6}, None),
        (FMNIST | {"train_size": 0}, "60,000 training and 500 of 10,000 test samples"),
        (FMNIST | {"train_size": 2005, "validation": 0.1}, "2,000 of 60,000 training samples"),
        (FMNIST | {"name": "offline"}, "6,800 of 10,800 training and 1,794 of 2,294 test samples"),
        ({"name": "gone.csv", "sha256": "0" * 64, "train_size": 40}, "40 training samples"),
    ],
)
def test_counts_follow_from_the_settings(settings, expected):
    subset = subsets.subset_of({f"data.{key}": value for key, value in settings.items()})
    assert (subset and subset.counts()) == expected


def test_a_run_logs_its_true_counts(caplog):
    samples, labels = np.random.default_rng(0).random((100, 3)), np.arange(100) < 10
    keys = {"backbone.name": "linear", "data.clients": 2, "data.partition": "iid", "rounds": 1}
    run = fs.preset("fedavg", data=(samples, labels), **keys, **{"data.train_size": 40})
    stored = run.flat() | {"warnings": fs.run(run).summary["warnings"]}
    assert len(run.data.load().train) == 28  # The small class has only 8 training samples.
    assert "28 of 80 training and 20 test samples is used" in caplog.text
    assert subsets.subset_of(stored).train == (28, 80)


def test_the_command_prints_the_counts(capsys):
    words = [
        "run",
        "fedavg",
        "backbone.name=linear",
        "rounds=1",
        "data.clients=2",
        "data.train_size=40",
    ]
    assert run_command(cli, words) == 0
    printed = capsys.readouterr()
    assert "40 of 6,000 training and 500 of 1,000 test" in printed.out and not printed.err


def stored_sweep(folder, *datasets):
    for data in datasets:
        config = records.config(0, 1)
        records.write(folder, "s", config | {"data": config["data"] | data}, accuracy=0.5)
    return fs.load(folder / "s"), fs.load(folder / "s", "runs")


@pytest.mark.slow
def test_stored_results_give_the_counts_in_every_form(tmp_path):
    rounds, _ = stored_sweep(tmp_path, FMNIST)
    dispatch.report_all(str(tmp_path), "s")
    assert COUNTS in (tmp_path / "figures/s.tex").read_text()
    row = pd.read_csv(tmp_path / "figures/s.csv").iloc[0]
    assert (row["subset.train_samples"], row["subset.test_samples"]) == (2000, 500)
    assert "2,000 training and 500 test samples" in titles.describe(rounds)
    assert COUNTS in html_report.sweep_data(tmp_path / "s", "s")["comparison"]["caption"]


def test_each_row_has_its_own_counts(tmp_path):
    whole = FMNIST | {"train_size": 0, "test_size": 0}
    rounds, runs = stored_sweep(tmp_path, whole, FMNIST, FMNIST | {"train_size": 100})
    summary = SweepView(tmp_path / "s", runs, rounds).summary
    table = summary.rows.sort_values("data.train_size")
    assert table["subset.train_samples"].tolist() == [pd.NA, 100, 2000]
    assert summary.subset.startswith("Some runs use a subset")
    assert "samples" not in titles.describe(runs[runs["data.train_size"] == 0])
