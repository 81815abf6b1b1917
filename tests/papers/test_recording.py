"""Tuning the cpu scale, recording its runs in pieces, and the generated pages."""

from dataclasses import replace

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.papers import PAPERS, fedopal, tuned
from fedscale.papers.declaration import Tuning
from fedscale.papers.report import trials
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.ssdfl import on_cpu
from fedscale.sweep.options import run_command
from tools.manual import reproduction_tuning, reproductions, ssdfl_column, ssdfl_figure
from tools.manual.theory import publish


@pytest.fixture
def empty_manual(tmp_path, monkeypatch):
    monkeypatch.setattr(tuned, "FILE", tmp_path / "tuning.json")
    tuned.FILE.write_text("{}")
    monkeypatch.setattr(reproductions, "FOLDER", tmp_path / "summaries")
    monkeypatch.setattr(reproductions, "PAGES", tmp_path / "pages")
    monkeypatch.setattr(reproductions, "SIDE_EXPERIMENTS", tmp_path / "README.md")
    reproductions.SIDE_EXPERIMENTS.write_text("<!-- column details -->\n<!-- end -->")
    reproductions.PAGES.mkdir()
    (tmp_path / "images").mkdir()
    (reproductions.PAGES / "ssdfl.md").write_text("<!-- column -->\n<!-- end -->")
    reproductions.page("ssdfl").write_text("<!-- reproductions -->\n<!-- end -->")


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("paper", PAPERS)
def test_the_manual_shows_the_recorded_results(paper):
    text = reproductions.page(paper).read_text()
    advice = "Run: python -m tools.manual.reproductions render"
    assert reproductions.render_page(paper, text) == text, advice


def test_the_manual_shows_the_recorded_scores_of_dfrost():
    text = (reproductions.PAGES / "dfrost.md").read_text()
    assert "| D-FROST |" in reproductions.SCORES_BLOCK.search(text)[0]
    advice = "Run: python -m tools.manual.reproductions render"
    assert reproductions.render_main_scores(text) == text, advice


def test_the_side_experiments_show_every_study_of_the_theory():
    text = reproductions.SIDE_EXPERIMENTS.read_text()
    assert {match[2] for match in publish.BLOCK.finditer(text)} == set(publish.STUDIES)
    assert publish.render_page(text) == text, "Run: python -m tools.manual.theory.publish"


@pytest.mark.slow
def test_full_scale_baselines_are_shown_without_a_verdict_on_fedopal(empty_manual):
    experiments = Experiments(PAPERS["fedopal"], seeds=(0, 1, 2))
    summary = reproductions.Summary("fedopal", "paper", [0, 1, 2], ["CPU"])
    for row, score in {"AFL": 11, "FedCGS": 22, fedopal.CONTROL: 33}.items():
        for run_id in trials.tuned_cell(experiments, row).run_ids.values():
            summary.values[run_id] = {"accuracy_mean": score}
    summary.save()
    page = reproductions.render_page("fedopal", "<!-- reproductions -->\n<!-- end -->")
    assert "| FedCGS | 22.00" in page and "33.00" in page
    assert "test none of the paper's claims" in page and "FedOPAL beats" not in page


def test_an_override_that_needs_prompts_omits_the_row_without_them():
    experiments = Experiments(PAPERS["dfrost"], "cpu", overrides={"merge.name": "ot"})
    assert all(cell.config.prompts.count for cell in experiments.reported_cells())


@pytest.fixture
def small_scale(empty_manual, cache, without_ray, monkeypatch):
    """Return a function that declares a tiny cpu scale for SSD-FL."""
    paper = PAPERS["ssdfl"]
    small = {"data.name": "fashion", "data.train_size": 100, "rounds": 2, "threshold": 1}
    monkeypatch.setenv("RAY_ADDRESS", "local")

    def declare(width=32, **changes):
        scale = replace(
            paper.scales["cpu"],
            shrink=lambda settings: {**on_cpu(settings), **small, "backbone.width": width},
            plan={"table1": [("τr = 3", "mild", "65 %")]},
            **changes,
        )
        monkeypatch.setitem(PAPERS, "ssdfl", replace(paper, scales={"cpu": scale}))

    return declare


