"""The test runs of `--tune` join the Ray Tune experiment of its trials, and so keep its workers."""

from types import SimpleNamespace

import pytest

import fedscale as fs
from fedscale.core import machine
from fedscale.sweep import tune_runner
from fedscale.sweep.estimates.memory_budget import MemoryBudget
from fedscale.sweep.execution.recovery import Recovery
from tests.support.inline_tune import InlineTuner

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}


@pytest.fixture
def experiments(monkeypatch, without_ray):
    """The experiments that have been started."""
    started, fit = [], InlineTuner.fit
    monkeypatch.setattr(InlineTuner, "fit", lambda tuner: started.append(tuner) or fit(tuner))
    return started


def tuned(results, prune=False, **options):
    sweep = fs.Sweep("fedavg", tune=2, tuner="tpe", seeds=1, name="t", overrides=SMALL, **options)
    sweep.run(results=str(results), prune=prune)
    return sweep


@pytest.mark.slow_except("pruned")
@pytest.mark.parametrize("prune", [False, True], ids=["whole", "pruned"])
def test_trials_and_test_runs_share_an_experiment_but_no_data(prune, experiments, tmp_path):
    sweep = tuned(tmp_path, prune)
    assert len(experiments) == 1
    assert experiments[0].options.scheduler.kept_workers >= 1
    assert fs.load(tmp_path / "t-validation", "runs")["seed"].tolist() == [1000, 1000]
    (winner,) = (run for run, _ in sweep._plan.full_grid)
    alone = fs.run(winner.replace({"workers": 0, "cpus_per_worker": 1})).rounds
    for column in ("loss", "accuracy_mean"):
        assert sweep.rounds[column].tolist()[-1] == pytest.approx(alone[column].tolist()[-1])


@pytest.mark.slow
def test_test_runs_that_need_other_resources_get_their_own_experiment(
    experiments, tmp_path, monkeypatch
):
    limit = tune_runner.TuneRunner._limit_by_memory

    def reserve_more_for_tests(runner, budget):
        limit(runner, budget)
        runner.memory_limit = 1 if runner.plan.sweep.name == "t" else 2

    monkeypatch.setattr(tune_runner.TuneRunner, "_limit_by_memory", reserve_more_for_tests)
    assert tuned(tmp_path).runs["status"].tolist() == ["completed"]
    assert [tuner.options.max_concurrent_trials for tuner in experiments] == [2, 1]


@pytest.mark.slow
def test_the_kept_workers_do_not_count_against_the_free_memory(experiments, tmp_path, monkeypatch):
    free, local_limit = [], MemoryBudget.local_limit
    monkeypatch.setattr(machine, "free_memory", lambda: 10**9 if experiments else 10**12)
    monkeypatch.setattr(
        MemoryBudget, "local_limit", lambda *args: free.append(args[1]) or local_limit(*args)
    )
    tuned(tmp_path)
    assert free == [10**12, 10**12]


@pytest.mark.slow
@pytest.mark.parametrize("error", [fs.ConfigError("no room"), KeyboardInterrupt()], ids=repr)
@pytest.mark.final_table(computed=False)
def test_an_error_between_the_stages_is_raised_and_the_sweep_resumes(
    error, experiments, tmp_path, monkeypatch, capsys
):
    def fail(*_):
        raise error

    with monkeypatch.context() as patch, pytest.raises(type(error)):
        patch.setattr("fedscale.sweep.planning.plan.Plan.skip_completed", fail)
        tuned(tmp_path)
    assert tuned(tmp_path).runs["status"].tolist() == ["completed"]
    assert "2 of 2 trials are complete and are reused" in capsys.readouterr().out


@pytest.mark.filterwarnings("error:this Ray version")
def test_tune_keeps_the_requested_number_of_idle_actors(monkeypatch):
    from ray.tune.utils.object_cache import _ObjectCache

    monkeypatch.setattr("fedscale.cluster.ray_internals.forget_finished_trials", lambda _: None)
    cache, scheduler = _ObjectCache(may_keep_one=True), Recovery()
    controller = SimpleNamespace(_actor_cache=cache)
    scheduler.kept_workers = 3
    kept = []
    for actor in range(4):
        scheduler.on_trial_complete(controller, SimpleNamespace(placement_group_factory="cpu"), {})
        kept.append(cache.cache_object("cpu", actor))
    assert kept == [True, True, True, False]
    assert not [*cache.flush_cached_objects()]
