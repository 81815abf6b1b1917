"""All views choose the same best row, print the same digits and name the same swept setting."""

from itertools import product

import pandas as pd
import pytest
from optuna.distributions import FloatDistribution
from rich.console import Console

import fedscale as fs
from fedscale.report import simulated_time, watch
from fedscale.report.html import html_report
from fedscale.report.options import ReportOptions
from fedscale.report.search.pareto.front import trade_off
from fedscale.report.values import rank, swept_references
from fedscale.report.values.view import SweepView
from tests.support import grids, shown_tables
from tests.support.summaries import summary_of

EPS = "merge.epsilon"


def test_lost_runs_rank_last_and_a_tie_goes_to_the_earlier_trial():
    means = pd.Series([0.1 + 0.2, 0.3, 0.9, None, 0.2], index=[*"abcde"])
    has_lost_runs = pd.Series([False, False, True, True, False], index=means.index)
    trials = pd.Series([9, 2, 1, 3, 4], index=means.index)
    assert [*rank.best_first(means, has_lost_runs, trials)] == [*"baecd"]
    assert [*rank.best_first(means[["b", "a"]])] == [*"ba"]


@pytest.mark.slow
def test_a_tie_in_a_search_has_one_winner(tmp_path):
    by_trial = iter([0.1] * 3 + [0.3, 0.2, 0.1] + [0.1, 0.2, 0.3])
    search = grids.search(tmp_path, {EPS: FloatDistribution(0, 1)}, lambda *_: next(by_trial), 3)
    assert search.told[2] > search.told[1], "they differ by a rounding error"
    view = SweepView.load(tmp_path / "s")
    rows = view.ranked(view.summary).rows
    assert rows["trial"].tolist() == [2, 3, 1] and pd.isna(rows["difference"].iloc[0])
    assert fs.load_study(tmp_path / "s").best_trial.user_attrs["trial"] == 2
    assert search.findings()[0].startswith(f"best of the search: {EPS}={search.points[1][EPS]:.4g}")


@pytest.mark.slow
def test_the_table_and_the_export_round_a_half_alike(tmp_path):
    for step, seed in product(range(20), range(2)):
        grids.write(tmp_path, {EPS: step + 1}, seed, (670 + step + seed) / 1000)
    table = shown_tables.page_table(html_report.sweep_data(tmp_path / "s", "s")["comparison"])
    lines = fs.compare(tmp_path, rows=EPS).to_markdown().replace("*", "").splitlines()
    assert {f"| {row[EPS]} | {row['accuracy %']} |" for row in table} <= {*lines}


def test_the_time_targets_ignore_a_lucky_seed():
    runs = [("a", 0.6, "completed"), ("b", 0.9, "completed"), ("b", None, "diverged")]
    timed = pd.DataFrame(runs, columns=["name", "score", "status"])
    timed = timed.assign(run_id=[*"xyz"], accuracy_mean=timed["score"])
    assert simulated_time._default_targets(timed, ["name"]) == [0.3, 0.45, 0.57]


@pytest.mark.slow
def test_a_reference_at_one_of_two_values_leaves_the_setting_swept(tmp_path):
    grids.write(tmp_path, {EPS: 0.1}, 0, 0.3, label="default")
    grids.write(tmp_path, {EPS: 0.2}, 0, 0.5)
    folder = tmp_path / "s"
    (run_id,) = fs.load(folder, "runs", {"reference": True})["run_id"]
    swept_references.add(folder, {run_id: ""})
    assert EPS in summary_of(folder).rows
    assert EPS in fs.load(folder, "runs", short=True).attrs["keys"]
    view = SweepView.load(folder)
    options = ReportOptions(objective="accuracy,total_bytes_sent")
    assert trade_off(view.rounds, view.runs, options, view.swept_keys).front[EPS].tolist() == [0.2]
    console = Console(width=200, record=True)
    console.print(watch.render_status(tmp_path, ["s"]))
    assert EPS in console.export_text()