@pytest.mark.slow
def test_pieces_from_two_folders_fill_one_table(small_scale, monkeypatch):
    tunings = [Tuning(["SSD-FL", "STC"], {"local.lr": 0.01})]
    small_scale(tunings=tunings)
    monkeypatch.setattr(reproduction_tuning, "TRIALS", 2)

    def record(folder):
        line = f"record ssdfl --scale cpu --results {folder} --hardware {folder}"
        return run_command(reproductions.main, line.split())

    for row in ("sDFL", "pDFL"):
        line = f"reproduce ssdfl --scale cpu --rows {row} --seeds 20 --results {row}"
        assert run_command(cli, line.split()) == 0
    assert record("sDFL") == 2, "No rate is fixed yet."
    assert run_command(reproductions.main, ["tune", "ssdfl"]) == 0
    assert record("sDFL") == record("pDFL") == 0
    page = reproductions.page("ssdfl").read_text()
    assert page.count("(n=1)") == 2 and "14 of 16 runs are not complete" in page
    assert "on validation data chose" in page and "Hardware: sDFL; pDFL." in page

    search = tuned.searches(PAPERS["ssdfl"])["SSD-FL"]
    rounds = fs.load("results/reproduce/ssdfl-cpu-ssd-fl-validation", where={"seed": 1000})
    scores = rounds.groupby("local.lr")["accuracy_mean"].last().to_dict()
    assert {trial["values"]["local.lr"]: trial["score"] for trial in search["trials"]} == scores
    assert 0.01 in scores
    shared = trials.tuned_cell(Experiments(PAPERS["ssdfl"], "cpu"), "STC").config
    assert search["chosen"] == {"local.lr": shared.local.lr}
    small_scale(width=8, tunings=tunings)
    assert trials.untuned_rows(PAPERS["ssdfl"], "cpu") == ["SSD-FL"]


@pytest.fixture
def small_paper(empty_manual, cache, without_ray, monkeypatch):
    """Declare SSD-FL's table 1 with a tiny CNN at the paper's scale."""
    small = {"data.name": "fashion", "data.train_size": 60, "data.test_size": 20}
    small |= {"backbone.channels": "4", "rounds": 2}
    paper = PAPERS["ssdfl"]
    changes = {"settings": {**paper.settings, **small}, "items": paper.items[:1]}
    paper = replace(paper, **changes)
    monkeypatch.setitem(PAPERS, "ssdfl", paper)
    monkeypatch.setenv("RAY_ADDRESS", "local")
    return paper


@pytest.mark.slow
def test_a_recorded_column_has_the_curves_traffic_and_clusters_of_its_runs(small_paper):
    line = "reproduce ssdfl table1 --columns mild,tau_r=3 --seeds 1"
    assert run_command(cli, line.split()) == 0
    line = "record ssdfl --seeds 0-6 --hardware CPU"
    assert run_command(reproductions.main, line.split()) == 0
    assert "1 of 7 seeds" in (reproductions.PAGES / "ssdfl.md").read_text()
    page = reproductions.SIDE_EXPERIMENTS.read_text()
    assert page.count("1 missed") == 10 and (reproductions.PAGES / ssdfl_column.IMAGE).exists()

    folder = "results/reproduce/ssdfl-paper"
    column = ssdfl_column.Column(reproductions.Summary.load("ssdfl", "paper").results())
    lines = ssdfl_figure.draw(column).axes[0].lines
    for line, (label, settings) in zip(lines, column.table.rows.items(), strict=False):
        rounds = fs.load(folder, where=dict(settings))
        assert [*line.get_xdata()] == [1, 2]
        assert line.get_ydata() == pytest.approx([*100 * rounds["accuracy_averaged"].dropna()])
        assert column.megabytes(label) * 10 * 2 == pytest.approx(rounds["bytes_sent"].sum() / 1e6)
    (members,) = fs.load(folder, "clusters", where={"method": "ssdfl"}).query("chosen")["clusters"]
    sizes = sorted(map(len, members), reverse=True)
    assert f"| 1 | {', '.join(map(str, sizes))} |" in page
