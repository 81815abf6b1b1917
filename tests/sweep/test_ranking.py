"""`--objective` and the local score of personalized methods, in searches and in tables."""

import runpy
import shlex

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report import watch
from fedscale.report.figures import curves
from fedscale.report.html import html_report
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.values import objective, sequential
from fedscale.store.parquet import store
from fedscale.sweep import Request
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from tests.support import records, tabular
from tests.support.summaries import render, summary_of
from tests.sweep.test_tuning import SMALL, plan_of, search

SCORES = {  # The best method differs by column.
    "accuracy_mean": {"a": 0.8, "b": 0.6, "c": 0.5},
    "accuracy_own_mean": {"a": 0.7, "b": 0.9, "c": 0.5},
    "accuracy_averaged": {"a": 0.7, "b": 0.6, "c": 0.9},
    "drift": {"a": 3e-4, "b": 1e-4, "c": 5e-4},
}
FACTORS = {"a": [1, 1.01, 0.98], "b": [1.02, 1, 0.99], "c": [0.97, 1, 1.01]}


@pytest.fixture
def folder(tmp_path):
    for method, factors in FACTORS.items():
        for seed, factor in enumerate(factors):
            config = records.config(seed, 1, method)
            values = {column: factor * means[method] for column, means in SCORES.items()}
            store.write_run(tmp_path, "s", records.run_record(config))
            rows = [records.round_row(1, **values)]
            store.write_rows(tmp_path, "s", records.run_id(config), "rounds", rows)
    return tmp_path / "s"


def table_of(folder, options=DEFAULTS):
    return summary_of(folder, options).rows


@pytest.mark.slow_except("accuracy_own-*")
@pytest.mark.parametrize(
    ("text", "column", "best", "heading"),
    [
        ("accuracy_own", "accuracy_own_mean", "b", "local accuracy %"),
        ("accuracy_averaged", "accuracy_averaged", "c", "accuracy of the average model %"),
        ("drift:min", "drift", "b", "drift"),
        ("drift:max", "drift", "c", "drift"),
    ],
)
def test_the_objective_determines_baseline_differences_and_bold_row(
    folder, text, column, best, heading
):
    objective.save(folder, text)
    table = table_of(folder)
    values = {name: SCORES[column][name] * np.array(each) for name, each in FACTORS.items()}
    for row in table[table["name"] != best].to_dict("records"):
        low, high = stats.ttest_rel(values[row["name"]], values[best]).confidence_interval(
            1 - 0.05 / 3
        )
        assert row["objective.value"] == pytest.approx(values[row["name"]].mean())
        assert row["difference"] == pytest.approx((low + high) / 2)
        assert row["difference_ci"] == pytest.approx((high - low) / 2)
    shown = render(summary_of(folder))
    bold = [
        (str(each.header), name)
        for each in shown.columns
        for name, cell in zip(table["name"], each.cells, strict=True)
        if cell.style == "bold"
    ]
    assert bold == [(heading, best)] and f"differences use {column}" in str(shown.caption)
    assert [str(each.header) for each in shown.columns].count(heading) == 1


@pytest.mark.slow
def test_verdicts_figures_and_other_displays_follow_the_objective(folder):
    objective.save(folder, "drift:min")
    sequential.save_precision(str(folder), 0)
    assert table_of(folder)["verdict"].tolist() == ["worse", "", "worse"]
    assert html_report.sweep_data(folder, "s")["measures"][0] == "drift"
    best = watch.sweep_status(folder, "s")[1]
    assert best.title == "best by drift" and str(next(best.columns[0].cells)).startswith("b-")
    options = objective.with_saved(DEFAULTS, folder)
    assert (
        curves.sweep_curve(fs.load(folder), "method", options=options).axes[0].get_ylabel()
        == "drift"
    )


@pytest.mark.slow
def test_reports_can_override_the_stored_objective(folder, capsys):
    objective.save(folder, "drift:min")
    options = ReportOptions(objective="accuracy")
    table = table_of(folder, options=options)
    assert "objective.value" not in table and table["difference"].isna().tolist()[0]
    for text, message in (("drfit", "choose from"), ("drift:low", ":min or :max")):
        assert run_command(cli, ["report", str(folder.parent), "--objective", text]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("methods", "options", "metric", "ranking"),
    [
        ("fedavg", {}, "accuracy_mean", ""),
        (["fedavg", "ditto"], {}, "accuracy_own_mean", "accuracy_own_mean:max"),
        ("fedavg", {"references": {"x": "ditto"}}, "accuracy_own_mean", "accuracy_own_mean:max"),
        ("ditto", {"data.local_test": 0.25}, "accuracy_mean", ""),
        ("ditto", {"metric": "loss"}, "loss", ""),
        ("ditto", {"objective": "accuracy"}, "accuracy_mean", "accuracy_mean:max"),
        ("fedavg", {"objective": "loss"}, "loss", "loss:min"),
        ("fedavg", {"objective": "rho:max"}, "rho", "rho:max"),
    ],
)
def test_what_a_sweep_optimizes(tmp_path, methods, options, metric, ranking):
    sweep = fs.Sweep(methods, seeds=1, **options)
    flags = {"scale": "offline", "search": "grid", "num_samples": None, "address": "local"}
    plan = Plan.make(sweep, sweep.request([], results=str(tmp_path), **flags))
    assert (plan.metric, plan.ranking) == (metric, ranking)
    assert ("local score, accuracy_own_mean" in str(plan.notes)) == ("own" in metric)


def test_the_command_line_checks_and_saves_the_objective(tmp_path, capsys):
    command = ["sweep", "fedavg", "--address", "local", "--save", str(tmp_path / "s.py")]
    assert run_command(cli, [*command, "--objective", "acuracy"]) == 2
    assert "objective='acuracy': the runs do not record" in capsys.readouterr().err
    assert run_command(cli, [*command, "--objective", "accuracy_averaged"]) == 0
    assert runpy.run_path(str(tmp_path / "s.py"))["SWEEP"].objective == "accuracy_averaged"


def test_a_search_with_older_defaults_is_resumed_by_the_printed_arguments(tmp_path):
    search(plan_of(tmp_path, "ditto", 3, metric="accuracy_mean", **{"local.lam": 0.1}))
    hint = [*plan_of(tmp_path, "ditto", 3).describe()][-1].partition("add: ")[2]
    assert hint == "local.lam=0.1 --objective accuracy_mean"
    setting, _, objective = shlex.split(hint)
    request = Request(
        results=str(tmp_path), address="local", tune=3, workers=0, objective=objective
    )
    sweep = fs.Sweep("ditto", tune=3, name="tiny", overrides=dict([setting.split("=")]))
    resumed = TuningPlan.of(Plan.make(sweep, request))
    assert not resumed.searches[0].remaining and "not resumed" not in str([*resumed.describe()])


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_ditto_is_tuned_and_tested_by_local_accuracy(tmp_path):
    keys = {**SMALL, "data": tabular.dataset(200), "regime.participation": 1}
    sweep = fs.Sweep(["ditto", "fedavg"], tune=3, tuner="tpe", seeds=1, name="s", **keys)
    sweep.run(results=str(tmp_path), address="local", workers=0)
    trials = fs.load(tmp_path / "s-validation", where={"round": 2}).groupby("method")
    for table in (sweep.table(), table_of(tmp_path / "s")):
        assert [*table["tuned.validation"]] == [*trials["accuracy_own_mean"].max()]
        assert table["difference"].min() == pytest.approx(-np.ptp(table["accuracy_own"]))
