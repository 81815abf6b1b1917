"""A search's journal: whenever its process ends, the next one goes on as if it had not."""

import json
import runpy
from dataclasses import replace
from pathlib import Path

import optuna
import pandas as pd
import pytest
from rich.console import Console

from fedscale.config import ConfigError
from fedscale.records import checkpoint, packs, reading, reuse
from fedscale.records import journal as records_journal
from fedscale.records.journal import OtherSearch
from fedscale.report import importance
from fedscale.sweep import Axis, Request, Sweep, tune_runner
from fedscale.sweep.interrupt import Stop
from fedscale.sweep.plan import EARLY, Plan
from fedscale.sweep.running import _tell_problems
from fedscale.sweep.search import Study, Suggestions
from tests.support.tiny_run import KEYS, config, finish, orchestrator

pytestmark = pytest.mark.usefixtures("small_transformers")

SPACE = {
    "merge.epsilon": optuna.distributions.FloatDistribution(1e-3, 10, log=True),
    "merge.steps": optuna.distributions.CategoricalDistribution([5, 50]),
}
ABOUT = {"rounds": 2}
SWEEPS = Path(__file__).parents[2] / "sweeps"


def study(place, fresh=False, mode="max", seed=0, about=ABOUT, space=SPACE):
    return Study(place, space, mode, seed, about, fresh)


def value(point):
    return -((point["merge.epsilon"] - 0.3) ** 2)


def walk(search, until):
    """As Tune does it: the next point is asked for while one is under way."""
    working = [search.next(), search.next()]
    while len(search.told) < until:
        number = working.pop(0)
        search.tell(number, value(search.points[number]))
        working.append(search.next())
    return search


def journal(place):
    return json.loads((place / "_search.json").read_text())[-1]


def test_a_search_that_ends_anywhere_goes_on_as_if_it_had_not(tmp_path):
    whole = walk(study(tmp_path / "whole"), 25)  # TPE's model begins after 10
    events = journal(tmp_path / "whole")["events"]
    assert len(events) == 25 + 27
    for cut in (1, 2, 3, 20, 29, 30, 41, 51):
        place = tmp_path / str(cut)
        place.mkdir()
        text = json.dumps({**journal(tmp_path / "whole"), "events": events[:cut]})
        (place / "_search.json").write_text(text)
        again = walk(study(place), 25)
        assert again.points == whole.points and again.told == whole.told
        assert journal(place) == journal(tmp_path / "whole")


def test_what_was_asked_and_not_told_is_handed_out_again_once(tmp_path):
    first = study(tmp_path)
    numbers = [first.next() for _ in range(4)]
    first.tell(2, 0.5)
    again = study(tmp_path)
    assert again.points == first.points and again.told == {2: 0.5}
    assert [again.next() for _ in range(4)] == [0, 1, 3, 4]
    assert numbers == [0, 1, 2, 3] and again.points[4] not in first.points
    again.tell(2, 0.9)
    assert study(tmp_path).told == {2: 0.5}


def test_a_fresh_search_starts_anew(tmp_path):
    first = walk(study(tmp_path), 3)
    again = study(tmp_path, fresh=True)
    assert not again.points
    again.next()
    assert again.points == first.points[:1] and len(journal(tmp_path)["events"]) == 1


@pytest.mark.parametrize(
    "other",
    [
        {"seed": 1},
        {"mode": "min"},
        {"space": {"merge.epsilon": SPACE["merge.epsilon"]}},
        {"about": {"rounds": 3}},
    ],
)
def test_a_search_of_other_settings_begins_and_the_earlier_one_can_go_on(tmp_path, other):
    first = walk(study(tmp_path), 3)
    assert not study(tmp_path, **other).points
    assert study(tmp_path).told == first.told, "the other one has not begun"
    second = walk(study(tmp_path, **other), 2)
    again = study(tmp_path)
    assert (again.points, again.told) == (first.points, first.told)
    assert study(tmp_path, **other).told == second.told


