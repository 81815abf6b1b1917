"""Verdicts and published values, given invented results."""

import math
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from fedscale.papers import PAPERS
from fedscale.papers.report import figures, tables, verdict_tables, verdicts
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.intervals import Evidence, Mean
from fedscale.papers.report.results import Results, first_crossing
from fedscale.papers.report.selection import Selection
from fedscale.report.table.typesetting import markdown

TABLE2 = [
    [40, 75.28, 70, 81.95, 99, 10],
    [30, 70.88, 66.74, 79.36, 99, 10],
    [20, 51.89, 45, 70.46, 99, 10],
]
"""The columns of D-FROST's table 2. The weaker baselines and the controls are invented."""


def invent(values, paper="dfrost", name="table2", noise=0.1, **options):
    item = next(item for item in PAPERS[paper].items if item.name == name)
    experiments = Experiments(replace(PAPERS[paper], items=[item]), **options)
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
    return {claim.id: verdict.text for _, claim, verdict in verdicts.judge_all(results, [item])}


def verdict_on(paper, name, claim, value_at, **options):
    """Judge a claim, given a function from the labels of a cell to its value."""
    item = next(item for item in PAPERS[paper].items if item.name == name)
    values = [value_at(*position) for position in item.positions]
    return judged(*invent(values, paper, name, **options))[claim]


AGREES = "direction holds, published lead compatible"


@pytest.mark.parametrize(
    ("lead", "options", "verdict"),
    [
        (18.57, {}, "holds"),
        (18.57, {"noise": 0}, "holds"),
        (18.57, {"overrides": {"cpus_per_worker": "2", "rounds": "40"}}, "holds"),
        (-5, {}, f"does not hold, {verdicts.SMALLER}"),
        (0, {}, f"direction undecided, {verdicts.SMALLER}"),
        (5, {}, f"direction holds, {verdicts.SMALLER}"),
        (25, {}, f"direction holds, {verdicts.LARGER}"),
        (18.57, {"seeds": (0, 1)}, "the seeds do not decide (at least 3 needed)"),
        (18.57, {"scale": "offline"}, "at reduced scale: direction holds"),
        (-5, {"scale": "offline"}, "at reduced scale: does not hold"),
        (5, {"overrides": {"backbone.name": "deit_b16"}}, "with changed settings: direction holds"),
        (18.57, {"overrides": {"rounds": "5"}}, f"with changed settings: {AGREES}"),
        (18.57, {"overrides": {"data.name": "cifar10"}}, "none: another dataset"),
    ],
)
def test_verdicts_follow_the_results(lead, options, verdict):
    results, item = invent([*TABLE2[:2], [20, 51.89, 45, 51.89 + lead, 99, 10]], **options)
    assert judged(results, item)["F3"] == verdict
    has_paper_setting = ":" not in verdict
    assert (r"\[81.95\]" in markdown(tables.item_table(results, item))) == has_paper_setting


def test_controls_are_marked_and_not_counted():
    results, item = invent(TABLE2)
    text = markdown(verdict_tables.verdict_table(results, [item]))
    assert text.count("Table 2, ours") == 3 and "judged: 4; decided: 4" in text


def test_a_missing_or_diverged_rival_cannot_confirm_a_claim_but_another_can_refute_it():
    results, item = invent([[40, 90, 70, 81.95, 99, 10], *TABLE2[1:]])
    diverged = results.experiments.cell(item, ("D-FROST", "extreme")).run_ids[0]
    results.failures[diverged] = "diverged"
    for column in ("α = 0.5", "α = 0.1"):
        for run_id in results.experiments.cell(item, ("D-PSGD-PT", column)).run_ids.values():
            del results.values[run_id]
    outcome = judged(results, item)
    assert outcome["F1"].startswith("does not hold")
    assert outcome["F2"] == "none: some cells have not run"
    assert outcome["F3"] == "none: a run diverged"


def test_hiding_a_row_does_not_remove_a_rival():
    selection = Selection(rows=["dfrost,D-PSGD-PT"], columns=["alpha=0.5"])
    results, _ = invent([[40, 90, 70, 81.95, 99, 10], *TABLE2[1:]], selection=selection)
    (item,) = results.experiments.reported_items
    assert item.positions == [("D-PSGD-PT", "α = 0.5"), ("D-FROST", "α = 0.5")]
    assert judged(results, item)["F1"].startswith("does not hold")


