"""The effects of a grid's settings, checked against pandas and SciPy."""

import io
from itertools import combinations, product

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import fedscale as fs
from fedscale.report import dispatch
from fedscale.report.effects import api
from fedscale.report.effects.contrasts import estimate
from fedscale.report.effects.grids import CompleteGrid, _arrange
from fedscale.report.effects.lines import mean_lines
from fedscale.report.html import html_report
from fedscale.report.table.samples import RunValue, Sample, collect
from fedscale.report.values.view import SweepView
from tests.support import grids
from tests.support.inline_tune import without_figures

EPS, LAM = "merge.epsilon", "merge.lam"


def write_grid(root, fixed=None, epsilons=(0.1, 0.2, 0.3), diverged=()):
    rng = np.random.default_rng(0)
    rows = []
    for epsilon, lam, seed in product(epsilons, (1, 2), range(3)):
        score = epsilon * lam + seed / 10 + rng.normal(0, 0.002)
        status = "diverged" if (epsilon, lam, seed) in diverged else "completed"
        settings = {EPS: epsilon, LAM: lam, **(fixed or {})}
        grids.write(root, settings, seed, score, status=status, bytes_sent=lam * 10, loss=1 - score)
        rows.append((epsilon, lam, seed, score))
    return pd.DataFrame(rows, columns=[EPS, LAM, "seed", "score"])


def in_memory(scores, searches=()):
    levels = {f"x{axis}": range(size) for axis, size in enumerate(scores.shape[:-1])}
    rows = scores.reshape(-1, scores.shape[-1])
    cells = [Sample(dict(enumerate(row)), searches=searches) for row in rows]
    return CompleteGrid("fedavg", {}, levels, cells)


def test_effects_equal_paired_t_intervals(tmp_path):
    truth = write_grid(tmp_path)
    by_eps, by_lam, by_both = (
        truth.pivot_table("score", "seed", keys) for keys in (EPS, LAM, [EPS, LAM])
    )
    both = by_both[0.3, 2] - by_both[0.1, 2] - by_both[0.3, 1] + by_both[0.1, 1]
    contrasts = [by_eps[0.3] - by_eps[0.1], by_lam[2] - by_lam[1], both]
    errors = [0.04 / 2 / 3, 0.04 / 2, 0.01 / 3]
    table = fs.effects(tmp_path / "s")
    for row, contrast, error in zip(table.itertuples(), contrasts, errors, strict=True):
        expected = stats.ttest_1samp(contrast, 0).confidence_interval(1 - error)
        assert (row.effect - row.effect_ci, row.effect + row.effect_ci) == pytest.approx(expected)
    assert table["setting"].tolist() == [EPS, LAM, EPS] and table["significant"].all()
    assert table["effort.note"].tolist() == ["", "2.0 times the bytes sent", ""]
    by_loss = fs.effects(tmp_path / "s", objective="loss:min")
    np.testing.assert_allclose(by_loss["effect"], -table["effect"])


def test_interactions_are_the_largest_differences_of_differences():
    scores = np.random.default_rng(1).normal(size=(3, 2, 4, 3))
    (found,) = [each for each in estimate([in_memory(scores)]) if each.keys == ("x0", "x2")]
    means = scores.mean(axis=(1, 3))
    candidates = {
        ((a, b), (c, d)): means[b, d] - means[a, d] - means[b, c] + means[a, c]
        for (a, b), (c, d) in product(combinations(range(3), 2), combinations(range(4), 2))
    }
    largest = max(candidates.values(), key=abs)
    assert found.cell.difference.mean == pytest.approx(largest)
    assert candidates[tuple(found.changes)] == largest


def test_intervals_allow_for_repeated_searches_and_adaptive_seeds():
    scores = np.random.default_rng(2).normal(size=(2, 2, 6))
    searches = [frozenset({seed, seed + 3}) for seed in range(3)]
    tuned = estimate([in_memory(scores, searches)])[0].cell.difference
    by_search = estimate([in_memory((scores[..., :3] + scores[..., 3:]) / 2)])[0].cell.difference
    assert tuned == pytest.approx(by_search)
    fixed, adaptive = (estimate([in_memory(scores)], flag)[0].cell for flag in (False, True))
    assert adaptive.difference.half_width > fixed.difference.half_width


@pytest.mark.parametrize(
    ("rows", "levels", "note"),
    [
        (
            [*product((1, 2), (1, 2)), (3, 1), (4, 1), (5, 1)],
            {"a": [1, 2], "b": [1, 2]},
            "omit a=3,4,5, where",
        ),
        ([(1, 5), (2, 6)], {"a": [1, 2]}, "a includes that of b"),
        ([(1, None), (1, 2), (2, None)], {"a": [1], "b": [None, 2]}, "omit a=2, where"),
    ],
)
def test_a_grid_with_holes_is_cut_to_a_complete_one(rows, levels, note):
    cells = [collect([RunValue("id", 0, "completed", 0.5)], None)] * len(rows)
    found, _, notes = _arrange(pd.DataFrame(rows, columns=["a", "b"], dtype=object), cells, {})
    assert found == levels and note in notes[0]


