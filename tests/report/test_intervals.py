"""Intervals over repeated searches, a benchmark's margin, and unstable winners."""

import io
import json
from dataclasses import replace
from itertools import product

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import fedscale as fs
from fedscale.report.compare import appendix
from fedscale.report.search.tuning import _with_stored_baselines
from fedscale.report.table import samples, typesetting
from fedscale.report.values.intervals import interval
from fedscale.store.parquet import store
from fedscale.store.searches import baselines, tuning
from tests.report.test_effort import summary
from tests.support import records
from tests.support.summaries import render

LEADS = [0.10, 0.14, 0.12, 0.11, 0.15, 0.13]


def dealt(repeats, seeds):
    return [frozenset(range(first, seeds, repeats)) for first in range(repeats)]


def share_of_stars(lead, searches, count):
    """Compare two methods with 5 searches of 4 seeds; a search's mean score has a variance of 1."""
    rng = np.random.default_rng(0)
    by_search = np.tile(rng.normal(0, 0.8, (2, count, 5)), 4)
    first, second = by_search + rng.normal(0, 1.2, (2, count, 20))
    found = [interval(dict(enumerate(row)), searches, 1) for row in lead + first - second]
    return np.mean([abs(mean) > half_width for mean, half_width in found])


@pytest.mark.slow
def test_a_method_differs_from_itself_in_one_of_twenty_comparisons():
    assert 0.03 < share_of_stars(0, dealt(5, 20), 500) < 0.07
    assert share_of_stars(0, [], 200) > 0.1, "The seeds of one search are not independent."


def test_five_repeats_find_a_lead_of_four_standard_deviations():
    assert share_of_stars(4, dealt(5, 20), 100) > 0.9


def test_seeds_that_share_a_search_on_either_side_count_once():
    values = dict(enumerate(np.arange(12.0) ** 2))
    assert interval(values, dealt(6, 12) + dealt(3, 12), 1) == interval(values, dealt(3, 12), 1)
    assert np.isnan(interval(values, dealt(4, 12) + dealt(3, 12), 1).half_width)


@pytest.mark.parametrize("tuned", ["baseline", "method"])
def test_a_difference_is_taken_over_the_repeated_searches_of_either_cell(tuned):
    cells = {
        "baseline": samples.Sample(dict.fromkeys(range(6), 0.5)),
        "method": samples.Sample({seed: 0.5 + lead for seed, lead in enumerate(LEADS)}),
    }
    cells[tuned] = replace(cells[tuned], searches=dealt(3, 6))
    compared = samples.with_differences(cells, {"method": "baseline"}, 1)
    low, high = stats.ttest_1samp([0.105, 0.145, 0.125], 0).confidence_interval()
    assert compared["method"].difference.half_width == pytest.approx((high - low) / 2, rel=1e-4)


def write_search(root, method, lr, seeds, alpha=0.5, **fields):
    """Store a search's test runs. FedProx leads by `LEADS`, and its loss spikes with seed 0."""
    config = fs.preset(method, rounds=3, **{"local.lr": lr, "data.alpha": alpha})
    for seed in seeds:
        run = config.replace({"seed": seed})
        store.write_run(
            root, "s", records.run_record(json.loads(run.json_text()), run_id=run.run_id)
        )
        score = 0.5 + LEADS[seed] * (method == "fedprox")
        losses = [1.0, 90.0 if (method, seed) == ("fedprox", 0) else 1.0, 1.0]
        rows = [records.round_row(n, score, loss=loss) for n, loss in enumerate(losses, 1)]
        store.write_rows(root, "s", run.run_id, "rounds", rows)
    about = {"local.lr": lr}, [], "accuracy_mean", [0.4, 0.5], {"local.lr": 1.0}, config.content()
    return tuning.Selection(method, "", *about, **fields)