@pytest.mark.slow_except("sDFL")
@pytest.mark.parametrize("winner", ["sDFL", "pDFL", "STC", "cSTC", None])
def test_any_baseline_with_fewer_cycles_refutes_the_lead(winner):
    def cycles(method, *column):
        return {"SSD-FL": 6.56, winner: 3}.get(method, 7.51)

    expected = "does not hold" if winner else "holds"
    assert verdict_on("ssdfl", "table1", "S5", cycles).startswith(expected)


def test_a_seed_that_never_reaches_the_target_counts():
    results, item = invent(None, "ssdfl", "table1")
    assert judged(results, item)["S8"] == "does not hold"
    assert judged(results, item)["S27"] == "holds"
    cell = results.experiments.cell(item, ("SSD-FL", "τr = 3", "extreme", "45 %"))
    for seed, cycles in enumerate((8, 10, None)):
        results.values[cell.run_ids[seed]][cell.quantity] = cycles
    text = markdown(tables.item_table(results, item))
    assert "13.00 ± 7.00" in text and "(1 never)" in text and text.count(r"\[never\]") == 3


@pytest.mark.parametrize("seeds", [(0,), (0, 1, 2)])
@pytest.mark.parametrize(("sdfl", "lead"), [(None, "–"), (19, "−2")])
def test_no_lead_is_shown_between_methods_that_miss_the_target(seeds, sdfl, lead):
    results, item = invent(None, "ssdfl", "table2", seeds=seeds)
    for row in item.rows:
        cell = results.experiments.cell(item, (row, "τr = 3", "mild", "72 %"))
        for run_id in cell.run_ids.values():
            results.values[run_id][cell.quantity] = sdfl if row == "sDFL" else None

    def leads(table):
        rows = [row for row in table.rows if "τr = 3, mild, 72 %" in row[0].text + row[1].text]
        return [row[3].text.split()[0] for row in rows]

    assert leads(verdict_tables.verdict_table(results, [item])) == [lead]
    assert leads(verdict_tables.rival_table(results, [item])) == ([lead] if sdfl else [])


def test_resource_settings_are_not_listed_as_changes_from_the_paper():
    results, item = invent(TABLE2, overrides={"cpus_per_worker": "2", "rounds": "5"})
    caption = tables.caption(results, item)
    assert "Changed from the paper: rounds 40 → 5." in caption
    assert "cpus_per_worker" not in caption


@pytest.mark.parametrize(
    ("ours", "theirs", "is_bold"),
    [
        ({0: 5, 1: 6}, {0: 8, 1: 9}, True),
        ({0: 5, 1: 6}, {0: None, 1: None}, True),
        ({0: 5, 1: 6}, {0: 2, 1: "diverged"}, True),
        ({0: 9, 1: 2}, {0: 8}, False),
        ({0: 5, 1: 6}, {0: 8, 2: 9}, False),
        ({0: None, 1: 6}, {0: None}, False),
        ({0: 5, 1: 6}, {}, False),
    ],
)
def test_a_table_ranks_its_rows_only_on_the_same_seeds(ours, theirs, is_bold):
    table = PAPERS["ssdfl"].items[0]
    heading = ("τr = 3", "mild", "65 %")
    item = replace(table, columns={heading: table.columns[heading]})
    results = Results(Experiments(replace(PAPERS["ssdfl"], items=[item])))
    for row in item.rows:
        cell = results.experiments.cell(item, (row, *heading))
        for seed, outcome in (ours if row == "SSD-FL" else theirs).items():
            if outcome == "diverged":
                results.failures[cell.run_ids[seed]] = outcome
            else:
                results.values[cell.run_ids[seed]] = {cell.quantity: outcome}
    lines = markdown(tables.item_table(results, item)).splitlines()
    bold_rows = [line.split()[1] for line in lines if "**" in line]
    assert bold_rows == (["SSD-FL"] if is_bold else [])


