"""Verdicts and published values, given invented results."""

import math

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from analysis import reproductions
from fedscale._papers import PAPERS
from fedscale.report._reproduction import figures, tables, verdicts
from fedscale.report._reproduction.experiments import Experiments
from fedscale.report._reproduction.results import Results, first_crossing
from fedscale.report._table.typesetting import markdown

TABLE2 = [[40, 75.28, 70, 81.95], [30, 70.88, 66.74, 79.36], [20, 51.89, 45, 70.46]]
"""The columns of D-FROST's table 2. The weaker baselines' values are invented."""


def invent(values, paper="dfrost", name="table2", noise=0.1, **options):
    experiments = Experiments(PAPERS[paper], **options)
    item = next(item for item in experiments.paper.items if item.name == name)
    if values is None:
        values = [item.published.get(position, math.nan) for position in item.positions]
    results = Results(experiments)
    rng = np.random.default_rng(0)
    for position, value in zip(item.positions, np.ravel(values), strict=True):
        cell = experiments.cell(item, position)
        for run_id in cell.run_ids.values():
            noisy = float(value + noise * rng.normal()) if math.isfinite(value) else None
            results.values.setdefault(run_id, {})[cell.quantity] = noisy
    return results, item


def judged(results, item):
    return {claim.id: verdicts.judge(results, item, claim).text for claim in item.claims}


@pytest.mark.parametrize(
    ("values", "options", "verdict", "shows_published"),
    [
        (TABLE2, {}, "holds", True),
        (TABLE2, {"noise": 0}, "holds", True),
        (TABLE2, {"overrides": {"cpus_per_worker": "2", "rounds": "40"}}, "holds", True),
        (np.fliplr(TABLE2), {}, "does not hold", True),
        (np.subtract(TABLE2, 10), {}, "direction holds, size does not", True),
        (np.subtract(TABLE2, [9, 9, 9, 0]), {}, "direction holds, size does not", True),
        (TABLE2, {"noise": 30}, "the seeds do not decide", True),
        (TABLE2, {"seeds": (0, 1)}, "the seeds do not decide", True),
        (TABLE2, {"scale": "offline"}, "direction holds", False),
        (TABLE2, {"overrides": {"rounds": "5"}}, "direction holds", False),
        (TABLE2, {"overrides": {"backbone.name": "deit_b16"}}, "direction holds", False),
        (TABLE2, {"overrides": {"data.name": "cifar10"}}, "none: another dataset", False),
    ],
)
def test_verdicts_follow_the_results(values, options, verdict, shows_published):
    results, item = invent(values, **options)
    assert {*judged(results, item).values()} == {verdict}
    assert (r"\[81.95\]" in markdown(tables.item_table(results, item))) == shows_published
    assert (r"\[+18.57\]" in markdown(tables.verdict_table(results, [item]))) == shows_published


def test_missing_and_diverged_runs_give_no_verdict():
    results, item = invent(TABLE2)
    diverged = results.experiments.cell(item, ("D-FROST", "extreme")).run_ids[0]
    results.failures[diverged] = "diverged"
    for run_id in results.experiments.cell(item, ("D-PSGD-PT", "α = 0.1")).run_ids.values():
        del results.values[run_id]
    assert judged(results, item) == {"F1": "holds", "F2": "not run", "F3": "none: a run diverged"}


def test_fewer_cycles_are_better_and_unreached_thresholds_are_no_lead():
    outcome = judged(*invent(None, "ssdfl", "table1"))
    assert [outcome[claim] for claim in ("S5", "S6", "S7")] == ["holds"] * 3
    assert outcome["S8"] == "does not hold"


def verdict_on(paper, name, claim, value_at):
    """Judge a claim, given a function from the labels of a cell to its value."""
    item = next(item for item in PAPERS[paper].items if item.name == name)
    values = [value_at(*position) for position in item.positions]
    return judged(*invent(values, paper, name))[claim]


@pytest.mark.parametrize(
    ("rivals", "verdict"),
    [
        (math.inf, "holds"),
        (20.2, "direction holds, size undecided"),
        (16, "direction holds, size does not"),
    ],
)
def test_rivals_that_never_reach_a_threshold_in_the_paper_must_not_reach_it(rivals, verdict):
    def cycles(method, *column):
        return 12 if method in ("SSD-FL", "cSTC") else rivals

    assert verdict_on("ssdfl", "table1", "S8", cycles) == verdict
    results, item = invent(None, "ssdfl", "table1")
    assert markdown(tables.item_table(results, item)).count(r"\[never\]") == 3


