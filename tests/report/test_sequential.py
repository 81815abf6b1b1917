"""Seeds that are chosen by what the first ones said, and intervals that hold all the same."""

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.records.loading import load
from fedscale.report import layout, sequential, tables
from tests.support import records


def test_looking_after_every_seed_finds_a_difference_in_5_percent_where_there_is_none():
    series = np.random.default_rng(0).standard_normal((4000, sequential.LAST))
    wrong, usual = np.zeros((2, len(series)), bool)
    for n in range(sequential.FIRST, sequential.LAST + 1):
        seen = series[:, :n]
        sizes = abs(seen.mean(1)) / seen.std(1, ddof=1)
        wrong |= sizes > sequential.half_width(1, n)
        usual |= sizes > stats.t.isf(0.025, n - 1) / n**0.5
    assert 0.04 < wrong.mean() < 0.06
    assert usual.mean() > 0.2  # of Student's own interval


def test_more_comparisons_widen_the_interval_and_more_seeds_narrow_it():
    widths = [sequential.half_width(1, 10, count) for count in (1, 2, 10, 500, 10_000)]
    assert widths == sorted(widths) and widths[0] < widths[3] == widths[4]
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


def test_the_table_of_such_a_sweep_says_why_a_point_has_no_more_seeds(tmp_path):
    rng = np.random.default_rng(0)
    for epsilon, mean in ((0.01, 0.68), (0.1, 0.675), (0.5, 0.5)):
        for seed in range(4):
            config = records.config(seed, epsilon=epsilon)
            records.write(tmp_path, "s", config, accuracy=mean + rng.normal(0, 0.01))
    folder = str(tmp_path / "s")
    assert sequential.remembered(folder) is None
    rounds = load(folder)
    usual = tables.sweep_table(rounds)
    sequential.remember(folder, 1.0)
    table = tables.sweep_table(rounds, until=sequential.remembered(folder))
    assert table["verdict"].tolist() == ["", "open", "worse"]
    np.testing.assert_allclose(table["difference"], usual["difference"])
    assert (table["difference_ci"] > 2 * usual["difference_ci"])[1:].all()
    shown = layout.render(table)
    assert "verdict" in [column.header for column in shown.columns]
    assert "although the seeds were chosen" in shown.caption


def test_a_sweep_goes_on_until_every_point_is_decided(tmp_path):
    small = {"data.clients": 2, "data.train_size": 200, "data.test_size": 100}
    small |= {"regime.participation": 1, "data.partition": "iid", "rounds": 2}

    def made():
        grid = {"local.lr": [1e-9, 0.05]}
        sweep = fs.Sweep("fedavg", grid=grid, until="decided", name="s", overrides=small)
        sweep.run(address="local", workers=0, results=str(tmp_path))
        return sweep

    first = made()
    table = first.table()
    assert table["verdict"].tolist() == ["worse", ""]
    seeds = table["runs"].tolist()
    assert sequential.FIRST <= seeds[0] == seeds[1] < sequential.LAST
    again = made()
    assert again.table()["runs"].tolist() == seeds
    assert again.runs["start"].max() == first.runs["start"].max()  # nothing was made anew


@pytest.mark.parametrize("until", ["soon", 0, -1, float("nan"), 1000])
def test_until_is_a_number_of_points_or_decided(until):
    with pytest.raises(fs.ConfigError, match=r"until=.*allowed: decided, or a number of points"):
        fs.Sweep("fedavg", until=until).run(dry_run=True)


def test_a_search_has_no_use_for_more_seeds():
    with pytest.raises(fs.ConfigError, match="until: asks for more seeds of a grid"):
        fs.Sweep("fedavg", grid={"local.lr": [0.1]}, search=2, until=1).run(dry_run=True)