@pytest.mark.slow_except("ours0-*")
@pytest.mark.parametrize(
    ("ours", "sdfl", "verdict"),
    [
        ([None] * 3, [19, None, None], verdicts.NOT_REACHED),
        ([None] * 3, [9] * 3, f"does not hold, {verdicts.SMALLER}"),
        ([19.8] * 3, [None] * 3, AGREES),
        ([17, 17, 17], [18] * 3, f"direction holds, {verdicts.SMALLER}"),
        ([9] * 3, [None] * 3, f"direction holds, {verdicts.LARGER}"),
    ],
)
def test_the_end_of_training_neither_makes_a_tie_nor_limits_a_lead(ours, sdfl, verdict):
    results, item = invent(None, "ssdfl", "table1", overrides={"local.lr": 0.03})
    for row in item.rows:
        cell = results.experiments.cell(item, (row, "τr = 3", "extreme", "40 %"))
        for seed, cycles in enumerate({"SSD-FL": ours, "sDFL": sdfl}.get(row, [None] * 3)):
            results.values[cell.run_ids[seed]][cell.quantity] = cycles
    # The published lead is 2.03 cycles.
    assert judged(results, item)["S7"].removeprefix("with changed settings: ") == verdict


@pytest.mark.slow_except("4-holds")
@pytest.mark.parametrize(
    ("lead", "verdict"), [(4, "holds"), (4.4, "holds"), (30, f"direction holds, {verdicts.LARGER}")]
)
def test_a_rounded_lead_that_is_published_for_every_column_is_judged_in_each(lead, verdict):
    def accuracy(method, dataset, skew, probability):
        if method == "SSD-FL":
            return 60
        return 56 if probability == "0.1" else 60 - lead

    assert verdict_on("ssdfl", "figure8", "S19", accuracy, noise=0) == verdict


@pytest.mark.parametrize(("late_rival", "verdict"), [(45, "holds"), (49.9, "does not hold")])
def test_a_growing_lead_is_over_the_best_baseline_of_each_column(late_rival, verdict):
    def accuracy(method, skew, period):
        best = {"sDFL": 48} if period == "τa = 1" else {"STC": late_rival}
        return {"SSD-FL": 50, **best}.get(method, 30)

    assert verdict_on("ssdfl", "figure2", "S35", accuracy, noise=0.01) == verdict


@pytest.mark.parametrize(("drop", "verdict"), [(0, "holds"), (9, "does not hold")])
def test_perfect_robustness_confirms_a_mild_decline(drop, verdict):
    def accuracy(method, panel, level):
        return 80 - drop if level == "0.4" else 80

    assert verdict_on("dfrost", "figure4", "F8", accuracy) == verdict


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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fedopal", "verdict"), [(88, "holds"), (40, "holds"), (95, "does not hold")]
)
def test_the_word_slightly_sets_no_limit(fedopal, verdict):
    def accuracy(method, *column):
        return fedopal if method == "FedOPAL" else 90

    assert verdict_on("fedopal", "table2", "O4", accuracy) == verdict


@pytest.mark.parametrize("claim", ["O1", "O8"])
def test_baselines_with_another_model_confirm_only_the_direction(claim):
    def accuracy(method, *column):
        return 93.9 if method == "FedOPAL" else 30

    assert verdict_on("fedopal", "table1", claim, accuracy) == "with another model: direction holds"


@pytest.mark.parametrize(
    ("paper", "name", "coordinate", "expected"),
    [("dfrost", "figure9", 1, [66.74, 79.36]), ("ssdfl", "figure13", 0, [4, 2])],
)
def test_stars_show_published_values_on_their_own_axis(paper, name, coordinate, expected):
    panels = figures.draw(*invent(None, paper, name)).axes
    stars = [line for axes in panels for line in axes.lines if line.get_marker() == "*"]
    assert [star.get_xydata()[0, coordinate] for star in stars] == expected


@pytest.mark.slow
def test_ties_have_no_limit_and_stars_need_the_scale_of_the_paper():
    for scale, stars in (("paper", 12), ("offline", 0)):
        results, item = invent(None, "ssdfl", "figure6", scale=scale)
        assert judged(results, item)["S18"] == verdicts.NO_LIMIT
        panels = figures.draw(results, item).axes
        assert sum(line.get_marker() == "*" for axes in panels for line in axes.lines) == stars
        assert panels[0].patches[20].get_height() == pytest.approx(81.1, abs=0.3)


