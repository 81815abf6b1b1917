"""What the last command has asked for is what counts, whatever happened to earlier ones."""

import os
import random
import warnings
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.store.io import throttle
from fedscale.store.parquet import reading
from fedscale.sweep import tune_runner
from tests.support.small_sweeps import after_each_round, command, interrupt_at, sweep

pytestmark = [
    pytest.mark.usefixtures("cache", "without_ray"),
    pytest.mark.final_table(computed=False),
]
GRID = "fedavg local.lr=0.01,0.1 eval_every=1"


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(throttle, "LOCAL_INTERVAL_S", 0)


def final(folder="results/s", **where):
    with warnings.catch_warnings(action="ignore"):
        return fs.load(folder, "final", where)


def lengths(**where):
    return sorted(set(final(**where)["rounds"]))


def test_only_the_last_number_of_rounds_counts_unless_it_is_an_axis(capsys):
    assert sweep(f"{GRID} rounds=1 --seeds 0,1") == sweep(f"{GRID} rounds=2 --seeds 0") == 0
    assert "will appear in its tables" not in capsys.readouterr().out
    with pytest.warns(UserWarning, match="leaves out 4 runs with rounds=1"):
        assert set(fs.load("results/s")["rounds"]) == {2}
    assert lengths() == [2] and len(final(rounds=1)) == 4
    assert fs.effects("results/s", {"rounds": 1})["seeds"].tolist() == [2]
    with after_each_round() as trained:
        assert sweep(f"{GRID} rounds=1 --seeds 0") == 0
        assert lengths() == [1] and len(final()) == 4
        assert sweep(f"{GRID} rounds=1,2 --seeds 0") == sweep(f"{GRID} rounds=2 --seeds 0") == 0
    assert lengths() == [1, 2] and not trained


@pytest.mark.slow
def test_an_interrupted_extension_never_mixes_the_lengths():
    assert sweep(f"{GRID} rounds=1 --seeds 0") == 0
    assert sweep(f"{GRID} rounds=3 --seeds 0 --no-train") == 1 and lengths() == [1]
    with interrupt_at(0, 3):
        assert sweep(f"{GRID} rounds=3 --seeds 0") == 130
    assert lengths() == [3]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["--tune 1 --tuner tpe", "local.lr=0.01..1:log --search optuna --num-samples 1"]
)
def test_a_longer_search_leaves_out_the_shorter_one(kind):
    for rounds in (1, 2):
        assert sweep(f"fedavg rounds={rounds} eval_every=1 --seeds 0 {kind}") == 0
    assert lengths() == [2]


@pytest.mark.slow_except("3,4-seeds0")
@pytest.mark.parametrize(("stated", "seeds"), [("3,4", [3, 4]), ("0", [0])])
def test_an_added_method_gets_the_seeds_of_the_sweep(stated, seeds):
    assert sweep(f"fedavg rounds=1 --seeds {stated}") == 0
    for _ in range(2):
        assert sweep("scaffold rounds=1") == 0
        assert final(method="scaffold")["seed"].tolist() == seeds


@pytest.mark.slow
def test_a_trial_with_one_seed_does_not_limit_the_sweep():
    assert sweep("fedavg rounds=1 --seeds 0") == sweep("fedavg rounds=1") == 0
    assert final()["seed"].tolist() == [0, 1, 2]


@pytest.mark.slow
def test_a_resumed_fresh_command_copies_nothing_from_other_sweeps():
    assert sweep("fedavg rounds=1 --seeds 0,1", name="other") == 0
    with interrupt_at(0, 1):
        assert sweep("fedavg rounds=1 --seeds 0,1 --fresh") == 130
    with after_each_round() as trained:
        assert sweep("fedavg rounds=1 --seeds 0,1") == 0
    assert len(trained) == 2


SEARCH = "local.lr=0.01..1:log --seeds 0 --search optuna --num-samples"
TWO_RATES = "local.lr=0.00001,0.05 --seeds"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [(f"{TWO_RATES} 0,999", f"{TWO_RATES} 0,1 --until 50"), (f"{SEARCH} 2", f"{SEARCH} 1")],
)
def test_runs_that_an_interrupted_fresh_command_does_not_repeat_are_left_out(first, second):
    assert sweep(f"fedavg rounds=1 {first}") == 0
    before = {copy.attempt for copy in reading.read_index("results/s").chosen.values()}
    with interrupt_at(0, 1):
        assert sweep(f"fedavg rounds=1 {second} --fresh") == 130
    assert sweep(f"fedavg rounds=1 {second}") == 0
    chosen = reading.read_index("results/s").chosen
    assert before.isdisjoint(chosen[run_id].attempt for run_id in final()["run_id"])
    with pytest.warns(UserWarning, match="from before --fresh"):
        fs.load("results/s", "final")


