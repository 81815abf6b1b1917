"""The rule that says which runs are current, stale or superseded."""

import json

import pytest

import fedscale as fs
from fedscale.config.recording import custom_components, recording
from fedscale.models.saved_weights import completed_runs
from fedscale.store import current
from fedscale.store.checkpoints import checkpoint
from fedscale.store.history import versions
from fedscale.store.history.versions import Use, Version
from fedscale.store.io import files
from fedscale.store.parquet import store
from fedscale.store.searches import inherited, tuning
from fedscale.store.searches.tuning import Selection
from tests.support import records
from tests.support.edited_project import SMALL, fedscale, sweep, write_method


def write(root, name, code, day, sweep="s", seed=0, use=None, **settings):
    """Store a run of a custom rule; without `use`, as releases before 0.8 did."""
    config = {**records.config(seed), "merge": {"name": name, "code": code, **settings}}
    start = f"2026-01-0{day}T00:00:00+00:00"
    store.write_run(root, sweep, records.run_record(config, start=start))
    if use is not None:
        versions.write(root / sweep, Use(Version("merge", name, code), start, **use))
    return records.run_id(config)


def statuses(folder, *run_ids):
    runs = current.load(folder, "runs", replaced=True).set_index("run_id")
    return runs.loc[list(run_ids), "version_status"].tolist()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rule.py:Rule", "rule:Rule", "Rule"])
def test_the_spelling_of_a_class_does_not_matter(tmp_path, name):
    repeated = write(tmp_path, "rule.py:Rule", "old", 1, trim=1)
    left = write(tmp_path, "rule.py:Rule", "old", 1, trim=2)
    new = write(tmp_path, name, "new", 2, trim=1)
    assert statuses(tmp_path / "s", repeated, left, new) == ["superseded", "stale", "current"]
    with pytest.warns(UserWarning, match=r"1 run in 's' .* of Rule \(old, now new\)") as caught:
        runs = fs.load(tmp_path / "s", "runs", {"merge.name": "rule.py:Rule"})
    assert caught[0].filename == __file__
    assert runs["merge.name"].tolist() == [name, name]
    assert {json.loads(text)["merge"]["name"] for text in runs["config"]} == {name}


@pytest.mark.parametrize(
    "names",
    [("a.py:Rule", "b.py:Rule"), ("a.rule:Rule", "b.rule:Rule"), ("a.rule:Rule", "rule:Rule")],
)
def test_classes_of_different_modules_are_different_components(tmp_path, names):
    run_ids = [write(tmp_path, name, f"code{day}", day) for day, name in enumerate(names, 1)]
    assert statuses(tmp_path / "s", *run_ids) == ["current", "current"]


def test_versions_that_one_command_compared_both_count(tmp_path):
    both = [write(tmp_path, "Net", code, 1, use={"used_with": ["a", "b"]}) for code in "ab"]
    write(tmp_path, "Net", "a", 2, seed=1, use={"used_with": ["a"]})
    assert statuses(tmp_path / "s", *both) == ["current", "current"]


@pytest.mark.parametrize("defaults", [{"trim": 3}, {"trim": 1, "added": 0}])
def test_a_rerun_supersedes_after_an_edit_of_the_default_settings(tmp_path, defaults):
    old = [
        write(tmp_path, "Rule", "old", 1, use={"defaults": {"trim": 1}}, trim=trim)
        for trim in (1, 2)
    ]
    write(tmp_path, "Rule", "new", 2, use={"defaults": defaults}, **defaults)
    assert statuses(tmp_path / "s", *old) == ["superseded", "stale"]


@pytest.mark.slow_except("use1-stale")
@pytest.mark.parametrize(
    ("use", "expected"),
    [
        (None, "stale"),
        ({"definition": "rule:Rule"}, "stale"),
        ({"definition": "lab.rule:Rule"}, "current"),
        ({"definition": "other:Rule"}, "current"),
        ({"is_object": True}, "current"),
    ],
)
def test_another_sweep_can_only_make_runs_stale(tmp_path, use, expected):
    old = write(tmp_path, "rule.py:Rule", "old", 1)
    new = write(tmp_path, "rule:Rule", "new", 2, sweep="ablation", use=use)
    assert statuses(tmp_path / "s", old) == [expected]
    assert statuses(tmp_path / "ablation", new) == ["current"]
    if use is None:
        assert fedscale(f"watch {tmp_path} --once --sweep s") == 0


def test_a_rerun_supersedes_although_it_inherits_other_tuned_values(tmp_path):
    old = [write(tmp_path, "Rule", "old", 1, lam=1, trim=trim) for trim in (1, 2)]
    write(tmp_path, "Rule", "new", 2, lam=5, trim=1)
    winner = Selection("dfrost", "", {"merge.lam": 5}, [], "", [], {}, {})
    inherited.write(tmp_path / "s", [inherited.Inherited("dfrost", "the sweep main", winner)])
    inherited.update(tmp_path / "s", {"fedavg"}, [])  # Another method is added later.
    assert statuses(tmp_path / "s", *old) == ["superseded", "stale"]


