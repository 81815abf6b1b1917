"""A comparison in the terminal: its order, its names, its columns and its line breaks."""

import io
import re
from dataclasses import replace

import pandas as pd
import pytest
from rich.console import Console

from fedscale.report import build
from fedscale.report.figures import legends
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.summary import ranking, terminal
from fedscale.report.values.view import SweepView
from tests.report.test_export import write
from tests.support.summaries import render


def summary(results, options=DEFAULTS):
    view = SweepView.load(results / "s", options)
    with legends.use_legend(results / "s", view.runs):
        return view.summary


def with_columns(summary, **columns):
    return replace(summary, rows=summary.rows.assign(**columns))


def printed(table, width=150, ordered_key="", labels=()):
    console = Console(file=io.StringIO(), width=width)
    ranked = ranking.ranked(table, ordered_key)
    token = legends.current_legend.set(legends.Legend(dict(labels), methods=[*table.rows["name"]]))
    try:
        terminal.print_comparison(console, ranked, "title")
    finally:
        legends.current_legend.reset(token)
    return console.file.getvalue()


def cells(text, *columns):
    """Return the given columns of each printed row, joined by spaces."""
    rows = [line.split("│")[1:-1] for line in text.splitlines() if line.startswith("│")]
    return [" ".join(row[column].strip() for column in columns) for row in rows]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """Three methods, of which SCAFFOLD sends the most and is the only one to log `drift`."""
    root = tmp_path_factory.mktemp("results")
    for seed in range(3):
        for method, score in (("fedavg", 0.6), ("scaffold", 0.7), ("Mine", 0.65)):
            logged = {"fairness": score, **({"drift": 2.0} if method == "scaffold" else {})}
            write(root, "s", method, seed, score * (1 + seed / 10), rounds=1, **logged)
    return root


@pytest.fixture(scope="module")
def table(results):
    return summary(results)


def test_all_formats_but_csv_rank_and_name_the_methods(results, monkeypatch, capsys):
    monkeypatch.setattr(build, "draw_figure", lambda *_: [])
    build.report(results, "s")
    text = capsys.readouterr().out
    assert cells(text, 0) == ["SCAFFOLD ᵃ", "Mine ᵇ", "FedAvg"]
    assert cells(text, 2) == ["77.0 ± 7.0", "71.5 ± 6.5", "66.0 ± 6.0"]
    assert "Compared with FedAvg: ᵃ 2.0 times the bytes sent. ᵇ 1.5 times" in text
    saved = pd.read_csv(results / "figures/s.csv")
    assert saved["name"].tolist() == ["Mine", "fedavg", "scaffold"] and "drift" in saved
    assert {*saved["effort.baseline"].dropna()} == {"fedavg"}
    latex = (results / "figures/s.tex").read_text()
    assert re.findall(r"^ +(\w+).* & 3 &", latex, re.M) == ["SCAFFOLD", "Mine", "FedAvg"]
    assert "Compared with FedAvg" in latex


@pytest.mark.slow
def test_printing_leaves_the_table_unchanged(table):
    before = table.rows.copy(deep=True)
    printed(table)
    pd.testing.assert_frame_equal(table.rows, before)


def test_labels_take_priority_and_stored_baselines_keep_their_mark(table):
    labels = {"scaffold": "Theirs", "fedavg": "fedavg (stored)"}
    assert cells(printed(table, labels=labels), 0) == ["Theirs ᵃ", "Mine ᵇ", "FedAvg (stored)"]


@pytest.mark.slow
def test_a_minimized_objective_puts_the_lowest_value_first(results):
    options = ReportOptions(objective="fairness:min")
    table = summary(results, options=options)
    assert cells(printed(table), 0) == ["FedAvg", "Mine ᵃ", "SCAFFOLD ᵇ"]


def test_references_and_rows_with_lost_seeds_come_last(table):
    is_best = table.rows["name"] == "scaffold"
    for changed in (
        with_columns(table, diverged=is_best.astype(int)),
        with_columns(table, reference=is_best),
    ):
        assert cells(printed(changed), 0) == ["Mine ᵃ", "FedAvg", "SCAFFOLD ᵇ"]


@pytest.mark.slow
def test_rows_are_ranked_within_each_condition(tmp_path):
    scores = {("fedavg", 0.1): 0.3, ("fedprox", 0.1): 0.4, ("fedavg", 1): 0.9, ("fedprox", 1): 0.8}
    for (method, alpha), score in scores.items():
        write(tmp_path, "s", method, 0, score, rounds=1, changes={"data.alpha": float(alpha)})
    text = printed(summary(tmp_path))
    assert cells(text, 0, 1) == ["FedProx 0.1", "FedAvg 0.1", "FedAvg 1", "FedProx 1"]


