"""The column of SSD-FL's table 1 that the manual shows at the paper's scale."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.papers.ssdfl import METHODS
from tools.manual import reproductions, ssdfl_column, ssdfl_figure
from tools.manual.ssdfl_column import SEEDS, Column

EXPERIMENTS = Experiments(PAPERS["ssdfl"], seeds=SEEDS)
CYCLES = dict(zip(METHODS, np.random.default_rng(0).uniform(4, 12, (5, 7)), strict=True))


def run_id(method, seed):
    table = EXPERIMENTS.paper.items[0]
    return EXPERIMENTS.cell(table, (method, "τr = 3", "mild", "65 %")).run_ids[seed]


@pytest.fixture
def results():
    results = Results(EXPERIMENTS)
    for method, by_seed in CYCLES.items():
        for seed, cycles in enumerate(by_seed):
            values = {"cycles to 65": cycles, "cycles to 72": 14, "bytes_sent": 2e6}
            results.values[run_id(method, seed)] = values
            curve = {"accuracy_averaged": [40, 90 - 2 * cycles]}
            results.histories[run_id(method, seed)] = pd.DataFrame(curve, index=[1, 2])
    return results


def page(results):
    blocks = "<!-- column details -->\n<!-- end -->\n<!-- column -->\n<!-- end -->"
    text = ssdfl_column.render_page(blocks, Column(results))
    return text.replace("−", "-")


def row(results, label):
    """Return a method's cells in the table of cycles, followed by those in the table of leads."""
    lines = (line for line in page(results).splitlines() if line.startswith(f"| {label} |"))
    return [cell for line in lines for cell in line.strip("| ").split(" | ")[1:]]


def test_the_intervals_are_those_of_scipy(results):
    theirs, ours = CYCLES["pDFL"], CYCLES["SSD-FL"]
    cycles, _, _, lead, _, accuracy_lead = row(results, "pDFL")
    low, high = stats.ttest_1samp(theirs, 0).confidence_interval()
    assert cycles == rf"{theirs.mean():.2f} ({low:.2f} to {high:.2f}) \[7.51\]"
    low, high = stats.ttest_rel(theirs, ours).confidence_interval(1 - 0.05 / 8)
    assert lead == f"{(theirs - ours).mean():+.2f} ± {(high - low) / 2:.2f}"
    assert "| pDFL, as published | +0.95 | +2.05 |" in page(results)
    low, high = stats.ttest_rel(65 - ours, 65 - theirs).confidence_interval(1 - 0.05 / 4)
    assert accuracy_lead == f"{(high + low) / 2:+.2f} ± {(high - low) / 2:.2f}"
    assert "incomplete" not in page(results)


def test_runs_that_miss_a_target_or_diverge_are_counted(results):
    results.values[run_id("STC", 1)]["cycles to 72"] = None
    del results.values[run_id("STC", 2)]
    results.failures[run_id("STC", 2)] = "diverged"
    to_65, to_72, _, _, lead, accuracy_lead = row(results, "STC (a run diverged)")
    assert to_65.endswith(", 1 missed")
    assert to_72.startswith("16.00 (") and to_72.endswith(", 2 missed")
    assert lead.startswith("+2.00 ±") and accuracy_lead == "–"


def test_two_methods_that_always_miss_a_target_do_not_tie(results):
    for method in ("SSD-FL", "pDFL"):
        for seed in SEEDS:
            results.values[run_id(method, seed)]["cycles to 72"] = None
    _, to_72, _, _, lead, _ = row(results, "pDFL")
    assert to_72 == r"over 20 \[13.80\], 7 missed"
    assert lead == "unknown"
    _, _, _, _, lead, _ = row(results, "STC")
    assert lead.startswith("-7.00 ±")


def test_a_seed_counts_only_once_all_methods_have_a_result(results):
    del results.values[run_id("STC", 0)], results.values[run_id("cSTC", 0)]
    results.failures[run_id("cSTC", 0)] = "failed"
    assert row(results, "pDFL")[0].startswith(f"{CYCLES['pDFL'][1:].mean():.2f} (")
    assert "6 of 7 seeds.** Seed 0 lacks `--rows STC,cSTC`." in page(results)
    assert "|" not in page(replace(results, values={}))


def test_the_figure_shows_the_lead_over_each_baseline_that_did_not_diverge(results):
    del results.values[run_id("STC", 2)]
    results.failures[run_id("STC", 2)] = "diverged"
    _, leads = ssdfl_figure.draw(Column(results)).axes
    lines, baselines = leads.get_legend_handles_labels()
    assert baselines == ["sDFL", "pDFL", "cSTC"]
    for line, baseline in zip(lines, baselines, strict=True):
        final_lead = 2 * (CYCLES[baseline] - CYCLES["SSD-FL"]).mean()
        np.testing.assert_allclose(line.get_xydata(), [[1, 0], [2, final_lead]])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "block"),
    [
        (reproductions.PAGES / "ssdfl.md", ssdfl_column.BLOCK),
        (reproductions.SIDE_EXPERIMENTS, ssdfl_column.DETAILS_BLOCK),
    ],
    ids=["leads", "details"],
)
def test_the_manual_shows_the_recorded_column(path, block):
    recorded = reproductions.Summary.load("ssdfl", "paper").results()
    text = path.read_text()
    assert block.search(text)
    advice = "Run: python -m tools.manual.reproductions render"
    assert ssdfl_column.render_page(text, Column(recorded)) == text, advice


@pytest.mark.slow
def test_the_headlines_agree_with_the_recorded_leads():
    column = Column(reproductions.Summary.load("ssdfl", "paper").results())
    over_pdfl = column.lead("pDFL", 65)
    over_sdfl = column.lead("sDFL", 65)
    text = (reproductions.PAGES / "ssdfl.md").read_text()
    assert not column.missing
    assert f" {over_pdfl.estimate:.2f} cycles before pDFL" in text
    assert f" {-over_sdfl.estimate:.2f} cycles after our sDFL" in text
    is_undecided = all(lead.low < 0 < lead.high for lead in (over_pdfl, over_sdfl))
    assert ("neither difference is significant" in text.lower()) == is_undecided
    readme = (reproductions.PAGES.parents[1] / "README.md").read_text()
    is_open = over_pdfl.low < 0 < over_pdfl.high
    assert ("not significantly faster than the paper's best baseline" in readme) == is_open


def test_the_page_states_the_recorded_scores_on_cifar10():
    recorded = reproductions.Summary.load("ssdfl", "paper")
    experiments = Experiments(PAPERS["ssdfl"], seeds=[0])
    table = PAPERS["ssdfl"].items[1]
    cells = [experiments.cell(table, (row, "τr = 3", "mild", "72 %")) for row in ("SSD-FL", "sDFL")]
    ours, theirs = (recorded.details[cell.run_ids[0]]["accuracies"][-1] for cell in cells)
    text = " ".join((reproductions.PAGES / "ssdfl.md").read_text().split())
    assert f"SSD-FL scores {ours:.1f} % after 20 cycles, and sDFL {theirs:.1f} %" in text
