"""Leaderboards that are tuned by a race, and the margin that they store."""

from statistics import fmean

import pytest

import fedscale as fs
from fedscale.benchmarks.cifar10_server import BENCHMARK as CIFAR
from fedscale.benchmarks.fmnist_personal_v3 import BENCHMARK as PERSONAL
from fedscale.benchmarks.fmnist_ring_v3 import BENCHMARK as RING
from fedscale.benchmarks.fmnist_server_v3 import BENCHMARK as SERVER
from fedscale.store.searches import tuning
from fedscale.sweep import Request
from fedscale.sweep.leaderboards import leaderboard


@pytest.mark.slow
def test_a_board_stores_how_far_its_searches_differ(tmp_path, monkeypatch, without_ray):
    for check in ("add_controls", "add_doubled_budget"):
        monkeypatch.setattr(leaderboard._Checks, check, lambda self, results: results)
    monkeypatch.setattr(leaderboard, "MARGIN_SEARCHES", 2)
    settings = {"data.name": "fashion", "data.clients": 3, "backbone.name": "linear"}
    settings |= {
        "rounds": 1,
        "local.epochs": 3,
        "local.lr": 1e-4,
        "data.train_size": 200,
        "data.test_size": 200,
    }
    ranges = {"local.lr": "0.0001..0.003:log"}
    board = fs.Benchmark(
        "ours", settings, objective="loss", ranges=ranges, tuner="race", file=tmp_path / "b.jsonl"
    )
    request = Request(results=str(tmp_path), tune=2, seeds=(3,), workers=0, typed=False)
    assert leaderboard.store(board, ["fedavg"], request, "") == 0
    assert leaderboard.store(board, ["fedavg", "fedprox"], request, "", only=["fedprox"]) == 0

    stored = board._stored()
    assert stored.selections["fedprox"]["inherited_from"] == "fedavg"
    (again,) = tuning.read(tmp_path / "ours-search2-tuned")
    assert {*again.trial_runs}.isdisjoint(stored.selections["fedavg"]["trial_runs"])
    (score,) = fs.load(tmp_path / "ours-search2-tuned", where={"round": 1})["loss"]
    assert 0 < stored.margin == pytest.approx(abs(score - stored.scores["fedavg"][0]), abs=1e-6)


@pytest.mark.parametrize("board", [SERVER, RING, PERSONAL, CIFAR], ids=repr)
def test_a_board_weights_and_clips_all_methods_alike(board):
    runs = [fs.preset(method, benchmark=board).flat() for method in board.baselines]
    assert len({(run.get("regime.average"), run["optimizer.max_grad_norm"]) for run in runs}) == 1


@pytest.mark.parametrize("board", [SERVER, RING, PERSONAL, CIFAR], ids=repr)
def test_no_stored_row_tests_far_below_its_validation_score(board):
    stored = board._stored()
    for name, scores in stored.scores.items():
        best_validation_score = stored.selections[name]["best"][-1]
        assert fmean(scores) >= best_validation_score - 0.025, name


@pytest.mark.parametrize("method", ["fedprox", "fedavgm"])
def test_a_stored_method_that_contains_fedavg_is_not_far_below_it(method):
    scores = SERVER._stored().scores
    assert fmean(scores[method]) >= fmean(scores["fedavg"]) - 0.005