def write_preset(root, method, **settings):
    config = fs.preset(method, **settings)
    record = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
    store.write_run(root, "s", record)
    return config


@pytest.mark.slow
def test_pandas_gets_the_runs_that_tuning_has_not_selected(tmp_path):
    folder = tmp_path / "s"
    former, winner = (write_preset(tmp_path, "fedavg", **{"local.lr": lr}) for lr in (0.1, 0.2))
    untuned = write_preset(tmp_path, "fedprox")
    tuning.write(folder, [Selection("fedavg", "", {}, [], "", [], {}, winner.content())])
    with pytest.warns(UserWarning, match="tuning has not selected 2 of these runs"):
        assert len(fs.load(folder, "runs")) == 3
    assert statuses(folder, former.run_id, untuned.run_id) == ["unselected"] * 2
    filtered = fs.load(folder, "runs", {"version_status": ["current", "stale"]})
    for runs in (filtered, current.load(folder, "runs"), completed_runs(folder, "", "run")):
        assert runs["run_id"].tolist() == [winner.run_id]
    assert completed_runs(folder, "fedprox", "run")["run_id"].tolist() == [untuned.run_id]


@pytest.mark.slow
def test_a_filter_finds_the_runs_with_an_earlier_evaluation_setting(tmp_path):
    for interval in (1, 2):
        write_preset(tmp_path, "fedavg", eval_every=interval)
    for where in (None, {"eval_every": 1}, {"eval_every": 2}):
        assert len(fs.load(tmp_path / "s", "runs", where)) == 1


@pytest.mark.slow
def test_a_results_folder_loads_as_its_sweeps(tmp_path):
    for name in ("main", "main-validation", "runs"):
        records.write(tmp_path, name, records.config(rounds=2))
    records.write(tmp_path, "other", records.config(rounds=2, lam=3))
    assert fs.load(tmp_path, where={"round": 2})["sweep"].tolist() == ["main", "other", "runs"]
    assert fs.load(tmp_path, "runs", {"merge.lam": 3})["sweep"].tolist() == ["other"]
    assert len(fs.load(tmp_path, where={"sweep": "main"})) == 2
    with pytest.raises(ValueError, match="unknown column 'lam'"):
        fs.load(tmp_path, where={"lam": 3})


def test_a_damaged_record_is_named(tmp_path):
    write(tmp_path, "Rule", "old", 1)
    files.write_bytes(tmp_path / "s", "_versions/a.json", b'{"version": 1}')
    with pytest.raises(fs.StoreError, match=r"a\.json: .*delete the file"):
        fs.load(tmp_path / "s")


@pytest.mark.slow
def test_the_warning_names_the_command_that_clears_it(project, capsys):
    write_method(0.01)
    assert sweep("mine.py:Mine local.lr=0.1,0.2 --seeds 1 --fresh") == 0
    write_method(1)
    assert sweep("mine:Mine local.lr=0.1 --seeds 1") == 0
    assert "mine:Mine has changed since 1 of these runs" in capsys.readouterr().out
    assert fedscale("watch --once") == 0
    assert "main: 1 of 1 runs: 1 completed; 1 stale" in capsys.readouterr().out
    with pytest.warns(UserWarning, match="stale results") as caught:
        fs.load("results/main")
    assert fedscale(str(caught[0].message).partition("To rerun: fedscale ")[2]) == 0
    assert "1 of 2 runs are complete" in capsys.readouterr().out
    assert fs.load("results/main", "runs")["version_status"].tolist() == ["current"] * 2


FAMILY = """
import fedscale as fs

SCALE = {scale}

def scaled(loss):
    return SCALE * loss

class Mine(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return scaled(super().client_loss(client, outputs, y)) + {shift}

class Sibling(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return scaled(outputs.sum())

class Unrelated(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return outputs.sum() + {other}
"""


def record(reference):
    """Record a command and one run of a method, in a sweep with its name, without training."""
    name = reference.rpartition(":")[2]
    config = fs.preset(reference)
    with recording(f"results/{name}", [config], list):
        (version,) = custom_components([config])
    part = {"name": version.name, "code": version.code}
    store.write_run("results", name, records.run_record({**records.config(), version.slot: part}))


@pytest.mark.slow
def test_an_edit_marks_exactly_the_classes_that_depend_on_it(project):
    def stale_after(*references, scale=1, shift=0, other=0):
        (project / "mine.py").write_text(FAMILY.format(scale=scale, shift=shift, other=other))
        for reference in references:
            record(reference)
        sweeps = map(current.StoredSweep, project.glob("results/[A-Z]*"))
        return {each.name for each in sweeps if "stale" in set(each.runs["version_status"])}

    subclass = "import mine\nclass Modest(mine.Mine):\n    weight: float = 0.5\n"
    (project / "modest.py").write_text(subclass)
    mine, modest = "mine.py:Mine", "modest.py:Modest"
    assert not stale_after(modest, "mine.py:Sibling", "mine.py:Unrelated")
    assert not stale_after(mine, other=1)
    assert stale_after(mine, shift=1) == {"Modest"}
    with pytest.warns(UserWarning, match=r"code of Modest \(\w+, before Mine changed\)"):
        fs.load("results/Modest", "runs")
    assert not stale_after(mine)  # The edit is reverted.
    assert stale_after(modest, scale=2) == {"Mine", "Sibling"}
    assert not stale_after(mine, "mine.py:Sibling", scale=2)

    (project / "modest.py").write_text(subclass + "mine.SCALE = 3\n")
    assert not stale_after(modest, scale=2)  # This variant leaves the other classes as they are.


