"""A reference is one row of an export, and is drawn only under the conditions of its runs."""

import io

import pandas as pd
import pytest
from scipy import stats

import fedscale as fs
from fedscale.report import build
from fedscale.report.figures import curves
from fedscale.report.html import html_report
from fedscale.report.table import typesetting
from fedscale.report.values import swept_references
from tests.support import grids
from tests.support.inline_tune import without_rendering

SCORES = {"fedavg": [0.50, 0.54, 0.51], "scaffold": [0.60, 0.61, 0.66], "fedprox": [0.4, 0.5, 0.42]}


def write(root, method, settings=(), label="", shift=0.0):
    for seed, score in enumerate(SCORES[method]):
        grids.write(root, {"method": method, **dict(settings)}, seed, score + shift, label=label)


def declare(root, case=""):
    run_ids = fs.load(root / "s", "runs", {"reference": True})["run_id"]
    swept_references.add(root / "s", dict.fromkeys(run_ids, case))


def exported(root, **options):
    return pd.read_csv(io.StringIO(typesetting.csv(fs.compare(root, **options)._table)))


def half_width(method, baseline, comparisons=1):
    test = stats.ttest_rel(SCORES[method], SCORES[baseline])
    low, high = test.confidence_interval(1 - 0.05 / comparisons)
    return pytest.approx(100 * (high - low) / 2, rel=1e-5)


@pytest.mark.slow_except("versus")
@pytest.mark.parametrize(
    ("options", "name"),
    [
        pytest.param({"versus": "plain"}, "plain", id="versus"),
        ({"versus": "fedavg"}, "FedAvg"),
        ({"versus": "fedavg", "where": {"method": "fedavg,scaffold"}}, "FedAvg"),
        ({"versus": "plain,4", "rows": "method,data.clients"}, "plain"),
    ],
)
def test_a_swept_method_that_is_the_reference_has_one_row(tmp_path, options, name):
    write(tmp_path, "fedavg", label="plain")
    write(tmp_path, "scaffold")
    declare(tmp_path)
    table = exported(tmp_path, **options).set_index("method")
    assert {*table.index} == {name, "SCAFFOLD"}
    assert table["accuracy_difference_ci"]["SCAFFOLD"] == half_width("scaffold", "fedavg")


@pytest.mark.slow
def test_a_grid_point_is_shown_only_along_its_key_and_is_compared_once(tmp_path):
    write(tmp_path, "fedavg", {"local.epochs": 1}, label="plain")
    write(tmp_path, "fedavg", {"local.epochs": 2}, shift=0.1)
    write(tmp_path, "scaffold", {"local.epochs": 1})
    declare(tmp_path)
    assert exported(tmp_path, versus="plain")["method"].tolist() == ["FedAvg", "SCAFFOLD", "plain"]

    column = "accuracy_difference_ci local.epochs=1"
    table = exported(tmp_path, columns="local.epochs", versus="plain").set_index("method")
    assert table.filter(like="seeds").loc["FedAvg"].tolist() == [3, 3]
    assert table[column].dropna().to_dict() == {"SCAFFOLD": half_width("scaffold", "fedavg", 2)}
    assert table["accuracy_difference local.epochs=2"]["FedAvg"] == pytest.approx(10)
    table = exported(tmp_path, columns="local.epochs", versus="scaffold")
    assert table[column].dropna().tolist() == [half_width("fedavg", "scaffold", 2)] * 2


@pytest.mark.slow
def test_rows_of_cases_show_a_swept_reference_under_its_case(tmp_path):
    write(tmp_path, "fedavg", {"local.epochs": 1}, label="plain")
    write(tmp_path, "fedavg", {"local.epochs": 2, "case": "long"})
    declare(tmp_path, "short")
    assert exported(tmp_path, rows="case")["case"].tolist() == ["long", "short"]


@pytest.mark.slow
def test_a_grid_of_two_values_keeps_its_key_if_one_is_the_reference(tmp_path):
    write(tmp_path, "fedavg", {"local.epochs": 1}, label="plain")
    write(tmp_path, "fedavg", {"local.epochs": 2}, shift=0.1)
    declare(tmp_path)
    with without_rendering():
        assert str(tmp_path / "figures/s.png") in build.report(tmp_path, "s", over_rounds=False)
    assert pd.read_csv(tmp_path / "figures/s.csv")["local.epochs"][0] == 2
    assert html_report.sweep_data(tmp_path / "s", "s")["keys"] == ["local.epochs"]


def drawn_reference(root, key):
    """Return the reference's legend entry and x values in the figure; a level has None."""
    figure = curves.sweep_curve(fs.load(root / "s"), key, runs=fs.load(root / "s", "runs"))
    for handle, label in zip(*figure.axes[0].get_legend_handles_labels(), strict=True):
        if "base" in label:
            return label, handle[0].get_xdata().tolist() if isinstance(handle, tuple) else None
    return None


def reference_in_page(root):
    return next(run for run in html_report.sweep_data(root / "s", "s")["runs"] if run["reference"])


@pytest.mark.slow_except("data.alpha")
@pytest.mark.parametrize(
    ("key", "swept", "own", "drawn", "compared"),
    [
        pytest.param("data.alpha", [0.1, 10.0], 0.1, [0.1], [0.1], id="data.alpha"),
        ("data.clients", [4, 8], 1, [1], None),
        ("local.lr", [0.1, 1.0], 0.1, None, None),
        ("privacy.epsilon", [1.0, 8.0], None, None, None),
    ],
)
def test_a_reference_is_a_point_on_an_axis_of_conditions(
    tmp_path, key, swept, own, drawn, compared
):
    for value in swept:
        write(tmp_path, "scaffold", {key: value})
    write(tmp_path, "fedavg", {} if own is None else {key: own}, label="base")
    assert drawn_reference(tmp_path, key) == ("base (3 runs)", drawn)
    run = reference_in_page(tmp_path)
    assert (run["drawn_at"].get(key), run["compared_at"].get(key)) == (drawn, compared)


@pytest.mark.slow
def test_a_reference_joins_only_the_cases_with_its_data(tmp_path):
    for case, alpha in (("even", 10.0), ("skewed", 0.1)):
        write(tmp_path, "scaffold", {"case": case, "data.alpha": alpha})
    write(tmp_path, "fedavg", {"data.alpha": 0.1}, label="base")
    _, (x,) = drawn_reference(tmp_path, "case")
    assert round(x) == 1
    assert reference_in_page(tmp_path)["drawn_at"] == {"case": ["skewed"]}


@pytest.mark.slow
@pytest.mark.parametrize("num_rates", [2, 30])
def test_a_level_names_its_condition_and_a_scatter_plot_has_a_point(tmp_path, num_rates):
    for alpha in (0.1, 10.0):
        for rate in range(1, num_rates + 1):
            grids.write(tmp_path, {"data.alpha": alpha, "local.lr": rate}, 0, 0.5)
    grids.write(tmp_path, {"data.alpha": 0.1, "method": "fedavg"}, 0, 0.4, label="base")
    assert drawn_reference(tmp_path, "data.alpha")[1] == [0.1]
    assert drawn_reference(tmp_path, "local.lr") == ("base, data.alpha=0.1 (1 run)", None)
