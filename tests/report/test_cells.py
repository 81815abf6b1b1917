"""All kinds of table show the same cells, and the terminal puts a result's problems first."""

import io
import json
import re
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from matplotlib.colors import to_hex
from rich.console import Console
from scipy import stats

import fedscale as fs
from fedscale.papers import PAPERS
from fedscale.papers.report import selection
from fedscale.papers.report import tables as paper_tables
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.report import build, tables
from fedscale.report.compare import appendix
from fedscale.report.figures import curves, legends
from fedscale.report.figures.budget_curve import budget_curve
from fedscale.report.notes import evidence
from fedscale.report.options import DEFAULTS, checked_options
from fedscale.report.search import tuning
from fedscale.report.summary.layout import summary_table
from fedscale.report.table import floats, typesetting
from fedscale.report.values.view import SweepView
from fedscale.store.parquet import packs, store
from fedscale.store.searches import baselines, inherited
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.leaderboards import board_table
from fedscale.sweep.output import summary as sweep_output
from tests.report import test_effort
from tests.report.test_export import body, write
from tests.report.test_table_model import terminal
from tests.support import records
from tests.support.summaries import render, summary_of, sweep_table
from tools.manual.published import resolve_command

SCORES = {"fedavg_oneshot": [0.70, 0.74, 0.78], "fedlc": [0.61, 0.63, 0.65]}
EFFORT = "4.0 times the gradient computations"


def reproduction(root):
    """Store the runs of a paper's row and of an added method that trains four times as long."""
    chosen = selection.Selection(methods=("fedlc",))
    experiments = Experiments(PAPERS["fedopal"], "offline", range(3), {"rounds": 1}, chosen)
    (item,) = experiments.chosen_items
    rows = {row: item.rows[row] for row in (experiments.host_row, "fedlc")}
    item = selection.with_columns(replace(item, rows=rows, claims=()), [*item.columns][:1])
    experiments.reported_items = [item]
    for position, method, samples in zip(item.positions, SCORES, (1000, 4000), strict=True):
        cell = experiments.cell(item, position)
        for seed, run_id in cell.run_ids.items():
            config = json.loads(cell.config.json_text()) | {"seed": seed, "method": method}
            record = records.run_record(config, run_id=run_id, ignored_conditions="")
            store.write_run(root, "s", record)
            score = SCORES[method][seed]
            counts = test_effort.USUAL | {"gradient_samples": samples, "accuracy_averaged": score}
            store.write_rows(root, "s", run_id, "rounds", [records.round_row(1, score, **counts)])
    packs.pack(root, "s")
    return Results.load(experiments, str(root / "s")), item


def leaderboard(rounds, runs):
    encoded = [
        baselines.encode_run(run, rounds[rounds["run_id"] == run["run_id"]], pd.DataFrame())
        for run in runs.to_dict("records")
    ]
    about = "", "", {}, "accuracy_mean", "max", 0, {}, [0, 1, 2]
    return baselines.Baselines(*about, SCORES, {}, {}, encoded)


def formats(table):
    """Yield the table in each printed format, with LaTeX's symbols converted back."""
    yield from (terminal(table), typesetting.markdown(table), typesetting.html(table))
    yield json.dumps(typesetting.for_page(table), ensure_ascii=False)
    symbols = {r"$\pm$": "±", "$-$": "−", r"$\ddagger$": "‡", r"\textsuperscript{a}": "ᵃ"}
    for source in (floats.latex(table, "t"), floats.plain_latex(table)):
        yield re.sub("|".join(map(re.escape, symbols)), lambda found: symbols[found[0]], source)


