"""The driver's work per run does not grow with the size of a sweep."""

import os
from types import SimpleNamespace

import pytest
from rich.console import Console

import fedscale as fs
from fedscale.cluster import capacity
from fedscale.store.parquet import listing, packs, reading
from fedscale.sweep.execution import backlog
from fedscale.sweep.execution.recovery import Recovery
from fedscale.sweep.output import counting
from fedscale.sweep.planning.ledger import Ledger
from tests.support import inline_tune, records
from tests.support.searches import COMPLETED, dispatcher_of, make_plan

TINY = {"backbone.name": "linear", "data.clients": 2, "data.train_size": 20, "data.test_size": 10}


@pytest.mark.slow
@pytest.mark.filterwarnings("error:this Ray version")
def test_tune_keeps_only_recent_trials_and_leaves_no_files(tmp_path, monkeypatch):
    sizes, complete = [], Recovery.on_trial_complete

    def measure(scheduler, controller, trial, result):
        complete(scheduler, controller, trial, result)
        folders = [e for e in os.scandir(trial.local_experiment_path) if e.is_dir()]
        kept = controller.get_trials(), controller._trials_to_cache, controller._trial_metadata
        sizes.append(max(map(len, (*kept, folders))))

    monkeypatch.setattr(Recovery, "on_trial_complete", measure)
    one_at_a_time = {"cpus_per_worker": fs.core.machine.cpu_count()}
    sweep = fs.Sweep("fedavg", name="s", seeds=4, rounds=1, overrides=TINY | one_at_a_time)
    sweep.run(address="local", results=str(tmp_path), shared_path=True)
    assert sweep.runs["status"].tolist() == ["completed"] * 4
    assert sizes == [1] * 4 and not [*(tmp_path / "s").glob("_tune*")]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"until": 100}, {"tune": 1}])
def test_a_cluster_is_offered_many_pending_trials(options, tmp_path, monkeypatch, without_ray):
    from ray.tune.execution.tune_controller import _get_max_pending_trials

    offered, fit = [], inline_tune.InlineTuner.fit

    def record(tuner):
        limit = tuner.options.max_concurrent_trials
        offered.append((_get_max_pending_trials(tuner.options.search_alg), limit))
        fit(tuner)

    monkeypatch.setattr(inline_tune.InlineTuner, "fit", record)
    monkeypatch.setattr("fedscale.cluster.sessions.resolve", lambda address: "head:6379")
    monkeypatch.setattr(capacity, "live_nodes", lambda: [capacity.Machine(2, 0, 10**11)])
    overrides = TINY | {"data.train_size": 200}
    sweep = fs.Sweep("fedavg", seeds=1, rounds=1, overrides=overrides, **options)
    sweep.run(results=str(tmp_path))
    assert {*offered} == {(200, None)} and backlog.PENDING_VARIABLE not in os.environ


@pytest.mark.parametrize(
    "parallel, possible, variable, points",
    [
        (1, 1, "", 2),
        (8, 8, "", 9),
        (1, 99, "", 11),
        (8, 99, "", 17),
        (8, 12, "", 13),
        (8, 8, "5", 13),
    ],
)
def test_a_search_suggests_ahead_only_if_the_cluster_can_grow(
    parallel, possible, variable, points, tmp_path, monkeypatch
):
    monkeypatch.setenv(backlog.PENDING_VARIABLE, variable)
    plan = make_plan(tmp_path, samples=40)
    width = backlog.SearchWidth(lambda: parallel, possible, plan.study.startup)
    dispatcher = dispatcher_of(plan, width)
    assert sum(dispatcher.start(str(number)) is not None for number in range(30)) == points
    dispatcher.finish("0", COMPLETED)
    assert dispatcher.start("next") and not dispatcher.start("after")


@pytest.mark.slow
def test_compaction_reads_earlier_packs_once_and_lists_only_its_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(packs, "SIZE", 2)
    names = [records.write(tmp_path, "s", records.config(seed=seed)) for seed in range(7)]
    before, ledger, listed = reading.load(tmp_path / "s"), Ledger(str(tmp_path), "s", False), []
    ledger.pack(Console(), names[:1])
    with monkeypatch.context() as patch:
        paths = listing._paths
        patch.setattr(packs, "members", None)
        patch.setattr(listing, "_paths", lambda *args: listed.append(args[1]) or paths(*args))
        for batch in (names[1:3], names[2:4], names[4:6]):  # One run is already packed.
            ledger.pack(Console(), batch)
    assert {os.path.basename(path) for path in listed} == {*names[1:6]}
    stored = packs.members(listing.list_results(*listing.folder_of(tmp_path, "s")))
    assert [*stored.values()] == [{names[0]}, {*names[1:3]}, {names[3]}, {*names[4:6]}]
    assert reading.load(tmp_path / "s").equals(before)


def test_a_run_that_is_restarted_after_compaction_is_packed_again(tmp_path):
    names = [records.write(tmp_path, "s", records.config(seed=seed)) for seed in range(2)]
    ledger = Ledger(str(tmp_path), "s", fresh=True)
    ledger.pack(Console(), names)
    ledger.ready([SimpleNamespace(run_id=names[0], rounds=6)], ())
    ledger.pack(Console(), [records.write(tmp_path, "s", records.config(seed=0))])
    assert reading.completed_run_ids(tmp_path, "s") == {*names}


def test_long_loops_show_progress(monkeypatch, capsys):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(counting, "time", SimpleNamespace(monotonic=lambda: clock.now))
    for number in counting.counted(range(2000), "planning"):
        clock.now += 60 if number < 2 else 2**-7
    lines = capsys.readouterr().out.splitlines()
    assert lines == [f"planning: {count} of 2,000 runs ..." for count in ("643", "1,284", "1,925")]
