"""Sweeps in batch jobs: requeues, job arrays and nodes without internet access."""

import hashlib
import shutil
import sys
from collections import Counter
from itertools import count
from pathlib import Path

import pandas as pd
import pytest
from huggingface_hub import constants

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.core import machine
from fedscale.data.builtin import sources
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.store import copying
from fedscale.store.history import provenance
from fedscale.store.parquet import packs
from fedscale.sweep import tune_runner
from fedscale.sweep.estimates import downloads
from fedscale.sweep.execution import requeue
from fedscale.sweep.options import run_command
from tests.models.test_hub_downloads import forget_models, server  # noqa: F401
from tests.support import languages, tiny_datasets
from tests.support.served_files import serve

SMALL = {"backbone.name": "linear", "data.name": "synthetic", "data.clients": 2, "rounds": 3}
SMALL |= {"data.train_size": 80, "data.test_size": 20, "eval_every": 1, "data.partition": "iid"}
WORDS = [f"{key}={value}" for key, value in SMALL.items()]

pytestmark = [
    pytest.mark.usefixtures("without_ray", "cache"),
    pytest.mark.final_table(computed=False),
]


@pytest.fixture
def trains(monkeypatch):
    """Return a function that runs a sweep, stops it after `limit` rounds and counts the rounds."""
    advance, clock = RoundOrchestrator.advance, count(1000)
    monkeypatch.setattr(provenance, "now", lambda: f"{next(clock)}-01-01T00:00:00+00:00")

    def run(limit=None, more=(), **options):
        rounds = []

        def counted(self):
            if len(rounds) == limit:
                raise KeyboardInterrupt
            rounds.append(self.committed)
            return advance(self)

        monkeypatch.setattr(RoundOrchestrator, "advance", counted)
        monkeypatch.setattr(requeue, "_calls", Counter())  # as in a new process
        flags = {key: options.pop(key) for key in ("fresh", "train", "results") if key in options}
        sweep = fs.Sweep("fedavg", overrides=SMALL | dict(more), **{"seeds": 2, **options})
        if limit is None:
            sweep.run(**flags)
        else:
            with pytest.raises(KeyboardInterrupt):
                sweep.run(**flags)
        return len(rounds)

    return run


@pytest.fixture
def attempt(monkeypatch):
    """Return a function that sets the environment of a job's attempt; it returns its file."""

    def start(restarts, job="7"):
        progress = Path(f"progress-{job}-{restarts}").absolute()
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
        monkeypatch.setenv("FEDSCALE_PROGRESS_FILE", str(progress))
        return progress

    return start


def assert_same_results(first, second):
    for table in ("rounds", "clients"):
        frames = [fs.load(place, table) for place in (first, second)]
        timings = [name for name in frames[0] if "seconds" in name]
        frames = [frame.drop(columns=timings) for frame in frames]
        pd.testing.assert_frame_equal(*frames, check_exact=True)


@pytest.mark.slow
def test_fresh_applies_once_per_job(trains, attempt):
    assert trains() == trains(name="other", fresh=True) == 6
    attempt(0)
    assert trains(2, fresh=True) == 2
    attempt(1)
    assert trains(fresh=True) == 4, "the runs of the other sweep are as outdated as its own were"
    attempt(1, job="8")
    assert trains(fresh=True) == 6, "this job was preempted before it could discard anything"


@pytest.mark.slow
def test_a_requeued_fresh_job_does_not_continue_earlier_shorter_runs(trains, attempt):
    assert trains(more={"rounds": 2}) == 4
    attempt(0)
    trains(1, fresh=True)
    attempt(1)
    assert trains(fresh=True) == 5


@pytest.mark.slow
def test_a_requeued_fresh_job_resumes_its_tuning(trains, attempt):
    assert trains(tune=2, tuner="tpe", seeds=1) == 9
    attempt(0)
    trains(4, tune=2, tuner="tpe", seeds=1, fresh=True)
    attempt(1)
    assert trains(tune=2, tuner="tpe", seeds=1, fresh=True) == 5


@pytest.mark.slow
def test_only_new_checkpoints_count_as_progress(trains, attempt, monkeypatch):
    progress = attempt(0)
    trains(1)
    assert progress.read_text()
    progress = attempt(1)
    trains(0)
    assert not progress.read_text()
    progress = attempt(2)
    monkeypatch.setattr(RoundOrchestrator, "_advance", lambda self: 1 / 0)
    trains()
    assert {*fs.load("results/fedavg", "runs")["status"]} == {"failed"} and not progress.read_text()


@pytest.mark.slow
def test_runs_that_get_new_ids_in_every_attempt_do_not_requeue_forever(trains, attempt, capsys):
    reported = []
    for restarts in range(3):
        progress = attempt(restarts)
        trains(1, more={"local.lr": 0.1 + restarts})
        reported.append(bool(progress.read_text()))
    assert reported == [True, True, False]
    assert capsys.readouterr().out.count("the run IDs change in every attempt") == 1


@pytest.mark.slow
def test_collecting_reuses_completed_runs_and_the_latest_checkpoints(trains, monkeypatch):
    with monkeypatch.context() as killed:
        killed.setattr(packs, "pack", lambda *_: 0)
        trains(1, name="a", seeds=[1])
        trains(5, name="b", fresh=True)
        trains(1, name="c", seeds=[1], fresh=True)
    assert trains(name="all", seeds=3) == 1 + 3
    assert trains(name="all", seeds=3, results="undisturbed") == 9
    assert_same_results("results/all", "undisturbed/all")
    models = [
        fs.load_run(f"{root}/all", run_id).payload
        for run_id in fs.load("results/all", "runs")["run_id"][:2]
        for root in ("results", "undisturbed")
    ]
    for ours, expected in (models[:2], models[2:]):
        assert all((ours[name] == expected[name]).all() for name in expected)


