"""The plots of a race include the trial that it has inherited from its baseline."""

import pytest

import fedscale as fs
from fedscale.report.search.tuned import searches_of
from fedscale.store.searches import tuning

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 1}


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_study_has_all_trials_of_its_race(tmp_path):
    sweep = fs.Sweep(["fedavg", "fedprox"], tune=3, seeds=1, name="main", **SMALL)
    sweep.run(address="local", workers=0, results=str(tmp_path))
    fedavg, fedprox = tuning.read(tmp_path / "main")
    studies = [search.study for search in searches_of(str(tmp_path), "main")]
    for selection, study in zip((fedavg, fedprox), studies, strict=True):
        assert [trial.user_attrs["trial"] for trial in study.trials] == [1, 2, 3]
        assert [trial.user_attrs["run_ids"][0] for trial in study.trials] == selection.trial_runs[
            :3
        ]
        assert study.best_value == pytest.approx(selection.best[-1])
    inherited = studies[1].trials[-1]
    assert inherited.params["local.lr"] == pytest.approx(fedavg.chosen["local.lr"])
    assert [inherited.value] == pytest.approx(list(inherited.user_attrs["scores"].values()))
