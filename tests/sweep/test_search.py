"""Searches: resuming from the journal, pruning, and reuse of saved runs."""

import json
import runpy
from dataclasses import replace
from pathlib import Path

import optuna
import pandas as pd
import pytest
from rich.console import Console

from fedscale.config import ConfigError
from fedscale.report.search import importance
from fedscale.store import copying
from fedscale.store.checkpoints import checkpoint
from fedscale.store.parquet import packs, reading
from fedscale.store.searches import journal as records_journal
from fedscale.store.searches.journal import SearchJournalError
from fedscale.sweep import Axis, Request, Sweep, tune_runner
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.output import failures
from fedscale.sweep.planning.plan import ABORTED, Plan
from fedscale.sweep.search.optuna_study import Study
from tests.support.searches import COMPLETED, dispatcher_of, make_plan
from tests.support.tiny_run import KEYS, finish, orchestrator

pytestmark = pytest.mark.usefixtures("small_transformers")

SPACE = {
    "merge.epsilon": optuna.distributions.FloatDistribution(1e-3, 10, log=True),
    "merge.steps": optuna.distributions.CategoricalDistribution([5, 50]),
}
ABOUT = {"rounds": 2}
SMALL = KEYS | {"rounds": 1}
SWEEPS = Path(__file__).parents[2] / "sweeps"


def study(folder, fresh=False, mode="max", seed=0, about=ABOUT, space=SPACE):
    return Study(folder, space, mode, seed, about, fresh=fresh)


def value(point):
    return -((point["merge.epsilon"] - 0.3) ** 2)


def optimize(search, until):
    """Drive a search as Tune does, requesting the next point while one is still running."""
    working = [search.next(), search.next()]
    while len(search.told) < until:
        number = working.pop(0)
        search.tell(number, value(search.points[number]))
        working.append(search.next())
    return search


def journal(folder):
    return json.loads((folder / "_search.json").read_text())[-1]


def test_search_resumes_identically_from_any_event(tmp_path):
    uninterrupted = optimize(study(tmp_path / "whole"), 14)  # TPE's model begins after 10
    events = journal(tmp_path / "whole")["events"]
    assert len(events) == 14 + 16
    for cut in (1, 2, 3, 24, 25, 29):
        folder = tmp_path / str(cut)
        folder.mkdir()
        text = json.dumps({**journal(tmp_path / "whole"), "events": events[:cut]})
        (folder / "_search.json").write_text(text)
        resumed = optimize(study(folder), 14)
        assert resumed.points == uninterrupted.points and resumed.told == uninterrupted.told
        assert journal(folder) == journal(tmp_path / "whole")


def test_unfinished_points_are_suggested_again_once(tmp_path):
    first = study(tmp_path)
    numbers = [first.next() for _ in range(4)]
    first.tell(2, 0.5)
    resumed = study(tmp_path)
    assert resumed.points == first.points and resumed.told == {2: 0.5}
    assert [resumed.next() for _ in range(4)] == [0, 1, 3, 4]
    assert numbers == [0, 1, 2, 3] and resumed.points[4] not in first.points
    resumed.tell(2, 0.9)
    assert study(tmp_path).told == {2: 0.5}


def test_fresh_search_starts_from_scratch(tmp_path):
    first = optimize(study(tmp_path), 3)
    resumed = study(tmp_path, fresh=True)
    assert not resumed.points
    resumed.next()
    assert resumed.points == first.points[:1] and len(journal(tmp_path)["events"]) == 1


@pytest.mark.parametrize(
    "other",
    [
        {"seed": 1},
        {"mode": "min"},
        {"space": {"merge.epsilon": SPACE["merge.epsilon"]}},
        {"about": {"rounds": 3}},
    ],
)
def test_searches_with_different_settings_coexist(tmp_path, other):
    first = optimize(study(tmp_path), 3)
    assert not study(tmp_path, **other).points
    assert study(tmp_path).told == first.told, "the other one has not begun"
    second = optimize(study(tmp_path, **other), 2)
    resumed = study(tmp_path)
    assert (resumed.points, resumed.told) == (first.points, first.told)
    assert study(tmp_path, **other).told == second.told


