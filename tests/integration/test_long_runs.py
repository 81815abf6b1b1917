"""Long runs and large sweeps keep their memory use flat and lose no results."""

import gc
import subprocess
import sys
from contextlib import suppress

import numpy as np
import pandas as pd
import psutil
import pytest

import fedscale
from fedscale.cli.main import cli
from fedscale.store.parquet import packs
from fedscale.sweep.options import run_command
from tests.engine.test_methods import config
from tests.engine.test_methods import run as start
from tests.support.tiny_run import finish

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("small_transformers"),
]

RUNS, PACK_SIZE = 18, 10
WITH_SMALL_PACKS = f"""
from fedscale.cli.main import main
from fedscale.store.parquet import packs

packs.SIZE = {PACK_SIZE}
main()
"""


def resident():
    gc.collect()
    return psutil.Process().memory_info().rss / 2**20


def growth(step, count):
    """Return the growth of the memory in MiB over `count` calls of `step`, after a warm-up."""

    def median_of_three_steps():
        samples = []
        for _ in range(3):
            step()
            samples.append(resident())
        return np.median(samples)

    for _ in range(2):
        step()
    before = median_of_three_steps()
    for _ in range(count - 3):
        step()
    return median_of_three_steps() - before


@pytest.mark.parametrize("method", ["dfrost", "ssdfl"])
def test_memory_is_flat_over_many_rounds(method, tmp_path):
    run = start(config(method, rounds=200, eval_every=5), str(tmp_path))
    assert growth(run.advance, 20) < 10  # Each call trains five rounds.


def test_memory_is_flat_over_many_runs_in_one_process():
    seeds = iter(range(100))
    assert growth(lambda: finish(start(config("dfrost", seed=next(seeds)))), 10) < 10


def test_packed_and_unpacked_runs_survive_a_kill(tmp_path, without_ray, monkeypatch):
    """Every run is stored exactly once, although the sweep and its child processes are killed."""
    monkeypatch.setattr(packs, "SIZE", PACK_SIZE)
    words = ["sweep", "dpsgd", "--address", "local", "--workers", "0", "--seeds", f"0-{RUNS - 1}"]
    words += ["--name", "many", "--results", str(tmp_path), "rounds=1", "eval_every=1"]
    words += ["data.clients=4", "data.train_size=80", "data.test_size=10", "graph.name=ring"]
    words += ["data.name=synthetic", "backbone.name=linear", "data.partition=iid"]
    command = [sys.executable, "-c", WITH_SMALL_PACKS, *words]
    driver = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert any(f"run {PACK_SIZE + 2}/{RUNS}" in line for line in driver.stdout)
    children = psutil.Process(driver.pid).children(recursive=True)
    for process in [psutil.Process(driver.pid), *children]:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    driver.communicate()
    assert driver.returncode == -9
    assert run_command(cli, words) == 0
    runs = fedscale.load(tmp_path / "many", "runs")
    assert sorted(runs["seed"]) == list(range(RUNS)) and (runs["status"] == "completed").all()
    assert sorted(fedscale.load(tmp_path / "many")["seed"]) == list(range(RUNS))
    assert len(pd.read_parquet(tmp_path / "many" / "rounds")) == RUNS
    assert len(list((tmp_path / "many" / "rounds").iterdir())) <= 4
