"""Trackers get what is recorded; one that fails or hangs never stops a sweep."""

import sys
import threading
from types import ModuleType, SimpleNamespace

import pandas as pd
import pytest

import fedscale
from fedscale.cli import cli
from fedscale.config import ConfigError
from fedscale.records.schemas import SCHEMAS
from fedscale.sweep import tracking
from fedscale.sweep.options import run_command

RESULTS = [
    {"run_id": "a", "reached": 2, "status": "running", "row": {"loss": 1.5, "phase": "x"}},
    {"run_id": "b", "reached": 2, "status": "running", "row": {"loss": 2, "accuracy": None}},
    {"run_id": "a", "reached": 4, "status": "completed", "row": {"loss": 0.5}},
    {"run_id": "c", "reached": 0, "status": "failed", "row": {}},
]


class Kept:
    """Keeps what it is told."""

    needs = "json"

    def __init__(self, results, sweep):
        self.told = TOLD
        self.told.append((results, sweep))

    def begin(self, run_id, settings):
        self.told.append(("begin", run_id, settings["seed"]))

    def log(self, run_id, round, row):
        self.told.append((run_id, round, row))

    def end(self, run_id, status):
        self.told.append(("end", run_id, status))


class Down(Kept):
    def log(self, run_id, round, row):
        raise ConnectionError("nobody answers")


class Hangs(Kept):
    def begin(self, run_id, settings):
        threading.Event().wait(60)


TOLD = []


def track(monkeypatch, *names):
    monkeypatch.setattr(tracking, "TRACKERS", {"kept": Kept, "down": Down, "hangs": Hangs})
    TOLD.clear()
    said = []
    tracking.check(names, "results")
    with tracking.Tracking(names, "results", "eps", said.append) as sent:
        for result in RESULTS:
            sent.take({**result, "settings": {"seed": 3}})
    return said


def test_every_run_is_begun_logged_and_ended(monkeypatch):
    assert track(monkeypatch, "kept") == []
    assert TOLD == [
        ("results", "eps"),
        ("begin", "a", 3),
        ("a", 2, {"loss": 1.5}),
        ("begin", "b", 3),
        ("b", 2, {"loss": 2.0}),
        ("a", 4, {"loss": 0.5}),
        ("end", "a", "completed"),
        ("begin", "c", 3),
        ("end", "c", "failed"),
        ("end", "b", "stopped"),
    ]


def test_one_that_fails_is_told_of_once_and_the_others_go_on(monkeypatch):
    (line,) = track(monkeypatch, "down", "kept")
    assert line == ("--track down: ConnectionError: nobody answers; the sweep goes on without it")
    assert ("end", "a", "completed") in TOLD


def test_one_that_hangs_is_waited_for_some_seconds_only(monkeypatch):
    monkeypatch.setattr(tracking, "PATIENCE_S", 0.2)
    assert track(monkeypatch, "hangs") == ["--track: not all was sent after 0 s"]


def test_without_trackers_nothing_starts(monkeypatch):
    assert track(monkeypatch) == [] and TOLD == []


def test_one_that_is_not_there_is_refused_before_anything_starts(monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(tracking.TRACKERS, "wandb", type("Missing", (), {"needs": "no_such_one"}))
    asked = ["sweep", "fedavg", "local.lr=0.1,0.2", "--track", "wandb", "--dry-run"]
    assert run_command(cli, asked) == 2
    assert "pip install 'fedscale-sweeps[wandb]'" in capsys.readouterr().err
    (tmp_path / "a_folder").mkdir()  # Python imports it, as it does the folder `wandb` of runs
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(tracking.TRACKERS["wandb"], "needs", "a_folder")
    with pytest.raises(ConfigError, match="--track wandb: not installed"):
        tracking.check(["wandb"], "results")
    with pytest.raises(ConfigError, match="track=other: unknown; allowed: tensorboard"):
        tracking.check(["other"], "results")
    with pytest.raises(ConfigError, match="writes to a folder, not to s3://bucket/results"):
        tracking.check(["tensorboard"], "s3://key:secret@bucket/results")


def test_a_login_is_asked_for_before_anything_starts(monkeypatch):
    """`wandb.init` would ask for a key in the middle of the sweep."""
    library = ModuleType("wandb")
    library.Settings = SimpleNamespace
    library.setup = lambda settings: SimpleNamespace(settings=SimpleNamespace(mode=modes[0]))
    library.login = lambda prompt, verify: not (prompt or verify) and keys[0]
    monkeypatch.setitem(sys.modules, "wandb", library)
    modes, keys = ["online"], [True]
    tracking.check(["wandb"], "results")
    keys[0] = False
    with pytest.raises(ConfigError, match="no login; type `wandb login`"):
        tracking.check(["wandb"], "results")
    modes[0] = "offline"
    tracking.check(["wandb"], "results")


TINY = ["data.clients=4", "data.train_size=20", "data.test_size=10", "rounds=4", "eval_every=2"]


@pytest.fixture(scope="module")
def tracked(tmp_path_factory):
    """Send one sweep to all trackers; return its folder and its measured rounds."""
    client = pytest.importorskip("mlflow.tracking").MlflowClient
    for needs in ("tensorboard", "wandb"):
        pytest.importorskip(needs)
    folder = tmp_path_factory.mktemp("tracked")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{folder}/mlflow.db")
        patch.setenv("WANDB_MODE", "offline")
        patch.setenv("WANDB_DIR", str(folder))
        client().delete_experiment(client().create_experiment("own"))
        words = ["sweep", "davg_adam_pt", *TINY, "graph.name=ring", "--name", "own"]
        flags = ["--seeds", "0,1", "--workers", "0", "--address", "local"]
        flags += [f"--track={name}" for name in tracking.TRACKERS]
        assert run_command(cli, [*words, *flags]) == 0
        rounds = fedscale.load("results/own")
        rounds = rounds[rounds["accuracy_mean"].notna()].set_index(["run_id", "round"])
        yield folder, rounds


def assert_equal(found, rounds):
    """Compare {(run, round, column): value} with the records, both ways."""
    columns = [name for name in SCHEMAS["rounds"].names if name in rounds]
    numbers = rounds[columns].select_dtypes("number")
    recorded = {(*row, name): v for name, values in numbers.items() for row, v in values.items()}
    assert len(rounds) == 4
    assert found == {key: pytest.approx(v) for key, v in recorded.items() if pd.notna(v)}


def test_tensorboard_holds_the_records(tracked):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    found = {}
    for folder in (tracked[0] / "results/tensorboard/own").iterdir():
        events = EventAccumulator(str(folder)).Reload()
        for name in events.Tags()["scalars"]:
            found |= {(folder.name, e.step, name): e.value for e in events.Scalars(name)}
    assert_equal(found, tracked[1])


def test_mlflow_holds_the_records_also_in_an_experiment_that_was_deleted(tracked):
    from mlflow.tracking import MlflowClient

    found, client = {}, MlflowClient()
    experiment = client.get_experiment_by_name("own")
    assert experiment.lifecycle_stage == "active"
    for run in client.search_runs([experiment.experiment_id]):
        assert run.info.status == "FINISHED" and run.data.params["method"] == "davg_adam_pt"
        for name in run.data.metrics:
            each = client.get_metric_history(run.info.run_id, name)
            found |= {(run.info.run_name, m.step, name): m.value for m in each}
    assert_equal(found, tracked[1])


def test_wandb_takes_the_runs_offline(tracked):
    assert len(list(tracked[0].glob("wandb/offline-run-*/*.wandb"))) == 2
