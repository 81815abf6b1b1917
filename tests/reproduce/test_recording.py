"""Tuning the cpu scale, recording its runs in pieces, and the generated pages."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest

from analysis import reproduction_tuning, reproductions
from analysis.theory import publish
from fedscale._papers import PAPERS, tuned
from fedscale._papers.declaration import Tuning
from fedscale.cli import cli
from fedscale.config import ConfigError
from fedscale.report._reproduction import trials
from fedscale.report._reproduction.experiments import Experiments
from fedscale.sweep.options import run_command


@pytest.fixture
def empty_manual(tmp_path, monkeypatch):
    monkeypatch.setattr(tuned, "FILE", tmp_path / "tuning.json")
    tuned.FILE.write_text("{}")
    monkeypatch.setattr(reproductions, "FOLDER", tmp_path / "summaries")
    monkeypatch.setattr(reproductions, "PAGES", tmp_path)
    (tmp_path / "ssdfl.md").write_text("<!-- reproductions -->\n<!-- end -->")


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("paper", PAPERS)
def test_the_manual_shows_the_recorded_results(paper):
    text = (reproductions.PAGES / f"{paper}.md").read_text()
    advice = "Run: python -m analysis.reproductions render"
    assert reproductions.render_page(paper, text) == text, advice
    assert publish.render_page(text) == text, "Run: python -m analysis.theory.publish"


@pytest.mark.parametrize(("optimum", "found"), [(1, 1), (1000, 1000), (1e-9, 1e-5)])
def test_a_search_moves_past_the_end_of_its_grid_within_its_budget(optimum, found):
    tuning = Tuning(["row"], start=1, factor=10)
    assert reproduction_tuning.search(tuning, lambda rate: abs(math.log(rate / optimum))) == found


def test_a_search_looks_past_a_worse_neighbour():
    losses = {0.01: 3, 0.1: 2, 1: 3, 10: 4, 100: 1, 1000: 5}
    assert reproduction_tuning.search(Tuning(["row"], start=1, factor=10), losses.get) == 100


def test_an_interrupted_tuning_repeats_no_trial_and_also_sets_the_control(
    empty_manual, monkeypatch
):
    paper = PAPERS["dfrost"]
    tuning = replace(paper.scales["cpu"].tunings[0], start=0.01)
    tried = []

    def score(config, cell):
        assert config.data.validation and config.seed not in paper.scales["cpu"].seeds
        tried.append(config.local.lr)
        if len(tried) == 3:
            raise KeyboardInterrupt
        return {0.01: 50, 0.0033: 40, 0.03: 60, 0.0011: 30, 0.09: None}[config.local.lr]

    monkeypatch.setattr(reproduction_tuning, "_score", score)
    with pytest.raises(KeyboardInterrupt):
        reproduction_tuning.tune(paper, tuning)
    assert "D-FROST" in trials.untuned_rows(paper, "cpu")
    reproduction_tuning.tune(paper, tuning)
    assert tried == [0.01, 0.0033, 0.03, 0.03, 0.0011, 0.09]
    experiments = Experiments(paper, "cpu")
    for row in tuning.rows:
        assert experiments.cell(paper.items[0], (row, "extreme")).config.local.lr == 0.03


def test_a_rate_that_was_chosen_for_other_settings_is_not_tuned(empty_manual, monkeypatch):
    paper = PAPERS["ssdfl"]
    scale = paper.scales["cpu"]
    monkeypatch.setattr(reproduction_tuning, "_score", lambda config, _: 0.13 / config.local.lr)
    assert reproduction_tuning.tune(paper, scale.tunings[0]) == 0.02
    assert not trials.untuned_rows(paper, "cpu")
    wider = replace(scale, shrink=lambda settings: {**scale.shrink(settings), "backbone.width": 64})
    assert trials.untuned_rows(replace(paper, scales={"cpu": wider}), "cpu") == ["SSD-FL"]


@pytest.mark.slow_except("1")
@pytest.mark.parametrize("slow_seeds", [1, 6])
def test_tuning_counts_a_missed_target_as_the_table_does(slow_seeds, empty_manual, monkeypatch):
    paper = PAPERS["ssdfl"]
    (tuning,) = paper.scales["cpu"].tunings

    def run(config, workers):
        needed = 100 if config.seed in tuning.seeds[:slow_seeds] else 0.07 / config.local.lr
        rounds = pd.DataFrame({"cycle": range(1, 21)})
        return SimpleNamespace(rounds=rounds.assign(accuracy_averaged=0.65 * rounds.cycle / needed))

    monkeypatch.setattr(reproduction_tuning.fs, "run", run)
    if slow_seeds == len(tuning.seeds):
        with pytest.raises(ConfigError, match="no trial has a finite score"):
            reproduction_tuning.tune(paper, tuning)
    else:
        # (21 + 5 × 3.5) / 6 is nearest to the published 6.56 cycles.
        assert reproduction_tuning.tune(paper, tuning) == 0.02


@pytest.mark.slow
def test_pieces_from_two_folders_fill_one_table(empty_manual, cache, without_ray, monkeypatch):
    paper = PAPERS["ssdfl"]
    small = {"data.name": "fashion", "data.train_size": 100, "rounds": 2, "threshold": 1}
    scale = replace(
        paper.scales["cpu"],
        shrink=lambda settings: {**paper.scales["cpu"].shrink(settings), **small},
        plan={"table1": [("τr = 3", "mild", "65 %")]},
        tunings=[Tuning(["SSD-FL"], start=0.01, matches_published=True)],
    )
    monkeypatch.setitem(PAPERS, "ssdfl", replace(paper, scales={"cpu": scale}))
    monkeypatch.setenv("RAY_ADDRESS", "local")

    def record(folder):
        line = f"record ssdfl --scale cpu --results {folder} --hardware {folder}"
        return run_command(reproductions.main, line.split())

    for row in ("sDFL", "pDFL"):
        line = f"reproduce ssdfl --scale cpu --rows {row} --seeds 20 --results {row}"
        assert run_command(cli, line.split()) == 0
    assert record("sDFL") == 2, "No rate is fixed yet."
    assert run_command(reproductions.main, ["tune", "ssdfl"]) == 0
    assert record("sDFL") == record("pDFL") == 0
    page = (reproductions.PAGES / "ssdfl.md").read_text()
    assert page.count("(n=1)") == 2 and "14 of 16 runs are not complete" in page
    assert "chosen on validation data" in page and "Hardware: sDFL; pDFL." in page
