"""The HTML report's changed settings, and its commands, which must give the run's own ID."""

import json
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report.html.commands import commands_data
from fedscale.store.searches import baselines
from fedscale.sweep.options import run_command
from tests.support import records

CODE = """
import torch
import fedscale as fs

class Scaled(fs.Algorithm):
    factor: float = 0.5

    def client_loss(self, client, outputs, y):
        return self.factor * torch.nn.functional.cross_entropy(outputs, y)

class ScaledGossip(Scaled):
    protocol = "gossip"

class Net(torch.nn.Sequential):
    def __init__(self, hidden: int = 8):
        super().__init__(torch.nn.Linear(3, hidden), torch.nn.Linear(hidden, 2))
"""
TABLE = {"data.name": "my table.csv", "data.label": "y", "rounds": 1}
SITES = {**TABLE, "data.client": "site", "backbone.name": "mlp"}
ALL_ROUNDS = {"privacy.calibration": "all_rounds"}
LOSS_TIES = {"early_stopping.monitor": "loss", "early_stopping.tie_break": "loss"}
BUILT_IN = [
    ("fedavg", "offline", {}),
    ("fedavg", "offline", {"local.lr": 0.012345678912, "seed": 3, "local.random_flip": True}),
    ("fedavg", "offline", {"optimizer.name": "adam", "optimizer.beta1": 0.8}),
    ("fedavg", "offline", {"data.partition": "iid", "backbone.name": "mlp"}),
    ("fedavg", "offline", {"data.name": "cifar10"}),
    ("fedavg", "offline", {"data.name": "cifar10", "data.train_size": 2000}),
    ("fedavg", "offline", {"compression.name": "topk", "merge.name": "median"}),
    ("fedavg", "offline", {"privacy.name": "dp_sgd", "privacy.epsilon": 2}),
    ("fedavg", "offline", {"regime.name": "gossip", "graph.name": "ring"}),
    ("fedadam", "offline", {"server.name": "none"}),
    ("fedlc", "offline", {"algorithm.tau": 0.3}),
    ("dfrost", "paper", {"merge.epsilon": 0.1}),
    ("ssdfl", "offline", {"regime.tau_a": 2}),
    ("fedavg", "offline", {"backbone.name": "resnet18", "local.drop_tiny_batch": False}),
    ("dpsgd", "offline", {"merge.name": "centered_clip", "merge.tau": 0.1}),
    ("fedavg", "offline", {"privacy.name": "gaussian", "privacy.noise": 0}),
    ("fedavg", "offline", {"privacy.name": "dp_sgd", "privacy.epsilon": 2, **ALL_ROUNDS}),
    ("fedavg", "offline", {"early_stopping.name": "validation", **LOSS_TIES}),
    ("fedopal", "offline", {"backbone.name": "clip_b16", "prompts.start": "noise"}),
    ("fedavg", "offline", {"data.name": "mnist", "data.test_size": 500}),
    ("fedprox", "mnist", {"rounds": 7}),
]
OWN = [
    ("fedavg", {**TABLE, "backbone.name": "mlp", "data.exclude_columns": "site"}),
    ("fedavg", SITES),
    ("fedavg", {**SITES, "data.partition": "natural", "regime.participation": 0.25}),
    ("fedavg", {**SITES, "data.partition": "dirichlet"}),
    ("mine.py:ScaledGossip", {**SITES, "graph.name": "ring"}),
    ("fedavg", {**SITES, "metric.name": "sklearn.metrics:f1_score", "metric.average": "macro"}),
]


@pytest.fixture
def project(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(400, 3)), columns=[*"abc"])
    table = table.assign(y=rng.integers(2, size=400), site=rng.choice([*"ABCD"], 400))
    table.to_csv("my table.csv", index=False)
    Path("mine.py").write_text(CODE)


def shown(folder):
    (fields,) = commands_data(folder, fs.load(folder, "runs")).values()
    return fields


def status_of(command, *options):
    return run_command(cli, [*shlex.split(command)[1:], *options])


@pytest.fixture
def only_checks(monkeypatch):
    """Let `--dry-run` end after the run ID is checked, which needs no dataset."""
    monkeypatch.setattr("fedscale.cli.run_output.describe_run", lambda *_, **__: None)
    monkeypatch.setattr("fedscale.cluster.sessions.preflight", lambda *_, **__: None)