@pytest.mark.parametrize(
    "text", ["", "{", "[1]", '{"events": []}', '{"about": {}, "events": [[1]]}']
)
def test_damaged_journal_is_reported_in_one_line(tmp_path, text):
    (tmp_path / "_search.json").write_text(text)
    with pytest.raises(SearchJournalError, match=r"damaged .*remove _search\.json") as caught:
        study(tmp_path)
    assert "\n" not in str(caught.value)
    study(tmp_path, fresh=True).next()
    assert len(study(tmp_path).points) == 1


def test_axis_order_does_not_matter_when_resuming(tmp_path):
    axes = {"merge.epsilon": Axis((0.1, 1), low=0.1, high=1), "local.lr": Axis((0.1,), 0.01, 1)}
    options = {"search": "optuna", "num_samples": 4, "seeds": (0,), "results": str(tmp_path)}
    results = []
    for names in (axes, reversed(axes)):
        sweep = Sweep("dfrost", name="s", grid={name: axes[name] for name in names})
        results.append(Plan.make(sweep, Request(overrides=KEYS, workers=0, **options)).study)
        results[-1].next()
    assert results[1].points[:1] == results[0].points[:1] and not results[1].others


@pytest.mark.slow
def test_changed_component_code_starts_a_new_search(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"search": "optuna", "num_samples": 4, "seeds": (0,), "results": str(tmp_path)}
    sweep = Sweep("davg_adam_pt", name="s", grid={"merge.name": ("own.py:Own", "mean")})
    results = []
    for number in (1, 1, 2):
        text = f"import fedscale as fs\nclass Own(fs.Merge):\n    x: int = {number}\n"
        (tmp_path / "own.py").write_text(text)
        results.append(Plan.make(sweep, Request(overrides={"rounds": 2}, **options)).study)
        results[-1].next()
    assert [len(each.others) for each in results] == [0, 0, 1]


def test_search_resumes_with_a_different_worker_layout(tmp_path):
    sweep = Sweep("dfrost", name="small", grid={"merge.epsilon": (0.1, 1)})
    options = {"search": "optuna", "num_samples": 2, "seeds": (0,), "results": str(tmp_path)}
    plan = Plan.make(sweep, Request(overrides=KEYS, workers=0, **options))
    first = plan.study
    first.next()
    other = {**KEYS, "cpus_per_worker": 2}
    resumed = Plan.make(sweep, Request(overrides=other, workers=1, **options))
    assert resumed.study.points == first.points
    other = {**KEYS, "rounds": 4}
    resumed = Plan.make(sweep, Request(overrides=other, workers=0, **options))
    assert not resumed.study.points


def test_journal_from_an_incompatible_optuna_is_rejected(tmp_path):
    study(tmp_path).next()
    text = (tmp_path / "_search.json").read_text()
    point = journal(tmp_path)["events"][0][2]["merge.epsilon"]
    (tmp_path / "_search.json").write_text(text.replace(str(point), str(point * (1 + 1e-12))))
    assert study(tmp_path).points[0]["merge.epsilon"] == point * (1 + 1e-12)
    (tmp_path / "_search.json").write_text(text.replace(str(point), "0.5"))
    with pytest.raises(SearchJournalError, match="another version of Optuna"):
        study(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [{}, {"fresh": True}])
