"""A stored run that a correction affects counts nowhere, and a command trains it again."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from record_release import interrupt, run_until

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.store.current import NoValidRunError
from fedscale.store.searches import baselines, journal, trials
from fedscale.sweep.options import run_command
from tests.support.corrections import WRONG_SCORE, backdate

pytestmark = [
    pytest.mark.usefixtures("without_ray", "without_figures", "in_empty_folder"),
    pytest.mark.final_table(computed=False),
]
KEYS = {
    "backbone.name": "mlp",
    "backbone.width": 8,
    "backbone.batch_norm": True,
    "data.partition": "iid",
    "data.clients": 2,
    "data.train_size": 60,
    "data.test_size": 20,
    "local.batch_size": 29,  # Each client's last batch has one sample.
    "rounds": 2,
    "eval_every": 1,
}
FOLDER = "results/main"
RELEASE = "0.8.0"
NOTICE = "leaves out 1 invalidated run that may be wrong, because releases before 0.9 could apply"


@pytest.fixture
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fedscale(line):
    return run_command(cli, line.split())


def command(*words, name="main", methods="fedavg"):
    given = {word.partition("=")[0] for word in words}
    settings = " ".join(f"{key}={value}" for key, value in KEYS.items() if key not in given)
    return f"sweep {methods} {settings} --name {name} --address local --workers 0 {' '.join(words)}"


def train(*words, limit=None, **options):
    """Run a sweep, and return the number of rounds that it has trained."""
    return run_until(command("--seeds 0", *words, **options), "results", limit)


def scores(folder=FOLDER, **options):
    return fs.load(folder, "final", **options)["accuracy_mean"].tolist()


def test_tables_leave_it_out_until_its_command_has_trained_it_again(capsys):
    grid = "backbone.batch_norm=true,false"
    train(grid)
    right = fs.load(FOLDER, "final").set_index("backbone.batch_norm")
    run_id = right.loc[True, "run_id"]
    backdate(FOLDER, RELEASE)

    runs = fs.load(FOLDER, "runs").set_index("backbone.batch_norm")
    assert runs["version_status"].to_dict() == {True: "invalidated", False: "current"}
    for table in ("final", "rounds", "clients"):
        with pytest.warns(UserWarning, match=NOTICE):
            assert run_id not in set(fs.load(FOLDER, table)["run_id"])
        assert run_id in set(fs.load(FOLDER, table, replaced=True)["run_id"])
    assert fs.load_run(FOLDER, run_id).summary["accuracy_mean"] == WRONG_SCORE
    comparison = fs.compare("results")
    assert len(comparison.to_frame()) == 1 and NOTICE in repr(comparison)

    assert train(grid) == 2
    assert "1 stored run(s) may be wrong" in capsys.readouterr().out
    assert scores(where={"run_id": run_id}) == [right.loc[True, "accuracy_mean"]]
    assert train(grid) == 0
    assert scores(f"{FOLDER}/_invalidated", replaced=True) == [WRONG_SCORE]
    assert fs.load_model(f"{FOLDER}/_invalidated")


@pytest.mark.slow
@pytest.mark.final_table
def test_an_emptied_table_says_why_and_commands_that_only_read_change_nothing(capsys):
    sweep = fs.Sweep("fedavg", seeds=[0], overrides=KEYS, name="main")
    sweep.run(address="local", workers=0)
    backdate(FOLDER, RELEASE)
    for read in (sweep.table, lambda: fs.compare("results")):
        with pytest.raises(NoValidRunError, match=NOTICE):
            read()
    for words in ("report results", f"runs list {FOLDER}", command("--seeds 0 --no-train")):
        capsys.readouterr()
        assert bool(fedscale(words)) != words.startswith("runs")
        assert NOTICE in " ".join("".join(capsys.readouterr()).split()), words
    assert fedscale(command("--seeds 0 --dry-run")) == 0
    assert "may be wrong" in capsys.readouterr().out
    assert fedscale("runs clean results --yes") == 0
    assert scores(replaced=True) == [WRONG_SCORE] and fs.load_model(FOLDER)

    train(name="other")
    capsys.readouterr()
    assert fedscale("report results") == 0
    assert NOTICE in capsys.readouterr().out
    with pytest.warns(UserWarning, match=NOTICE):
        assert len(fs.compare("results").to_frame()) == 1


@pytest.mark.slow
def test_it_is_not_resumed_but_its_repetition_is():
    train("rounds=4", limit=2)
    backdate(FOLDER, RELEASE)
    assert train("rounds=4", limit=1) == 1
    assert train("rounds=4") == 3
    assert WRONG_SCORE not in set(fs.load(FOLDER)["accuracy_mean"])


@pytest.mark.slow
def test_it_is_neither_extended_nor_copied_but_gives_way_to_a_valid_copy():
    train()
    backdate(FOLDER, RELEASE)
    assert train("rounds=3") == 3
    assert train(name="other") == 2
    assert train() == 0
    assert scores(where={"rounds": 2}) == scores("results/other") != [WRONG_SCORE]


@pytest.mark.slow
def test_a_single_run_replaces_it_only_by_completing():
    config = fs.preset("fedavg", overrides=KEYS | {"rounds": 3})
    right = fs.run(config, results="results").summary["accuracy_mean"]
    backdate("results/runs", RELEASE)
    with suppress(KeyboardInterrupt):
        fs.run(config, results="results", on_measure=interrupt)
    assert scores("results/runs", replaced=True) == [WRONG_SCORE]
    fs.run(config, results="results")
    assert scores("results/runs") == [right]


@pytest.mark.slow
def test_a_warm_start_takes_it_only_by_its_id():
    run_id = fs.run(fs.preset("fedavg", overrides=KEYS), results="results").config.run_id
    backdate("results/runs", RELEASE)
    keys = KEYS | {"warm_start.path": "results/runs"}
    with pytest.raises(fs.ConfigError, match=r"is invalidated.*warm_start\.run"):
        fs.preset("fedavg", overrides=keys)
    assert fs.preset("fedavg", overrides=keys | {"warm_start.run": run_id}).warm_start


def falsify_logs(folder):
    """Give the last trial of each search the best score."""
    for place in [folder, *trials.tuning_places(folder)]:
        if searches := journal.read(place):
            searches[-1]["events"][-1][2] = 1.0
            journal.write(place, searches)


@pytest.mark.slow
def test_a_search_starts_again():
    search = ("local.lr=0.01..1:log", "data.validation=0", "--search optuna --num-samples 3")
    assert train(*search) == 6
    right = [trial.value for trial in fs.load_study(FOLDER).trials]
    backdate(FOLDER, RELEASE)
    falsify_logs(FOLDER)
    with pytest.raises(fs.StoreError):
        fs.load_study(FOLDER)
    assert fedscale(command("--seeds 0 --no-train", *search)) and len(scores(replaced=True)) == 3
    assert train(*search) == 6
    assert [trial.value for trial in fs.load_study(FOLDER).trials] == right
    assert train(*search) == 0
    assert journal.read(f"{FOLDER}/_invalidated")[0]["events"][-1][2] == 1.0


@pytest.mark.slow
@pytest.mark.parametrize("tuner", ["tpe", "race"])
def test_tuning_starts_again_and_adopts_no_invalidated_trial(tuner):
    # Some samples validate, so only the trials have a last batch of one sample.
    tuning = ("--tune 3 --tuner", tuner, "local.batch_size=24")
    total = train(*tuning)
    folder = FOLDER
    right = json.loads(Path(folder, "_tuning.json").read_text()), scores(folder)
    backdate(f"{folder}-validation", RELEASE)
    falsify_logs(f"{folder}-validation")
    shutil.copytree(f"{folder}-validation", "results/another-validation")
    assert train(*tuning) == total - 2, "the test run still counts"
    assert (json.loads(Path(folder, "_tuning.json").read_text()), scores(folder)) == right
    assert train(*tuning) == 0


def test_stored_baselines_follow_the_same_rule():
    (path,) = Path(fs.__file__).parent.rglob("fmnist-server-v3.baselines.jsonl")
    stored = baselines.read(path.parent, path.name)
    run = stored.runs[0]
    run["config"]["merge"] = {"name": "coboosting"}
    assert list(baselines.invalidated_runs(stored)) == [run["run_id"]]
