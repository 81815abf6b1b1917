"""A score carries the name of its split, and never competes with one from another split."""

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.summary.layout import summary_table
from fedscale.report.table import typesetting
from fedscale.report.values.view import SweepView
from tests.report.test_export import body, write

VALIDATION = {"data.validation": 0.1}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    root = tmp_path_factory.mktemp("splits")
    for seed in range(3):
        write(root, "grid", "fedavg", seed, 0.5)
        write(root, "grid", "fedadam", seed, 0.6)
        write(root, "search", "fedprox", seed, 0.9, changes=VALIDATION)
    return root


def test_each_split_gets_its_own_column(results):
    comparison = fs.compare(results, versus="fedavg")
    heading = comparison.to_markdown().splitlines()[0]
    assert heading == "| Method | Accuracy (%) ↑, test set | Accuracy (%) ↑, validation set |"
    assert body(comparison)[1:] == [
        "| FedProx | – | 90.0 ± 0.0 |",
        "| FedAdam | **60.0 ± 0.0** (+10.0) | – |",
    ]
    assert [axes.get_title() for axes in comparison.figure().axes] == ["test set", "validation set"]


@pytest.mark.slow
def test_columns_that_differ_in_their_split_name_it(results):
    comparison = fs.compare(results, columns="sweep", versus="fedavg")
    text = comparison.to_markdown()
    assert "↑, grid, test set | Accuracy (%) ↑, search, validation set |" in text
    assert "on the test set (grid) and the validation set (search)" in text
    assert body(comparison)[1] == "| FedProx | – | 90.0 ± 0.0 |"
    assert comparison.figure().axes[1].get_title() == "search, validation set"
    comparison.save("both")
    assert {*pd.read_csv(results / "paper/both.csv")["accuracy_split sweep=search"]} == {
        "validation"
    }


def test_a_sweep_with_both_splits_names_that_of_each_row(tmp_path):
    write(tmp_path, "s", "fedavg", 0, 0.5, changes={"data.validation": 0.0})
    write(tmp_path, "s", "fedavg", 0, 0.9, changes=VALIDATION)
    summary = SweepView.load(tmp_path / "s").summary
    table = typesetting.text_frame(summary_table(summary))
    assert dict(zip(table["split"], table["accuracy %"], strict=True)) == {
        "test": "50.0",
        "validation": "90.0",
    }
    assert summary.rows["difference"].isna().all()


@pytest.mark.parametrize("key", ["data.validation", "data.local_test"])
def test_effects_stay_within_a_split(tmp_path, key):
    for seed in range(3):
        for fraction, rate, score in [(0, 1, 0.5), (0, 2, 0.6), (0.2, 1, 0.7), (0.2, 2, 0.9)]:
            changes = {key: float(fraction), "local.lr": float(rate)}
            write(tmp_path, "s", "fedavg", seed, score, changes=changes)
    with pytest.warns(UserWarning, match="cannot be compared"):
        effects = fs.effects(tmp_path / "s")
    assert effects["setting"].tolist() == ["local.lr", "local.lr"]
    assert dict(zip(effects[key], effects["effect"], strict=True)) == pytest.approx(
        {0: 0.1, 0.2: 0.2}
    )
