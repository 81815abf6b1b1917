"""The table "final" of `fs.load`, and filters for the last round."""

import pytest

import fedscale as fs
from tests.support import grids, tabular
from tests.support.summaries import summary_of

STATUSES = ("completed", "diverged", "pruned", "failed", "running")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("final")
    for seed, status in enumerate(STATUSES):
        grids.write(root, {}, seed, 0.8, status=status, gradient_steps=3.0, seconds=7.0)
    grids.write(root, {"early_stopping.name": "patience"}, 0, 0.8, sweep="early", best_round=1)
    grids.write(root, {"rounds": 1}, 0, 0.6, sweep="cycles")
    return root / "s"


def test_only_completed_runs_have_scores_and_totals(folder):
    final = fs.load(folder, "final")
    assert final["status"].tolist() == [*STATUSES]
    expected = {"round": 2, "accuracy_mean": 0.8, "total_bytes_sent": 8000, "bytes_sent": 1000}
    expected |= {"total_gradient_steps": 6, "seconds_metric": 7}
    assert final.loc[0, [*expected]].to_dict() == expected
    assert final.loc[1:, [*expected]].isna().all(axis=None)
    assert final["trial"].isna().all() and final["seconds"].eq(1.5).all()


def test_filters_and_folders_of_sweeps(folder):
    assert fs.load(folder, "final", {"status": "pruned"})["accuracy_mean"].isna().tolist() == [True]
    assert fs.load(folder, "final", {"seed": 9}).empty
    assert fs.load(folder, "final", {"trial": 1}).empty
    final = fs.load(folder.parent, "final", {"seed": 0}).set_index("sweep")
    assert final["accuracy_mean"].to_dict() == {"cycles": 0.6, "early": 0.4, "s": 0.8}
    assert final["total_bytes_sent"].eq(8000).all()
    with pytest.raises(ValueError, match="unknown column 'lr'"):
        fs.load(folder, "final", {"lr": 1})


@pytest.mark.parametrize("last", ["last", -1])
def test_the_last_round_warns_where_it_is_not_the_result(folder, last):
    with pytest.warns(UserWarning, match='result of 4 of these runs.*"final"'):
        assert fs.load(folder, where={"round": last})["round"].tolist() == [2] * 5
    assert fs.load(folder, where={"round": [1, last], "seed": 0})["round"].tolist() == [1, 2]


def test_other_rounds_that_would_mislead(folder):
    with pytest.warns(UserWarning, match="round=1 does not select the result"):
        fs.load(folder.parent / "cycles", where={"round": 1})
    for value in ("final", -2):
        with pytest.raises(ValueError, match="is not a round"):
            fs.load(folder, where={"round": value})


@pytest.mark.slow
def test_real_runs_of_each_protocol_have_the_scores_of_their_table(tmp_path):
    stopping = {"early_stopping.patience": 1, "rounds": 8, "local.lr": 3.0}
    methods = {"fedavg": stopping, "dpsgd": {}, "ssdfl": {}, "fedbuff": {}, "local_only": {}}
    for method, changes in methods.items():
        settings = {"backbone.name": "mlp", "rounds": 2, "eval_every": 1} | changes
        fs.run(tabular.config(method, 10, 20, **settings), results=str(tmp_path))
    folder = tmp_path / "runs"
    grids.assert_final_matches(folder, summary_of(folder))
    final = fs.load(folder, "final").set_index("method")
    assert final.loc["fedavg", "round"] < final.loc["fedavg", "steps"]
    assert final.loc["ssdfl", "round"] > 2
