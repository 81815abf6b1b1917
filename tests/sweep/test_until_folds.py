"""`--until` gives every fold of a cross-validation the same seeds, also after tuning."""

import pytest

import fedscale as fs
from fedscale.report.values import sequential

KEYS = {"data.name": "synthetic", "data.synthetic_samples": 120, "data.clients": 2, "rounds": 1}
KEYS |= {"data.folds": 2, "backbone.name": "linear", "regime.participation": 1}
METHODS = ["fedavg", "fedprox"]
FOLDS = {"data.fold": [0, 1]}


@pytest.fixture
def open_until_four_seeds(monkeypatch):
    def judge(by_fold, within, count):
        return sequential.Verdict("open" if len(by_fold.means) < 4 else "undecided", 0.1)

    monkeypatch.setattr(sequential, "judge_folds", judge)


def seeds_by_fold(sweep):
    return sweep.runs.groupby(["method", "data.fold"])["seed"].apply(sorted).tolist()


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray", "open_until_four_seeds")
def test_added_seeds_train_every_fold_with_its_own_winner(tmp_path):
    tuning = {"tune": 2, "tuner": "tpe"}
    tuned = fs.Sweep(METHODS, grid=FOLDS, name="tuned", until="decided", overrides=KEYS, **tuning)
    tuned.run(results=str(tmp_path))
    assert seeds_by_fold(tuned) == 4 * [[0, 1, 2, 3]]
    rates = tuned.runs.groupby(["method", "data.fold"])["local.lr"]
    assert rates.nunique().eq(1).all()

    later = fs.Sweep(METHODS, grid=FOLDS, start_from=tmp_path / "tuned", until="decided")
    later.run(results=str(tmp_path))
    assert seeds_by_fold(later) == 4 * [[0, 1, 2, 3]]
    assert {*later.runs["run_id"]} == {*tuned.runs["run_id"]}


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.final_table(computed=False)
def test_no_seeds_are_added_or_advised_if_they_cannot_decide(tmp_path, capsys):
    grid = {"local.lr": [0.01, 0.0100001, 0.0100002, 0.0100003], **FOLDS}
    sweep = fs.Sweep("fedavg", grid=grid, overrides=KEYS)
    sweep.run(results=str(tmp_path), dry_run=True)
    assert "standard errors" not in capsys.readouterr().out

    sweep = fs.Sweep("fedavg", grid=grid, until="decided", overrides=KEYS)
    sweep.run(results=str(tmp_path))
    assert {*sweep.runs["seed"]} == {0, 1, 2}
