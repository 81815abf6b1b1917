"""The mean over folds and its interval, checked against NumPy and SciPy in every output."""

import json
import re

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import fedscale as fs
from fedscale.report import dispatch, simulated_time
from fedscale.report.figures.curves import rounds_curve, sweep_curve
from fedscale.report.html import html_report
from fedscale.report.notes import decisions
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.search.pareto.front import trade_off
from fedscale.report.summary import worst_case
from fedscale.report.table.samples import RunValue, collect, mean_of, with_differences
from fedscale.report.values import sequential
from fedscale.report.values.cross_validation import Folds
from fedscale.report.values.view import SweepView
from tests.support import grids
from tests.support.inline_tune import without_figures, without_rendering
from tests.support.summaries import summary_of, sweep_table

EPS, LAM = "merge.epsilon", "merge.lam"


def corrected(differences, error=0.05):
    """Return Nadeau and Bengio's half-width, given differences by seed and fold."""
    by_fold = differences.mean(axis=0)
    k = len(by_fold)
    return stats.t.ppf(1 - error / 2, k - 1) * by_fold.std(ddof=1) * np.sqrt(1 / k + 1 / (k - 1))


def draw(shape, by_fold=0.05, by_run=0.002):
    """Return scores whose last two axes are the seeds and the folds."""
    rng = np.random.default_rng(0)
    return 0.6 + rng.normal(0, by_fold, (*shape[:-2], 1, shape[-1])) + rng.normal(0, by_run, shape)


def write(root, scores, settings, total=None):
    for seed, fold in np.ndindex(scores.shape):
        position = {"data.folds": total or scores.shape[1], "data.fold": fold}
        grids.write(root, settings | position, seed, scores[seed, fold])


def cell(scores):
    runs = [
        RunValue(f"{seed}-{fold}", seed, "completed", value, fold=fold)
        for (seed, fold), value in np.ndenumerate(scores)
    ]
    return collect(runs, None, Folds(scores.shape[1], tuple(range(scores.shape[1]))))


def difference(one, other, **options):
    return with_differences({0: one, 1: other}, {0: 1}, 1, **options)[0].difference


def load(folder):
    return fs.load(folder), fs.load(folder, "runs")


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize("lead", [0, 0.3])
def test_folds_do_not_replace_seeds(seeds, lead):
    scores = draw((seeds, 5))
    better = scores + lead * draw((seeds, 5), by_fold=0.001)
    mean, half_width = difference(cell(better), cell(scores))
    assert mean == pytest.approx((better - scores).mean()) and np.isnan(half_width)


def test_the_interval_is_that_of_nadeau_and_bengio():
    one, other = draw((2, 3, 5))
    expected = (one - other).mean(), corrected(one - other)
    assert difference(cell(one), cell(other)) == pytest.approx(expected)


def test_seeds_that_shift_all_folds_alike_widen_the_interval():
    one, other = draw((2, 3, 5), by_fold=0.001)
    one += [[0.2], [0.0], [-0.05]]
    low, high = stats.ttest_rel(one.mean(1), other.mean(1)).confidence_interval()
    assert difference(cell(one), cell(other)).half_width == pytest.approx((high - low) / 2)


def test_a_site_with_one_defined_fold_cannot_make_the_mean_of_sites_significant():
    common = draw((2, 3, 5), by_fold=0.001, by_run=0.0001)
    rare = np.full((2, 3, 5), np.nan)
    rare[..., 2] = [[0.9], [0.1]]
    one, other = (mean_of([cell(a), cell(b)]) for a, b in zip(common, rare, strict=True))
    mean, half_width = difference(one, other)
    assert mean == pytest.approx(((common[0] - common[1]).mean() + 0.8) / 2)
    assert half_width > mean


@pytest.mark.parametrize(
    ("lead", "by_fold", "by_run", "word"),
    [(0.3, 0.02, 0.002, "better"), (0, 0.05, 0.002, "undecided"), (0.03, 0, 0.03, "open")],
)
def test_until_adds_seeds_only_if_they_can_decide(lead, by_fold, by_run, word):
    one, other = draw((2, 3, 5), by_fold, by_run)
    one += lead
    verdict = sequential.judge_folds(cell(one).folds.minus(cell(other).folds), within=0)
    assert verdict.word == word
    assert difference(cell(one), cell(other), is_adaptive=True).half_width == verdict.half_width


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    root = tmp_path_factory.mktemp("folds")
    scores = draw((2, 3, 3))
    scores[0] += 0.1
    write(root, scores[0], {EPS: 0.1})
    write(root, scores[1], {EPS: 0.2})
    grids.write(root, {EPS: 0.2, "data.folds": 3, "data.fold": 0}, 7, 0.99)  # It lacks two folds.
    return root, scores