@pytest.mark.usefixtures("only_checks")
@pytest.mark.parametrize(("method", "scale", "overrides"), BUILT_IN)
def test_the_command_of_a_built_in_run_gives_its_id(tmp_path, method, scale, overrides):
    config = fs.preset(method, scale, overrides)
    record = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
    fields = commands_data(tmp_path, pd.DataFrame([record]))[config.run_id]
    assert fields["command"].endswith(f"--run-id {config.run_id}")
    assert status_of(fields["command"], "--dry-run") == 0, fields["command"]
    if not any(key.endswith((".name", ".partition")) for key in overrides):
        defaults = fs.preset(method, scale).flat()
        assert fields["changed"] == {key: defaults[key] for key in overrides}


@pytest.mark.usefixtures("only_checks")
def test_the_commands_of_stored_baselines_give_their_ids(tmp_path):
    stored = baselines.read(Path(fs.__file__).parent / "benchmarks", "mnist.baselines.jsonl")
    runs = baselines.as_table(stored.rows(stored.methods), "runs").drop_duplicates("method")
    for fields in commands_data(tmp_path, runs).values():
        assert status_of(fields["command"], "--dry-run") == 0, fields["command"]


@pytest.mark.usefixtures("project", "only_checks")
@pytest.mark.parametrize(("method", "overrides"), OWN)
def test_the_command_of_a_run_with_the_users_data_gives_its_id(method, overrides):
    fs.run(fs.preset(method, overrides=overrides), results="first")
    command = shown("first/runs")["command"]
    assert "--run-id" in command and status_of(command, "--dry-run") == 0, command


@pytest.mark.usefixtures("project")
def test_the_command_repeats_a_run_with_the_users_data_and_code():
    overrides = {**SITES, "algorithm.factor": 2, "backbone.name": "mine.py:Net"}
    first = fs.run(fs.preset("mine.py:Scaled", overrides=overrides), results="first")
    command = shown("first/runs")["command"]
    assert status_of(command, "--results", "again") == 0, command
    assert fs.load("again/runs")["loss"].tolist() == first.rounds["loss"].tolist()


@pytest.mark.usefixtures("project")
def test_the_report_runs_no_code_and_the_command_refuses_edited_code(capsys):
    fs.run(fs.preset("mine.py:Scaled", overrides=SITES), results="first")
    Path("mine.py").write_text("raise SystemExit('loaded')")
    command = shown("first/runs")["command"]
    Path("mine.py").write_text(CODE.replace("self.factor *", "3 * self.factor *"))
    assert status_of(command, "--results", "again") == 2
    assert "a setting, the data or the code differs" in capsys.readouterr().err
    assert not Path("again").exists()


@pytest.mark.usefixtures("project")
def test_data_in_memory_has_no_command():
    table = pd.read_csv("my table.csv")
    data = table[[*"abc"]].to_numpy(), table["y"].to_numpy()
    fs.run(fs.preset("fedavg", data=data, rounds=1, **{"backbone.name": "mlp"}), results="first")
    fields = shown("first/runs")
    assert fields["command"] == "" and fields["changed"]["rounds"] == 30


SWEEPS = {
    "grid": "fedavg local.lr=0.01,0.1",
    "search": "fedavg local.lr=0.01..1:log --search optuna --num-samples 1",
    "tuned": "fedavg,fedprox --tune 2",
    "folds": "fedavg data.folds=2 data.client=site",
}


@pytest.mark.slow_except("search")
@pytest.mark.usefixtures("project", "without_ray")
@pytest.mark.parametrize("kind", SWEEPS)
def test_the_commands_of_a_sweep_give_the_stored_scores(kind, monkeypatch):
    monkeypatch.setattr("fedscale.sweep.output.summary._is_from_command_line", lambda plan: False)
    settings = "'data.name=my table.csv' data.label=y backbone.name=linear rounds=1 --seeds 0"
    assert status_of(f"fedscale sweep {SWEEPS[kind]} {settings} --name s") == 0
    folders = sorted(Path("results").glob("s*"))
    assert len(folders) == (2 if kind == "tuned" else 1)  # The second has the validation trials.
    for folder in folders:
        commands = commands_data(folder, fs.load(folder, "runs"))
        stored = fs.load(folder, "final").iloc[-1]
        assert status_of(commands[stored["run_id"]]["command"], "--results", "again") == 0
        again = fs.load("again/runs", "final", {"run_id": stored["run_id"]}).iloc[0]
        assert (again["accuracy_mean"], again["loss"]) == (stored["accuracy_mean"], stored["loss"])
        monkeypatch.setattr("fedscale.cli.run_output.describe_run", lambda *_, **__: None)
        for fields in commands.values():
            assert status_of(fields["command"], "--dry-run") == 0, fields["command"]
