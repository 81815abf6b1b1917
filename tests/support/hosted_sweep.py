"""A tuned sweep whose code and data exist only on the head, and the comparison of its results."""

import re
import shlex
import sys
import time

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.store.checkpoints import checkpoint
from fedscale.store.searches import tuning
from fedscale.sweep.options import run_command
from tests.support.hosts import ADDRESSES
from tests.support.inline_tune import inline_tune
from tests.support.tiny_run import same, untimed

METHOD = """
import time
from pathlib import Path

import fedscale as fs


class Mine(fs.Algorithm):
    def aggregate(self, server, updates):
        import labtools

        time.sleep(labtools.parse(Path("pause").read_text()))
        super().aggregate(server, updates)


class OnEveryWorker(Mine):
    def client_update(self, client, message):
        import labtools

        labtools.parse(Path("pause").read_text())
        return super().client_update(client, message)
"""
PACKAGE = "site-packages/labtools.py"
PAUSE = "project/pause"
"""The seconds that each round takes, in a file that the method reads by a relative path."""
COMMAND = (
    "sweep mine.py:{method} data.name=sites.csv data.partition=natural backbone.name=linear "
    "regime.participation=1 rounds=3 eval_every=1 gpus_per_worker={gpus} --name main "
)
DOWNLOAD = "import sys; from pyarrow import fs; fs.copy_files(*sys.argv[1:], use_threads=False)"


def set_up_worker(disk, pause=0.0):
    for name, text in {PACKAGE: "parse = float", PAUSE: str(pause)}.items():
        (disk / name).parent.mkdir(parents=True, exist_ok=True)
        (disk / name).write_text(text)


def set_up_head(disk):
    set_up_worker(disk)
    (disk / "project/mine.py").write_text(METHOD)
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(600, 4)).round(3)).add_prefix("f")
    table["label"] = np.where(table["f0"] > table["f1"], "ill", "well")
    table["hospital"] = np.resize(["bern", "oslo", "rome"], len(table))
    table.to_csv(disk / "project/sites.csv", index=False)


def run_undisturbed(disk, options):
    """Run the sweep in this process, and return its results folder."""
    set_up_head(disk)
    with inline_tune(), pytest.MonkeyPatch.context() as patch:
        patch.chdir(disk / "project")
        patch.syspath_prepend(disk / "site-packages")
        assert run_command(cli, (COMMAND.format(method="Mine", gpus=0) + options).split()) == 0
    del sys.modules["labtools"]
    return disk / "project/results"


class Driver:
    """The sweep's command on the head."""

    def __init__(self, head, results, options, method="Mine", gpus=0):
        self.head, self.results, self.log = head, shlex.quote(results), head.disk / "sweep.log"
        options += f" --results {self.results} --address {ADDRESSES['head']}:6379"
        with self.log.open("w") as log:
            arguments = COMMAND.format(method=method, gpus=gpus) + options
            command = f"cd project; exec python -m fedscale.cli {arguments}"
            self.process = head.start(command, stdout=log)

    @property
    def output(self):
        return self.log.read_text()

    def wait_for(self, pattern, count=1):
        """Wait until the output matches `count` times; return False if the command ends first."""
        while len(re.findall(pattern, self.output)) < count:
            if self.process.poll() is not None:
                return False
            time.sleep(0.1)
        return True

    def download(self):
        """Wait for the command to succeed, and return a copy of its results folder."""
        assert self.process.wait() == 0, self.output
        self.head.run(f"mkdir copy; python -c '{DOWNLOAD}' {self.results} ~/copy")
        return self.head.disk / "copy"


def assert_same_results(actual, expected):
    """Compare the winners, rows and models of two results folders exactly."""
    assert tuning.read(actual / "main") == tuning.read(expected / "main") != []
    for name in ("main-validation", "main"):
        folders = actual / name, expected / name
        for table in ("rounds", "clients"):
            # These columns hold the location of the files, or of the run.
            left, right = (
                untimed(fs.load(folder, table)).filter(regex=r"^(?!host$|(data|algorithm)\.name$)")
                for folder in folders
            )
            pd.testing.assert_frame_equal(left, right, check_exact=True)
        for run_id in right["run_id"].unique():
            left_model, right_model = (checkpoint.read(folder, run_id) for folder in folders)
            assert left_model.round == right_model.round
            assert same(left_model.payload, right_model.payload)