def test_all_four_kinds_of_table_agree_in_every_format(tmp_path, monkeypatch):
    def check(evidence):
        runs = evidence.runs.query("method == 'fedlc' and seed == 0")
        return dict.fromkeys(runs["run_id"], "Odd in {share} runs.")

    monkeypatch.setattr(evidence, "CHECKS", [*evidence.CHECKS, check])
    results, item = reproduction(tmp_path)
    view = SweepView.load(tmp_path / "s")
    rounds, runs = view.rounds, view.runs
    with legends.use_legend(tmp_path / "s", runs):
        sweep = summary_table(tuning.full_summary(tmp_path / "s", rounds, runs, DEFAULTS))
    export = fs.compare(tmp_path, versus="fedavg_oneshot")._table
    board = board_table.table(leaderboard(rounds, runs))
    baseline, other = 100 * np.array([*SCORES.values()])
    low, high = stats.ttest_rel(other, baseline).confidence_interval()
    expected = [(74, 4), (63, 2), (-11, (high - low) / 2)]

    for table in (sweep, export, board, paper_tables.item_table(results, item)):
        for text in formats(table):
            found = re.findall(r"(-?[\d.]+) ± ([\d.]+)", text.replace("−", "-"))
            shown = {(float(mean), round(float(spread), 1)) for mean, spread in found}
            assert {(mean, round(spread, 1)) for mean, spread in expected} <= shown, text
            assert "FedLC ᵃ" in text and f"ᵃ {EFFORT}." in text and text.count("ᵃ") == 2
            assert "‡ Odd in 1 of 3 runs." in text and text.count("‡") == 2
    for table, factor, prefix in ((sweep, 100, ""), (export, 1, "accuracy_")):
        saved = pd.read_csv(io.StringIO(typesetting.csv(table))).iloc[1]
        numbers = saved[["accuracy", f"{prefix}difference", f"{prefix}difference_ci"]]
        assert [*factor * numbers] == pytest.approx([63, -11, (high - low) / 2], rel=1e-5)
        assert saved["effort.note"] == EFFORT and "Odd in 1 of 3" in saved["caveats.row"]
    assert EFFORT in paper_tables.caption(results, replace(item, kind="bars"))


@pytest.mark.slow
def test_an_exact_tie_has_an_interval_and_no_star(tmp_path):
    for method in ("fedavg", "fedprox"):
        test_effort.write(tmp_path, method, seeds=range(3))
    assert "(+0.0 ± 0.0)" in body(fs.compare(tmp_path, versus="fedavg"))[1]
    shown = render(tables.sweep_summary(fs.load(tmp_path / "s")))
    assert {*map(str, shown.columns[3].cells)} == {"–", "0.0 ± 0.0"}


def test_the_terminal_explains_a_round_without_a_score(tmp_path):
    test_effort.write(tmp_path, "fedavg")
    options = checked_options(at=9)
    summary = summary_of(tmp_path / "s", options=options)
    assert "not evaluated in that round" in terminal(summary_table(summary))


def test_an_attacked_row_is_not_compared_with_an_unattacked_one(tmp_path):
    for method, fraction, score in (("fedavg", 0.0, 0.9), ("fedavg", 0.2, 0.3), ("b", 0.2, 0.7)):
        attack = {"attack.name": "sign_flip", "attack.fraction": fraction}
        test_effort.write(tmp_path, method, score=score, settings=attack)
    differences = sweep_table(fs.load(tmp_path / "s"))["difference"]
    assert differences.dropna().tolist() == pytest.approx([-0.4])


@pytest.mark.slow
def test_a_row_that_changes_an_inherited_value_is_not_tuned(tmp_path):
    chosen = {"local.lr": 0.1, "optimizer.momentum": 0.5}
    winner = Selection("fedprox", "", chosen, [], "accuracy_mean", [0.5] * 12, {}, {})
    test_effort.write(tmp_path, "fedavg", label="plain")
    for lr in (0.1, 0.2):
        test_effort.write(tmp_path, "fedprox", settings=chosen | {"local.lr": lr})
    inherited.write(tmp_path / "s", [inherited.Inherited("fedprox", "the benchmark", winner)])
    notes = test_effort.summary(tmp_path).rows["effort.note"]
    assert notes.tolist() == ["12 trials against 0", "", ""]
    text = fs.compare(tmp_path, where={"local.lr": 0.2}).to_markdown()
    assert "trials" not in text and "were tuned" not in text and "as tuned" not in text
    assert "does not count as tuned" in repr(fs.compare(tmp_path, where={"local.lr": 0.2}))


