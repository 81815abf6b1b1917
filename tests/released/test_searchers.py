"""The released Ray Tune searchers, which no command uses, choose the same trials as commands do."""

import pytest

from fedscale.compat._searchers.study_searcher import StudySearcher
from fedscale.compat._searchers.tuning_searcher import TuningSearcher
from tests.support.searches import COMPLETED, dispatcher_of, make_plan
from tests.support.simulated_cluster import simulate
from tests.sweep.test_tuning import peak, plan_of


@pytest.mark.parametrize("prune", ["", "halving"])
def test_the_released_tuner_tries_the_values_of_the_released_searcher(tmp_path, prune):
    old, new = (plan_of(tmp_path / name, prune=prune, tune_seeds=2) for name in "ab")
    searcher = TuningSearcher(old.searches, old.mode, lambda s, n: s.runs(s.study.points[n]))
    while (trial := searcher.suggest("trial")) != searcher.FINISHED:
        score = peak(trial["runs"][0])
        if not searcher.report("trial", 1, score):
            searcher.on_trial_complete("trial", {**COMPLETED, "score": score})
        searcher.on_trial_complete("trial")
    waves = simulate(new, peak, 5, in_step=False)
    assert new.searches[0].select()[1] == old.searches[0].select()[1]
    assert len(waves) == 16 - len(old.searches[0].study.pruned)


@pytest.mark.parametrize("width", [1, 3])
def test_a_search_starts_the_runs_of_the_released_searcher(tmp_path, width):
    grid = {"local.lr": (0.1, 0.2, 0.3, 0.4)}
    old, new = (make_plan(tmp_path / name, 5, grid) for name in "ab")
    searcher = StudySearcher(old.study, old.mode, old.runs, lambda: width)
    dispatcher = dispatcher_of(new, lambda: width)
    for result in ({**COMPLETED, "conclusive": False}, *[COMPLETED] * 3):
        for name in "abc":
            trial, run = searcher.suggest(name), dispatcher.start(name)
            assert trial in ([{"runs": [run]}] if run else [None, searcher.FINISHED])
        for name in "abc":
            searcher.on_trial_complete(name, result)
            dispatcher.finish(name, result)
    assert searcher.suggest("last") == searcher.FINISHED
    assert old.study.told == new.study.told != {}
