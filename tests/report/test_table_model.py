"""Caveats in every format, the columns that papers print, and which cells compete."""

import io
import json
from itertools import pairwise

import pandas as pd
import pytest
from matplotlib.figure import Figure
from rich.console import Console

import fedscale as fs
from fedscale.report import tables
from fedscale.report.figures import axes
from fedscale.report.notes import evidence, experiment
from fedscale.report.options import checked_options
from fedscale.report.summary.layout import summary_table
from fedscale.report.table import fitting, floats, typesetting
from fedscale.report.values import order
from tests.report import test_effort
from tests.report.test_export import body, report, write
from tests.support.summaries import render, summary_of, sweep_table


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """Scores that rise linearly over 4 rounds. The seeds move the two datasets in opposite ways."""
    root = tmp_path_factory.mktemp("results")
    finals = {
        ("fedavg", "mnist"): [0.78, 0.80, 0.82],
        ("fedavg", "cifar10"): [0.42, 0.40, 0.38],
        ("scaffold", "mnist"): [0.88, 0.92, 0.96],
        ("scaffold", "cifar10"): [0.36, 0.36, 0.36],
    }
    for (method, data), scores in finals.items():
        for seed, final in enumerate(scores):
            curve = [final * number / 4 for number in range(5)]
            write(root, "s", method, seed, curve.__getitem__, changes={"data.name": data})
    return root


def terminal(table):
    console = Console(file=io.StringIO(), width=200)
    fitting.print_table(console, table)
    return console.file.getvalue()


@pytest.mark.slow
def test_a_new_caveat_takes_one_edit_and_appears_in_every_format(results, monkeypatch):
    def check(evidence):
        runs = evidence.runs.query("method == 'scaffold' and seed == 0 and `data.name` == 'mnist'")
        return dict.fromkeys(runs["run_id"], "Odd in {share} runs \x01\\input{x}\x01 <i>.")

    monkeypatch.setattr(evidence, "CHECKS", [*evidence.CHECKS, check])
    summary = summary_of(results / "s")
    for table in (summary_table(summary), fs.compare(results, columns="data.name")._table):
        latex = [floats.latex(table, "t"), floats.plain_latex(table)]
        latex = [source.replace(r"$\ddagger$", "‡") for source in latex]
        html = typesetting.html(table)
        page = json.dumps(typesetting.for_page(table), ensure_ascii=False)
        for text in (terminal(table), typesetting.markdown(table), html, page, *latex):
            assert "‡ Odd in 1 of 3 runs" in text and text.count("‡") == 2
        assert r"\input" not in "".join(latex) and "<i>" not in html
        *others, last = pd.read_csv(io.StringIO(typesetting.csv(table)))["caveats.row"]
        assert "Odd in 1 of 3 runs" in last and pd.isna(others).all()


def test_both_tables_give_scores_at_rounds_and_rounds_to_several_targets(results, tmp_path):
    options = {"at": [1, 2], "target": [21, 70]}
    row = fs.compare(results, where={"data.name": "mnist"}, **options).to_frame().loc["FedAvg"]
    names = ["accuracy@1", "accuracy@2", "rounds_to_target@21", "rounds_to_target@70"]
    assert row[names].tolist() == pytest.approx([20, 40, 2, 4])
    summary = tables.sweep_summary(fs.load(results / "s"), options=checked_options(**options))
    table = summary.rows
    names = ["at.1", "at.2", "target.rounds@21", "target.rounds@70"]
    assert table.loc[1, names].tolist() == pytest.approx([0.2, 0.4, 2, 4])
    shown = render(summary)
    cells = {str(column.header): [*map(str, column.cells)] for column in shown.columns}
    assert cells["at round 2"][1] == "40.0 ± 1.0" and cells["rounds to 70"][0] == "– (0 of 3)"
    assert "hold for this test set only" in str(shown.caption)
    table.to_parquet(tmp_path / "table.parquet")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--columns data.name --at 2,9", "at=9: no run recorded accuracy in this round"),
        ("--mean data.name", "add it to the rows or columns"),
        ("--target nan --target 80", "must be a finite score"),
        ("--at 1.5", "not a valid integer"),
    ],
)
@pytest.mark.slow
def test_bad_rounds_targets_and_means_are_refused(results, words, message, capsys):
    assert report(results, words) == 2
    assert message in capsys.readouterr().err


def test_the_mean_over_datasets_is_taken_seed_by_seed(results):
    comparison = fs.compare(results, columns="data.name", mean="data.name", versus="fedavg")
    # t(2) at 1 − 0.025 / 3 is 7.649, and the differences 2, 4 and 6 have a standard error of 1.155.
    means = [row.split(" | ")[-1] for row in body(comparison)]
    assert means == ["60.0 ± 0.0 |", "**64.0 ± 2.0** (+4.0 ± 8.8) |"]
    assert comparison.to_frame()["accuracy", "Mean"].tolist() == pytest.approx([60, 64])