@pytest.mark.slow
def test_checkpoints_of_other_versions_are_not_copied(trains, monkeypatch):
    trains(2, name="part", seeds=1)
    monkeypatch.setattr(copying, "versions", lambda: "{}")
    assert trains(name="all", seeds=1) == 3


@pytest.mark.slow
def test_collecting_without_training_names_the_missing_runs(trains, capsys, monkeypatch):
    command = ["sweep", "fedavg", *WORDS, "--seeds", "0,1", "--name", "all", "--no-train"]
    monkeypatch.setattr(sys, "argv", ["fedscale", *command])
    trains(4, name="part")
    trains(0, name="all", seeds=[1])  # started on the login node by mistake
    capsys.readouterr()
    with monkeypatch.context() as patch:
        patch.setattr(tune_runner, "load_problems", None)
        assert run_command(cli, command) == 1
        output = capsys.readouterr().out
        assert "1 runs were copied" in output and output.count(": unfinished") == 1
        assert "resume with:" in output and "--no-train" not in output
        trains(name="none", seeds=[5], train=False)
        assert "not complete, and training is turned off" in capsys.readouterr().out
    assert trains(name="part") == 2
    assert trains(name="all", train=False) == 0
    assert_same_results("results/all", "results/part")
    assert run_command(cli, [*command, "--fresh"]) == 2


@pytest.mark.slow
def test_collecting_without_training_keeps_diverged_runs(trains):
    huge = {"local.lr": 1e30, "optimizer.weight_decay": 1.0}
    trains(name="part", more=huge)
    assert trains(name="all", more=huge, train=False) == 0
    assert fs.load("results/all", "runs")["status"].tolist() == ["diverged"] * 2


@pytest.mark.slow
def test_collecting_reuses_tuning(trains, capsys):
    assert trains(4, name="part0", tune=2, tuner="tpe", seeds=[0]) == 4
    assert trains(name="early", tune=2, tuner="tpe", train=False) == 0
    assert "1 trials are not complete" in capsys.readouterr().out
    assert trains(name="part1", tune=2, tuner="tpe", seeds=[1]) == 2 + 3
    assert trains(name="part0", tune=2, tuner="tpe", seeds=[0]) == 3
    assert trains(name="all", tune=2, tuner="tpe", train=False) == 0
    assert trains(name="all", tune=2, tuner="tpe", results="undisturbed") == 12
    for name in ("all", "all-validation"):
        assert_same_results(f"results/{name}", f"undisturbed/{name}")


def test_an_offline_job_names_the_command_that_downloads_its_data(monkeypatch, capsys):
    tiny_datasets.svhn(Path("origin"))
    listing = [
        (file.name, [serve(file, monkeypatch)], hashlib.md5(file.read_bytes()).hexdigest())
        for file in Path("origin").iterdir()
    ]
    monkeypatch.delenv("FEDSCALE_DATA", raising=False)
    monkeypatch.setattr(sources, "remote", lambda kind: listing)
    monkeypatch.setattr(downloads.download, "download_size", lambda kind: 0)
    Path("origin").rename("unreachable")
    sizes = ["data.clients=2", "data.partition=iid", "data.train_size=20", "data.test_size=10"]
    command = ["sweep", "fedavg", "data.name=synthetic,svhn", "backbone.name=linear", *sizes]
    appended = ["--address", "local", "--shared-path"]
    monkeypatch.setenv("FEDSCALE_PROGRESS_FILE", "progress")
    monkeypatch.setattr(shutil, "which", lambda name, **_: f"/bin/{name}")
    monkeypatch.setattr(sys, "argv", ["/bin/fedscale", *command, "--fresh", *appended])
    assert run_command(cli) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert error.endswith(f"login node, use: fedscale {' '.join(command)} --download")
    shutil.rmtree("results")
    assert run_command(cli, [*command, "--download"]) == 2
    assert "--download" not in capsys.readouterr().err
    Path("unreachable").rename("origin")
    assert run_command(cli, [*command, "--download", "cpus_per_worker=512"]) == 0
    assert sources.find("svhn") and not Path("results").exists()


@pytest.mark.slow
@pytest.mark.parametrize("memory", [2**40, 1], ids=["loaded", "too large to load"])
def test_a_downloaded_language_model_trains_offline(server, monkeypatch, memory):  # noqa: F811
    languages.write(Path("model"), causal=False)
    files = {file.name: file.read_bytes() for file in Path("model").iterdir()}
    server.repos["tiny/bert"] = {"main": files}
    rows = (f"{word} {word} ba be,{n % 2}" for n, word in enumerate(languages.WORDS))
    Path("texts.csv").write_text("\n".join(["text,label", *rows]))
    settings = {"backbone.name": "hf:tiny/bert", "data.name": "texts.csv", "data.clients": 2}
    settings |= {"data.text": "text", "data.partition": "iid", "rounds": 1, "backbone.length": 16}
    sweep = fs.Sweep("fedavg", overrides=settings, seeds=1)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(fs.ConfigError, match=r"cannot reach.*use: run\(download=True\)$"):
        sweep.run()
    with monkeypatch.context() as login_node:
        login_node.setattr(constants, "HF_HUB_OFFLINE", False)
        login_node.setattr(machine, "total_memory", lambda: memory)
        sweep.run(download=True)
    forget_models()
    sweep.run()
    assert sweep.runs["status"].tolist() == ["completed"]


def test_a_missing_hub_dataset_names_the_command(monkeypatch):
    import datasets

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    with pytest.raises(fs.ConfigError, match=r"use: run\(download=True\)$"):
        fs.Sweep("fedavg", overrides={"data.name": "hf:tiny/absent"}).run()