def test_repeated_point_keeps_its_saved_results(tmp_path, flags):
    sweep = Sweep("dfrost", name="small", grid={"merge.epsilon": (0.1, 1)})
    options = {"search": "optuna", "num_samples": 2, "seeds": (0,), "workers": 0}
    request = Request(results=str(tmp_path), overrides=SMALL, **options, **flags)
    plan = Plan.make(sweep, request)
    (run,) = plan.runs({"merge.epsilon": 0.1})
    finish(orchestrator(run, str(tmp_path)))
    (tmp_path / "tiny").rename(tmp_path / "small")
    plan.skip_completed(Console(quiet=True))
    assert reading.completed_run_ids(tmp_path, "small") == {run.run_id}  # until it starts
    plan.clear(Console(quiet=True))
    plan.prepare({"merge.epsilon": 0.1})
    assert reading.completed_run_ids(tmp_path, "small") == {run.run_id}
    assert plan.ledger.awaiting_replacement() == ({run.run_id} if "fresh" in flags else set())
    assert plan.run_ids == {run.run_id}
    (tmp_path / "small").rename(tmp_path / "tiny")
    finish(orchestrator(run, str(tmp_path)))  # the trial that has the point now
    (tmp_path / "tiny").rename(tmp_path / "small")
    plan.prepare({"merge.epsilon": 0.1})
    assert reading.completed_run_ids(tmp_path, "small") == {run.run_id}


def test_only_conclusive_trials_are_recorded(tmp_path):
    plan = make_plan(tmp_path, samples=20)
    dispatcher = dispatcher_of(plan)
    assert [{"local.lr": dispatcher.start(name).local.lr} for name in "abcde"] == plan.study.points
    dispatcher.finish("a", COMPLETED)
    dispatcher.finish("b", None)
    dispatcher.finish("c", {**COMPLETED, "done": False})
    dispatcher.finish("d", {**COMPLETED, "conclusive": False})
    dispatcher.finish("e", {**COMPLETED, "score": float("nan")})
    assert plan.study.told == {0: 0.5, 4: float("-inf")}
    assert make_plan(tmp_path, samples=20).study.waiting == [1, 2, 3]


CHOICE = optuna.distributions.CategoricalDistribution(["a", "b"])


@pytest.mark.parametrize("parallel", [1, 4])
@pytest.mark.parametrize(
    "grid, points",
    [
        ({"local.lr": (0.1, 0.2)}, 2),
        ({"local.lr": (0.1, 0.2), "local.epochs": Axis(low=1, high=3)}, 6),
    ],
)
def test_finite_space_is_exhausted_without_duplicates(tmp_path, grid, points, parallel):
    plan = make_plan(tmp_path, 20, grid)
    dispatcher = dispatcher_of(plan)
    busy, tried = [], []
    while run := dispatcher.start(str(len(tried))):
        busy.append(str(len(tried)))
        tried.append({key: run.flat()[key] for key in grid})
        if len(busy) == parallel:
            dispatcher.finish(busy.pop(0), COMPLETED)
    for name in busy:
        dispatcher.finish(name, COMPLETED)
    assert dispatcher.start("after") is None
    assert len(tried) == len({str(point) for point in tried}) == points
    assert make_plan(tmp_path, 20, grid).study.points == tried  # the journal restores them
    assert f"all {points} points were tried" in plan.study.findings()


@pytest.mark.slow
def test_continuous_space_is_never_exhausted(tmp_path):
    """Method "a" has a single point; the search continues with the range of method "b"."""

    def applies(point, key):
        return key == "method" or point["method"] == "b"

    space = {"method": CHOICE, "local.mu": optuna.distributions.FloatDistribution(0, 1)}
    search = Study(tmp_path, space, "max", 0, ABOUT, applies=applies)
    for _ in range(15):
        number = search.next()
        search.tell(number, 0.9 if search.points[number] == {"method": "a"} else 0.1)
    assert search.points.count({"method": "a"}) == 1 and not search.is_exhausted