@pytest.mark.slow
def test_a_caption_names_every_benchmark(tmp_path):
    for name in ("mnist", "ours"):
        write(tmp_path, name, "fedavg", 0, 0.5, changes={"scale": name, "overridden": ""})
    comparison = fs.compare(tmp_path, columns="benchmark")
    assert "*Benchmarks mnist and ours: " in comparison.to_markdown()
    assert "Benchmark: MNIST, ours." in typesetting.markdown(appendix.table(comparison._grid))


@pytest.mark.slow
def test_a_method_has_one_name_position_and_colour_in_all_figures(tmp_path):
    names = ["Mine", "fedadam", "fedavg"]
    for method in names:
        write(tmp_path, "s", method, 0, 0.5)

    def entries(figure):
        legend = figure.legends[0]
        colors = [to_hex(handle.get_color()) for handle in legend.legend_handles]
        titles = [text.get_text().split()[0] for text in legend.texts]
        return [*zip(titles, colors, strict=True)]

    expected = entries(fs.compare(tmp_path).figure())
    assert [title for title, _ in expected] == ["FedAvg", "FedAdam", "Mine"]
    assert entries(fs.compare(tmp_path, where={"method": "fedadam,Mine"}).figure()) == expected[1:]
    view = SweepView.load(tmp_path / "s")
    rounds, runs = view.rounds, view.runs
    searches = [Selection(name, "", {}, [], "accuracy_mean", [0.5], {}, {}) for name in names[:2]]
    with legends.use_legend(tmp_path / "s", runs):
        assert entries(curves.rounds_curve(rounds)) == expected
        assert entries(curves.sweep_curve(rounds, "method")) == expected
        assert entries(budget_curve(searches)) == expected[1:]


@pytest.mark.slow
@pytest.mark.parametrize("is_clean", [True, False])
def test_a_sweep_ends_with_its_problems_a_legend_and_its_files(tmp_path, monkeypatch, is_clean):
    monkeypatch.chdir(tmp_path)
    for seed in range(3):
        test_effort.write("results", "fedavg", [seed])
        more = {} if is_clean else {"gradient_samples": 4000}
        test_effort.write("results", "fedprox", [seed], score=0.6 + seed / 100, **more)
    console = Console(file=io.StringIO(), width=100, force_terminal=True, color_system=None)
    monkeypatch.setattr(build, "terminal", lambda: console)
    monkeypatch.setattr(build, "draw_figure", lambda *_: ["results/figures/s_rounds.png"])
    monkeypatch.setattr(build, "_has_learning_curves", lambda _: False)
    plan = resolve_command("fedscale sweep fedavg,fedprox --name s")
    plan.progress.findings += [] if is_clean else ["warning: odd"]
    monkeypatch.setattr(sweep_output.failures, "report", lambda *_: 0)
    sweep_output.report_results(plan, console, "")

    lines = console.file.getvalue().split("┘\n")[1].splitlines()
    answer = "Worse than the best method: FedAvg."
    effort = f"Compared with FedAvg: ᵃ {EFFORT}."
    problems = [answer] if is_clean else [effort, answer, "warning: odd"]
    assert lines[: len(problems)] == problems and len(lines) <= 8
    assert lines[len(problems)].startswith("Mean ± standard deviation")
    assert lines[-2].endswith("(Parquet), results/figures/s* (csv, tex, png)")
    assert "given at least 3 seeds" in (tmp_path / "results/figures/s.tex").read_text()