def test_planned_runs_can_be_watched_and_stopped_before_they_start(monkeypatch, capsys):
    load_problems = tune_runner.load_problems
    said = {}

    def ask(line, status=0):
        capsys.readouterr()
        assert command(line) == status
        return "".join(capsys.readouterr())

    def steer_while_preparing(*arguments):
        said["preparing"] = ask("watch results --once")
        said["stop"] = ask("runs stop results local.mu=1")
        said["misspelled"] = ask("runs stop results/s local.muu=1", status=2)
        return load_problems(*arguments)

    def watch_first_run(run, round):
        if round == 2 and "training" not in said:
            said["training"] = ask("watch results --once")
            said["report"] = ask("report results --at 1")

    monkeypatch.setattr(tune_runner, "load_problems", steer_while_preparing)
    line = "fedavg,fedprox local.lr=0.01,0.1 local.mu=0.1,1 rounds=2 eval_every=1 --seeds 0"
    with after_each_round(watch_first_run):
        assert sweep(line) == 0
    assert "not started" in said["preparing"] and "local.mu" in said["preparing"]
    assert "stopping 0 runs and 2 not yet started" in said["stop"]
    assert "did you mean local.mu?" in said["misspelled"]
    assert "local.lr" in said["training"].partition("not started")[0]
    assert "local.lr" in said["report"]
    assert set(final(status="stopped")["local.mu"]) == {1} and len(final(status="completed")) == 4


OPTIMIZER = """
import torch


def sgd(params, lr):
    with open("factor.txt") as file:
        return torch.optim.SGD(params, lr, weight_decay=float(file.read()))
"""
ACTIONS = ("extend", "shorten", "add seeds", "fresh", "fresh", "change key")


class Project:
    """A user's folder. `--fresh` follows an edit of a file that the run IDs do not cover."""

    def __init__(self, is_private):
        rows = np.random.default_rng(0).normal(size=(60, 3))
        table = pd.DataFrame(rows).add_prefix("f").assign(label=(rows.sum(axis=1) > 0).astype(int))
        table.to_csv("table.csv", index=False)
        Path("mine.py").write_text(OPTIMIZER)
        self.rounds, self.seeds, self.factor, self.key = 2, 1, 0, "ab"
        self.privacy = "privacy.noise=0.01" if is_private else ""

    def change(self, action):
        self.rounds += (action == "extend") - (action == "shorten" and self.rounds > 1)
        self.seeds += action == "add seeds"
        self.factor += action == "fresh"
        if action == "change key":
            self.key = self.key[::-1]

    def run(self, results, options=""):
        Path("factor.txt").write_text(str(self.factor / 10))
        os.environ["FEDSCALE_PRIVACY_KEY"] = self.key * 32
        return command(
            f"sweep {GRID} data.name=table.csv data.clients=2 data.partition=iid data.scale=none "
            f"backbone.name=linear optimizer.name=mine.py:sgd rounds={self.rounds} {self.privacy} "
            f"--seeds 0-{self.seeds - 1} --results {results} --name s {options}"
        )


def disturbance(rng):
    """Interrupt the command in a random round, stop some runs in it, or do nothing."""
    kind, rounds_left = rng.choice(["interrupt", "interrupt", "stop", None]), [rng.randrange(4)]

    def act(run, round):
        rounds_left[0] -= 1
        if rounds_left[0] == -1 and kind == "interrupt":
            raise KeyboardInterrupt
        if rounds_left[0] == -1:
            assert command(f"runs stop disturbed local.lr={run.local.lr}") == 0

    return after_each_round(act) if kind else nullcontext()


def outcome(results):
    """Return the final rows, the losses of all rounds and the effects."""
    with warnings.catch_warnings(action="ignore"):
        folder = f"{results}/s"
        scores = final(folder)[["run_id", "status", "rounds", "accuracy_mean", "loss"]]
        effects = fs.effects(folder).filter(regex="^(?!caveats)")  # These count the left-out runs.
        return scores, fs.load(folder)[["run_id", "round", "loss"]], effects


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(int(os.environ.get("FEDSCALE_TEST_EXAMPLES", 2))))
def test_disturbed_commands_end_like_one_command_in_a_new_folder(seed, monkeypatch):
    monkeypatch.setenv("FEDSCALE_PRIVACY_KEY", "")  # This restores the variable afterwards.
    rng = random.Random(seed)
    project = Project(is_private=seed % 2)
    for action in [None, *rng.choices(ACTIONS, k=4)]:
        project.change(action)
        options = "--fresh" if action == "fresh" else ""
        with disturbance(rng) if action else nullcontext():
            assert project.run("disturbed", options) in (0, 130)
    assert project.run("disturbed") == 0
    assert project.run("new") == 0  # No earlier command can have left an outdated run there.
    for ours, theirs in zip(outcome("disturbed"), outcome("new"), strict=True):
        pd.testing.assert_frame_equal(ours, theirs, check_exact=True, check_categorical=False)