def test_journal_with_duplicate_points_resumes(tmp_path):
    space = {"merge.steps": optuna.distributions.CategoricalDistribution([5, 50, 500])}
    old = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0), direction="maximize")
    events = []
    for number in range(5):
        trial = old.ask(space)
        events += [["ask", number, trial.params], ["tell", number, 0.5]]
        old.tell(trial, 0.5)
    assert len({str(event[2]) for event in events if event[0] == "ask"}) < 5
    search = study(tmp_path, space=space)
    (tmp_path / "_search.json").write_text(json.dumps([{"about": search.about, "events": events}]))
    resumed = study(tmp_path, space=space)
    assert len(resumed.told) == 5
    while resumed.next() is not None:
        pass
    assert {point["merge.steps"] for point in resumed.points} == {5, 50, 500}


@pytest.mark.slow
def test_fresh_outdates_the_runs_of_the_replaced_search(tmp_path):
    """Otherwise an interrupted fresh search would reuse the old runs when it resumes."""
    sweep = Sweep("dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)})
    options = {"overrides": SMALL, "search": "optuna", "num_samples": 2}
    plan = _planned(tmp_path, sweep, **options)
    (run,) = plan.runs(plan.study.points[plan.study.next()])
    finish(orchestrator(run, str(tmp_path)))
    _planned(tmp_path, sweep, **options)
    assert reading.completed_run_ids(tmp_path, "tiny") == {run.run_id}
    other = {**options, "num_samples": 3, "overrides": {**SMALL, "merge.steps": 7}}
    kept = _planned(tmp_path, sweep, **other).study
    kept.next()
    _planned(tmp_path, sweep, **options, fresh=True)
    assert reading.completed_run_ids(tmp_path, "tiny") == {run.run_id}
    resumed = _planned(tmp_path, sweep, **options)
    assert not resumed.study.points and not resumed.done
    assert _planned(tmp_path, sweep, **other).study.points == kept.points


# Pruning


def curves(search, points, rounds=4):
    """Run points in sequence, each with a learning curve that rises to its final value."""
    for number in points:
        level = value(search.points[number])
        for step in range(1, rounds + 1):
            if search.report(number, step, level - 1 / step):
                break
        else:
            search.tell(number, level)


def test_median_pruning_survives_a_restart(tmp_path):
    first = Study(tmp_path, SPACE, "max", 0, ABOUT, prune="median")
    curves(first, [first.next() for _ in range(20)])
    finals = [first.told[number] for number in range(20) if number not in first.pruned]
    assert first.pruned and min(first.pruned) >= 5, "the median needs five points"
    assert max(value(point) for point in first.points) == max(finals)
    resumed = Study(tmp_path, SPACE, "max", 0, ABOUT, prune="median")
    assert (resumed.pruned, resumed.told, resumed.points) == (
        first.pruned,
        first.told,
        first.points,
    )
    assert resumed.next() == 20 and not resumed.report(min(first.pruned), 9, 0.0)
    states = [trial.state.name for trial in resumed.study.trials[:20]]
    assert [number for number, name in enumerate(states) if name == "PRUNED"] == [*first.pruned]
    assert not study(tmp_path).points


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["halving", "hyperband"])
def test_resumed_search_prunes_identically(tmp_path, rule):
    """Rung history affects later pruning, and Hyperband's brackets affect the suggestions."""
    uninterrupted, halves = tmp_path / "whole", tmp_path / "halves"
    for folder, parts in ((uninterrupted, (24,)), (halves, (10, 14))):
        for count in parts:
            search = Study(folder, SPACE, "max", 0, ABOUT, prune=rule, rounds=9)
            for _ in range(count):
                curves(search, [search.next()], rounds=9)
    one, other = (
        Study(folder, SPACE, "max", 0, ABOUT, prune=rule, rounds=9)
        for folder in (uninterrupted, halves)
    )
    assert one.points == other.points and one.pruned == other.pruned != set()