@pytest.mark.slow
def test_diverged_cells_and_unpaired_seeds_are_left_out_and_named(tmp_path):
    write_grid(tmp_path, diverged=[(0.3, 2, 1)])
    grids.write(tmp_path, {EPS: 0.1, LAM: 1}, 7, 0.99)
    with pytest.warns(UserWarning) as caught:
        table = fs.effects(tmp_path / "s")
    np.testing.assert_allclose(table["effect"], [0.15, 0.15, 0.1], atol=0.005)
    assert "merge.epsilon=0.3, where some combinations have diverged" in str(caught[0].message)
    assert "seed=7" in table["caveats.row"][0]
    with pytest.raises(fs.ConfigError, match="no grid"):
        fs.effects(tmp_path / "s", {EPS: 0.1, LAM: 1})


@pytest.mark.slow
def test_folds_are_averaged_within_seeds_and_datasets_stay_apart(tmp_path):
    for fixed in ({"data.fold": 0}, {"data.fold": 1}, {"data.fold": 0, "data.name": "other"}):
        write_grid(tmp_path, {"data.folds": 2, **fixed}, (0.1, 0.3))
    table = fs.effects(tmp_path / "s")
    two_folds, one_fold = (rows for _, rows in table.groupby("data.name"))
    np.testing.assert_allclose(two_folds["effect"], one_fold["effect"])
    assert table["seeds"].tolist() == [3] * 6


@pytest.mark.slow
def test_each_scale_is_reported_as_if_it_were_alone(tmp_path, capsys):
    paper = {"scale": "paper", "data.name": "cifar10"}
    write_grid(tmp_path, paper, (0.1, 0.3))
    dispatch.report_all(str(tmp_path))
    assert "effects of the settings" in capsys.readouterr().out
    alone = {path: path.read_bytes() for path in tmp_path.glob("figures/*.csv")}
    assert sorted(path.stem for path in alone) == ["s", "s_effects"]

    for epsilon, seed in product((0.1, 0.5), range(3)):
        grids.write(tmp_path, {"scale": "offline", EPS: epsilon}, seed, epsilon + seed / 9)
    with without_figures():
        written = dispatch.report_all(str(tmp_path))
    assert "s (scale offline): " in capsys.readouterr().out
    assert str(tmp_path / "figures/s_effects.png") in written
    for path, content in alone.items():
        expected = pd.read_csv(io.BytesIO(content))
        pd.testing.assert_frame_equal(pd.read_csv(path), expected, check_dtype=False)
    assert pd.read_csv(tmp_path / "figures/offline/s.csv")[EPS].tolist() == [0.1, 0.5]
    html_report.write(tmp_path, ["s"])
    page = (tmp_path / "report.html").read_text()
    assert '"name":"s (scale paper)","effects":{' in page
    assert '"name":"s (scale offline)","effects":null' in page
    with pytest.warns(UserWarning, match="mix the scales offline and paper"):
        fs.load(tmp_path / "s", "final")


def write_methods(root, rates, diverged=()):
    """Store grids with the score α / 10 + 0.2, or 0.1 at the rate 1000."""
    for method, own_rates in rates.items():
        for rate, alpha in product(own_rates, (1, 2)):
            status = "diverged" if (method, rate, alpha) in diverged else "completed"
            settings = {"method": method, "local.lr": rate, "data.alpha": alpha}
            grids.write(root, settings, 0, 0.1 if rate == 1000 else alpha / 10 + 0.2, status=status)
    return api.for_report(SweepView.load(root / "s"))


def scores_by_method(found, key):
    return {line.grid.name: pytest.approx(line.scores) for line in mean_lines(found, key)}


def test_a_method_gains_nothing_from_diverging(tmp_path):
    rates = dict.fromkeys(["fedavg", "scaffold"], (0.01, 0.1, 1000))
    found = write_methods(tmp_path, rates, diverged=[("scaffold", 1000, 1)])
    assert scores_by_method(found, "data.alpha") == {"fedavg": [30, 40], "scaffold": [30, 40]}
    assert scores_by_method(found, "local.lr") == {"fedavg": [35, 35, 10], "scaffold": [35, 35]}
    effects = found.to_frame().query("setting == 'data.alpha' and other_setting.isna()")
    assert effects["effect"].tolist() == pytest.approx([0.1, 0.1])
    assert found.notes[0].startswith("fedavg: The means at each data.alpha omit local.lr=1000,")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_rates", "expected", "note"),
    [
        ((0.1,), [30, 40], "omit local.lr=1000"),
        ((0.01, 0.1), [30, 40], "omit local.lr=1000"),
        ((0.01, 0.02), [20, 25], "cannot be compared"),
    ],
)
def test_methods_with_other_rates_are_compared_at_the_common_ones(
    tmp_path, other_rates, expected, note
):
    found = write_methods(tmp_path, {"fedavg": (0.1, 1000), "scaffold": other_rates})
    assert scores_by_method(found, "data.alpha") == {"fedavg": expected, "scaffold": [30, 40]}
    assert note in " ".join(found.notes)


@pytest.mark.slow
def test_a_method_that_survives_only_elsewhere_gets_no_line(tmp_path):
    rates = dict.fromkeys(["fedavg", "scaffold"], (0.01, 0.1, 1, 1000))
    lost = [("fedavg", 1000), ("fedavg", 1), ("scaffold", 0.01), ("scaffold", 0.1)]
    found = write_methods(tmp_path, rates, [(*run, alpha) for run in lost for alpha in (1, 2)])
    assert scores_by_method(found, "data.alpha") == {"fedavg": [30, 40]}
    assert "share no combination" in found.table("").caption
