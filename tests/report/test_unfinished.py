"""Unfinished and extended runs in tables, and stored baselines beside them."""

import json

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report import build
from fedscale.store.parquet import store
from fedscale.store.searches import baselines
from tests.report.test_export import body, report, write
from tests.support import records
from tests.support.inline_tune import without_rendering


def write_until(root, method, seed, status, reached, score, **settings):
    """Store a run of 4 rounds, whose score is `score` times the round."""
    config = fs.preset(method, rounds=4, seed=seed, **settings)
    record = records.run_record(json.loads(config.json_text()), status, run_id=config.run_id)
    store.write_run(root, "s", record)
    rows = [records.round_row(number, score * number) for number in range(1, reached + 1)]
    store.write_rows(root, "s", config.run_id, "rounds", rows)


@pytest.fixture
def results(tmp_path):
    """Stored FedAvg scores 10 and 12 % per round, and no run of the sweep has completed."""
    for seed, score in enumerate([0.10, 0.12]):
        write_until(tmp_path / "board", "fedavg", seed, "completed", 4, score)
    runs, rounds = (fs.load(tmp_path / "board/s", table) for table in ("runs", "rounds"))
    encoded = [
        baselines.encode_run(run, rounds[rounds["run_id"] == run["run_id"]], rounds[:0])
        for run in runs.to_dict("records")
    ]
    fields = dict.fromkeys(baselines.Baselines.__dataclass_fields__)
    fields |= {"seeds": [0, 1], "scores": {"fedavg": [0.4, 0.48]}, "selections": {}}
    fields |= {"runs": encoded, "notes": [], "version": fs.__version__}
    root = tmp_path / "results"
    write_until(root, "fedprox", 0, "stopped", 3, 0.20)
    write_until(root, "fedprox", 1, "running", 2, 0.22)
    write_until(root, "scaffold", 0, "running", 2, 0.05)
    write_until(root, "scaffold", 1, "running", 1, 0.30)
    write_until(root, "fedadam", 0, "diverged", 2, 0.45)
    baselines.write(root / "s", baselines.NAME, baselines.Baselines(**fields))
    return root


def test_a_sweeps_table_marks_the_unfinished_runs_at_a_round(results, monkeypatch, capsys):
    monkeypatch.setattr(build, "draw_figure", lambda *_: [])
    monkeypatch.setattr(build, "_has_learning_curves", lambda _: False)
    assert report(results, "--at 2") == 0
    printed = capsys.readouterr().out
    assert "42.0 ± 2.8 (2 unfinished)" in printed and "10.0 (1 unfinished)" in printed
    table = pd.read_csv(results / "figures/s.csv", index_col="name")
    expected = {"fedavg": 0.22, "fedprox": 0.42, "scaffold": 0.1}
    assert table["at.2"].dropna().to_dict() == pytest.approx(expected)
    assert table["at.2_unfinished"].dropna().to_dict() == {"fedavg": 0, "fedprox": 2, "scaffold": 1}
    assert table["accuracy"].dropna().index.tolist() == ["fedavg"]


def test_an_export_marks_the_unfinished_runs_at_a_round(results):
    comparison = fs.compare(results, at=2)
    assert body(comparison) == [
        "| FedAvg† | **44.0 ± 5.7** | 22.0 ± 2.8 |",
        "| FedProx | – | **42.0 ± 2.8** (unfinished) |",
        "| FedAdam | diverged | diverged |",
        "| SCAFFOLD | – | 10.0 (n=1) (unfinished) |",
    ]
    with without_rendering():
        comparison.save()
    marks = pd.read_csv(results / "paper/s.csv")["accuracy@2_unfinished"]
    assert marks.tolist() == [False, True, False, True]


@pytest.mark.slow
def test_a_round_can_be_exported_before_any_run_has_completed(results):
    where = {"method": ["fedprox", "scaffold"]}
    with pytest.raises(fs.ConfigError, match="add --at"):
        fs.compare(results, where=where)
    comparison = fs.compare(results, where=where, at=3, versus="fedprox")
    assert body(comparison) == ["| FedProx | **60.0** (unfinished) |", "| SCAFFOLD | – |"]
    comparison.save()


@pytest.mark.slow
def test_a_seed_counts_at_a_round_once_all_its_folds_have_reached_it(tmp_path, capsys):
    runs = [
        (0, 0, "completed", 4),
        (0, 1, "running", 2),
        (1, 0, "running", 2),
        (1, 1, "running", 1),
    ]
    for seed, fold, status, reached in runs:
        folds = {"data.folds": 2, "data.fold": fold}
        write_until(tmp_path, "fedavg", seed, status, reached, 0.1 + fold / 10 + seed, **folds)
    with without_rendering():
        assert report(tmp_path, "--at 2") == 0
    assert "30.0 (1 unfinished)" in capsys.readouterr().out
    assert fs.compare(tmp_path, at=2).to_frame()["accuracy@2"].tolist() == pytest.approx([30])


@pytest.mark.filterwarnings("error")
def test_load_returns_the_stored_baselines_on_request(results):
    folder = results / "s"
    assert "fedavg" not in {*fs.load(folder)["method"]}
    rounds = fs.load(folder, where={"round": 2, "seed": 0}, baselines=True, short=True)
    scores = rounds.set_index(["method", "stored"])["accuracy_mean"]
    assert (scores["fedavg", True], scores["fedprox", False]) == pytest.approx((0.2, 0.4))
    last = fs.load(results, where={"round": "last", "stored": True}, baselines=True)
    assert last["round"].tolist() == [4, 4] and last["round"].dtype.kind == "i"
    assert len(fs.load(folder, "runs", {"method": "fedavg"}, baselines=True)) == 2

    final = fs.load(folder, "final", {"stored": True}, baselines=True)
    trained = fs.load(results.parent / "board/s", "final")
    columns = ["run_id", "round", "accuracy_mean", "bytes_sent", "total_bytes_sent", "local.lr"]
    pd.testing.assert_frame_equal(final[columns], trained[columns], check_dtype=False)


@pytest.mark.parametrize(
    ("extended", "shown"),
    [
        ({"fedavg": "completed", "fedprox": "completed"}, 3),
        ({"fedavg": "completed", "fedprox": "running"}, 2),
        ({"fedavg": "completed"}, 2),
    ],
)
def test_an_extended_sweep_is_exported_at_a_length_that_all_rows_have(
    tmp_path, capsys, extended, shown
):
    write(tmp_path, "s", "afl", 0, 0.9, rounds=1)
    for method in ("fedavg", "fedprox"):
        write(tmp_path, "s", method, 0, 0.2, rounds=2)
    for method, status in extended.items():
        write(tmp_path, "s", method, 0, 0.3, status, rounds=3)
    comparison = fs.compare(tmp_path)
    assert comparison.to_frame()["accuracy"].tolist() == pytest.approx([10 * shown] * 2 + [90])
    assert "--where" not in comparison.to_latex()
    assert f"runs of {shown} rounds; for the others, add --where" in capsys.readouterr().err
    assert fs.compare(tmp_path, columns="rounds").to_frame().shape == (3, 3)
