"""Adaptive seeds and sequential confidence intervals."""

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale import load
from fedscale.report import tables
from fedscale.report.values import sequential
from tests.report import test_export
from tests.support import records
from tests.support.summaries import render, summary_of, sweep_table


def test_false_positive_rate_is_5_percent():
    series = np.random.default_rng(0).standard_normal((4000, sequential.MAX_SEEDS))
    wrong, uncorrected = np.zeros((2, len(series)), bool)
    for n in range(sequential.MIN_SEEDS, sequential.MAX_SEEDS + 1):
        seen = series[:, :n]
        sizes = abs(seen.mean(1)) / seen.std(1, ddof=1)
        wrong |= sizes > sequential.half_width(1, n)
        uncorrected |= sizes > stats.t.isf(0.025, n - 1) / n**0.5
    assert 0.04 < wrong.mean() < 0.06
    assert uncorrected.mean() > 0.2  # The uncorrected t-interval.


def test_interval_widens_with_comparisons_and_narrows_with_seeds():
    widths = [sequential.half_width(1, 10, count) for count in (1, 2, 10, 500, 10_000)]
    assert widths == sorted(widths) and widths[0] < widths[3] < widths[4]
    widths = [sequential.half_width(1, seeds) for seeds in range(1, 31)]
    assert widths[:2] == [np.inf] * 2 and widths == sorted(widths, reverse=True)


@pytest.mark.parametrize(
    ("differences", "within", "word"),
    [
        ([0.2, 0.21], 0, "open"),
        ([0.2, 0.21, 0.19], 0, "better"),
        ([-0.2, -0.21, -0.19], 0, "worse"),
        ([0.002, -0.001, 0.001, 0.0], 0.01, "known"),
        ([0.01, -0.01] * 4, 0, "undecided"),
        ([0.02, -0.03, 0.05], 0.01, "open"),
        ([0.02, -0.03] * 15, 0.001, "undecided"),
        ([0.1, 0.1, 0.1], 0, "better"),
        ([0.0, 0.0, 0.0], 0, "equal"),
    ],
)
def test_verdicts(differences, within, word):
    assert sequential.judge(differences, within).word == word


@pytest.mark.slow
@pytest.mark.parametrize(
    ("correct", "lead", "decided"),
    [((61, 70, 66), 1, False), ((61, 70, 66), 20, True), ((61, 61, 61), 1, True)],
)
def test_chance_ties_are_not_significant(tmp_path, correct, lead, decided):
    """One more correct sample in each of three seeds decides only between deterministic methods."""
    for seed, count in enumerate(correct):
        records.write(tmp_path, "s", records.config(seed, 2), accuracy=(count + lead) / 100)
        records.write(tmp_path, "s", records.config(seed, 2, "b"), label="b", accuracy=count / 100)
    row = sweep_table(load(tmp_path / "s"), until=0).iloc[0]
    assert row["verdict"] == ("better" if decided else "open")
    if len({*correct}) > 1:
        assert row["difference_ci"] == pytest.approx(sequential.half_width(0.01, 3))


@pytest.mark.slow
def test_configuration_with_a_diverged_seed_is_not_the_baseline(tmp_path):
    for seed, status in enumerate(("completed", "diverged")):
        records.write(tmp_path, "s", records.config(seed, 2, "fragile"), status, accuracy=0.9)
        records.write(tmp_path, "s", records.config(seed, 2, "stable"), accuracy=0.5)
    table = sweep_table(load(tmp_path / "s"), until=0)
    assert table["verdict"].tolist() == ["not completed", ""]


def test_table_shows_verdicts(tmp_path):
    rng = np.random.default_rng(0)
    for epsilon, mean in ((0.01, 0.68), (0.1, 0.675), (0.5, 0.5)):
        for seed in range(4):
            config = records.config(seed, epsilon=epsilon)
            records.write(tmp_path, "s", config, accuracy=mean + rng.normal(0, 0.01))
    folder = str(tmp_path / "s")
    assert sequential.load_precision(folder) is None
    rounds = load(folder)
    uncorrected = sweep_table(rounds)
    sequential.save_precision(folder, 1.0)
    summary = tables.sweep_summary(rounds, until=sequential.load_precision(folder))
    table = summary.rows
    assert table["verdict"].tolist() == ["", "open", "worse"]
    np.testing.assert_allclose(table["difference"], uncorrected["difference"])
    assert (table["difference_ci"] > 2 * uncorrected["difference_ci"])[1:].all()
    shown = render(summary)
    assert "verdict" in [str(column.header) for column in shown.columns]
    assert "corrected for adaptive stopping" in shown.caption


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_sweep_adds_seeds_until_decided(tmp_path):
    small = {"data.clients": 2, "data.train_size": 200, "data.test_size": 100}
    small |= {"regime.participation": 1, "data.partition": "iid", "rounds": 2}

    def run_sweep():
        grid = {"local.lr": [1e-9, 0.05]}
        sweep = fs.Sweep("fedavg", grid=grid, until="decided", name="s", overrides=small)
        sweep.run(address="local", workers=0, results=str(tmp_path))
        return sweep

    first = run_sweep()
    table = first.table()
    assert table["verdict"].tolist() == ["worse", ""]
    seeds = table["runs"].tolist()
    assert sequential.MIN_SEEDS <= seeds[0] == seeds[1] < sequential.MAX_SEEDS
    again = run_sweep()
    assert again.table()["runs"].tolist() == seeds
    assert again.runs["start"].max() == first.runs["start"].max()  # Nothing was rerun.


@pytest.mark.parametrize("until", ["soon", 0, -1, float("nan"), 1000])
def test_invalid_until_is_rejected(until):
    with pytest.raises(fs.ConfigError, match=r"until=.*decided"):
        fs.Sweep("fedavg", until=until).run(dry_run=True)


def test_until_is_rejected_for_a_search():
    with pytest.raises(fs.ConfigError, match=r"until.*grid"):
        fs.Sweep("fedavg", grid={"local.lr": [0.1]}, search=2, until=1).run(dry_run=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_adaptive", [True, False])
def test_an_export_has_the_intervals_of_the_sweeps_own_table(tmp_path, is_adaptive):
    scores = {"fedavg": [80, 82, 85, 81], "fedprox": [79, 81, 84, 80], "fedadam": [70, 75, 73, 74]}
    for method, values in scores.items() if is_adaptive else [*scores.items()][::2]:
        for seed, value in enumerate(values):
            test_export.write(tmp_path, "s", method, seed, value / 100, rounds=1)
    folder = str(tmp_path / "s")
    if is_adaptive:
        sequential.save_precision(folder, 1.0)
    table = summary_of(folder).rows.dropna(subset="difference")
    for row in table.to_dict("records"):
        # The export shows one comparison, but `--until` stopped in view of all three.
        shown = fs.compare(tmp_path, where={"method": ["fedavg", row["name"]]}, versus="fedavg")
        text = f"(−{-100 * row['difference']:.1f} ± {100 * row['difference_ci']:.1f})"
        assert text in shown.to_markdown()
        assert ("adaptive stopping" in shown.to_markdown()) == is_adaptive
    assert len(table) == (2 if is_adaptive else 1)