def test_the_direction_agrees_with_a_t_test():
    for leads in np.random.default_rng(0).normal(np.linspace(-3, 3, 40), 1, (4, 40)).T:
        expected = verdicts.DIRECTION_HOLDS if leads.mean() > 0 else verdicts.FAILS
        if stats.ttest_1samp(leads, 0).pvalue > 0.05:
            expected = verdicts.UNDECIDED
        assert direction([pd.Series(leads)]) == expected


def test_the_first_crossing_is_interpolated():
    curve = pd.Series([30.0, 50.0, 35.0, 60.0], index=[1, 2, 3, 4])
    crossings = [first_crossing(curve, threshold) for threshold in (20, 40, 55, 60, 61)]
    assert crossings == pytest.approx([1, 1.5, 3.8, 4, math.inf])


@pytest.mark.parametrize(("rivals", "claims"), [(1, 1), (4, 1), (4, 6)])
def test_the_bonferroni_correction(rivals, claims):
    leads = [-1.0, -2.0, -3.0, -4.0, -5.0]
    test = stats.ttest_1samp(leads, 0)  # p = 0.0132, just above 0.05 / 4
    samples = [leads, *[[50, 51, 52]] * (rivals - 1)]
    interval = Evidence([[*map(Mean.of, samples)]]).smallest(claims)
    assert interval.low == pytest.approx(test.confidence_interval(1 - 0.05 / claims).low)
    assert interval.high == pytest.approx(test.confidence_interval(1 - 0.05 / claims / rivals).high)
    assert direction(samples) == (verdicts.FAILS if rivals == 1 else verdicts.UNDECIDED)


@pytest.mark.slow
@pytest.mark.parametrize("gap", [0, 30], ids=["tied rivals", "one close rival"])
def test_a_true_published_lead_is_excluded_in_at_most_one_report_in_twenty(gap):
    results, item = invent(TABLE2)
    item = replace(item, claims=item.claims[:3])
    rng = np.random.default_rng(0)
    truth = {}
    for claim in item.claims:
        for position, cell in results.experiments.claim_cells(item, claim).items():
            mean = {"D-FROST": claim.lead, "DFedAvgM-PT": 0}.get(position[0], -gap)
            truth |= dict.fromkeys(cell.run_ids.values(), mean)
    wrong = 0
    for _ in range(600):
        results.values = {run: {"accuracy_mean": rng.normal(mean)} for run, mean in truth.items()}
        wrong += any(
            "excluded" in verdict.size for *_, verdict in verdicts.judge_all(results, [item])
        )
    assert 0 < wrong <= stats.binom.ppf(0.95, 600, 0.05)


def test_the_suggested_seeds_give_a_t_test_a_power_of_80_percent():
    results, item = invent([0, 0, 0, 50, 50, 0] * 3, noise=0)
    cell = results.experiments.cell(item, ("D-FROST", "extreme"))
    for seed, accuracy in enumerate((50, 51, 52)):  # The lead equals its standard deviation.
        results.values[cell.run_ids[seed]][cell.quantity] = accuracy
    power = {n: stats.nct.sf(stats.t.ppf(0.975, n - 1), n - 1, n**0.5) for n in range(3, 20)}
    needed = min(n for n in power if power[n] >= 0.8)
    assert judged(results, item)["F24c"] == f"the seeds do not decide (about {needed} needed)"


def test_a_wide_interval_can_decide_the_direction_without_the_size():
    evidence = Evidence([[Mean.of([1, 2, 3, 4, 5])]])
    claim = PAPERS["dfrost"].headline_claim
    verdict = verdicts.decide(evidence, claim, verdicts.PublishedLead(4, 0), tested_leads=10)
    assert verdict.text == "direction holds, size undecided"


def direction(leads):
    """Judge whether all paired differences, each given per seed, are positive."""
    evidence = verdicts.Evidence([[*map(verdicts.Mean.of, leads)]])
    return verdicts._direction(evidence, verdicts.POSITIVE)[0]