@pytest.mark.slow
def test_both_tables_take_the_interval_over_the_repeats(tmp_path):
    selections = []
    for method, parent in (("fedavg", ""), ("fedprox", "fedavg")):
        for repeat, seeds in enumerate(dealt(3, 6)):
            found = write_search(tmp_path, method, 0.1 + repeat / 10, seeds, inherited_from=parent)
            selections.append(replace(found, repeat=repeat, seeds=[*seeds]))
    tuning.write(tmp_path / "s", selections)
    low, high = stats.ttest_1samp([0.105, 0.145, 0.125], 0).confidence_interval()
    table = summary(tmp_path).rows
    assert table["tuned.searches"].tolist() == [3, 3]
    assert table["difference_ci"][0] == pytest.approx((high - low) / 2, rel=1e-4)
    comparison = fs.compare(tmp_path, versus="fedavg")
    assert f"(+12.5 ± {50 * (high - low):.1f}) ‡ |" in comparison.to_markdown()
    saved = pd.read_csv(io.StringIO(typesetting.csv(comparison._table)))
    baseline, other = saved[["accuracy_difference", "accuracy_difference_ci"]].to_numpy()
    assert np.isnan(baseline).all() and other == pytest.approx([12.5, 50 * (high - low)], rel=1e-4)
    for text in (str(render(summary(tmp_path)).caption), comparison.to_markdown()):
        assert "over repeated searches" in text and "chosen values only" not in text
        assert "spiked or diverged in 1 of 6 test runs" in text
    details = typesetting.markdown(appendix.table(comparison._grid))
    assert details.count("| learning rate |") == 6
    assert "The trials of FedProx include the values chosen for FedAvg." in details


def test_the_interval_of_a_mean_over_columns_is_also_taken_over_the_repeats(tmp_path):
    selections = []
    for method, alpha in product(("fedavg", "fedprox"), (0.1, 1.0)):
        for repeat, seeds in enumerate(dealt(3, 6)):
            found = write_search(tmp_path, method, 0.1 + repeat / 10, seeds, alpha)
            selections.append(replace(found, repeat=repeat, seeds=[*seeds]))
    tuning.write(tmp_path / "s", selections)
    comparison = fs.compare(tmp_path, columns="data.alpha", mean="data.alpha", versus="fedavg")
    low, high = stats.ttest_1samp([0.105, 0.145, 0.125], 0).confidence_interval(1 - 0.05 / 3)
    # Both columns have the same leads, and so has their mean.
    assert comparison.to_markdown().count(f"(+12.5 ± {50 * (high - low):.1f})") == 3


@pytest.mark.slow
def test_one_search_gets_a_caveat_and_a_star_only_beyond_the_margin(tmp_path):
    methods = ("fedavg", "fedprox")
    tuning.write(tmp_path / "s", [write_search(tmp_path, name, 0.1, range(3)) for name in methods])
    assert "for the chosen values only" in fs.compare(tmp_path, versus="fedavg").to_markdown()
    table = summary(tmp_path)
    board = baselines.Baselines("", "", {}, "accuracy_mean", "max", 2, {}, [], {}, {}, {})
    for margin, cell in ((0.06, "*-12.0 ± 5.0"), (0.08, "-12.0 ± 5.0")):
        on_board = _with_stored_baselines(table, replace(board, margin=margin), pd.DataFrame())
        shown = render(on_board)
        assert cell in [str(text) for column in shown.columns for text in column.cells]
        assert f"spanned {100 * margin:.2f} points" in str(shown.caption)
        assert "for the chosen values only" in str(shown.caption)


@pytest.mark.slow
@pytest.mark.parametrize("tuner", ["tpe", "race"])
def test_captions_say_how_the_tuner_chose(tmp_path, tuner):
    tuning.write(tmp_path / "s", [write_search(tmp_path, "fedavg", 0.1, [0], tuner=tuner)])
    details = appendix.table(fs.compare(tmp_path)._grid)
    for caption in (str(render(summary(tmp_path)).caption), details.caption):
        assert ("first by stability" in caption) == (tuner == "race")
        assert ("the best" in caption) == (tuner == "tpe")