@pytest.mark.slow
def test_every_output_has_the_same_means_and_interval(study, capsys):
    root, scores = study
    means = scores.mean(axis=2)
    lead = scores[1] - scores[0]
    with without_figures():
        dispatch.report_all(str(root))
    by_fold = pd.read_csv(root / "figures/s_by_fold.csv")
    assert by_fold["data.fold"].tolist() == [0, 0, 1, 1, 2, 2]
    np.testing.assert_allclose(by_fold["accuracy"][::2], scores[0].mean(0), rtol=1e-5)
    table = pd.read_csv(root / "figures/s.csv")
    assert table[["runs", "data.fold"]].to_numpy().tolist() == [[3, "0,1,2"]] * 2
    np.testing.assert_allclose(table["accuracy"], means.mean(1), rtol=1e-5)
    np.testing.assert_allclose(table["accuracy_std"], means.std(1, ddof=1), rtol=1e-5)
    shown = table.loc[1, ["difference", "difference_ci"]].tolist()
    assert shown == pytest.approx([lead.mean(), corrected(lead)], rel=1e-5)

    numbers = f"{-100 * lead.mean():.1f} ± {100 * corrected(lead):.1f}"
    printed = capsys.readouterr().out
    assert numbers in printed and "covers the choice of samples" in printed
    assert "--seeds" not in printed
    latex = (root / "figures/s.tex").read_text()
    assert numbers.replace("±", r"$\pm$") in latex and "Nadeau and Bengio" in latex
    assert numbers in fs.compare(root, rows=EPS, versus="0.1").to_markdown()
    data = html_report.sweep_data(root / "s", "s")
    assert numbers in json.dumps(data["comparison"], ensure_ascii=False)
    assert [len(row["runs"]) for row in data["rows"]] == [9, 9]
    for statistic, expected in {"mean": means.mean(1), "std": means.std(1, ddof=1)}.items():
        for row, value in zip(data["rows"], expected, strict=True):
            assert row[statistic]["final"]["accuracy_mean"] == pytest.approx(value, rel=1e-5)
            assert row[statistic]["metrics"]["accuracy_mean"][-1] == pytest.approx(value, rel=1e-5)


@pytest.mark.slow
def test_figures_and_until_use_each_seeds_mean(study):
    root, scores = study
    means = 100 * scores.mean(axis=2)
    rounds, runs = load(root / "s")
    axes = sweep_curve(rounds, EPS, runs=runs).axes[0]
    np.testing.assert_allclose(axes.containers[0][0].get_ydata().astype(float), means.mean(1))
    np.testing.assert_allclose(np.sort(axes.lines[-1].get_ydata()), np.sort(means.ravel()))
    curves = rounds_curve(rounds, runs=runs).axes[0].lines
    np.testing.assert_allclose([line.get_ydata()[-1] for line in curves], means.mean(1))
    adaptive = sweep_table(rounds, runs=runs, until=0)
    assert adaptive["verdict"].tolist() == ["", "worse"]
    assert adaptive["difference_ci"][1] == pytest.approx(corrected(scores[1] - scores[0]))
    assert len(sweep_table(rounds, "data.fold", runs=runs)) == 6


def test_rows_per_fold_are_an_argument(study):
    root, scores = study
    rounds, _ = load(root / "s")
    assert len(summary_of(root / "s").rows) == len(sweep_table(rounds)) == 2
    table = SweepView.load(root / "s").to_frame(by_fold=True)
    assert table["data.fold"].tolist() == [0, 0, 1, 1, 2, 2]
    np.testing.assert_allclose(table["accuracy"][::2], scores[0].mean(0))
    assert sweep_table(rounds, "data.fold")["accuracy"].equals(table["accuracy"])