@pytest.mark.slow
def test_a_method_that_skips_a_dataset_has_no_mean(tmp_path):
    for method, data in (("fedavg", "mnist"), ("fedavg", "cifar10"), ("fedprox", "mnist")):
        write(tmp_path, "s", method, 0, 0.5, changes={"data.name": data})
    rows = body(fs.compare(tmp_path, rows="data.name,method", mean="data.name"))
    assert rows[-2:] == ["| Mean | FedAvg | **50.0** |", "| Mean | FedProx | incomplete |"]


@pytest.mark.slow
def test_methods_compete_and_are_marked_when_they_are_the_columns(results):
    comparison = fs.compare(results, rows="data.name", columns="method", versus="fedavg")
    cifar, mnist = body(comparison)
    assert cifar.startswith("| CIFAR-10 | **40.0 ± 2.0** | 36.0 ± 0.0 (−4.0 ±")
    assert mnist.startswith("| MNIST | 80.0 ± 2.0 | **92.0 ± 4.0** (+12.0 ±")
    assert "SCAFFOLD ᵃ |" in comparison.to_markdown()
    assert "2.0 times the bytes sent" in typesetting.csv(comparison._table)


@pytest.mark.slow
def test_datasets_are_neither_ranked_nor_subtracted(results):
    fedavg = {"method": "fedavg"}
    comparison = fs.compare(results, rows="data.name", where=fedavg, versus="mnist")
    assert body(comparison) == ["| CIFAR-10 | 40.0 ± 2.0 |", "| MNIST | 80.0 ± 2.0 |"]
    rounds = fs.load(results / "s", where=fedavg)
    table = sweep_table(rounds.assign(**{"data.sha256": rounds["data.name"]}))
    assert table["difference"].isna().all() and "data.sha256" not in table


@pytest.mark.slow
def test_a_reference_is_the_baseline_only_for_its_own_partition(tmp_path):
    skewed = {"data.partition": "dirichlet", "data.alpha": 0.37}
    test_effort.write(tmp_path, "fedavg", label="plain", settings=skewed)
    test_effort.write(tmp_path, "fedprox", score=0.6, settings=skewed)
    test_effort.write(tmp_path, "fedprox", score=0.9)
    summary = tables.sweep_summary(fs.load(tmp_path / "s"))
    table = summary.rows.set_index("data.partition")
    assert table["difference"].dropna().to_dict() == pytest.approx({"dirichlet": 0.1})
    assert "than the reference have no difference" in str(render(summary).caption)
    assert "α = 0.37" in fs.compare(tmp_path, columns="data.partition").to_markdown()


@pytest.mark.slow
def test_other_client_weights_are_marked_and_a_constant_has_no_spread(tmp_path):
    for method, average in (("fedavg", "samples"), ("scaffold", "uniform")):
        test_effort.write(tmp_path, method, seeds=(0, 1), settings={"regime.average": average})
    comparison = fs.compare(tmp_path, values="trained_weights")
    assert body(comparison) == ["| FedAvg | **500** |", "| SCAFFOLD ᵃ | **500** |"]
    assert "ᵃ weights clients equally, not by samples." in comparison.to_markdown()


@pytest.mark.slow
def test_ablations_keep_their_declared_order(tmp_path):
    for case in ("no mixing", "full", "added later"):
        write(tmp_path, "s", "fedavg", 0, 0.5, changes={"case": case})
    order.save(tmp_path / "s", {"case": ["no mixing", "full"]})
    order.save(tmp_path / "s", {"case": ["added later", "full"]})
    names = fs.compare(tmp_path, rows="case").to_frame().index.tolist()
    assert names == ["no mixing", "full", "added later"]


def test_the_caption_names_a_model_function_by_its_file_and_gives_the_lora_rank():
    model = {"backbone.name": "nets/vit.py:make", "backbone.train": "lora", "backbone.rank": 8}
    phrases = experiment.phrases(pd.DataFrame([model]), lambda _: "make")
    assert phrases == ["custom model", "LoRA of rank 8"]


@pytest.mark.slow
def test_a_baseline_without_the_setting_is_a_horizontal_line(tmp_path):
    write(tmp_path, "s", "fedavg", 0, 0.5)
    for mu in (0.1, 1.0):
        write(tmp_path, "s", "fedprox", 0, 0.6, changes={"local.mu": mu})
    (panel,) = fs.compare(tmp_path, columns="local.mu").figure(x="local.mu").axes
    assert [label.get_text() for label in panel.get_xticklabels()] == ["0.1", "1"]
    assert panel.lines[0].get_ydata() == [50, 50]


@pytest.mark.parametrize("width", [2, 5])
def test_the_ticks_of_sampled_values_do_not_overlap(width):
    values = [0.00181132, 0.0495016, 0.137036, 0.156767, 0.257664, 6.6142]
    panel = Figure(figsize=(width, 2)).subplots()
    axes.set_x_scale(panel, [(value, value) for value in values])
    boxes = [label.get_window_extent() for label in panel.get_xticklabels() if label.get_text()]
    assert len(boxes) >= 3 and not any(left.overlaps(right) for left, right in pairwise(boxes))
