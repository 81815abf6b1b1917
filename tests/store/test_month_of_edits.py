"""A stateful property test: after any history, a table is that of a fresh folder or is marked.

The model knows only which cells were trained with which version of the file. The expected numbers
come from separate runs that use no results folder.
"""

import random
import sys
import warnings
from collections import defaultdict
from itertools import product
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator
from tests.support.edited_project import SMALL, fedscale, sweep, write_method

DATASET = "data.synthetic_alpha"


class Project:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.versions = [1]  # The last one is in the file.
        self.methods, self.datasets, self.seeds = ["Mine"], [1.0], 1
        self.used = defaultdict(list)  # sweep → the versions that its commands used, in order
        self.latest = None
        self.stored = defaultdict(dict)  # (sweep, method, dataset, version) → {seed: completed}
        self.fresh = {}
        self.stale_tables = 0
        self.compared = {}  # sweep → the cells and stale cells of its last table
        write_method(1)

    def edit(self):
        self.versions.append(max(self.versions) + 1)
        self.try_version()

    def revert(self):
        self.versions.append(self.versions[-2])
        self.try_version()

    def try_version(self):
        write_method(self.versions[-1])
        self.train(["Mine"], [self.rng.choice(self.datasets)], self.rng.randint(1, self.seeds))

    def add_method(self):
        self.methods.append(["fedavg", "fedavgm"][len(self.methods) - 1])
        self.train(self.methods[-1:], self.datasets, self.seeds)

    def add_seed(self):
        self.seeds += 1
        self.train(self.methods, [self.rng.choice(self.datasets)], self.seeds)

    def add_dataset(self):
        self.datasets.append(self.datasets[-1] + 1)
        self.train(self.methods, self.datasets[-1:], self.seeds, name="main")

    def interrupt(self):
        """Edit the code, and press Ctrl-C after the first round of its first run."""
        self.versions.append(max(self.versions) + 1)
        write_method(self.versions[-1])
        advance = RoundOrchestrator.advance

        def interrupted(orchestrator):
            advance(orchestrator)
            raise KeyboardInterrupt

        dataset = self.rng.choice(self.datasets)
        with mock.patch.object(RoundOrchestrator, "advance", interrupted):
            assert self.command(["Mine"], [dataset], 1, "main") == 130
        self.stored["main", "Mine", dataset, self.latest][0] = False

    def clean(self):
        """Add a search, whose losing trial is the only run that loses its model."""
        assert sweep("fedavg local.lr=0.01..1 --search optuna --num-samples 2 --seeds 0", "s") == 0
        best = fs.load_study("results/s").best_trial.user_attrs["trial"]
        (loser,) = fs.load("results/s", "runs").query(f"trial != {best}")["run_id"]
        before = set(Path("results").glob("*/_state/*.safetensors"))
        assert fedscale("runs clean --yes") == 0
        assert [path.stem.partition("~")[0] for path in before if not path.exists()] == [loser]

    def remove_superseded(self):
        superseded = self.stored.keys() - self.shown()
        status = fedscale("runs remove results version_status=superseded --yes")
        assert status == (0 if superseded else 2)
        for cell in superseded:
            del self.stored[cell]

    def repeat_everything(self):
        self.train(self.methods, self.datasets, self.seeds, name="main")

    def command(self, methods, datasets, seeds, name):
        sys.modules.pop("mine", None)  # Each command stands for a new process.
        if "Mine" in methods:
            self.latest = self.versions[-1]
            self.used[name].append(self.latest)
        listed = ",".join(methods).replace("Mine", self.rng.choice(["mine.py:Mine", "mine:Mine"]))
        grid = f"{DATASET}={','.join(map(str, datasets))}"
        return sweep(f"{listed} {grid} --seeds 0-{seeds - 1}", name)

    def train(self, methods, datasets, seeds, name=None):
        name = name or self.rng.choice(["main", "main", "other"])
        assert self.command(methods, datasets, seeds, name) == 0
        for method, dataset, seed in product(methods, datasets, range(seeds)):
            version = self.latest if method == "Mine" else None
            self.stored[name, method, dataset, version][seed] = True
            if (method, dataset, version, seed) not in self.fresh:
                settings = {**SMALL, DATASET: dataset, "seed": seed}
                config = fs.preset(method.replace("Mine", "mine.py:Mine"), **settings)
                self.fresh[method, dataset, version, seed] = fs.run(config).summary["loss"]

    def shown(self):
        """Return each cell in the version that its sweep used last."""
        cells = {}
        for cell in {key[:3] for key in self.stored}:
            for version in [None, *self.used[cell[0]]]:
                if (*cell, version) in self.stored:
                    cells[cell] = (*cell, version)
        return set(cells.values())

    def check(self, name):
        expected, stale = {}, set()
        for cell in sorted(key for key in self.shown() if key[0] == name):
            _, method, dataset, version = cell
            if seeds := [seed for seed, is_completed in self.stored[cell].items() if is_completed]:
                expected[method, dataset] = np.mean([self.fresh[(*cell[1:], s)] for s in seeds])
                if version not in (None, self.latest):
                    stale.add((method, dataset))
        if not expected:
            return
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            last = fs.load(f"results/{name}", where={"status": "completed", "round": 2})
        assert any("To rerun: fedscale" in str(each.message) for each in caught) == bool(stale)
        assert last.groupby(["method", DATASET])["loss"].mean().to_dict() == pytest.approx(expected)
        marked = last[last["version_status"] == "stale"]
        assert set(zip(marked["method"], marked[DATASET], strict=True)) == stale

        if self.compared.get(name) != (expected, stale):
            self.compared[name] = expected, stale
            self.check_table(name, expected, stale)

    def check_table(self, name, expected, stale):
        table = fs.compare("results", name, columns=DATASET, values="loss")
        cells = table.to_frame().to_numpy(float).ravel()
        assert sorted(cells[~np.isnan(cells)]) == pytest.approx(sorted(expected.values()))
        is_marked = "earlier version" in table.to_markdown()
        versions = {key[3] for key in self.shown() if key[0] == name}
        if stale or versions <= {None, self.latest}:  # Unfinished stale runs may be noted or not.
            assert is_marked == bool(stale)
        self.stale_tables += bool(stale)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0])  # Each further history takes about half a minute.
def test_tables_and_pandas_stay_right(project, seed):
    user = Project(seed)
    steps = [user.edit, user.revert, user.revert, user.interrupt, user.remove_superseded]
    steps += [user.add_method, user.add_seed, user.add_dataset, user.clean]
    user.rng.shuffle(steps)
    for step in [
        user.repeat_everything,
        user.add_dataset,
        user.edit,
        *steps,
        user.repeat_everything,
    ]:
        print("step:", step.__name__)
        step()
        for name in ("main", "other"):
            user.check(name)
    assert user.stale_tables
    assert set(fs.load("results/main")["version_status"]) == {"current"}
