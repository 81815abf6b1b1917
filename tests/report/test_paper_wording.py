"""An export has uniform digits, and a text that an author could submit."""

import re
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.report.compare import component_titles
from fedscale.report.notes import evidence, footnotes
from fedscale.report.summary.layout import summary_table
from fedscale.report.sweep_figures.tradeoffs import score_and_bytes
from fedscale.report.table import floats, typesetting
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.values.view import SweepView
from fedscale.store.searches import baselines
from tests.report.test_export import body, report, write


def test_a_column_has_the_same_digits_in_every_cell(tmp_path):
    counts = {("fedavg", "mnist"): (8, 9, 10), ("fedavg", "svhn"): (5, 5, 5)}
    counts |= {("fedprox", "svhn"): (3, 5, 6), ("fedprox", "mnist"): (20, 20, 20)}
    for (method, dataset), by_seed in counts.items():
        for seed, count in enumerate(by_seed):
            write(tmp_path, "s", method, seed, 0.5, changes={"data.name": dataset}, clusters=count)
    expected = ["9.00 ± 1.00", "20.00 ± 0.00", "5.00 ± 0.00", "4.67 ± 1.53"]
    rows = body(fs.compare(tmp_path, rows="data.name,method", values="clusters"))
    assert [row.split(" | ")[-1].removesuffix(" |") for row in rows] == expected
    table = summary_table(SweepView.load(tmp_path / "s").summary)
    assert {*typesetting.text_frame(table)["clusters"]} == {*expected}


def test_the_author_gets_the_remarks_that_the_paper_omits(tmp_path, monkeypatch, capsys):
    caveat = "Scores may be too low; local.lr=1 raises them. They are noisy."
    monkeypatch.setattr(evidence, "CHECKS", [lambda found: {found.runs["run_id"][0]: caveat}])
    for seed in range(2):
        changes = {"data.name": "/data/digits.csv.gz", "backbone.name": "resnet18"}
        write(tmp_path, "s", "fedavg", seed, 0.5, changes=changes | {"regime.clients_per_round": 1})
        status = "diverged" if seed else "completed"
        changes |= {"regime.clients_per_round": 2}
        write(tmp_path, "s", "fedprox", seed, 0.9, status, changes=changes)
    assert report(tmp_path, "--versus fedavg") == 0
    printed = capsys.readouterr().out
    remarks = ["raises them", "never bold", "not measured", "common seeds", "regime.clients_per"]
    assert all(remark in printed for remark in remarks)
    paper = "".join(path.read_text() for path in tmp_path.glob("paper/*.[tm][ed]*"))
    assert not any(remark in paper for remark in [*remarks, "/data", ".csv", "resnet18"])
    assert "digits, 4 clients, α = 0.1, ResNet-18," in paper
    assert "n is the number of seeds in a cell, without the runs that diverged." in paper
    assert "Scores may be too low. They are noisy." in paper
    table = summary_table(SweepView.load(tmp_path / "s").summary)
    assert not re.search("raises them|not measured", floats.plain_latex(table))


@pytest.mark.parametrize(
    ("key", "name", "title"),
    [
        ("data.name", "s3://bucket/scans/", "scans"),
        ("data.name", "arrays:0123456789ab", "custom data"),
        ("data.name", "synthetic:alpha=0.5", "synthetic:alpha=0.5"),
        ("graph.name", "random_geometric", "random geometric"),
        ("merge.name", "My_Rule", "My_Rule"),
    ],
)
def test_files_and_components_have_printed_names(key, name, title):
    assert component_titles.title(key, name) == title


@pytest.mark.slow
def test_namesakes_and_frames_keep_the_full_names(tmp_path):
    for name in ("a/train.csv", "b/train.csv", "c.npz"):
        write(tmp_path, "s", "fedavg", 0, 0.5, changes={"data.name": name})
    comparison = fs.compare(tmp_path, rows="data.name")
    assert [row.split()[1] for row in body(comparison)] == ["a/train.csv", "b/train.csv", "c"]
    assert comparison.to_frame().index[-1] == "c.npz"


@pytest.mark.slow
def test_an_export_of_stored_baselines_names_no_key(tmp_path):
    folder = Path(fs.__file__).with_name("benchmarks")
    board = baselines.read(folder, "cifar10-server.baselines.jsonl")
    write(tmp_path, "s", "Mine", 0, 0.5, "running")
    baselines.write(tmp_path / "s", baselines.NAME, board.rows(["fedavg", "fedprox"]))
    fs.compare(tmp_path, versus="fedavg").save()
    paper = "".join(path.read_text() for path in tmp_path.glob("paper/*.[tm][ed]*"))
    assert "Tuning may explain the lead over FedAvg: with the same hyperparameters," in paper
    assert not re.search(r"local\.|optimizer\.|accuracy.?_mean|counts only if|time \(s\)", paper)


def test_many_footnotes_get_a_line_each_or_share_a_range():
    notes = [footnotes.Note(f"{ratio} times the bytes", "A") for ratio in ("0.50", "12", "2.0")]
    notes.append(footnotes.Note("ignores weight decay", "A"))
    _, paragraphs = footnotes.write(notes, ["B"] * 4)
    table = TextTable(["a"], [("b",)], [[Cell("c")] * 2], notes=paragraphs).literal()
    assert typesetting.findings(table)[:2] == ["Compared with A:", "ᵃ 0.50 times the bytes."]
    assert "Compared with A: ᵃ 0.50 times the bytes. ᵇ 12" in typesetting.markdown(table)
    marks, (paragraph,) = footnotes.write(footnotes.with_ranges(notes), ["B"] * 4)
    assert marks == [*"ᵃᵃᵃᵇ"] and "ᵃ 0.50 to 12 times the bytes. ᵇ ignores" in paragraph


@pytest.mark.slow
def test_the_figure_of_scores_and_bytes_never_averages_a_setting(tmp_path):
    for rate, score in ((0.1, 0.8), (10, 0.2)):
        write(tmp_path, "s", "fedavg", 0, score, changes={"case": "a", "local.lr": rate})
    rounds = fs.load(tmp_path / "s").assign(label="")
    axes = score_and_bytes(rounds).axes[0]
    assert [label.get_text() for label in axes.get_yticklabels()] == ["fedavg, 10", "fedavg, 0.1"]
    assert axes.lines[0].get_xdata().tolist() == pytest.approx([20, 80])
