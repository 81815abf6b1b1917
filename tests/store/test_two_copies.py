"""A stateful property test: two copies of a results folder diverge, and merge in either direction.

The model keeps each copy's set of runs, and which versions of the code and data preceded which.
The expected numbers come from separate runs that use no results folder. Both authors also
pretrain and fine-tune the same seeds in a loop, on processors that round differently.
"""

import os
import random
import shutil
import warnings
from itertools import count
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from tests.support.edited_project import SMALL, fedscale, write_method
from tests.support.shared_project import TABLE, copy_over, other_rounding, write_rows

RATES = (0.1, 0.3)
CELL = ["method", "local.lr", "algorithm.code", "data.sha256"]
HEAD = {"warm_start.path": "results/runs", "warm_start.run": "fedavg", "backbone.train": "head"}
INPUTS = np.ones((1, 60), "f4")


class Run(NamedTuple):
    lr: float
    versions: tuple  # of the code and of the data
    loss: float


class Author:
    def __init__(self, folder, rng, numbers, ancestors):
        folder.mkdir()
        self.folder, self.rng, self.numbers, self.ancestors = folder, rng, numbers, ancestors
        self.versions = [1, 2]
        self.runs = {}  # run ID → Run
        self.warm_starts = {}  # run ID → (the ID of its source, its loss)
        self.fine_tuned = {}  # run ID → (its seed, its logits)

    def command(self, line):
        os.chdir(self.folder)
        write_method(1 + self.versions[0] / 10)
        write_rows(self.versions[1])
        settings = " ".join(f"{key}={value}" for key, value in TABLE.items())
        assert fedscale(f"sweep {line} {settings} --workers 0 --address local") == 0

    def train(self, rates, seed):
        listed = ",".join(map(str, rates))
        self.command(f"mine.py:Mine local.lr={listed} --seeds {seed}-{seed} --name main")
        for lr in rates:
            config = fs.preset("mine.py:Mine", **TABLE, **{"local.lr": lr, "seed": seed})
            self.runs[config.run_id] = Run(lr, tuple(self.versions), fs.run(config).summary["loss"])
            self.last_id = config.run_id

    def rerun_partly(self):
        self.train([self.rng.choice(RATES)], self.rng.randrange(2))

    def edit(self, *kinds):
        for kind in kinds:
            self.versions[kind] = next(self.numbers)
            self.ancestors[self.versions[kind]] = {run.versions[kind] for run in self.runs.values()}
        self.rerun_partly()

    def edit_code(self):
        self.edit(0)

    def edit_data(self):
        self.edit(1)

    def warm_start(self):
        start = {"warm_start.path": "results/main", "warm_start.run": self.last_id}
        words = " ".join(f"{key}={value}" for key, value in start.items())
        self.command(f"fedavg {words} --seeds 0 --name warm")
        config = fs.preset("fedavg", **TABLE | start)
        self.warm_starts[config.run_id] = (self.last_id, fs.run(config).summary["loss"])

    def fine_tune_next_seed(self):
        os.chdir(self.folder)
        seed = len({seed for seed, _ in self.fine_tuned.values()})
        settings = SMALL | {"backbone.name": "mlp", "rounds": 1, "seed": seed}
        with other_rounding(1e-6 if self.folder.name == "b" else 0):
            fs.run(fs.preset("fedavg", **settings), results="results")
            run = fs.run(fs.preset("fedprox", **settings | HEAD), results="results")
        self.fine_tuned[run.config.run_id] = (seed, fs.load_model(run)(INPUTS))

    def check_fine_tuned(self):
        folder = self.folder / "results/runs"
        loaded = fs.load(folder, "runs", {"method": "fedprox"})
        assert sorted(loaded["run_id"]) == sorted(self.fine_tuned)
        for run_id, (_, logits) in self.fine_tuned.items():
            assert fs.load_model(folder, run=run_id)(INPUTS).equal(logits)

    def clean(self):
        assert fedscale(f"runs clean {self.folder}/results --yes") == 0

    def status(self, run):
        def is_later(other):
            pairs = zip(other.versions, run.versions, strict=True)
            return [old in self.ancestors.get(new, ()) for new, old in pairs if new != old]

        later = [other for other in self.runs.values() if any(is_later(other))]
        if any(other.lr == run.lr and all(is_later(other)) for other in later):
            return "superseded"
        return "stale" if later else "current"

    def load_model(self, run_id):
        if run_id in self.warm_starts:
            return fs.load_model(self.folder / "results/warm", run=run_id)
        write_method(1 + self.runs[run_id].versions[0] / 10)
        return fs.load_model(self.folder / "results/main", run=run_id, algorithm="mine.py:Mine")

    def check_models(self):
        """Load the model of each run that is not superseded, or from which another has started."""
        self.check_fine_tuned()
        sources = {source for source, _ in self.warm_starts.values()}
        in_use = {key for key, run in self.runs.items() if self.status(run) != "superseded"}
        for run_id in sorted({*in_use, *sources, *self.warm_starts}):
            self.load_model(run_id)

    def check(self):
        """Compare the folder with the model, and return its table."""
        results = self.folder / "results"
        expected = {key: (self.status(run), run.loss) for key, run in self.runs.items()}
        for run_id, (source, loss) in self.warm_starts.items():
            expected[run_id] = (expected[source][0].replace("superseded", "stale"), loss)
        where = {"round": 2, "sweep": ["main", "warm"]}
        last = fs.load(results, where=where, replaced=True).set_index("run_id")
        assert sorted(last.index) == sorted(expected)
        for run_id, (status, loss) in expected.items():
            assert last.loc[run_id, ["version_status", "loss"]].tolist() == [
                status,
                pytest.approx(loss),
            ]
        assert {*pd.read_parquet(results / "main/rounds")["run_id"]} == self.runs.keys()

        means = fs.load(results / "main", where={"round": 2}).groupby(CELL)["loss"].mean()
        table = fs.compare(results, "main", columns="local.lr", values="loss")
        cells = table.to_frame().to_numpy(float).ravel()
        assert sorted(cells[~np.isnan(cells)]) == pytest.approx(sorted(means))
        return repr(table)