@pytest.mark.slow
def test_tuned_sweeps_add_up_and_know_their_code(project, capsys, monkeypatch):
    tuned = "--tune 2 --tuner tpe --seeds 1"
    write_method(0.01, field="changed: bool = False")
    assert sweep(f"mine.py:Mine {tuned}") == 0
    assert sweep(f"fedavg {tuned}") == 0
    assert sorted(fs.load("results/main", "runs")["method"]) == ["Mine", "fedavg"]

    write_method(1, field="changed: bool = True; added: bool = True")
    capsys.readouterr()
    assert sweep("mine.py:Mine --from results/main --seeds 1", name="ablation") == 0
    assert "tuned with an earlier version of the code of Mine" in capsys.readouterr().out
    assert "(tuned with earlier code)" in fs.compare("results", "ablation").to_markdown()
    with pytest.warns(UserWarning, match="To rerun: fedscale sweep mine.py:Mine --tune 2"):
        fs.load("results/main")

    assert sweep(f"mine.py:Mine {tuned}") == 0
    assert fs.load("results/main", "runs")["version_status"].tolist() == ["current"] * 2
    trials = fs.load("results/main-validation", "runs")
    assert sorted(trials["trial"]) == [1, 1, 2, 2]
    assert sweep("mine.py:Mine --from results/main --seeds 1", name="ablation") == 0
    assert "were tuned with" not in capsys.readouterr().out
    assert set(fs.load("results/ablation")["version_status"]) == {"current"}

    assert fedscale("runs clean results/main --yes") == 0
    assert "kept the models of" in capsys.readouterr().out
    assert fedscale("runs clean results/main-validation version_status=superseded --yes") == 0
    kept = list(checkpoint.saved_runs("results", "main-validation"))
    winners = fs.load("results/main", "runs")
    assert sorted(trials.set_index("run_id").loc[kept, "local.lr"]) == sorted(winners["local.lr"])

    monkeypatch.setattr("fedscale.sweep.estimates.dry_run._estimates", lambda *_: [])
    write_method(2)
    assert sweep(f"mine.py:Mine {tuned} --dry-run") == 0
    assert "Mine has changed since its runs were saved" in capsys.readouterr().out
    write_method(1, name="Ours")
    assert sweep(f"mine.py:Ours {tuned} --dry-run") == 0
    assert "Ours seems to be Mine renamed" in capsys.readouterr().out


@pytest.mark.slow
def test_cleaning_keeps_the_run_of_a_grid_that_lost_a_search(project):
    for options in ("", "--search optuna --num-samples 2"):
        assert sweep(f"fedavg local.lr=1e-2,0.1 data.validation=0.2 --seeds 0 {options}") == 0
    assert sorted(fs.load("results/main", "runs")["trial"]) == [1, 2]
    assert fedscale("runs clean --yes") == 0
    assert len(checkpoint.saved_runs("results", "main")) == 2


@pytest.mark.slow
def test_cleaning_a_race_keeps_all_seeds_of_its_winner(project):
    assert sweep("fedavg --tune 2 --tuner race --seeds 0") == 0
    assert fedscale("runs clean --yes") == 0
    numbers = fs.load("results/main-validation", "runs").set_index("run_id")["trial"]
    assert sorted(numbers) == [1, 1, 1, 2, 2, 2]
    (winner,) = tuning.read("results/main")
    kept = checkpoint.saved_runs("results", "main-validation")
    assert numbers[list(kept)].tolist() == [winner.trial + 1] * 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["grid", "search", "tune"])
def test_an_equal_sweep_reads_the_saved_results_without_running(project, kind):
    options = {
        "grid": {"grid": {"local.lr": [0.1, 0.2]}},
        "search": {"grid": {"local.lr": fs.Axis(low=0.01, high=1)}, "search": 2},
        "tune": {"tune": 1, "tuner": "tpe"},
    }[kind]

    def define(**changes):
        return fs.Sweep("fedavg", name="main", seeds=1, overrides=SMALL | changes, **options)

    first = define()
    first.run(address="local", workers=0)
    assert define().table().equals(first.table())
    with pytest.raises(fs.ConfigError, match=r"call run\(\)"):
        define(rounds=3).table()
    if kind == "search":
        (search,) = json.loads((project / "results/main/_search.json").read_text())
        asked = [point["local.lr"] for event, _, point in search["events"] if event == "ask"]
        assert first.runs.set_index("trial").loc[[1, 2], "local.lr"].tolist() == asked
