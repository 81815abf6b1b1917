"""A sweep's command is accepted once the advice in its message is followed."""

import re
import shlex

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command

SMALL = "data.name=synthetic backbone.name=linear data.clients=4 rounds=1"
SEARCH = "--search optuna"
RATES = "local.lr=0.01..1"
BOARD = "--benchmark fmnist-ring-v3"


@pytest.fixture
def preview(cache, capsys):
    def run(text):
        status = run_command(cli, [*shlex.split(text), "--dry-run"])
        return status, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    "words, advice, removed, added",
    [
        (RATES, "add --tune 16 or --search optuna", "", "--tune 16"),
        (RATES, "add --tune 16 or --search optuna", "", SEARCH),
        ("data.synthetic_alpha=0.1..1", "or add --search optuna", "", SEARCH),
        ("--prune", "or add --tune 16 (", "", "--tune 16"),
        ("--tune-batch 2", "add --tune 12 (", "", "--tune 12"),
        ("--tuner race", "add --tune 12", "", "--tune 12"),
        (f"{RATES} {SEARCH} --tuner race", "tuning; remove it", "--tuner race", ""),
        ("--tune 2 --tuner tpe --tune-batch 2", "add --tuner race", "", "--tuner race"),
        ("--tune 2 --prune --tune-batch 2", "--tune-batch or --prune", "--prune", ""),
        ("--tune 2 --tuner race --prune", "use --tuner tpe", "--tuner race", "--tuner tpe"),
        ("--tune 2 --tune-repeats 4", "use --seeds 0-3", "", "--seeds 0-3"),
        ("--tune 2 --num-samples 4", "grid; remove --num-samples", "--num-samples 4", ""),
        ("local.lr=0.1,1 --num-samples 4", "add --search optuna", "", SEARCH),
        (SEARCH, "such as local.lr=0.001..1:log", "", "local.lr=0.001..1:log"),
        (f"{RATES} {SEARCH} --until 1", "use --tune 16 instead of --search", SEARCH, "--tune 16"),
        (f"data.folds=2 data.fold=0-1 {SEARCH}", "--tune 16 instead of", SEARCH, "--tune 16"),
        (f"data.folds=2 {RATES} {SEARCH}", "choose one with data.fold=0", "", "data.fold=0"),
        ("seed=0,1", "use --seeds 0,1,2", "seed=0,1", "--seeds 0,1,2"),
        ("workers=2", "use --workers 2", "workers=2", "--workers 2"),
    ],
)
def test_following_the_advice_removes_the_message(preview, words, advice, removed, added):
    assert advice in preview(f"sweep fedavg {SMALL} {words}")[1]
    status, said = preview(f"sweep fedavg {SMALL} {words.replace(removed, '')} {added}")
    assert status == 0 and advice not in said, said


@pytest.mark.slow
@pytest.mark.parametrize(
    "command, advice, removed, added",
    [
        (f"dpsgd {BOARD} --prune", "--tune 16 --tuner tpe", "", "--tune 16 --tuner tpe"),
        (f"dpsgd {BOARD} {RATES} {SEARCH} --baselines stored", "--tune 12 in", SEARCH, "--tune 12"),
        ("afl head.lam=1 --tune 2", "range; remove --tune\n", "--tune 2", ""),
    ],
)
def test_the_advice_suits_the_method_and_benchmark(preview, command, advice, removed, added):
    assert advice in preview(f"sweep {command}")[1]
    status, said = preview(f"sweep {command.replace(removed, '')} {added}")
    assert status == 0, said


@pytest.mark.parametrize(
    "words", ["local.lr=0.1,1 workers=2", "seed=0,1", RATES, "graph.name=ring,complete"]
)
def test_the_sweep_that_a_run_suggests_is_accepted(preview, words):
    graph = "" if "graph" in words else "graph.name=ring"
    _, said = preview(f"run dpsgd {SMALL} {graph} {words}")
    status, said = preview(said.rpartition("fedscale ")[2])
    assert status == 0, said


def test_a_run_suggests_no_sweep_over_its_resources(preview):
    assert " sweep " not in preview(f"run fedavg {SMALL} cpus_per_worker=1,2")[1]


def test_the_last_lines_say_how_pandas_reads_the_results(without_ray, cache, capsys):
    settings = dict(word.split("=") for word in SMALL.split())
    fs.Sweep("fedavg", grid={"local.lr": [0.1, 1]}, seeds=1, overrides=settings).run()
    last_line = capsys.readouterr().out.splitlines()[-1]
    folder, rounds = re.findall(r"\('([^']+)'", last_line)
    assert len(fs.load(folder, "final")) == 2
    assert pd.read_parquet(rounds)["accuracy_mean"].notna().sum() == 2
