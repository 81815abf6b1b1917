"""Summary tables and figures, checked against NumPy and SciPy on synthetic results."""

import itertools
import json
import re
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from rich.console import Console
from scipy import stats

from fedscale import load
from fedscale.cli.main import cli
from fedscale.config import preset
from fedscale.report import build, declare, progress, tables, watch
from fedscale.report.figures import canvas, curves, legends, titles
from fedscale.report.figures.axes import set_x_scale
from fedscale.report.html import html_report
from fedscale.report.options import ReportOptions, checked_options
from fedscale.report.page import PAGES, SCREEN
from fedscale.report.summary import shortening
from fedscale.report.summary.numbers import number_text
from fedscale.report.values import scores
from fedscale.store.history import preferred
from fedscale.store.parquet import reading, store
from fedscale.store.searches.tuning import Selection
from fedscale.store.searches.tuning import write as write_selections
from fedscale.sweep.options import run_command
from tests.support import records
from tests.support.inline_tune import without_figures, without_rendering
from tests.support.summaries import latex, render, sweep_table

EPSILONS = (0.001, 0.01, 0.1, 1.0)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    root = tmp_path_factory.mktemp("results")
    truth = records.write_sweep(root, epsilons=EPSILONS)
    return root, truth


@pytest.fixture(scope="module")
def rounds(written):
    return reading.load(written[0] / "eps")