@pytest.mark.parametrize(
    "text", ["", "{", "[1]", '{"events": []}', '{"about": {}, "events": [[1]]}']
)
def test_a_damaged_journal_is_one_line(tmp_path, text):
    (tmp_path / "_search.json").write_text(text)
    with pytest.raises(OtherSearch, match=r"damaged .*remove _search\.json") as caught:
        study(tmp_path)
    assert "\n" not in str(caught.value)
    study(tmp_path, fresh=True).next()
    assert len(study(tmp_path).points) == 1


def test_axes_may_be_typed_in_another_order(tmp_path):
    axes = {"merge.epsilon": Axis((0.1, 1), low=0.1, high=1), "local.lr": Axis((0.1,), 0.01, 1)}
    asked = {"search": "optuna", "num_samples": 4, "seeds": (0,), "results": str(tmp_path)}
    found = []
    for names in (axes, reversed(axes)):
        sweep = Sweep("dfrost", name="s", grid={name: axes[name] for name in names})
        found.append(Plan.make(sweep, Request(overrides=KEYS, workers=0, **asked)).study)
        found[-1].next()
    assert found[1].points[:1] == found[0].points[:1] and not found[1].others


def test_another_code_of_a_part_on_an_axis_is_another_search(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    asked = {"search": "optuna", "num_samples": 4, "seeds": (0,), "results": str(tmp_path)}
    sweep = Sweep("davg_adam_pt", name="s", grid={"merge.name": ("own.py:Own", "mean")})
    found = []
    for number in (1, 1, 2):
        text = f"import fedscale as fs\nclass Own(fs.Merge):\n    x: int = {number}\n"
        (tmp_path / "own.py").write_text(text)
        found.append(Plan.make(sweep, Request(overrides={"rounds": 2}, **asked)).study)
        found[-1].next()
    assert [len(each.others) for each in found] == [0, 0, 1]


def test_a_search_goes_on_in_another_layout(tmp_path):
    sweep = Sweep("dfrost", name="small", grid={"merge.epsilon": (0.1, 1)})
    asked = {"search": "optuna", "num_samples": 2, "seeds": (0,), "results": str(tmp_path)}
    plan = Plan.make(sweep, Request(overrides=KEYS, workers=0, **asked))
    first = plan.study
    first.next()
    other = {**KEYS, "cpus_per_worker": 2}
    again = Plan.make(sweep, Request(overrides=other, workers=1, **asked))
    assert again.study.points == first.points
    other = {**KEYS, "rounds": 4}
    again = Plan.make(sweep, Request(overrides=other, workers=0, **asked))
    assert not again.study.points


def test_suggestions_of_another_optuna_are_refused(tmp_path):
    study(tmp_path).next()
    text = (tmp_path / "_search.json").read_text()
    point = journal(tmp_path)["events"][0][2]["merge.epsilon"]
    (tmp_path / "_search.json").write_text(text.replace(str(point), str(point * (1 + 1e-12))))
    assert study(tmp_path).points[0]["merge.epsilon"] == point * (1 + 1e-12)
    (tmp_path / "_search.json").write_text(text.replace(str(point), "0.5"))
    with pytest.raises(OtherSearch, match="another version of Optuna"):
        study(tmp_path)


@pytest.mark.parametrize("flags", [{}, {"fresh": True}])
def test_a_point_that_comes_again_keeps_the_records_of_its_run(tmp_path, flags):
    sweep = Sweep("dfrost", name="small", grid={"merge.epsilon": (0.1, 1)})
    asked = {"search": "optuna", "num_samples": 2, "seeds": (0,), "workers": 0}
    request = Request(results=str(tmp_path), overrides=KEYS, **asked, **flags)
    run = config(workers=0, **{"merge.epsilon": 0.1})
    finish(orchestrator(run, str(tmp_path)))
    (tmp_path / "tiny").rename(tmp_path / "small")
    plan = Plan.make(sweep, request)
    plan.skip_completed(Console(quiet=True))
    assert reading.completed(tmp_path, "small") == {run.run_id}  # until it starts
    plan.clear(Console(quiet=True))
    plan.prepare({"merge.epsilon": 0.1})
    kept = reading.completed(tmp_path, "small")
    assert kept == (frozenset() if "fresh" in flags else {run.run_id})
    assert plan.run_ids == {run.run_id}
    (tmp_path / "small").rename(tmp_path / "tiny")
    finish(orchestrator(run, str(tmp_path)))  # the trial that has the point now
    (tmp_path / "tiny").rename(tmp_path / "small")
    plan.prepare({"merge.epsilon": 0.1})
    assert reading.completed(tmp_path, "small") == {run.run_id}


def test_only_trials_that_came_to_their_end_are_told(tmp_path):
    search = study(tmp_path)
    tune = Suggestions(search, "max", lambda point: [point])
    assert [tune.suggest(name)["runs"][0] for name in "abcde"] == search.points
    result = {"score": 0.25, "done": True, "tells": True}
    tune.on_trial_complete("a", result)
    tune.on_trial_complete("b", error=True)
    tune.on_trial_complete("c", {**result, "done": False})
    tune.on_trial_complete("d", {**result, "tells": False})
    tune.on_trial_complete("e", {**result, "score": float("nan")})
    assert search.told == {0: 0.25}
    assert study(tmp_path).waiting == [1, 2, 3, 4]


WHOLE = optuna.distributions.IntDistribution(1, 3)
CHOICE = optuna.distributions.CategoricalDistribution(["a", "b"])


@pytest.mark.parametrize("parallel", [1, 4])
@pytest.mark.parametrize(
    "space, points",
    [
        ({"merge.steps": optuna.distributions.CategoricalDistribution([5, 50])}, 2),
        ({"merge.steps": WHOLE, "merge.name": CHOICE}, 6),
    ],
)
def test_every_point_is_tried_once_and_then_the_search_is_over(tmp_path, space, points, parallel):
    asked = {"space": space, "about": {"metric": "accuracy_mean"}}
    search = study(tmp_path, **asked)
    tune = Suggestions(search, "max", lambda point: [point])
    result = {"score": 0.5, "done": True, "tells": True}
    busy, tried = [], []
    while (found := tune.suggest(str(len(tried)))) != tune.FINISHED:
        busy.append(str(len(tried)))
        tried.append(found["runs"][0])
        if len(busy) == parallel:
            tune.on_trial_complete(busy.pop(0), result)
    for name in busy:
        tune.on_trial_complete(name, result)
    assert len(tried) == len({str(point) for point in tried}) == points
    assert study(tmp_path, **asked).points == tried  # as it was, after any kill
    assert f"all {points} points were tried" in search.findings()


def test_what_is_continuous_is_never_all_tried(tmp_path):
    """A method without an interval has one point; the search goes on with the other method."""

    def applies(point, key):
        return key == "method" or point["method"] == "b"

    space = {"method": CHOICE, "local.mu": optuna.distributions.FloatDistribution(0, 1)}
    search = Study(tmp_path, space, "max", 0, ABOUT, applies=applies)
    for _ in range(30):
        number = search.next()
        search.tell(number, 0.9 if search.points[number] == {"method": "a"} else 0.1)
    assert search.points.count({"method": "a"}) == 1 and not search.is_exhausted


def test_a_journal_of_an_earlier_version_goes_on_though_it_has_points_twice(tmp_path):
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
    again = study(tmp_path, space=space)
    assert len(again.told) == 5
    while again.next() is not None:
        pass
    assert {point["merge.steps"] for point in again.points} == {5, 50, 500}


def test_fresh_forgets_the_runs_of_the_search_before(tmp_path):
    """Else a search that is stopped early and goes on would take some of its runs from there."""
    sweep = Sweep("dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)})
    asked = {"overrides": SMALL, "search": "optuna", "num_samples": 2}
    search = _planned(tmp_path, sweep, **asked).study
    run = config(workers=0, **search.points[search.next()])
    finish(orchestrator(run, str(tmp_path)))
    _planned(tmp_path, sweep, **asked)
    assert reading.completed(tmp_path, "tiny") == {run.run_id}
    other = {**asked, "num_samples": 3, "overrides": {**SMALL, "merge.steps": 7}}
    kept = _planned(tmp_path, sweep, **other).study
    kept.next()
    _planned(tmp_path, sweep, **asked, fresh=True)
    assert not reading.completed(tmp_path, "tiny")
    assert not _planned(tmp_path, sweep, **asked).study.points
    assert _planned(tmp_path, sweep, **other).study.points == kept.points


# Points that end early


def curves(search, points, rounds=4):
    """Let points run one after the other, each with a curve that rises to its value."""
    for number in points:
        level = value(search.points[number])
        for step in range(1, rounds + 1):
            if search.report(number, step, level - 1 / step):
                break
        else:
            search.tell(number, level)


def test_a_point_below_the_median_is_pruned_and_a_later_process_knows(tmp_path):
    first = Study(tmp_path, SPACE, "max", 0, ABOUT, prune="median")
    curves(first, [first.next() for _ in range(20)])
    finals = [first.told[number] for number in range(20) if number not in first.pruned]
    assert first.pruned and min(first.pruned) >= 5, "the median needs five points"
    assert max(value(point) for point in first.points) == max(finals)
    again = Study(tmp_path, SPACE, "max", 0, ABOUT, prune="median")
    assert (again.pruned, again.told, again.points) == (first.pruned, first.told, first.points)
    assert again.next() == 20 and not again.report(min(first.pruned), 9, 0.0)
    states = [trial.state.name for trial in again.study.trials[:20]]
    assert [number for number, name in enumerate(states) if name == "PRUNED"] == [*first.pruned]
    assert not study(tmp_path).points


@pytest.mark.parametrize("rule", ["halving", "hyperband"])
def test_a_later_process_prunes_as_the_first_would_have(tmp_path, rule):
    """Who passed which round decides on later points; brackets decide on what is suggested."""
    whole, halves = tmp_path / "whole", tmp_path / "halves"
    for place, parts in ((whole, (24,)), (halves, (10, 14))):
        for count in parts:
            search = Study(place, SPACE, "max", 0, ABOUT, prune=rule, rounds=9)
            for _ in range(count):
                curves(search, [search.next()], rounds=9)
    one, other = (
        Study(place, SPACE, "max", 0, ABOUT, prune=rule, rounds=9) for place in (whole, halves)
    )
    assert one.points == other.points and one.pruned == other.pruned != set()


def test_a_run_whose_end_was_not_recorded_is_pruned_by_the_next_process(tmp_path):
    axes = {"merge.epsilon": Axis(low=1e-3, high=10, log=True)}
    sweep = Sweep("dfrost", name="tiny", grid=axes)
    asked = {"overrides": SMALL, "search": "optuna", "num_samples": 30, "prune": "median"}
    plan = _planned(tmp_path, sweep, **asked)
    search = plan.study
    while not search.pruned:
        curves(search, [search.next()])
    (run,) = plan.runs(search.points[max(search.pruned)])
    orchestrator(run, str(tmp_path)).advance()
    again = _planned(tmp_path, sweep, **asked)
    assert again.study.pruned == search.pruned
    (row,) = reading.load(tmp_path / "tiny", "runs").to_dict("records")
    assert row["status"] == "pruned" and row["reason"] == search.why(max(search.pruned))
    assert "accuracy_mean" in row["reason"] and run.run_id in again.run_ids


def test_a_search_prunes_runs_and_says_so(tmp_path, capfd):
    """Learning rates of which most are far too small; two seeds."""
    keys = {"data.train_size": 200, "data.test_size": 100, "data.clients": 4}
    sweep = Sweep(
        "fedavg",
        name="early",
        grid={"local.lr": Axis(low=1e-6, high=0.1, log=True)},
        seeds=(0, 1),
        search=12,
        overrides={"rounds": 4, "eval_every": 1, **keys},
    )
    sweep.run(results=str(tmp_path), workers=0, prune=True)
    runs = sweep.runs
    said = capfd.readouterr().out
    pruned = runs[runs["status"] == "pruned"]
    assert len(pruned) and f"pruned early: {len(pruned)} of 12" in said
    assert set(runs["status"]) == {"completed", "pruned"} and "not started" not in said
    assert (pruned["seed"] == 0).all() and pruned["reason"].str.contains(
        "worse than the median"
    ).all()
    assert len(runs) == 2 * 12 - len(pruned)
    assert "go on with" not in said and sweep.table()["pruned"].sum() == len(pruned)
    sweep.run(results=str(tmp_path), workers=0, prune=True)
    pd.testing.assert_frame_equal(sweep.runs, runs)


def test_a_pruned_point_that_comes_again_keeps_what_its_runs_have(tmp_path):
    """Its second seed never started: it is made ready when the point comes again."""
    sweep = Sweep("dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)})
    request = Request(
        results=str(tmp_path), overrides=KEYS, search="optuna", num_samples=2, seeds=(0, 1)
    )
    plan = Plan.make(sweep, request)
    first, second = plan.prepare({"merge.epsilon": 0.1})
    finish(orchestrator(first, str(tmp_path)))
    plan.run_ids -= {second.run_id}  # as pruning does
    plan.prepare({"merge.epsilon": 0.1})
    assert plan.run_ids == {first.run_id, second.run_id}
    assert len(reading.load(tmp_path / "tiny", "runs")) == 1


SMALL = {key: value for key, value in KEYS.items() if key != "workers"}


def _planned(tmp_path, sweep, **asked):
    plan = Plan.make(sweep, Request(results=str(tmp_path), seeds=(0,), workers=0, **asked))
    plan.skip_completed(Console(quiet=True))
    plan.clear(Console(quiet=True))
    return plan


def test_a_reference_that_a_search_suggests_again_keeps_records_and_label(tmp_path):
    reference = ("dfrost", {"merge.epsilon": 0.1})
    sweep = Sweep(
        "dfrost", name="tiny", grid={"merge.epsilon": (0.1, 1)}, references={"mine": reference}
    )
    asked = {"overrides": SMALL, "search": "optuna", "num_samples": 2, "fresh": True}
    ((run, _),) = _planned(tmp_path, sweep, **asked).grid
    finish(orchestrator(run, str(tmp_path)))
    plan = _planned(tmp_path, sweep, **asked)
    finish(orchestrator(run, str(tmp_path)))
    assert plan.prepare({"merge.epsilon": 0.1})[0].run_id == run.run_id
    assert reading.completed(tmp_path, "tiny") == {run.run_id}
    assert plan.labels == {run.run_id: "mine"}


def test_runs_with_a_new_name_are_not_trained_again(tmp_path):
    def sweep(name):
        return Sweep("dfrost", name="tiny", cases={name: {"merge.epsilon": 0.1}})

    ((run, _),) = _planned(tmp_path, sweep("old"), overrides=SMALL).grid
    finish(orchestrator(run, str(tmp_path)))
    before = reading.load(tmp_path / "tiny")
    assert not _planned(tmp_path, sweep("old"), overrides=SMALL).grid
    for name in ("new", "newer"):  # of a run with files of its own, then of one in a pack
        assert not _planned(tmp_path, sweep(name), overrides=SMALL).grid
        after = reading.load(tmp_path / "tiny")
        assert [*after["case"].unique()] == [name]
        pd.testing.assert_frame_equal(after.drop(columns="case"), before.drop(columns="case"))
        packs.pack(tmp_path, "tiny")


def test_runs_that_another_sweep_has_are_copied(tmp_path, capsys, monkeypatch):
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
    assert len(planned("other", "mine").grid) == 2, "not packed yet: it may still be written"
    packs.pack(tmp_path, "tiny")
    capsys.readouterr()
    plan = planned("other", "mine")
    assert "1 runs are copied from other sweeps" in capsys.readouterr().out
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
    monkeypatch.setattr(reuse, "versions", lambda: "{}")
    assert len(planned("fourth", "mine").grid) == 2, "other versions may round otherwise"


def test_a_search_asks_for_a_degree_where_the_preset_has_a_probability():
    axes = {"graph.probability": (0.0, 0.3), "graph.degree": Axis(low=3, high=6)}
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    space = Plan.make(Sweep("ssdfl", grid=axes), request).space
    assert space.applies({}, "graph.degree")
    both = space.run({"graph.probability": 0.3, "graph.degree": 3})
    assert both.graph.probability == 0.3
    assert space.run({"graph.degree": 3}).graph.probability == 0


def test_a_search_has_room_for_the_most_clients():
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    for clients in (Axis(low=4, high=8), (4, 8), ("8", "16")):
        sweep = Sweep("fedavg", grid={"data.clients": clients}, clients_per_worker=8)
        plan = Plan.make(sweep, request)
        assert max(len(run.blocks()) for run in plan.every) == (2 if "16" in str(clients) else 1)


def test_a_search_leaves_cases_out_and_takes_their_keys(capsys):
    sweep = runpy.run_path(str(SWEEPS / "ssdfl_links.py"))["SWEEP"]
    flags = {"scale": "offline", "num_samples": 2, "fresh": False}
    with pytest.raises(ConfigError, match="this sweep sets it"):
        sweep.request(["data.labels_per_client=1"], search="grid", **flags | {"num_samples": None})
    request = sweep.request(["data.labels_per_client=1"], search="optuna", **flags)
    plan = Plan.make(sweep, replace(request, address="local"))
    assert plan.base.data.labels_per_client == 1
    assert not any("cases" in note for note in plan.notes)
    (note,) = Plan.make(sweep, replace(request, address="local", overrides={})).notes
    assert note == (
        "a search leaves out the cases (mild, extreme): it has data.labels_per_client=3"
    )


def test_a_search_for_the_least_needs_a_value_for_diverged_runs():
    request = Request(seeds=(0,), workers=0, search="optuna", num_samples=2)
    axes = {"merge.epsilon": Axis(low=0.1, high=1)}
    with pytest.raises(ConfigError, match="a diverged run needs a value of loss"):
        Plan.make(Sweep("dfrost", grid=axes, metric="loss", mode="min"), request)
    with pytest.raises(ConfigError, match="mode='least': allowed: max, min"):
        Plan.make(Sweep("dfrost", grid=axes, metric="loss", mode="least"), request)
    assert Plan.make(Sweep("dfrost", grid=axes, metric="loss", mode="min", penalty=9), request)


@pytest.mark.parametrize("metric", ["accuracy", "score", "phase"])
def test_a_metric_that_is_not_measured_is_refused(metric):
    with pytest.raises(ConfigError, match=f"metric='{metric}': not measured; .*accuracy_mean"):
        Plan.make(Sweep("dfrost", metric=metric), Request(seeds=(0,), workers=0))


def test_a_sweep_that_ended_early_did_not_succeed(tmp_path, capsys):
    request = Request(seeds=(0,), workers=0, results=str(tmp_path))
    plan = Plan.make(Sweep("dfrost", name="tiny"), request)
    runs = pd.DataFrame([{"run_id": name, "status": "completed"} for name in plan.run_ids])
    told = runs.assign(reason="", warnings=""), Console(), "the command"
    assert _tell_problems(plan, *told) == 0 and "go on" not in capsys.readouterr().out
    plan.reasons[EARLY] = "No space left on device"
    assert _tell_problems(plan, *told) == 1
    assert "go on with: the command" in capsys.readouterr().out


def test_a_search_that_is_complete_says_again_what_it_found(tmp_path):
    asked = {"search": "optuna", "num_samples": 2, "seeds": (0,), "results": str(tmp_path)}
    sweep = Sweep("dfrost", grid={"merge.epsilon": Axis(low=0.1, high=1)}, name="s")
    study = Plan.make(sweep, Request(**asked)).study
    study.tell(study.next(), 0.0)
    assert study.findings(0.0)[0].startswith("the search found nothing")  # all runs have failed
    study.tell(study.next(), 0.75)
    plan = Plan.make(sweep, Request(**asked))
    tune_runner.execute(plan, Console(), Stop(Console()))
    assert plan.found[0].startswith("best of the search: merge.epsilon=")
    assert plan.found[0].endswith("(accuracy_mean 0.7500)")


def test_the_page_and_the_terminal_know_one_importance(tmp_path):
    pytest.importorskip("plotly")
    search = study(tmp_path, about={"metric": "accuracy_mean"})
    for number in range(20):
        search.next()
        point = search.points[number]
        search.tell(number, 1 - abs(point["merge.epsilon"] - 1) / 10 - point["merge.steps"] / 500)
    figure = importance.draw(records_journal.study(tmp_path))
    bars = dict(zip(figure.data[0].y, figure.data[0].x, strict=True))
    line = next(each for each in search.findings() if each.startswith("  all: "))
    assert line == "  all: " + ", ".join(
        f"{key} {bars[key]:.2f}" for key in sorted(bars, key=lambda key: -bars[key])
    )
    assert "fANOVA" in figure.layout.title.text
