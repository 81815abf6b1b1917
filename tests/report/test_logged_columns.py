"""Columns that only some rounds or runs log are stored, compacted, loaded and plotted."""

from types import SimpleNamespace

import pandas as pd
import pytest
from matplotlib.colors import same_color

import fedscale as fs
from fedscale.report.figures import curves
from fedscale.store.parquet import packs, store
from tests.support.records import client_row, config, round_row, run_id, run_record


@pytest.fixture
def sweep(tmp_path):
    """Runs with ε=0.1 log `drift` in the unevaluated rounds 1 and 3, and `norm` per client."""
    ids = set()
    for epsilon, seed in [(0.01, 0), (0.01, 1), (0.1, 0), (0.1, 1)]:
        run = config(seed, rounds=4, epsilon=epsilon)
        ids.add(name := run_id(run))
        store.write_run(tmp_path, "s", run_record(run))
        for last in (2, 4):
            drift = {"drift": last + seed} if epsilon == 0.1 else {}
            norm = epsilon == 0.1 and last == 4
            rounds = [round_row(last - 1, **drift), round_row(last, 0.5, 0.1)]
            clients = [client_row(last, c) | ({"norm": c} if norm and c else {}) for c in range(3)]
            store.write_rows(tmp_path, "s", name, "rounds", rounds)
            store.write_rows(tmp_path, "s", name, "clients", clients)
        if seed == 0:  # Later runs are appended to a pack that lacks the columns.
            packs.pack(tmp_path, "s")
    sweep = fs.Sweep("dfrost", grid={"merge.epsilon": [0.01, 0.1]})
    sweep._plan = SimpleNamespace(ranking="", folder=str(tmp_path / "s"), run_ids=ids, space={})
    return sweep


def test_compaction_keeps_undeclared_columns(sweep, tmp_path):
    before = sweep.rounds, sweep.clients
    assert before[0]["drift"].dropna().tolist() == [2, 4, 3, 5]
    assert before[1]["norm"].dropna().tolist() == [1, 2, 1, 2]
    packs.pack(tmp_path, "s")
    pd.testing.assert_frame_equal(sweep.rounds, before[0])
    pd.testing.assert_frame_equal(sweep.clients, before[1])
    assert pd.read_parquet(tmp_path / "s" / "rounds")["drift"].sum() == 14
    assert pd.read_parquet(tmp_path / "s" / "clients")["norm"].sum() == 6


@pytest.mark.slow
@pytest.mark.parametrize(("y", "points"), [("drift", [[1, 2.5], [3, 4.5]]), ("norm", [[4, 1.5]])])
def test_figure_plots_a_logged_column_in_every_round_that_has_it(sweep, y, points):
    logged, score = sweep.figure(y=y).axes
    assert [line.get_xydata().tolist() for line in logged.lines] == [points]
    assert logged.get_ylabel() == y and len(score.lines) == 2
    assert same_color(logged.lines[0].get_color(), score.lines[1].get_color())


@pytest.mark.slow
@pytest.mark.parametrize("max_lines", [24, 0], ids=["curve", "scatter"])
def test_figure_plots_the_last_logged_value_against_a_setting(sweep, max_lines, monkeypatch):
    monkeypatch.setattr(curves, "MAX_LINES", max_lines)
    axes = sweep.figure("merge.epsilon", y="drift").axes[0]
    assert axes.containers[0][0].get_xydata()[-1].tolist() == [0.1, 4.5]
    assert axes.get_ylabel() == "drift"


def test_an_unknown_column_lists_the_recorded_ones(sweep):
    with pytest.raises(fs.ConfigError, match=r"y='drfit': .* choose from .*loss.*drift.*norm"):
        sweep.figure(y="drfit")