@pytest.mark.slow
def test_one_methods_settings_are_ranked_unless_the_sweep_orders_them(tmp_path):
    for lr, score in ((0.1, 0.5), (0.2, 0.7), (0.3, 0.6)):
        write(tmp_path, "s", "fedavg", 0, score, rounds=1, changes={"local.lr": lr})
    table = summary(tmp_path)
    assert cells(printed(table), 1) == ["0.2", "0.3", "0.1"]
    assert cells(printed(table, ordered_key="local.lr"), 1) == ["0.1", "0.2", "0.3"]


@pytest.mark.slow
def test_one_methods_settings_are_ranked_within_each_case(tmp_path):
    scores = {("a", 0.1): 0.2, ("a", 0.2): 0.3, ("b", 0.1): 0.9, ("b", 0.2): 0.8}
    for (case, lr), score in scores.items():
        write(tmp_path, "s", "fedavg", 0, score, rounds=1, changes={"case": case, "local.lr": lr})
    assert cells(printed(summary(tmp_path)), 1, 2) == ["a 0.2", "a 0.1", "b 0.1", "b 0.2"]


@pytest.mark.slow
def test_only_columns_that_apply_are_shown(table):
    text = printed(table, width=200)
    assert "fairness" in text and "local accuracy" in text and "drift" not in text
    assert "drift" in printed(
        replace(table, rows=table.rows.query("name == 'scaffold'")), width=200
    )

    nothing = float("nan")
    empty = with_columns(table, consensus_error=0.0, accuracy_own=nothing, merge_seconds=nothing)
    text = printed(empty, width=200)
    assert not re.search("consensus|[Ll]ocal accuracy|Local:|aggregation", text)
    assert "consensus error" in printed(with_columns(table, consensus_error=0.5), width=200)


def test_a_privacy_budget_is_shown_even_if_only_one_method_has_it(table):
    rows = table.rows.rename(columns=lambda name: name.replace("drift", "privacy_epsilon"))
    private = replace(table, rows=rows, extra_metrics=["fairness", "privacy_epsilon"])
    assert "privacy_epsilon" in printed(private, width=200)


@pytest.mark.slow_except("40")
@pytest.mark.parametrize("width", [40, 60, 80, 110])
def test_no_number_is_broken_or_cut_off(table, width):
    table = with_columns(table, consensus_error=0.00123, consensus_error_std=0.0001)
    text = printed(table, width)
    assert max(len(line) for line in text.splitlines() if line[0] in "┏┃│") <= width
    for column in render(table).columns[1:4]:  # runs, accuracy and difference
        assert all(f" {cell} │" in text for cell in column.cells)
    assert "…" not in text and not re.search("± +│|│ +±", text)


@pytest.mark.slow_except("80-fedavg")
@pytest.mark.parametrize("other", ["fedavg", "scaffold"])
@pytest.mark.parametrize("width", [50, 80])
def test_every_part_of_a_narrow_table_identifies_its_rows(tmp_path, width, other):
    for index, method in enumerate(["fedavg", "fedavg", "fedavg", other]):
        changes = {"local.batch_size": 8 << index // 2, "local.lr": 0.01234 * (1 + index // 2)}
        changes["optimizer.momentum"] = 0.1234 * (1 + index)
        write(tmp_path, "s", method, 0, 0.9 - index / 10, rounds=1, changes=changes)
    parts = printed(summary(tmp_path), width).split("┏")[1:]
    assert len(parts) > 1
    assert all(cells(part, 0) == ["1", "2", "3", "4"] for part in parts)
    (with_scores,) = [part for part in parts if "┃ accuracy" in part]
    scores = [re.search(r" (\d0\.0) ", line)[1] for line in with_scores.split("\n│")[1:]]
    assert scores == ["90.0", "80.0", "70.0", "60.0"]


@pytest.mark.slow
def test_a_table_without_a_completed_run_is_printed(tmp_path):
    write(tmp_path, "s", "fedavg", 0, 0.5, status="diverged", rounds=1)
    table = summary(tmp_path)
    assert cells(printed(table), 0, -1) == ["FedAvg 1 diverged"]
    assert cells(printed(replace(table, rows=table.rows[:0])), 0) == []