@pytest.mark.parametrize(
    ("lead", "verdict"), [(4, "holds"), (30, "direction holds, size does not")]
)
def test_a_lead_that_is_published_for_every_column_is_judged_in_each(lead, verdict):
    def accuracy(method, dataset, skew, probability):
        if method == "SSD-FL":
            return 60
        return 56 if probability == "0.1" else 60 - lead

    assert verdict_on("ssdfl", "figure8", "S19", accuracy) == verdict


@pytest.mark.parametrize(("prompts", "verdict"), [(200, "holds"), (11, "does not hold")])
def test_one_more_prompt_is_no_exponential_growth(prompts, verdict):
    counts = {"with a server": 10, "decentralized": prompts}
    assert verdict_on("dfrost", "figure5", "F19", counts.get) == verdict


@pytest.mark.parametrize(
    ("outlier", "verdict"),
    [
        (None, "holds"),
        (("D-FROST", "Erdős–Rényi"), "does not hold"),
        (("D-PSGD-PT", "grid"), "does not hold"),
    ],
)
def test_the_order_of_the_topologies_covers_every_graph_and_method(outlier, verdict):
    scores = {"ring": 50, "grid": 60, "Erdős–Rényi": 70, "regular": 70, "fully connected": 80}

    def accuracy(method, graph):
        return 20 if (method, graph) == outlier else scores[graph]

    assert verdict_on("dfrost", "figure3", "F16", accuracy) == verdict


@pytest.mark.parametrize(("fedopal", "verdict"), [(88, "holds"), (40, "does not hold")])
def test_a_large_lead_is_not_a_slight_one(fedopal, verdict):
    def accuracy(method, *column):
        return fedopal if method == "FedOPAL" else 90

    assert verdict_on("fedopal", "table2", "O4", accuracy) == verdict


@pytest.mark.parametrize("claim", ["O1", "O8"])
def test_baselines_with_another_model_confirm_only_the_direction(claim):
    def accuracy(method, *column):
        return 93.9 if method == "FedOPAL" else 30

    assert verdict_on("fedopal", "table1", claim, accuracy) == "direction holds"


@pytest.mark.parametrize(
    ("paper", "name", "coordinate", "expected"),
    [("dfrost", "figure9", 1, [66.74, 79.36]), ("ssdfl", "figure13", 0, [4, 2])],
)
def test_stars_show_published_values_on_their_own_axis(paper, name, coordinate, expected):
    panels = figures.draw(*invent(None, paper, name)).axes
    stars = [line for axes in panels for line in axes.lines if line.get_marker() == "*"]
    assert [star.get_xydata()[0, coordinate] for star in stars] == expected


def test_ties_and_stars_need_the_scale_of_the_paper():
    for scale, tie, stars in (("paper", "holds", 12), ("offline", verdicts.NEEDS_SCALE, 0)):
        results, item = invent(None, "ssdfl", "figure6", scale=scale)
        assert judged(results, item)["S18"] == tie
        panels = figures.draw(results, item).axes
        assert sum(line.get_marker() == "*" for axes in panels for line in axes.lines) == stars
        assert panels[0].patches[20].get_height() == pytest.approx(81.1, abs=0.3)


def test_the_direction_agrees_with_a_t_test():
    for leads in np.random.default_rng(0).normal(np.linspace(-3, 3, 40), 1, (4, 40)).T:
        expected = verdicts.DIRECTION_HOLDS if leads.mean() > 0 else verdicts.FAILS
        if stats.ttest_1samp(leads, 0).pvalue > 0.05:
            expected = verdicts.UNDECIDED
        assert verdicts.direction([pd.Series(leads)]) == expected


def test_the_first_crossing_is_interpolated():
    curve = pd.Series([30.0, 50.0, 35.0, 60.0], index=[1, 2, 3, 4])
    crossings = [first_crossing(curve, threshold) for threshold in (20, 40, 55, 60, 61)]
    assert crossings == pytest.approx([1, 1.5, 3.8, 4, math.inf])


def test_the_manual_shows_the_computed_verdicts():
    text = reproductions.PAGE.read_text()
    assert reproductions.render_page(text) == text, "Run: python -m analysis.reproductions render"
    for name in PAPERS:
        assert f"fedscale reproduce {name} --scale" in text
    assert "| not run |" not in text, "The declared runs have changed; record them again."