def exchange(first, second):
    """Copy each author's results over those of the other, as they were before."""
    copy_over(first.folder / "results", first.folder / "sent")
    copy_over(second.folder / "results", first.folder / "results")
    copy_over(first.folder / "sent", second.folder / "results")
    shutil.rmtree(first.folder / "sent")
    for ours, theirs in ((first, second), (second, first)):
        ours.runs |= theirs.runs
        ours.warm_starts |= theirs.warm_starts
        ours.fine_tuned |= theirs.fine_tuned


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0])  # Each further history takes about half a minute.
def test_merging_loses_nothing_and_has_no_direction(project, seed):
    warnings.simplefilter("ignore")
    rng, numbers, ancestors = random.Random(seed), count(3), {}
    first, second = authors = [Author(project / name, rng, numbers, ancestors) for name in "ab"]
    for author in authors:
        author.train(RATES, seed=0)
    steps = [first.edit_code, second.edit_code, first.warm_start, second.warm_start]
    steps += [rng.choice(authors).edit_data, second.rerun_partly, first.clean, second.clean]
    steps += [first.fine_tune_next_seed, second.fine_tune_next_seed, second.fine_tune_next_seed]
    rng.shuffle(steps)
    for step in steps:
        print("step:", step.__self__.folder.name, step.__name__)
        step()
    exchange(first, second)
    assert first.check() == second.check()
    first.check_fine_tuned()

    first.edit(0, 1)  # This settles all differences.
    first.train(RATES, seed=0)
    first.warm_start()
    first.fine_tune_next_seed()
    assert len(first.fine_tuned) == 4, "rounding gave the two runs of seed 0 different sources"
    for author in authors:
        author.clean()
    exchange(first, second)
    second.check()
    second.check_models()
    assert {*fs.load(second.folder / "results/main")["version_status"]} == {"current"}
