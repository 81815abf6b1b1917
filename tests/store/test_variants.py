"""Loops, notebooks and edits never hide or delete a run on a guess.

The test knows the variant, the version of the source and the loss of every run that it starts. It
never looks at hashes.
"""

import linecache
import re
import runpy
import warnings
from collections import defaultdict
from contextlib import nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.store.checkpoints import checkpoint
from fedscale.store.history import edits
from tests.support.edited_project import SMALL, fedscale

pytestmark = pytest.mark.usefixtures("project")
SETTINGS = {key: value for key, value in SMALL.items() if key != "backbone.name"} | {"rounds": 1}
SOURCE = """
from functools import partial
import torch
from torch import nn
import fedscale as fs

class Net(nn.Module):
    def __init__(self, widths=(4,)):
        super().__init__()
        self.hidden, self.out = nn.Linear(60, widths[0]), nn.Linear(widths[0], 10)

    def forward(self, x):
        return {gain} * self.out(self.hidden(x).relu())

def from_global():
    return Net((width,))

def closure(size):
    def build():
        return Net((size,))
    return build

def class_factory(size):
    class Made(Net):
        def __init__(self):
            super().__init__((size,))
    return Made

for width in {widths}:
    for seed in {seeds}:
        torch.manual_seed(seed)
        train(width, seed, {model})
"""
KINDS = {
    "instance": "Net((width,))",
    "sequential": "nn.Sequential(Net((width,)), nn.Identity())",
    "partial": "partial(Net, (width,))",
    "lambda": "lambda: Net((width,))",
    "global": "from_global",
    "closure": "closure(width)",
    "class_factory": "class_factory(width)",
}
_cell_numbers = count()


def execute(source, where, namespace):
    """Run code as a new script, as a notebook's cell, or without any source text."""
    if where == "script":
        Path("train.py").write_text(source)
        runpy.run_path("train.py", namespace)
        return
    name = f"<cell {next(_cell_numbers)}>"
    if where == "notebook":
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
    namespace.setdefault("__name__", "notebook")
    exec(compile(source, name, "exec"), namespace)


class Run(NamedTuple):
    width: int
    gain: int
    seed: int
    loss: float | None  # None unless it has completed


class User:
    def __init__(self, kind, where, sweeps=False):
        self.kind, self.where, self.sweeps = kind, where, sweeps
        self.name = "main" if sweeps else "runs"
        self.folder = f"results/{self.name}"
        self.namespace = {"train": self.train}
        self.gain = 1
        self.runs = {}

    def loop(self, widths, seeds, fault=None):
        model = KINDS[self.kind]
        source = SOURCE.format(gain=self.gain, widths=widths, seeds=seeds, model=model)
        self.fault = fault
        execute(source, self.where, self.namespace)

    def edit(self, widths, seeds, fault=None):
        self.gain = max(run.gain for run in self.runs.values()) + 1
        self.loop(widths, seeds, fault)

    def train(self, width, seed, model):
        settings = SETTINGS | {"backbone": model}
        faults = {"fail": RuntimeError, "interrupt": KeyboardInterrupt}
        faults["diverge"] = fs.DivergedError
        failing = nullcontext()
        if self.fault:
            error = faults[self.fault]("injected")
            failing = mock.patch.object(RoundOrchestrator, "advance", side_effect=error)
        config = fs.preset("fedavg", **settings, seed=seed)
        with failing, suppress(*[faults[self.fault]] if self.fault else []):
            if self.sweeps:
                sweep = fs.Sweep("fedavg", name="main", seeds=[seed], overrides=settings)
                sweep.run(address="local", workers=0, results="results")
            else:
                fs.run(config, results="results")
        loss = None
        if not self.fault:
            (loss,) = load(self.folder, where={"run_id": config.run_id}, replaced=True)[0]["loss"]
        self.runs[config.run_id] = Run(width, self.gain, seed, loss)

    @property
    def completed(self):
        return {run_id: run for run_id, run in self.runs.items() if run.loss is not None}

    def check(self):
        """Check the loaded runs, and return the shown ones and the IDs of the hidden ones."""
        completed = self.completed
        rows, said = load(self.folder, "runs")
        shown = {run_id: completed[run_id] for run_id in rows["run_id"] if run_id in completed}
        hidden = completed.keys() - shown.keys()
        assert all(completed[run_id].gain != self.gain for run_id in hidden)
        repeated = {run.width for run in completed.values() if run.gain == self.gain}
        assert not [
            run for run in shown.values() if run.gain != self.gain and run.width in repeated
        ]
        assert said_to_be_left_out(said) == len(hidden)
        assert completed.keys() <= set(load(self.folder, "runs", replaced=True)[0]["run_id"])
        return shown, hidden

    def check_with_table(self):
        shown, hidden = self.check()
        losses = defaultdict(list)
        for run in shown.values():
            losses[run.width, run.gain].append(run.loss)
        table = fs.compare(self.folder, values="loss")
        cells = table.to_frame().to_numpy(float).ravel()
        means = sorted(map(np.mean, losses.values()))
        assert sorted(cells[~np.isnan(cells)]) == pytest.approx(means)
        assert ("leaves out" in repr(table)) == bool(hidden)

    def clean(self):
        """Clean, also while every difference is mistaken for an edit."""
        before = checkpoint.saved_runs("results", self.name)
        for mistake in (nullcontext(), mock.patch.object(edits, "is_edit", return_value=True)):
            with mistake:
                assert fedscale("runs clean results --yes") == 0
            assert checkpoint.saved_runs("results", self.name) == before >= self.completed.keys()


def load(*arguments, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        rows = fs.load(*arguments, **options)
    return rows, " ".join(str(warning.message) for warning in caught)


def said_to_be_left_out(text):
    return sum(map(int, re.findall(r"leaves out (\d+) .*?replaced=True", text)))


ENDINGS = {
    "failed edit": lambda user: user.edit([4], [0], "fail"),
    "diverged edit": lambda user: user.edit([6], [0], "diverge"),
    "interrupted edit": lambda user: user.edit([6], [0], "interrupt"),
    "second edit": lambda user: user.edit([6], [0]),
    "edit with a new width": lambda user: user.edit([8], [1]),
    "new seed": lambda user: user.loop([4], [1]),
    "repeated width": lambda user: user.loop([6], [0]),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "where", "sweeps", "ending"),
    [
        ("instance", "notebook", False, "failed edit"),
        ("sequential", "script", False, "new seed"),
        ("partial", "script", True, "second edit"),
        ("lambda", "script", False, "diverged edit"),
        ("global", "notebook", False, "edit with a new width"),
        ("closure", "exec", False, "interrupted edit"),
        ("class_factory", "script", False, "repeated width"),
    ],
)
def test_the_three_rules_hold_after_any_history(kind, where, sweeps, ending):
    user = User(kind, where, sweeps)
    user.loop([4], [0, 1])
    user.loop([6], [0])  # The script changes, but the model's source does not.
    user.check()
    user.edit([4], [0])
    user.check_with_table()
    ENDINGS[ending](user)
    user.check()
    user.clean()