def shown(summary, title=""):
    console = Console(width=160, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(render(summary, title))
    return console.export_text()


def legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def line(axes, label):
    """Return the (x, y) data of the line whose label has the given prefix."""
    for container in axes.containers:
        if container.get_label().startswith(label):
            return [np.asarray(values, float) for values in container.lines[0].get_data()]
    for drawn in axes.lines:
        if drawn.get_label().startswith(label):
            return [np.asarray(values, float) for values in drawn.get_data()]
    raise AssertionError(f"no line {label!r}")


# Tables


def test_seed_statistics_match_numpy(written, rounds):
    _, truth = written
    table = sweep_table(rounds, "merge.epsilon")
    assert list(table["merge.epsilon"][:4]) == list(EPSILONS)
    assert list(table["name"]) == ["dfrost"] * 4 + [records.LABEL]
    assert list(table["reference"]) == [False] * 4 + [True]
    assert np.isnan(table["merge.epsilon"][4])
    for row, key in zip(table.to_dict("records"), [*EPSILONS, records.LABEL], strict=True):
        accuracy, error = np.array([truth[key, seed] for seed in (0, 1, 2)]).T
        assert row["runs"] == 3
        assert row["accuracy"] == pytest.approx(accuracy.mean())
        assert row["accuracy_std"] == pytest.approx(accuracy.std(ddof=1))
        assert row["consensus_error"] == pytest.approx(error.mean())
        assert row["consensus_error_std"] == pytest.approx(error.std(ddof=1))
        assert row["merge_seconds"] == pytest.approx(0.01 * np.mean([1, 2, 3, 4, 5, 6]))
        assert row["bytes_sent"] == 1000
        assert row["running"] == row["diverged"] == row["failed"] == 0


def test_differences_are_paired_by_seed(written, rounds):
    _, truth = written
    summary = tables.sweep_summary(rounds, "merge.epsilon")
    table = summary.rows
    for row, epsilon in zip(table.to_dict("records"), EPSILONS, strict=False):
        differences = [truth[epsilon, s][0] - truth[records.LABEL, s][0] for s in (0, 1, 2)]
        low, high = stats.ttest_1samp(differences, 0).confidence_interval(1 - 0.05 / 4)
        assert row["difference"] == pytest.approx(np.mean(differences))
        assert row["difference_ci"] == pytest.approx((high - low) / 2)
    assert np.isnan(table["difference"][4]) and "difference" in shown(summary)
    alone = sweep_table(rounds[rounds["label"] == ""])
    assert alone["difference"].isna().tolist() == [
        row == alone["accuracy"].idxmax() for row in alone.index
    ]


def write_regression(root, method, seed, r2):
    """Write a regression run with R² and RMSE."""
    config = {
        **records.config(seed, 2, method),
        "task": {"name": "numbers", "measures": "r2 rmse"},
    }
    store.write_run(root, "s", records.run_record(config))
    more = {"r2_mean": r2, "r2_own_mean": r2 - 0.1, "rmse": 1 - r2}
    rows = [records.round_row(1), records.round_row(2, **more)]
    store.write_rows(root, "s", records.run_id(config), "rounds", rows)
    clients = [{**records.client_row(2, k, None), "r2": r2, "rmse": 1 - r2} for k in range(4)]
    store.write_rows(root, "s", records.run_id(config), "clients", clients)


@pytest.mark.slow
def test_regression_reports_r2(tmp_path):
    for seed in range(3):
        write_regression(tmp_path, "fedavg", seed, 0.9 + 0.01 * seed)
        write_regression(tmp_path, "scaffold", seed, -0.5)
    rounds = load(tmp_path / "s")
    summary = tables.sweep_summary(rounds)
    table = summary.rows
    assert "accuracy" not in table and table["r2"].tolist() == pytest.approx([0.91, -0.5])
    assert table["difference"].tolist()[1] == pytest.approx(-1.41)
    text = shown(summary)
    assert "R²" in text and "0.910 ± 0.010" in text and "*-1.410" in text and "%" not in text[:900]
    figure = curves.rounds_curve(rounds)
    assert figure.axes[0].get_ylabel() == "R² on the test set"
    assert "R²" in watched(tmp_path) and "0.920" in watched(tmp_path)
    html_report.write(tmp_path, ["s"])
    data = json.loads(
        (tmp_path / "report.html").read_text().partition('id="data">')[2].partition("<")[0]
    )
    assert data["shares"] == [] and data["measures"][0] == "r2_mean" and "rmse" in data["measures"]


def watched(root):
    console = Console(width=160, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(watch.render_status(root, ["s"]))
    return console.export_text()


@pytest.mark.slow
def test_different_tasks_are_not_compared(tmp_path):
    for seed in range(3):
        write_regression(tmp_path, "fedavg", seed, 0.9)
        records.write(tmp_path, "s", records.config(seed, 2), accuracy=0.3)
        records.write(tmp_path, "s", records.config(seed, 2, "dpsgd_pt"), accuracy=0.2)
    summary = tables.sweep_summary(load(tmp_path / "s"))
    table = summary.rows.set_index("name")
    assert table["difference"].dropna().to_dict() == {"dpsgd_pt": pytest.approx(-0.1)}
    assert table["r2"].dropna().index.tolist() == ["fedavg"] and np.isnan(
        table["accuracy"]["fedavg"]
    )
    assert "Scores of different tasks are not compared" in " ".join(shown(summary).split())
    assert "best R²" in watched(tmp_path) and "best accuracy" in watched(tmp_path)
    labels = [axes.get_ylabel() for axes in curves.rounds_curve(load(tmp_path / "s")).axes]
    assert sorted(labels) == ["R² on the test set", "accuracy on the test set (%)"]


@pytest.mark.slow
def test_caption_names_methods_without_shared_seeds(tmp_path):
    for seed in range(3):
        records.write(tmp_path, "s", records.config(seed), accuracy=0.5)
        records.write(tmp_path, "s", records.config(seed + 5, method="afl"), accuracy=0.4)
    summary = tables.sweep_summary(load(tmp_path / "s"))
    table = summary.rows
    assert table["difference"].isna().all()
    output = " ".join(shown(summary).split())
    assert "No difference is given for afl: no seed matches" in output


@pytest.mark.slow
def test_deterministic_methods_have_no_interval(rounds):
    same = rounds.assign(accuracy_mean=np.where(rounds["label"] == "", 0.501, 0.5))
    summary = tables.sweep_summary(same, "merge.epsilon")
    table = summary.rows
    assert table["difference"].head(4).tolist() == pytest.approx([0.001] * 4)
    assert table["difference_ci"].isna().all() and "*0.1" not in shown(summary)


@pytest.mark.slow
def test_default_baseline_is_the_best_method(tmp_path):
    means = {("fedopal", "ring"): 0.6, ("afl", "ring"): 0.5, ("local", "ring"): 0.58}
    means |= {("fedopal", "grid"): 0.3, ("afl", "grid"): 0.4}
    noise = np.array([[0.0, 0.01, -0.02], [0.01, 0.02, 0.0], [0.06, -0.05, 0.02]])
    for (method, graph), mean in means.items():
        for seed, more in enumerate(noise[["fedopal", "afl", "local"].index(method)]):
            config = records.config(seed, method=method, graph=graph)
            records.write(tmp_path, "m", config, accuracy=mean + more)
    summary = tables.sweep_summary(reading.load(tmp_path / "m"), "graph.name")
    table = summary.rows
    result = table.set_index(["name", "graph.name"])[["difference", "difference_ci"]]
    for (method, graph), other in {
        ("afl", "ring"): (noise[1] - noise[0], -0.1),
        ("local", "ring"): (noise[2] - noise[0], -0.02),
        ("fedopal", "grid"): (noise[0] - noise[1], -0.1),
    }.items():
        low, high = stats.ttest_1samp(other[0] + other[1], 0).confidence_interval(1 - 0.05 / 4)
        assert result.loc[method, graph].tolist() == pytest.approx(
            [(low + high) / 2, (high - low) / 2]
        )
    assert result.loc["fedopal", "ring"].isna().all() and result.loc["afl", "grid"].isna().all()
    text = shown(summary)
    assert "to the best method at the same graph.name, paired" in " ".join(text.split())
    assert "*-8.7 ±" in text and " -0.7 ±" in text  # One is significant, the other is not.


@pytest.mark.slow_except("6-1-3-True")
@pytest.mark.parametrize(
    ("methods", "conditions", "seeds", "reference"),
    [(6, 1, 5, False), (6, 1, 3, True), (3, 4, 10, False), (12, 2, 3, False)],
)
def test_at_most_five_percent_of_tables_have_a_false_star(
    rounds, methods, conditions, seeds, reference
):
    """One real table gives the intervals' width, which is then applied to simulated tables."""
    shape = (20_000, conditions, methods, seeds)
    noise = np.random.default_rng(0).normal(0.5, np.linspace(0.01, 0.02, methods)[:, None], shape)
    condition, method, seed = np.indices(shape[1:]).reshape(3, -1)
    runs = rounds.dropna(subset="accuracy_mean").iloc[[0] * len(seed)].reset_index(drop=True)
    runs = runs.assign(run_id=runs.index.astype(str), method=method.astype(str), seed=seed)
    runs["label"] = np.where(reference & (method == 0), "base", "")
    runs["data.clients"], runs["accuracy_mean"] = 4 + condition, noise[0].ravel()
    summary = tables.sweep_summary(runs)
    table = summary.rows

    best = noise.mean(3, keepdims=True).argmax(2, keepdims=True) * (not reference)
    differences = noise - np.take_along_axis(noise, best, 2)
    errors = differences.std(3, ddof=1) / seeds**0.5
    factors = np.sort(table["difference_ci"].dropna()) / np.sort(errors[0][errors[0] > 0])
    assert factors == pytest.approx(factors[0])
    has_star = (abs(differences.mean(3)) > factors[0] * errors).any((1, 2))
    assert 0.005 < has_star.mean() <= 0.05
    assert f"for {summary.comparisons} possible" in latex(summary)


def mixed(folder, *sweeps):
    """Write several sweeps into one folder and return its summary table."""
    rng = np.random.default_rng(0)
    for method, seeds, change in sweeps:
        for seed in seeds:
            config = records.config(seed, 2, method)
            for key, value in change.items():
                slot, _, name = key.partition(".")
                config[slot] = {**config[slot], name: value} if name else value
            records.write(folder, "s", config, accuracy=rng.uniform(0.4, 0.6), links=False)
    runs = load(folder / "s", "runs")
    return tables.sweep_summary(load(folder / "s"), runs=runs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("one", "other", "column"),
    [
        ({"data.alpha": 0.1}, {"data.alpha": 1.0}, "data.alpha"),
        ({"data.name": "a", "data.clients": 4}, {"data.name": "b", "data.clients": 8}, "data.name"),
        ({"data.validation": 0.2}, {}, "data.validation"),
        ({"data.sha256": "a" * 64}, {"data.sha256": "b" * 64}, "data.sha256"),
        ({"rounds": 2}, {"rounds": 4}, "rounds"),
        ({"precision": "float32"}, {"precision": "bfloat16"}, "precision"),
        ({"data.eval_size": 0}, {"data.eval_size": 100}, None),  # The last round uses all samples.
    ],
)
def test_differing_conditions_become_columns(one, other, column, tmp_path):
    summary = mixed(tmp_path, ("fedavg", range(3), one), ("fedprox", range(3), other))
    table = summary.rows
    added = [
        name
        for name in table.columns[2:]
        if name not in tables.columns(scores.primary_metrics(table))
    ]
    assert added == [column] * bool(column)
    is_data = bool(column) and column.startswith("data.")
    assert table["difference"].isna().all() == is_data
    caption = render(summary).caption
    assert ("same test set" in caption) == (not is_data)
    assert ("validation" in caption) == (column == "data.validation")


def test_intervals_match_scipy(tmp_path):
    easy, hard = {"data.alpha": 1.0}, {"data.alpha": 0.1}
    table = mixed(
        tmp_path,
        ("fedavg", range(5), easy),
        ("fedprox", range(1, 6), easy),  # seeds 1 to 4 are those of both
        ("fedavg", range(3), hard),
        ("scaffold", range(4), hard),
    ).rows
    finals = tables.final_rounds(load(tmp_path / "s"))
    assert table["difference"].notna().sum() == 2
    for alpha, rows in table.groupby("data.alpha"):
        ours = rows[rows["difference"].notna()].iloc[0]
        best = rows[rows["difference"].isna()].iloc[0]["name"]
        runs = finals[finals["data.alpha"] == alpha].pivot(
            index="seed", columns="method", values="accuracy_mean"
        )
        pairs = runs[[ours["name"], best]].dropna()
        low, high = stats.ttest_rel(*pairs.to_numpy().T).confidence_interval(1 - 0.05 / 2)
        assert ours["difference"] == pytest.approx((low + high) / 2)
        assert ours["difference_ci"] == pytest.approx((high - low) / 2)


@pytest.mark.slow
def test_custom_component_is_compared_with_baselines(tmp_path):
    for method, merge, mean in (("a", "mean", 0.5), ("b", "mean", 0.6), ("a", "own", 0.4)):
        for seed in (0, 1):
            config = records.config(seed, method=method, name=merge)
            records.write(tmp_path, "s", config, accuracy=mean + 0.01 * seed)
    summary = tables.sweep_summary(reading.load(tmp_path / "s"))
    table = summary.rows
    assert table["difference"].tolist()[:2] == pytest.approx([-0.1, -0.2])
    assert "to the best row, paired" in " ".join(shown(summary).split())


@pytest.mark.slow
def test_line_colour_and_style_follow_settings(tmp_path):
    for method in ("a", "b", "c"):
        for graph in ("ring", "grid"):
            records.write(tmp_path, "s", records.config(method=method, graph=graph))
    axes = curves.rounds_curve(reading.load(tmp_path / "s")).axes[0]
    colors, styles = ([getattr(d, f"get_{k}")() for d in axes.lines] for k in ("color", "ls"))
    assert colors[0] == colors[1] != colors[2] == colors[3] and len(set(map(str, colors))) == 3
    assert styles == [styles[0], styles[1]] * 3 and styles[0] != styles[1]


@pytest.mark.slow
def test_methods_are_compared_on_the_same_topology(tmp_path):
    """Only one method has ε; both run on the ring and the grid."""
    for graph, mean in (("ring", 0.3), ("grid", 0.6)):
        for method, epsilon, more in (("a", 0.1, 0.0), ("a", 0.2, 0.1), ("b", None, 0.05)):
            config = records.config(method=method, graph=graph)
            config["merge"] = {"name": "ot"} | ({"epsilon": epsilon} if epsilon else {})
            records.write(tmp_path, "s", config, accuracy=mean + more)
    summary = tables.sweep_summary(reading.load(tmp_path / "s"))
    table = summary.rows
    assert table["difference"].dropna().tolist() == pytest.approx([-0.1, -0.1, -0.05, -0.05])
    assert "to the best row at the same graph.name" in " ".join(shown(summary).split())


@pytest.mark.slow
def test_shared_label_includes_the_method(tmp_path):
    for method, mean in (("davg", 0.5), ("dpsgd", 0.7)):
        for seed in (0, 1):
            custom = records.config(seed, method=method)
            records.write(tmp_path, "s", custom, label="baseline", accuracy=mean)
            records.write(tmp_path, "s", records.config(seed), accuracy=0.6)
    rounds = reading.load(tmp_path / "s")
    table = sweep_table(rounds, "merge.epsilon")
    assert list(table["name"]) == ["dfrost", "baseline (davg)", "baseline (dpsgd)"]
    assert list(table["accuracy"]) == pytest.approx([0.6, 0.5, 0.7])
    assert table["difference"][0] == pytest.approx(0.1)
    drawn = curves.rounds_curve(rounds)
    assert len(drawn.axes[0].lines) == 3


@pytest.mark.slow
def test_single_method_is_compared_with_its_best_configuration(tmp_path):
    noise = np.array([[0.0, 0.01, -0.02], [0.01, 0.02, 0.0], [0.06, -0.05, 0.02]])
    for row, (lam, mean) in zip(noise, {0.01: 0.5, 1.0: 0.6, None: 0.3}.items(), strict=True):
        for seed, more in enumerate(row):
            config = records.config(seed, lam=lam or 0.0)
            if lam is None:
                config["merge"] = {"name": "mean"}
            records.write(tmp_path, "l", config, accuracy=mean + more)
    summary = tables.sweep_summary(reading.load(tmp_path / "l"))
    table = summary.rows
    result = table.set_index(table["merge.lam"].fillna(-1))["difference"]
    assert result[0.01] == pytest.approx(-0.1 + np.mean(noise[0] - noise[1]))
    assert result[-1] == pytest.approx(-0.3 + np.mean(noise[2] - noise[1]))
    assert np.isnan(result[1.0]) and summary.baseline == "the best row"


def test_runs_not_completed_are_counted_not_averaged(tmp_path):
    for seed, status, upto in ((0, "completed", 6), (1, "diverged", 4), (2, "failed", 0)):
        config = records.config(seed, epsilon=0.1)
        records.write(tmp_path, "s", config, status=status, upto=upto, accuracy=0.6)
    records.write(tmp_path, "s", records.config(0, epsilon=9.0), status="diverged", upto=2)
    rounds, runs = reading.load(tmp_path / "s"), reading.load(tmp_path / "s", "runs")
    summary = tables.sweep_summary(rounds, runs=runs)
    table = summary.rows
    counts = table[["merge.epsilon", "runs", "running", "diverged", "failed"]]
    assert counts.to_numpy().tolist() == [[0.1, 1, 0, 1, 1], [9.0, 0, 0, 1, 0]]
    assert table["accuracy"][0] == pytest.approx(0.6) and np.isnan(table["accuracy_std"][0])
    assert np.isnan(table["accuracy"][1])
    assert "1 diverged, 1 failed" in shown(summary) and "60.0" in shown(summary)
    without = sweep_table(rounds)
    assert list(without["failed"]) == [0, 0] and list(without["diverged"]) == [1, 1]
    figure = curves.sweep_curve(rounds, "merge.epsilon", runs=runs)
    note = " ".join(figure.legends[0].get_title().get_text().split())
    assert "1 diverged, 1 failed (dfrost, merge.epsilon=0.1)" in note
    assert [tick for tick in figure.axes[0].get_xticks() if tick > 1] == []  # nothing at 9
    assert "1 diverged (dfrost, merge.epsilon=9)" in note


def test_last_evaluated_round_is_final(tmp_path):
    config = records.config(rounds=3)
    store.write_run(tmp_path, "s", records.run_record(config))
    rows = [
        records.round_row(1, 0.1, 1.0),
        records.round_row(2, 0.2, 2.0),
        records.round_row(3, active_clients=0, bytes_sent=0),
    ]
    store.write_rows(tmp_path, "s", records.run_id(config), "rounds", rows)
    final = tables.final_rounds(reading.load(tmp_path / "s"))
    assert list(final["round"]) == [2] and list(final["accuracy_mean"]) == [0.2]
    assert list(final["bytes_sent"]) == [1000]


def test_completed_run_without_evaluation_raises(tmp_path):
    config = records.config(rounds=1)
    store.write_run(tmp_path, "s", records.run_record(config))
    row = [records.round_row(1)]
    store.write_rows(tmp_path, "s", records.run_id(config), "rounds", row)
    with pytest.raises(ValueError, match="completed but never evaluated: dfrost-s0-"):
        sweep_table(reading.load(tmp_path / "s"))


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    """A λ × topology grid with two seeds, where the accuracy identifies the cell."""
    root = tmp_path_factory.mktemp("grid")
    for g, graph in enumerate(("ring", "complete")):
        for i, lam in enumerate((0.0, 0.01, 1.0)):
            for seed in (0, 1):
                config = records.config(seed, lam=lam, graph=graph)
                records.write(root, "g", config, accuracy=0.1 * (i + 1) + 0.05 * g + 0.01 * seed)
        for seed in (0, 1):
            config = records.config(seed, method="davg_adam_pt", graph=graph)
            records.write(root, "g", config, label=records.LABEL, accuracy=0.5 + 0.1 * g)
    return reading.load(root / "g")


@pytest.mark.slow
def test_two_keys_are_never_averaged_into_one(grid):
    for keys in (["merge.lam", "graph.name"], "merge.lam"):
        table = sweep_table(grid, keys)
        assert list(table.columns[2:5]) == ["merge.lam", "graph.name", "runs"]
        assert list(table["runs"]) == [2] * 8
        swept = table[~table["reference"]].set_index(["merge.lam", "graph.name"])["accuracy"]
        assert swept[0.01, "complete"] == pytest.approx(0.255)
        assert swept[1.0, "ring"] == pytest.approx(0.305)
        references = table[table["reference"]]
        assert references["merge.lam"].isna().all()
        assert list(references["graph.name"]) == ["complete", "ring"]
        assert list(references["accuracy"]) == pytest.approx([0.6, 0.5])
    assert tables.varying_keys(grid) == ["graph.name", "merge.lam"]


@pytest.fixture(scope="module")
def lacking(tmp_path_factory):
    """A sweep over λ in which some runs have no λ and others have no topology."""
    root = tmp_path_factory.mktemp("lacking")

    def write(accuracy, label="", graph="ring", **config):
        keys = records.config(rounds=2, **config)
        keys["regime"] = {"name": "gossip" if graph else "server"}
        keys["graph"] = {"name": graph, "degree": 4} if graph else {}
        if keys["merge"]["name"] == "mean":
            keys["merge"] = {"name": "mean"}
        records.write(root, "l", keys, label=label, accuracy=accuracy)

    for seed in (0, 1):
        for place, lam in enumerate((0.01, 1.0)):
            write(0.1 + 0.2 * place + 0.01 * seed, seed=seed, lam=lam)
        write(0.5 + 0.01 * seed, seed=seed, name="mean")
        write(0.6 + 0.01 * seed, seed=seed, method="davg_adam_pt")
        write(0.7 + 0.01 * seed, seed=seed, method="fedavg", label="server", graph="")
    return root


@pytest.mark.slow
def test_missing_setting_is_shown_as_a_dash(lacking):
    rounds = reading.load(lacking / "l")
    assert tables.varying_keys(rounds) == ["merge.name", "merge.lam"]
    summary = tables.sweep_summary(rounds, "merge.lam")
    table = summary.rows
    assert list(table.columns[2:5]) == ["merge.lam", "merge.name", "runs"]
    assert list(table["name"]) == ["davg_adam_pt", *["dfrost"] * 3, "server"]
    assert list(table["runs"]) == [2] * 5
    assert list(table["accuracy"]) == pytest.approx([0.605, 0.105, 0.305, 0.505, 0.705])
    assert table["merge.lam"].isna().tolist() == [True, False, False, True, True]
    rows = [line.split("│")[1:4] for line in shown(summary).splitlines() if line.startswith("│")]
    assert [[cell.strip() for cell in row] for row in rows] == [
        ["davg_adam_pt", "–", "mean"],
        ["dfrost", "0.01", "ot"],
        ["dfrost", "1", "ot"],
        ["dfrost", "–", "mean"],
        ["server", "–", "–"],
    ]


@pytest.mark.slow
def test_method_without_the_swept_key_is_a_horizontal_line(lacking):
    rounds = reading.load(lacking / "l")
    axes = curves.sweep_curve(rounds, "merge.lam").axes[0]
    np.testing.assert_allclose(line(axes, "dfrost, merge.name=ot")[1], [10.5, 30.5])
    for name, level in (("dfrost, merge.name=mean", 50.5), ("davg", 60.5), ("server", 70.5)):
        np.testing.assert_allclose(line(axes, name)[1], level)
    by_name = curves.sweep_curve(rounds, "merge.name").axes[0]
    dots = [drawn.get_ydata() for drawn in by_name.lines if drawn.get_alpha() == 0.4]
    assert sorted(len(ys) for ys in dots) == [2] * 4  # no line has another's seeds
    over_rounds = curves.rounds_curve(rounds).axes[0]
    assert line(over_rounds, "dfrost, merge.name=mean")[1] == pytest.approx([50.5])
    assert line(over_rounds, "server")[1] == pytest.approx([70.5])


@pytest.mark.slow
def test_key_absent_from_all_runs_is_omitted(lacking, tmp_path, capsys):
    for config in reading.load(lacking / "l", "runs", {"label": "server"})["config"]:
        records.write(tmp_path, "dfrost_lambda", json.loads(config), label="server")
    with without_rendering():
        assert run_command(cli, ["report", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert (
        "│ server │    2 │" in out and "no figure: key='merge.lam': there is no such column" in out
    )


@pytest.mark.slow
def test_only_the_newest_code_counts(tmp_path):
    """A custom component was edited after a sweep, and the sweep was partly rerun."""

    def write(trim, seed, code, day, accuracy, workers=0):
        custom = {"name": "trimmed.py:Trimmed", "code": code, "trim": trim}
        config = {**records.config(seed, rounds=2), "merge": custom, "workers": workers}
        records.write(tmp_path, "s", config, accuracy=accuracy)
        start = f"2026-01-0{day}T00:00:00+00:00"
        store.write_run(tmp_path, "s", records.run_record(config, start=start))

    for seed in (0, 1):
        write(0.1, seed, "bbb", 1, 0.1)
        write(0.2, seed, "bbb", 1, 0.2)
        write(0.3, seed, "bbb", 1, 0.3)
        write(0.1, seed, "aaa", 2, 0.6, workers=2)
    write(0.2, 0, "aaa", 2, 0.7)
    with without_rendering():
        table = pd.read_csv(build.report(str(tmp_path), "s")[0])
    # Runs that have not been rerun yet are listed with their code hash.
    assert list(table.columns[2:5]) == ["merge.trim", "merge.code", "runs"]
    assert table["merge.trim"].tolist() == [0.1, 0.2, 0.3]
    assert table["merge.code"].tolist() == ["aaa", "aaa", "bbb"]
    assert table["runs"].tolist() == [2, 1, 2]
    assert table["accuracy"].tolist() == pytest.approx([0.6, 0.7, 0.3])
    write(0.3, 0, "aaa", 3, 0.8)
    assert tables.varying_keys(load(tmp_path / "s")) == ["merge.trim"]
    assert len(load(tmp_path / "s", "runs", {"merge.trim": 0.1})) == 2
    assert len(load(tmp_path / "s", "runs", {"merge.trim": 0.1}, replaced=True)) == 4
    # With superseded runs included, the two code versions are still not averaged.
    assert len(sweep_table(reading.load(tmp_path / "s"))) == 6


@pytest.mark.slow
def test_current_code_takes_priority_over_newer_runs(tmp_path):
    """Reverting a component's code makes its original runs current again."""
    texts = []
    for day, code, accuracy in ((1, "aaa", 0.1), (2, "bbb", 0.2)):
        custom = {"name": "trimmed.py:Trimmed", "code": code}
        config = {**records.config(rounds=2), "merge": custom}
        records.write(tmp_path, "s", config, accuracy=accuracy)
        start = f"2026-01-0{day}T00:00:00+00:00"
        store.write_run(tmp_path, "s", records.run_record(config, start=start))
        texts.append(json.dumps(config))
    assert set(load(tmp_path / "s")["merge.code"]) == {"bbb"}
    preferred.prefer_code(tmp_path / "s", texts[:1])
    assert set(load(tmp_path / "s")["merge.code"]) == {"aaa"}
    assert set(load(tmp_path / "s", replaced=True)["merge.code"]) == {"aaa", "bbb"}


def test_rerun_supersedes_only_when_completed(tmp_path):
    often = {**records.config(), "eval_every": 1}
    records.write(tmp_path, "s", {**often, "eval_every": 6}, accuracy=0.6)
    later = {"start": "2026-01-02T00:00:00+00:00"}
    store.write_run(tmp_path, "s", records.run_record(often, "running", **later))
    assert load(tmp_path / "s", "runs")["eval_every"].tolist() == [6]
    store.write_run(tmp_path, "s", records.run_record(often, **later))
    assert load(tmp_path / "s", "runs")["eval_every"].tolist() == [1]
    fewer = {**often, "data": {**often["data"], "eval_size": 9}}
    latest = {"start": "2026-01-03T00:00:00+00:00"}
    store.write_run(tmp_path, "s", records.run_record(fewer, **latest))
    assert load(tmp_path / "s", "runs")["data.eval_size"].tolist() == [9]


@pytest.fixture(scope="module")
def lengths(tmp_path_factory):
    """Two methods and a reference, with both 6 and 12 rounds."""
    place = tmp_path_factory.mktemp("lengths")
    for rounds, accuracy in ((6, 0.3), (12, 0.5)):
        for method, less, label in (
            ("dfrost", 0, ""),
            ("dpsgd_pt", 0.1, ""),
            ("davg_adam_pt", 0.2, records.LABEL),
        ):
            for seed in (0, 1, 2):
                config = records.config(seed, rounds, method) | {"case": "alpha 0.5"}
                records.write(place, "s", config, label=label, accuracy=accuracy - less)
    return load(place / "s").assign(scale="offline")


@pytest.mark.slow
def test_runs_of_different_lengths_are_not_averaged(lengths):
    table = sweep_table(lengths)
    assert table["rounds"].tolist() == [6, 12] * 3 and (table["runs"] == 3).all()
    # Each run is compared with the reference of the same length.
    np.testing.assert_allclose(table["difference"], [0.2, 0.2, 0.1, 0.1, np.nan, np.nan])
    assert len(progress.progress_curve(lengths).axes[0].lines) == 6


@pytest.mark.slow
def test_methods_with_different_components_are_compared_with_the_best_row(tmp_path):
    for method, merge, accuracy in (("fedavg", "mean", 0.5), ("scaffold", "trimmed", 0.7)):
        for seed in (0, 1, 2):
            config = records.config(seed, method=method, name=merge)
            records.write(tmp_path, "s", config, accuracy=accuracy)
    summary = tables.sweep_summary(load(tmp_path / "s"), "merge.name")
    table = summary.rows
    np.testing.assert_allclose(table["difference"], [-0.2, np.nan])
    assert summary.baseline == "the best row"


def test_tables_name_unknown_keys(rounds):
    with pytest.raises(ValueError, match=r"'epsilon': there is no such column .* merge.epsilon\?"):
        sweep_table(rounds, "epsilon")


@pytest.mark.slow
def test_title_lists_shared_settings(rounds, grid):
    assert titles.describe(rounds) == "dfrost · offline (extreme) · 4 clients · 6 rounds · 3 seeds"
    dirichlet = rounds.assign(**{"data.partition": "dirichlet", "data.alpha": 0.1, "seed": 0})
    assert "offline (dirichlet 0.1)" in titles.describe(dirichlet)
    assert titles.describe(dirichlet).endswith("1 seed")


def test_title_says_that_centralized_training_pools_the_clients():
    def title(*methods):
        return titles.describe(pd.DataFrame([{"label": "", **preset(m).flat()} for m in methods]))

    assert " clients, pooled · " in title("centralized")
    assert "pooled" not in title("centralized", "fedavg")


@pytest.mark.slow
def test_title_lists_non_default_settings():
    def runs(*configs):
        return pd.DataFrame([{"label": "", "status": "completed", **c.flat()} for c in configs])

    subset = "2,000 training and 1,000 test samples"
    expected = f"scenes (extreme) · {subset} · 8 clients · 24 rounds · 1 seed"
    assert titles.describe(runs(preset("dfrost"))) == f"dfrost · {expected}"
    slow = {"local.lr": 0.001, "graph.name": "ring"}
    both = runs(*(preset(name, **slow) for name in ("dfrost", "dpsgd_pt")))
    assert (
        titles.describe(both) == f"dfrost, dpsgd_pt · {expected} · local.lr=0.001 · graph.name=ring"
    )
    mixed = runs(preset("dfrost", **slow), preset("dpsgd_pt"))
    assert titles.describe(mixed) == f"dfrost, dpsgd_pt · {expected}"
    one = runs(preset("dfrost", **{"merge.lam": 0.1}), preset("davg_adam_pt"))
    assert titles.describe(one) == f"dfrost, davg_adam_pt · {expected} · merge.lam=0.1"
    # Neither a replaced component's defaults nor settings of only some runs are changes.
    parts = [preset("dfrost", **{"graph.name": name}) for name in ("ring", "erdos_renyi")]
    assert titles.describe(runs(*parts)) == f"dfrost · {expected}"
    custom = runs(preset("dfrost")).assign(**{"merge.name": "gone.py:Mine", "merge.trim": 2})
    assert titles.describe(custom).endswith(f"{expected} · merge.name=gone.py:Mine · merge.trim=2")
    head = runs(preset("fedopal", **{"head.name": "fedcgs"}))
    assert titles.describe(head).endswith(" · head.name=fedcgs")
    cell = runs(preset("dfrost", **{"local.lr": 0.5}))  # A component defined in a notebook.
    cell = cell.assign(**{"merge.name": "Trimmed", "merge.code": "1f"})
    assert titles.describe(cell).endswith(" · local.lr=0.5 · merge.name=Trimmed")
    many = {"merge.lam": 0.1, "merge.steps": 9, "prompts.count": 2, "local.steps": 1, **slow}
    output = titles.describe(runs(preset("dfrost", **many))).split(" · ")
    assert len(output) == 10 and output[-1] == "3 more settings changed"


def test_render_has_percent_bytes_and_the_best_row(written, rounds):
    summary = tables.sweep_summary(rounds)
    table = summary.rows
    text = shown(summary, "title")
    best = table.loc[table["accuracy"].idxmax()]
    assert f"{100 * best['accuracy']:.1f} ± {100 * best['accuracy_std']:.1f}" in text
    assert "1.0 kB" in text and "0.0350" in text and "not completed" not in text
    assert [line for line in text.splitlines() if line.startswith(f"│ {records.LABEL}")]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0"),
        (0.000123456, "0.000123"),
        (1.5e-5, "1.50e-05"),
        (0.9996, "1.000"),
        (123.4, "123"),
    ],
)
def test_numbers_have_three_digits(value, text):
    assert number_text(value) == text


# Figures


def test_curve_matches_the_table(written, rounds):
    table = sweep_table(rounds)
    swept, reference = table[~table["reference"]], table[table["reference"]].iloc[0]
    figure = curves.epsilon_curve(rounds)
    assert isinstance(figure, Figure) and len(figure.axes) == 2
    for axes, column, unit in zip(
        figure.axes, ("accuracy", "consensus_error"), (100, 1), strict=True
    ):
        x, y = line(axes, "dfrost")
        np.testing.assert_allclose(x, swept["merge.epsilon"])
        np.testing.assert_allclose(y, unit * swept[column])
        bars = axes.containers[0].lines[2][0].get_segments()
        heights = [segment[1][1] - segment[0][1] for segment in bars]
        np.testing.assert_allclose(heights, 2 * unit * swept[f"{column}_std"])
        _, level = line(axes, records.LABEL)
        np.testing.assert_allclose(level, unit * reference[column])
        band = axes.patches[0]
        assert band.get_y() == pytest.approx(
            unit * (reference[column] - reference[f"{column}_std"])
        )
        assert band.get_height() == pytest.approx(2 * unit * reference[f"{column}_std"])
        dots = [drawn for drawn in axes.lines if drawn.get_alpha() == 0.4]
        finals = tables.final_rounds(rounds)
        finals = finals[finals["label"] == ""]
        measure = "accuracy_mean" if column == "accuracy" else column
        np.testing.assert_allclose(dots[0].get_xdata(), finals["merge.epsilon"])
        np.testing.assert_allclose(dots[0].get_ydata(), unit * finals[measure])
        assert axes.get_xscale() == "log" and axes.get_ylabel() and axes.get_xlabel()
    assert legend(figure) == [f"{records.LABEL} (3 runs)", "dfrost (3 runs)"]
    assert figure.get_suptitle() == titles.describe(rounds)


@pytest.mark.slow
def test_a_narrow_span_is_linear_and_a_zero_is_shown(grid, rounds):
    narrow = rounds[rounds["merge.epsilon"].isin([0.01, 0.1]) & (rounds["label"] == "")]
    assert curves.epsilon_curve(narrow).axes[0].get_xscale() == "linear"
    assert curves.sweep_curve(grid, "merge.lam").axes[0].get_xscale() == "symlog"


@pytest.mark.slow
def test_a_wide_consensus_error_is_logarithmic(rounds):
    wide = rounds.assign(consensus_error=rounds["consensus_error"] * rounds["merge.epsilon"])
    assert curves.epsilon_curve(wide).axes[1].get_yscale() == "log"
    assert curves.epsilon_curve(rounds).axes[1].get_yscale() == "linear"


@pytest.mark.slow
def test_another_key_gives_another_line(grid):
    axes = curves.sweep_curve(grid, "merge.lam").axes[0]
    np.testing.assert_allclose(line(axes, "dfrost, graph.name=ring")[1], [10.5, 20.5, 30.5])
    np.testing.assert_allclose(line(axes, "dfrost, graph.name=complete")[1], [15.5, 25.5, 35.5])
    assert line(axes, f"{records.LABEL}, graph.name=ring")[1][0] == pytest.approx(50)


@pytest.mark.slow
def test_categorical_x_axis(grid):
    axes = curves.sweep_curve(grid, "graph.name").axes[0]
    assert [label.get_text() for label in axes.get_xticklabels()] == ["complete", "ring"]
    x, y = line(axes, "dfrost, merge.lam=0.01")
    assert [round(place) for place in x] == [0, 1]  # lines of several groups stand apart
    np.testing.assert_allclose(y, [25.5, 20.5])
    np.testing.assert_allclose(line(axes, records.LABEL)[1], [60, 50])


@pytest.mark.slow
def test_methods_are_plotted_at_their_ticks(tmp_path):
    for method in ("dfrost", "davg_adam_pt"):
        records.write(tmp_path, "m", records.config(method=method))
    axes = curves.sweep_curve(reading.load(tmp_path / "m"), "method").axes[0]
    names = [label.get_text() for label in axes.get_xticklabels()]
    assert names == ["davg_adam_pt", "dfrost"]
    for place, name in enumerate(names):
        assert line(axes, name)[0].tolist() == [place]


@pytest.mark.slow
@pytest.mark.parametrize(
    "names, slanted",
    [
        (["grid", "ring", "ring, 24 clients", "ring, links drop 0.2"], True),
        (["davg_adam_pp", "dfedavgm_pp", "dfedsam_pp", "dfrost_pp", "dpsgd_pp"], True),
        (["complete", "erdos_renyi", "grid", "regular", "ring"], False),
        (["alpha 0.01", "alpha 0.1", "alpha 1", "IID"], False),
    ],
)
def test_tick_labels_do_not_overlap(names, slanted):
    figure, panels = canvas.canvas("title", SCREEN)
    panels[0].set_xlim(-0.5, len(names) - 0.5)
    set_x_scale(panels[0], [(name, float(place)) for place, name in enumerate(names)])
    figure.draw_without_rendering()
    labels = panels[0].get_xticklabels()
    assert {label.get_rotation() > 0 for label in labels} == {slanted}
    if not slanted:
        ends = [label.get_window_extent() for label in labels]
        assert all(left.x1 < right.x0 for left, right in itertools.pairwise(ends))


def test_rounds_curve_is_the_mean_over_seeds(written, rounds):
    _, truth = written
    axes = curves.rounds_curve(rounds).axes[0]
    for key, label in [*((e, f"merge.epsilon={e:g}") for e in EPSILONS), (records.LABEL,) * 2]:
        x, y = line(axes, label)
        final = 100 * np.mean([truth[key, seed][0] for seed in (0, 1, 2)])
        assert list(x) == [2, 4, 6]
        np.testing.assert_allclose(y, final * np.array([1, 2, 3]) / 3)


@pytest.mark.slow
def test_large_search_uses_a_scatter_plot_and_best_rows(tmp_path, capsys):
    rng = np.random.default_rng(0)
    points = 10 ** rng.uniform(-3, 0, (70, 2))
    for number, (epsilon, lam) in enumerate(points):
        config = records.config(0, 2, epsilon=epsilon, lam=lam)
        records.write(tmp_path, "s", config, accuracy=0.2 + 0.01 * number, links=False)
    rounds = reading.load(tmp_path / "s")
    result = curves.sweep_curve(rounds, "merge.epsilon")
    assert [axes.get_xlabel().split("(")[-1] for axes in result.axes] == [
        "merge.epsilon)",
        "merge.lam)",
    ]
    assert legend(result) == ["dfrost (70 configurations)"]
    for axes, values in zip(result.axes, points.T, strict=True):
        x, y = line(axes, "dfrost")
        assert dict(zip(x, y, strict=True)) == pytest.approx(
            {value: 20 + number for number, value in enumerate(values)}
        )
    result.draw_without_rendering()
    assert len(curves.rounds_curve(rounds).axes[0].lines) == curves.MAX_LINES // 2
    with without_figures():
        build.report(str(tmp_path), "s")
    output = capsys.readouterr().out
    assert output.count("│ D-FROST") == shortening.ROWS and "the best 60 of 70 rows" in output
    assert len(pd.read_csv(tmp_path / "figures" / "s.csv")) == 70
    records.write(tmp_path, "s", records.config(0, 2, "dpsgd_pt"), label="mean", accuracy=0.1)
    with without_figures():
        build.report(str(tmp_path), "s")
    output = capsys.readouterr().out
    assert output.count("│ D-FROST") == shortening.ROWS and "│ mean" in output
    assert "paired, from mean" in " ".join(output.split())


@pytest.mark.slow
def test_one_run_and_only_references_can_be_drawn(rounds):
    one = rounds[(rounds["seed"] == 0) & (rounds["merge.epsilon"] == 0.1)]
    assert legend(curves.epsilon_curve(one)) == ["dfrost (1 run)"]
    assert legend(curves.rounds_curve(one, ())) == ["dfrost (1 run)"]
    references = rounds[rounds["label"] != ""]
    assert legend(curves.epsilon_curve(references)) == [f"{records.LABEL} (3 runs)"]
    with pytest.raises(ValueError, match="no run has completed"):
        curves.epsilon_curve(rounds.assign(status="running"))


@pytest.mark.slow
def test_saved_files_are_equal_for_equal_records(tmp_path, rounds):
    def save(name):
        (tmp_path / name).mkdir()
        paths = canvas.save(curves.epsilon_curve(rounds), f"{tmp_path}/{name}/figure")
        return [open(path, "rb").read() for path in paths]

    first = save("a")
    assert first == save("b")
    assert len(first) == 2 and first[0].startswith(b"\x89PNG") and b"<svg" in first[1]
    assert int.from_bytes(first[0][16:20], "big") == 1200


@pytest.mark.slow
@pytest.mark.parametrize("form, inches", [("pdf", 7.16), ("pdf-column", 3.5)])
def test_figures_for_a_paper(tmp_path, rounds, form, inches):
    def drawn(name):
        with canvas.page_style(PAGES[form]):
            figure = curves.epsilon_curve(rounds, options=ReportOptions(page=PAGES[form]))
            (path,) = canvas.save(figure, tmp_path / name)
        assert figure.get_suptitle() == ""
        return open(path, "rb").read()

    page = drawn("a")
    assert page.startswith(b"%PDF") and page == drawn("b")
    assert (tmp_path / {"pdf": "a.pdf", "pdf-column": "a.column.pdf"}[form]).exists()
    width, height = map(float, re.search(rb"/MediaBox \[ 0 0 (\S+) (\S+) \]", page).groups())
    assert width / 72 == pytest.approx(inches) and 2 < height / 72 < 6
    assert b"/FontFile2" in page and b"/Type3" not in page


def test_tables_for_latex(rounds):
    text = latex(tables.sweep_summary(rounds, "merge.epsilon"), "50 % of_all", build.PAGE)
    assert r"\caption{50 \% of\_all. Mean $\pm$ standard deviation" in text
    body = text.partition(r"\toprule")[2].partition(r"\bottomrule")[0]
    rows = [
        line.strip().removesuffix(r" \\").split(" & ") for line in body.splitlines() if "&" in line
    ]
    assert rows[0][:4] == ["method", "merge.epsilon", "runs", r"accuracy \%"]
    assert [row[1] for row in rows[1:]] == [f"{e:g}" for e in EPSILONS] + ["--"]
    assert {len(row) for row in rows} == {len(rows[0])} and body.count(r"\midrule") == 2
    bold = [row[0] for row in rows if r"\textbf{" in row[3]]
    assert len(bold) == 1


@pytest.mark.slow
def test_figures_are_saved_to_uris():
    stem = "fsspec+memory://figures/a b/eps"
    written = canvas.save(canvas.titled_figure("title", SCREEN), stem)
    assert written == [f"{stem}.png", f"{stem}.svg"]


# Report


@pytest.mark.slow
def test_report_returns_the_written_paths(tmp_path, capsys):
    records.write_sweep(tmp_path, seeds=(0, 1))
    written = declare("merge.epsilon")(str(tmp_path), "eps")
    names = ["eps.csv", "eps.tex", "eps.png", "eps.svg", "eps_rounds.png", "eps_rounds.svg"]
    assert written == [f"{tmp_path}/figures/{name}" for name in names]
    assert sorted(p.name for p in (tmp_path / "figures").iterdir()) == sorted(names)
    assert "eps: D-FROST · offline" in capsys.readouterr().out
    table = sweep_table(reading.load(tmp_path / "eps"))
    saved = pd.read_csv(written[0])
    pd.testing.assert_frame_equal(saved, table, check_dtype=False, rtol=1e-5)
    assert reading.sweeps(tmp_path) == ["eps"]


@pytest.mark.slow
def test_report_finds_sweeps_and_keys(tmp_path, capsys):
    records.write(tmp_path, "one", records.config(lam=0.1))
    records.write(tmp_path, "one", records.config(lam=0.2))
    records.write(tmp_path, "two", records.config(), status="running", upto=2)
    with without_rendering():
        assert run_command(cli, ["report", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "merge.lam" in out and "no run has completed yet" in out
    assert (tmp_path / "figures" / "one.png").exists()
    assert not (tmp_path / "figures" / "two.png").exists()


@pytest.mark.parametrize("arguments", [["nowhere"], ["."], [".", "--sweep", "x"]])
def test_report_errors_are_one_line(tmp_path, monkeypatch, capsys, arguments):
    monkeypatch.chdir(tmp_path)
    assert run_command(cli, ["report", *arguments]) == 2
    error = capsys.readouterr().err
    assert error.startswith("error: ") and error.count("\n") == 1


@pytest.mark.slow
def test_notebook_displays_figures_without_pyplot(rounds, monkeypatch):
    """Stand-in for IPython: a shell with a formatter that knows no matplotlib figures yet."""

    class Formatter:
        def __init__(self):
            self.type_printers = {}

        def for_type(self, kind, function):
            self.type_printers[kind] = function

    formatter = Formatter()

    class Shell:
        class display_formatter:  # noqa: N801
            formatters = {"image/png": formatter}  # noqa: RUF012

    class IPython:
        version_info = (9, 0)  # matplotlib reads this for the first figure of a process.

        @staticmethod
        def get_ipython():
            return Shell

    monkeypatch.setitem(sys.modules, "IPython", IPython)
    figure = curves.epsilon_curve(rounds)
    assert formatter.type_printers[Figure](figure).startswith(b"\x89PNG")


@pytest.mark.slow
def test_plotting_needs_no_display_torch_or_ray(written):
    code = f"""
import fedscale
from fedscale.report.figures.curves import epsilon_curve
figure = epsilon_curve(fedscale.load({str(written[0] / "eps")!r}))
import sys
print(type(figure).__name__, [m for m in ("torch", "ray", "matplotlib.pyplot") if m in sys.modules])
"""
    done = subprocess.run([sys.executable, "-B", "-c", code], capture_output=True, text=True)
    assert done.stdout == "PageFigure []\n", done.stderr


# Names and colours for a paper


def test_custom_components_get_unambiguous_short_names(tmp_path):
    for name in ("a/clipped.py:Clipped", "net.py:make", "other.py:make", "timm:resnet18", "ot"):
        records.write(tmp_path, "mine", records.config(rounds=2, name=name))
    with legends.use_legend(tmp_path / "mine", reading.load(tmp_path / "mine", "runs")):
        shown = [
            legends.name(text) for text in ("a/clipped.py:Clipped", "net.py:make", "timm:resnet18")
        ]
    assert shown == ["Clipped", "net.py:make", "timm:resnet18"]
    assert legends.name("a/clipped.py:Clipped") == "a/clipped.py:Clipped"


@pytest.mark.slow
def test_display_names_and_colours_apply_everywhere(tmp_path, capsys):
    ours = "Ours_1 <b>$x$ & 5%[i]"
    records.write_sweep(tmp_path, epsilons=(0.1, 1.0))
    command = ["report", str(tmp_path), "--label", "dfrost", ours, "--color", "dfrost", "tab:red"]
    assert run_command(cli, [*command, "--label", "merge.epsilon", "ε"]) == 0
    assert ours in capsys.readouterr().out
    latex = (tmp_path / "figures" / "eps.tex").read_text()
    assert r"Ours\_1 $<$b$>$\$x\$ \& 5\%[i]" in latex and "merge.epsilon" not in latex
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    page = (tmp_path / "report.html").read_text()
    assert r"Ours_1 \u003cb>$x$ & 5%[i]" in page
    rounds, runs = load(tmp_path / "eps"), load(tmp_path / "eps", "runs")
    with legends.use_legend(tmp_path / "eps", runs):
        figure = curves.sweep_curve(rounds, "merge.epsilon", runs=runs)
    figure.savefig("/dev/null", format="png")  # "$" opens no formula
    assert f"{ours} (3 runs)" in legend(figure)
    assert figure.axes[0].containers[0].lines[0].get_color() == "tab:red"
    assert figure.axes[0].get_xlabel() == "ε"
    assert run_command(cli, ["report", str(tmp_path), "--color", "dfrost", "reddish"]) == 2


@pytest.mark.slow
def test_averaging_the_last_evaluations_keeps_running_totals(rounds):
    spent = rounds.assign(privacy_epsilon=rounds["round"] / 2, sim_seconds=rounds["round"])
    options = checked_options(last=3)
    table = sweep_table(spent, options=options)
    axes = curves.sweep_curve(rounds, "merge.epsilon", options=options).axes[0]
    assert {*table["privacy_epsilon"]} == {3} and {*table["sim_seconds"]} == {6}
    (dots,) = (drawn.get_ydata() for drawn in axes.lines if drawn.get_alpha() == 0.4)
    assert np.mean(dots) == pytest.approx(line(axes, "dfrost")[1].mean())


@pytest.mark.slow
def test_baseline_bands_do_not_move_a_point_off_its_tick(tmp_path):
    for method, label in ("dfrost", ""), ("fedavg", "a"), ("fedprox", "b"):
        records.write(tmp_path, "s", records.config(method=method), label=label)
    axes = curves.sweep_curve(load(tmp_path / "s"), "method").axes[0]
    assert line(axes, "dfrost")[0].tolist() == [0]


def test_a_filter_accepts_the_documented_task_name(tmp_path):
    records.write(tmp_path, "s", records.config() | {"task": {"name": "classes"}})
    assert len(load(tmp_path / "s", "runs", {"task.name": "classification"})) == 1
    assert load(tmp_path / "s", "runs", {"task.name": "regression"}).empty


@pytest.mark.slow
def test_tuned_reports_show_neither_untuned_values_nor_outdated_selections(tmp_path):
    for lr in 0.2, 0.3:
        run = preset("fedavg", rounds=1, **{"local.lr": lr})
        record = records.run_record(json.loads(run.json_text()), run_id=run.run_id)
        store.write_run(tmp_path, "s", record)
        store.write_rows(tmp_path, "s", run.run_id, "rounds", [records.round_row(1, lr)])
    chosen, untuned = {"local.lr": 0.3}, {"local.lr": 0.007}
    selection = Selection("fedavg", "", chosen, [], "accuracy_mean", [0.3], untuned, run.content())
    write_selections(tmp_path / "s", [selection])
    progress.progress_report(str(tmp_path), "s")
    title = (tmp_path / "figures/s.tex").read_text()
    assert " tuned" in title and "0.007" not in title
    assert pd.read_csv(tmp_path / "figures/s_progress.csv")["accuracy_then"].tolist() == [0.3]
