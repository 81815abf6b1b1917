"""SSD-FL's periods are compared after equal training and equal traffic."""

import pandas as pd
import pytest

from fedscale.report.sweep_figures import equal_cost
from fedscale.report.table.typesetting import markdown
from fedscale.report.values import scores
from tests.report.test_claims import rounds

KEY = "regime.tau_a"


@pytest.fixture
def done():
    """With τa = 2, a cycle takes twice the steps and 1.6 times the bytes, and gains 1.5 times."""
    short = rounds(("ssdfl",), gradient_steps=10, bytes_sent=100, **{KEY: 1})
    long = rounds(("ssdfl",), gradient_steps=20, bytes_sent=160, **{KEY: 2})
    short["score"] = 0.1 * short["round"]
    long["score"] = 0.15 * long["round"]
    long["run_id"] += "-long"
    return pd.concat([short, long], ignore_index=True)


def test_the_longer_period_ends_higher_but_loses_at_equal_cost(done):
    done.loc[done["round"] == 2, "score"] = None  # A round without an evaluation still costs.
    measure = scores.primary_metrics(done)[0]
    values = equal_cost.scores_at_equal_cost(done, KEY, ["method"])
    text = markdown(equal_cost.table(values, KEY, ["method"], measure))
    assert "| **40.0 ± 0.0** | 30.0 ± 0.0 | **40.0 ± 0.0** | 37.5 ± 0.0 |" in text
    panels = equal_cost.figure(done, KEY, measure, "").axes
    assert [line.get_xdata()[-1] for axes in panels for line in axes.lines] == [40, 80, 400, 640]


def test_a_seed_without_the_cheap_run_does_not_get_a_larger_budget(done):
    values = equal_cost.scores_at_equal_cost(done[done["run_id"] != "ssdfl-0-1"], KEY, ["method"])
    assert {*values["seed"]} == {0} and {*values["budget"]} == {40, 400}


def test_results_without_counted_steps_are_compared_by_bytes_only(done):
    values = equal_cost.scores_at_equal_cost(done.drop(columns="gradient_steps"), KEY, ["method"])
    assert {*values.dropna(subset="score")["cost"]} == {"bytes_sent"}