@pytest.mark.slow
def test_pareto_fronts_times_and_exported_curves_average_the_folds(tmp_path):
    scores = draw((2, 3, 2))
    scores[1] += 0.2
    scores[1, 2, 1] = 0.1  # This fold misses the target.
    for (size, seed, fold), score in np.ndenumerate(scores):
        settings = {EPS: size, "data.folds": 2, "data.fold": fold, "devices.name": "lognormal"}
        seconds = 10.0 * fold + seed
        grids.write(tmp_path, settings, seed, score, bytes_sent=4 + size, sim_seconds=seconds)
    rounds, runs = load(tmp_path / "s")
    means = scores.mean(axis=2)
    options = ReportOptions(objective="accuracy,total_bytes_sent")
    rows = trade_off(rounds, runs, options=options).rows
    assert len(trade_off(rounds, runs, by_fold=True, options=options).rows) == 4
    with without_rendering():
        dispatch.report_all(str(tmp_path), options=options)
    np.testing.assert_allclose(rows["accuracy_mean"], means.mean(1))
    np.testing.assert_allclose(rows["accuracy_mean_std"], means.std(1, ddof=1))
    for name in ("pareto", "time"):
        assert "data.fold" in pd.read_csv(tmp_path / f"figures/s_{name}.csv")
        assert "data.fold" not in pd.read_csv(tmp_path / f"figures/s_{name}_fold_means.csv")

    times = simulated_time.time_to_target(rounds, 0.4, by_fold=False)
    assert times[["sim_seconds", "reached", "runs"]].to_numpy().tolist() == [[6, 3, 3], [5.5, 2, 3]]
    assert len(simulated_time.time_to_target(rounds, 0.4)) == 4
    curves = fs.compare(tmp_path, rows=EPS).figure(x="round").axes[0].lines
    np.testing.assert_allclose([line.get_ydata()[-1] for line in curves], 100 * means.mean(1))


@pytest.mark.slow
def test_effects_have_the_corrected_interval(tmp_path):
    scores = draw((2, 2, 3, 3))
    for epsilon, lam in np.ndindex(2, 2):
        write(tmp_path, scores[epsilon, lam], {EPS: epsilon, LAM: lam})
    row = fs.effects(tmp_path / "s").query("other_setting.isna()").set_index("setting").loc[EPS]
    contrast = (scores[1] - scores[0]).mean(axis=0)
    assert row["effect"] == pytest.approx(contrast.mean())
    assert row["effect_ci"] == pytest.approx(corrected(contrast, 0.04 / 2))


@pytest.mark.slow
def test_one_fold_of_five_is_marked_with_the_remedy(tmp_path):
    for epsilon, scores in enumerate(draw((2, 3, 1))):
        write(tmp_path, scores, {EPS: epsilon}, total=5)
    page = json.dumps(html_report.sweep_data(tmp_path / "s", "s")["comparison"])
    comparison = fs.compare(tmp_path, rows=EPS, versus="0")
    for text in (page, repr(comparison)):
        assert re.search("only 1 of 5 folds.*data.fold=0-4", text, re.S)
    for text in (page, comparison.to_markdown()):  # A paper has the caveat without the remedy.
        assert "only 1 of 5 folds" in text and "for this test set only" in text


def test_a_custom_setting_named_fold_is_not_averaged(tmp_path):
    for fold in (0, 1):
        grids.write(tmp_path, {"data.fold": fold}, 0, 0.5)
    assert sweep_table(fs.load(tmp_path / "s"))["data.fold"].tolist() == [0, 1]


@pytest.mark.slow
def test_effects_keep_cross_validations_with_other_folds_apart(tmp_path):
    gains = {2: [0.1, 0.1], 3: [0.1, 0.1, -0.2]}
    for gain in gains.values():
        scores = draw((2, len(gain)))
        for lam in (0, 1):
            write(tmp_path, scores, {EPS: 0, LAM: lam})
            write(tmp_path, scores + gain, {EPS: 1, LAM: lam})
    effects = fs.effects(tmp_path / "s").query("other_setting.isna() and setting == @EPS")
    assert sorted(effects["effect"]) == pytest.approx([0.0, 0.1])


@pytest.mark.slow
def test_the_worst_attack_is_a_mean_over_the_folds(tmp_path):
    for scale, by_fold in {1: [0.9, 0.4], 5: [0.5, 0.7]}.items():
        write(tmp_path, np.array([by_fold]), {"attack.name": "sign_flip", "attack.scale": scale})
    rows = worst_case.table(Evidence(*load(tmp_path / "s")), DEFAULTS).rows
    assert rows[["attack.scale", "accuracy"]].to_numpy().tolist() == [[5, pytest.approx(0.6)]]


def advice(one, other):
    compared = with_differences({0: one, 1: other}, {0: 1}, 1)[0]
    found = [decisions.Difference("row", compared, 1)]
    return " ".join(decisions.undecided(found, can_add_seeds=True, with_until=False))


@pytest.mark.parametrize("seeds", [1, 2])
def test_few_seeds_do_not_blame_the_folds(seeds):
    one, other = draw((2, seeds, 5))
    assert advice(cell(one), cell(other)) == "Undecided: row. Rerun with --seeds 0-2."


def test_a_diverged_seed_is_not_suggested_again():
    runs = [RunValue(str(seed), seed, "completed", 0.5 + seed / 9) for seed in range(3)]
    diverged = [*runs[:1], RunValue("1", 1, "completed", 0.4), RunValue("2", 2, "diverged", np.nan)]
    text = advice(collect(diverged, None), collect(runs, None))
    assert text == "Undecided, because runs diverged or failed: row."
