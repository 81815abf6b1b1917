"""A grid's value is found and counted, also if it is a reference or has a rounding error."""

import json
from itertools import product

import numpy as np
import pytest

import fedscale as fs
from fedscale.report.figures import curves, titles
from fedscale.report.values import swept_references
from fedscale.report.values.view import SweepView
from tests.support import grids
from tests.support.summaries import summary_of

EPS, LAM = "merge.epsilon", "merge.lam"
SCORES = {0.1: 0.3, 0.2: 0.6, 0.4: 0.65}


def write_with_reference(root, lams=(1,)):
    for epsilon, lam, seed in product(SCORES, lams, range(3)):
        label = "default" if (epsilon, lam) == (0.1, 1) else ""
        grids.write(root, {EPS: epsilon, LAM: lam}, seed, SCORES[epsilon], label=label)
    return root / "s"


def declare(folder, case=""):
    run_ids = fs.load(folder, "runs", {"reference": True})["run_id"]
    swept_references.add(folder, dict.fromkeys(run_ids, case))


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_reference_outside_the_grid_has_one_role(tmp_path):
    folder = write_with_reference(tmp_path)
    assert fs.effects(folder)["effect"].tolist() == pytest.approx([0.05])
    assert set(fs.load(folder, "final", {"reference": False})[EPS]) == {0.2, 0.4}


def test_a_reference_in_the_grid_has_both_roles(tmp_path):
    folder = write_with_reference(tmp_path)
    declare(folder)
    assert fs.effects(folder)["effect"].tolist() == pytest.approx([0.35])
    swept = fs.load(folder, "final", {"reference": False})
    assert swept.groupby(EPS)["accuracy_mean"].mean().to_dict() == pytest.approx(SCORES)
    assert not swept["reference"].any()
    assert fs.load(folder, "final", {"reference": True})[EPS].tolist() == [0.1] * 3
    assert len(fs.load(folder, "runs")) == 9
    table = fs.compare(tmp_path, columns=EPS, values="accuracy,seconds").to_frame()
    assert table["accuracy"].loc["D-FROST"].tolist() == pytest.approx([30, 60, 65])

    view = SweepView.load(folder)
    rounds, runs = map(view.in_both_roles, (view.rounds, view.runs))
    axes = curves.sweep_curve(rounds, EPS, runs=runs).axes[0]
    assert axes.containers[0][0].get_xdata().tolist() == [*SCORES]
    assert "default (3 runs)" in axes.get_legend_handles_labels()[1]


def test_a_reference_has_the_case_of_its_grid_point(tmp_path):
    grids.write(tmp_path, {EPS: 0.1}, 0, 0.3, label="default")
    grids.write(tmp_path, {EPS: 0.2, "case": "large"}, 0, 0.5)
    declare(tmp_path / "s", "small")
    assert set(fs.load(tmp_path / "s", where={"reference": False})["case"]) == {"small", "large"}
    assert len(fs.load(tmp_path / "s", "final", {"reference": False, "case": "small"})) == 1
    assert fs.effects(tmp_path / "s")["effect"].abs().tolist() == pytest.approx([0.2])


def test_older_folders_tell_by_a_hole_in_the_grid_or_by_a_declared_name(tmp_path):
    folder = write_with_reference(tmp_path, lams=(1, 2))
    effects = fs.effects(folder)
    assert effects["effect"][0] == pytest.approx(0.35) and effects["caveats.row"].eq("").all()

    grids.write(tmp_path, {"graph.name": "ring"}, 0, 0.3, label="default", sweep="named")
    grids.write(tmp_path, {"graph.name": "star"}, 0, 0.5, sweep="named")
    (tmp_path / "named/_order.json").write_text(json.dumps({"graph.name": ["ring", "star"]}))
    assert fs.effects(tmp_path / "named")["effect"].tolist() == pytest.approx([0.2])


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_logged_value_named_reference_has_its_own_column(tmp_path):
    grids.write(tmp_path, {}, 0, 0.3, reference=0.25)
    assert fs.load(tmp_path / "s", "final")["reference_metric"].tolist() == [0.25]


def test_where_finds_computed_values_as_they_are_printed(tmp_path):
    computed = [0.1 + 0.2, 10**-1.5, float(np.float32(0.7))]
    for value in [*computed, 0.30001, 0.99999]:
        grids.write(tmp_path, {EPS: value}, 0, 0.5)

    def found(value):
        return fs.load(tmp_path / "s", "final", {EPS: value})[EPS].tolist()

    assert [*map(found, (0.3, 0.03162, 0.7))] == [[value] for value in computed]
    assert found(computed) == sorted(computed)
    assert found(1) == [] and found(0.031623) == [10**-1.5]
    assert len(fs.compare(tmp_path, rows=EPS, where={EPS: [0.3, 0.03162]}).to_frame()) == 2


def test_two_spellings_of_a_value_share_a_row(tmp_path):
    for value, seed in [(0.1 + 0.2, 0), (0.1 + 0.2, 1), (0.3, 1), (0.3, 2), (0.2, 0)]:
        grids.write(tmp_path, {EPS: value}, seed, 0.5)
    folder = tmp_path / "s"
    table = summary_of(folder).rows
    assert table[[EPS, "runs"]].to_numpy().tolist() == [[0.2, 1], [0.3, 3]]
    assert sorted(fs.load(folder, "final", {EPS: 0.3})["seed"]) == [0, 1, 2]
    grids.write(tmp_path, {EPS: float(np.float32(0.3))}, 3, 0.5, sweep="other")
    assert fs.compare(tmp_path, rows=EPS).to_frame("seeds").iloc[:, 0].tolist() == [1, 4]


def test_titles_count_cycles_and_show_no_hash(tmp_path):
    grids.write(tmp_path, {"regime.tau_a": 3, "data.name": "arrays:93d5874dd3d6"}, 0, 0.5)
    assert "data in memory (extreme) · 4 clients · 2 cycles" in titles.describe(
        fs.load(tmp_path / "s")
    )
