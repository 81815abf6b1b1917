"""A repeated command tries failed trials again, and ends like an undisturbed sweep."""

import copy
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.store.searches import journal, tuning
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.trial import Trial

SMALL = {"data.name": "synthetic", "data.synthetic_samples": 120, "backbone.name": "linear"}
SMALL |= {"data.clients": 2, "data.partition": "iid", "eval_every": 1}
SEARCHES = {
    "race": ({"tune": 2, "tuner": "race", "rounds": 1}, {}),
    "pruned": ({"tune": 3, "tuner": "tpe", "rounds": 2}, {"prune": "halving"}),
    "penalty": ({"search": 3, "penalty": 0.0, "rounds": 1}, {}),
}


@pytest.fixture
def started(monkeypatch, without_ray):
    """The IDs of the runs that have started."""
    run_ids, start = [], Trial._start_run
    monkeypatch.setattr(
        Trial, "_start_run", lambda trial, run: run_ids.append(run.run_id) or start(trial, run)
    )
    return run_ids


def run_sweep(results, kind, failing=(), **options):
    """Run a search, and return its logs and selections."""
    from fedscale.engine.orchestrator import RoundOrchestrator

    advance = RoundOrchestrator._advance

    def advance_or_fail(orchestrator):
        if orchestrator.config.run_id in failing:
            raise ModuleNotFoundError("No module named 'labtools'")
        return advance(orchestrator)

    definition, flags = SEARCHES[kind]
    grid = {"local.lr": fs.Axis(low=1e-3, high=1.0, log=True)}
    sweep = fs.Sweep(
        "fedavg", name="s", seeds=1, grid=grid, overrides=SMALL, report=lambda *_: [], **definition
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RoundOrchestrator, "_advance", advance_or_fail)
        sweep.run(results=str(results), **flags, **options)
    logs = [journal.read(path.parent) for path in Path(results).rglob(journal.NAME)]
    return [log for log in logs if log], tuning.read(results / "s")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "failures"), [("race", 1), ("pruned", 2), ("penalty", 1)])
def test_failed_trials_are_repeated_until_the_cause_is_removed(kind, failures, started, tmp_path):
    expected = run_sweep(tmp_path / "healthy", kind)
    failing = started[:failures]
    results = tmp_path / "faulty"
    disturbed = run_sweep(results, kind, failing)
    assert disturbed != expected
    assert all(selection.failed_trials == failures for selection in disturbed[1])

    started.clear()
    assert run_sweep(results, kind, failing) == disturbed
    assert started == failing, "the other trials are reused"

    assert run_sweep(results, kind) == expected
    trials = fs.load(results / ("s" if kind == "penalty" else "s-validation"), "runs")
    assert "failed" not in set(trials["status"])


@pytest.mark.slow
def test_a_failed_finalist_is_counted_in_the_table_and_repeated(started, tmp_path):
    expected = run_sweep(tmp_path / "healthy", "race")
    finalist = next(run_id for run_id in started if "-s1001-" in run_id)
    run_sweep(tmp_path / "faulty", "race", [finalist])
    table = fs.compare(str(tmp_path / "faulty"), "s")
    assert "1 of 2 tuning trials failed" in " ".join(str(table).split())
    assert run_sweep(tmp_path / "faulty", "race") == expected


def test_a_copy_of_a_plan_has_its_own_attributes(tmp_path):
    plan = Plan.make(fs.Sweep("fedavg", overrides=SMALL), Request(results=str(tmp_path)))
    other = copy.copy(plan)
    assert other.grid is plan.grid
    other.grid = []
    assert plan.grid and not other.grid