@pytest.mark.slow
def test_pruned_status_is_restored_after_a_crash(tmp_path):
    axes = {"merge.epsilon": Axis(low=1e-3, high=10, log=True)}
    sweep = Sweep("dfrost", name="tiny", grid=axes)
    options = {"overrides": KEYS, "search": "optuna", "num_samples": 30, "prune": "median"}
    plan = _planned(tmp_path, sweep, **options)
    search = plan.study
    while not search.pruned:
        curves(search, [search.next()])
    (run,) = plan.runs(search.points[max(search.pruned)])
    orchestrator(run, str(tmp_path)).advance()
    resumed = _planned(tmp_path, sweep, **options)
    assert resumed.study.pruned == search.pruned
    (row,) = reading.load(tmp_path / "tiny", "runs").to_dict("records")
    assert row["status"] == "pruned" and row["reason"] == search.pruning_reason(max(search.pruned))
    assert "accuracy_mean" in row["reason"] and run.run_id in resumed.run_ids


@pytest.mark.slow
def test_search_prunes_runs_and_reports_them(tmp_path, capfd, without_ray):
    """Most learning rates in the range are far too small, so some points are pruned."""
    keys = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2}
    sweep = Sweep(
        "fedavg",
        name="early",
        grid={"local.lr": Axis(low=1e-6, high=0.1, log=True)},
        seeds=(0, 1),
        search=8,
        overrides={"rounds": 2, "eval_every": 1, **keys},
    )
    sweep.run(results=str(tmp_path), workers=0, prune=True)
    runs = sweep.runs
    stdout = capfd.readouterr().out
    pruned = runs[runs["status"] == "pruned"]
    assert len(pruned) and f"pruned early: {len(pruned)} of 8" in stdout
    assert set(runs["status"]) == {"completed", "pruned"} and "not started" not in stdout
    assert (pruned["seed"] == 0).all() and pruned["reason"].str.contains(
        "worse than the median"
    ).all()
    assert len(runs) == 2 * 8 - len(pruned)
    assert "resume with" not in stdout and sweep.table()["pruned"].sum() == len(pruned)
    sweep.run(results=str(tmp_path), workers=0, prune=True)
    pd.testing.assert_frame_equal(sweep.runs, runs)


@pytest.mark.slow
def test_repeated_pruned_point_keeps_its_saved_results(tmp_path):
    """The second seed never started, so it is prepared when the point is suggested again."""
    sweep = Sweep("dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)})
    request = Request(
        results=str(tmp_path), overrides=SMALL, search="optuna", num_samples=2, seeds=(0, 1)
    )
    plan = Plan.make(sweep, request)
    first, second = plan.prepare({"merge.epsilon": 0.1})
    finish(orchestrator(first, str(tmp_path)))
    plan.run_ids -= {second.run_id}  # as pruning does
    plan.prepare({"merge.epsilon": 0.1})
    assert plan.run_ids == {first.run_id, second.run_id}
    assert len(reading.load(tmp_path / "tiny", "runs")) == 1


def _planned(tmp_path, sweep, **options):
    plan = Plan.make(sweep, Request(results=str(tmp_path), seeds=(0,), workers=0, **options))
    plan.skip_completed(Console(quiet=True))
    plan.clear(Console(quiet=True))
    return plan


@pytest.mark.slow
def test_suggested_reference_keeps_its_results_and_label(tmp_path):
    reference = ("dfrost", {"merge.epsilon": 0.1})
    sweep = Sweep(
        "dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)}, references={"mine": reference}
    )
    options = {"overrides": SMALL, "search": "optuna", "num_samples": 2, "fresh": True}
    ((run, _),) = _planned(tmp_path, sweep, **options).grid
    finish(orchestrator(run, str(tmp_path)))
    plan = _planned(tmp_path, sweep, **options)
    finish(orchestrator(run, str(tmp_path)))
    assert plan.prepare({"merge.epsilon": 0.1})[0].run_id == run.run_id
    assert reading.completed_run_ids(tmp_path, "tiny") == {run.run_id}
    assert plan.labels == {run.run_id: "mine"}


@pytest.mark.slow
def test_renamed_runs_are_not_retrained(tmp_path):
    def sweep(name):
        return Sweep("dfrost", name="tiny", cases={name: {"merge.epsilon": 0.1}})

    ((run, _),) = _planned(tmp_path, sweep("old"), overrides=SMALL).grid
    finish(orchestrator(run, str(tmp_path)))
    before = reading.load(tmp_path / "tiny")
    assert not _planned(tmp_path, sweep("old"), overrides=SMALL).grid
    for name in ("new", "newer"):  # before and after compaction
        assert not _planned(tmp_path, sweep(name), overrides=SMALL).grid
        after = reading.load(tmp_path / "tiny")
        assert [*after["case"].unique()] == [name]
        pd.testing.assert_frame_equal(after.drop(columns="case"), before.drop(columns="case"))
        packs.pack(tmp_path, "tiny")


@pytest.mark.slow
def test_runs_are_copied_from_other_sweeps(tmp_path, capsys, monkeypatch):
    def planned(name, label="", **more):
        references = {label: ("dfrost", {"merge.epsilon": 0.1})} if label else {}
        grid = {"merge.epsilon": (0.1,) if name == "tiny" else (0.2,)}
        cases = {"a case": {}} if name == "tiny" else {}
        sweep = Sweep("dfrost", name=name, grid=grid, cases=cases, references=references)
        plan = Plan.make(
            sweep, Request(results=str(tmp_path), seeds=(0,), workers=0, overrides=SMALL, **more)
        )
        plan.skip_completed(Console())
        plan.clear(Console())
        return plan

    ((run, _),) = planned("tiny").grid
    finish(orchestrator(run, str(tmp_path)))
    assert len(planned("early", "mine").grid) == 1, "a completed run is copied before it is packed"
    packs.pack(tmp_path, "tiny")
    capsys.readouterr()
    plan = planned("other", "mine")
    assert "1 runs were copied from other sweeps" in capsys.readouterr().out
    assert [config.merge.epsilon for config, _ in plan.grid] == [0.2]
    packs.pack(tmp_path, "other")
    for table in reading.tables(tmp_path / "tiny"):
        others = ["case", "label", "sweep", "config"]  # the case is in the configuration
        first, second = (
            reading.load(tmp_path / name, table).drop(columns=others, errors="ignore")
            for name in ("tiny", "other")
        )
        pd.testing.assert_frame_equal(first, second)
    (row,) = reading.load(tmp_path / "other", "runs").to_dict("records")
    assert (row["label"], row["case"], row["sweep"]) == ("mine", "", "other")
    assert checkpoint.resumable(str(tmp_path), "other", run.run_id).round == run.total_steps
    assert len(planned("third", "mine", fresh=True).grid) == 2
    monkeypatch.setattr(copying, "versions", lambda: "{}")
    assert len(planned("fourth", "mine").grid) == 2, "other versions may round otherwise"


def test_degree_can_be_searched_when_the_preset_uses_a_probability():
    axes = {"graph.probability": (0.0, 0.3), "graph.degree": Axis(low=3, high=6)}
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    space = Plan.make(Sweep("ssdfl", grid=axes), request).space
    assert space.applies({}, "graph.degree")
    both = space.run({"graph.probability": 0.3, "graph.degree": 3})
    assert both.graph.probability == 0.3
    assert space.run({"graph.degree": 3}).graph.probability == 0


@pytest.mark.slow
def test_search_resources_are_sized_for_the_most_clients():
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    for clients in (Axis(low=4, high=8), (4, 8), ("8", "16")):
        sweep = Sweep("fedavg", grid={"data.clients": clients}, clients_per_worker=8)
        plan = Plan.make(sweep, request)
        assert max(len(run.blocks()) for run in plan.every) == (2 if "16" in str(clients) else 1)


def test_search_ignores_cases_and_accepts_their_keys(capsys):
    sweep = runpy.run_path(str(SWEEPS / "ssdfl_links.py"))["SWEEP"]
    flags = {"scale": "offline", "num_samples": 2, "fresh": False}
    with pytest.raises(ConfigError, match="this sweep already varies"):
        sweep.request(["data.labels_per_client=1"], search="grid", **flags | {"num_samples": None})
    request = sweep.request(["data.labels_per_client=1"], search="optuna", **flags)
    plan = Plan.make(sweep, replace(request, address="local"))
    assert plan.base.data.labels_per_client == 1
    assert not any("cases" in note for note in plan.notes)
    note, _ = Plan.make(sweep, replace(request, address="local", overrides={})).notes
    assert note == ("a search ignores the cases (mild, extreme) and uses data.labels_per_client=3")


def test_invalid_mode_is_rejected():
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    axes = {"merge.epsilon": Axis(low=0.1, high=1)}
    with pytest.raises(ConfigError, match="mode='least': must be 'max' or 'min'"):
        Plan.make(Sweep("dfrost", grid=axes, metric="loss", mode="least"), request)
    assert Plan.make(Sweep("dfrost", grid=axes, metric="loss", mode="min", penalty=9), request)


@pytest.mark.parametrize("metric", ["accuracy", "score", "phase"])
def test_unrecorded_metric_is_rejected(metric):
    with pytest.raises(
        ConfigError, match=f"metric='{metric}': the runs do not record.*accuracy_mean"
    ):
        Plan.make(Sweep("dfrost", metric=metric), Request(seeds=(0,), workers=0))


def test_aborted_sweep_exits_with_an_error(tmp_path, capsys):
    request = Request(seeds=(0,), workers=0, results=str(tmp_path))
    plan = Plan.make(Sweep("dfrost", name="tiny"), request)
    runs = pd.DataFrame([{"run_id": name, "status": "completed"} for name in plan.run_ids])
    arguments = runs.assign(reason="", warnings=""), Console(), "the command"
    assert failures.report(plan, *arguments) == 0 and "resume" not in capsys.readouterr().out
    plan.reasons[ABORTED] = "No space left on device"
    assert failures.report(plan, *arguments) == 1
    assert "resume with: the command" in capsys.readouterr().out


def test_completed_search_reports_its_best_point_again(tmp_path):
    options = {"search": "optuna", "num_samples": 2, "seeds": (0,), "results": str(tmp_path)}
    sweep = Sweep("dfrost", grid={"merge.epsilon": Axis(low=0.1, high=1)}, name="s")
    study = Plan.make(sweep, Request(**options)).study
    study.tell(study.next(), float("nan"))
    assert study.findings()[0].startswith("the search found nothing")  # all runs have failed
    study.tell(study.next(), 0.75)
    plan = Plan.make(sweep, Request(**options))
    tune_runner.execute(plan, Console(), StopHandler(Console()))
    assert plan.findings[0].startswith("best of the search: merge.epsilon=")
    assert plan.findings[0].endswith("(accuracy_mean 0.7500)")


@pytest.mark.slow
def test_html_report_and_terminal_show_the_same_importances(tmp_path):
    pytest.importorskip("plotly")
    search = study(tmp_path, about={"metric": "accuracy_mean"})
    for number in range(20):
        search.next()
        point = search.points[number]
        search.tell(number, 1 - abs(point["merge.epsilon"] - 1) / 10 - point["merge.steps"] / 500)
    figure = importance.draw(records_journal.load_study(tmp_path))
    bars = dict(zip(figure.data[0].y, figure.data[0].x, strict=True))
    line = next(each for each in search.findings() if each.startswith("  all: "))
    shares, explained = line.removesuffix(")").split(" (these ")
    assert shares == "  all: " + ", ".join(
        f"{key} {bars[key]:.2f}" for key in sorted(bars, key=lambda key: -bars[key])
    )
    assert "main effects" in figure.layout.title.text
    assert explained in figure.layout.title.subtitle.text
