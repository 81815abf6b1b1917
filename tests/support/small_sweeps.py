"""Run tiny sweeps from the command line, act between their rounds, and compare their results."""

from contextlib import contextmanager

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.store.checkpoints import verified_checkpoint
from fedscale.sweep.options import run_command
from tests.support.tiny_run import same, untimed

SMALL = (
    "data.name=synthetic backbone.name=linear data.clients=4 data.partition=iid "
    "data.train_size=80 data.test_size=20 regime.participation=1"
)


def command(text):
    return run_command(cli, text.split())


def sweep(text, name="s"):
    return command(f"sweep {text} {SMALL} --name {name}")


@contextmanager
def after_each_round(action=lambda run, round: None):
    """Call `action` with a run's configuration and round; yield a list of all (run ID, round)."""
    collect = RoundOrchestrator._collect
    trained = []

    def observed(self, pending):
        row = collect(self, pending)
        trained.append((self.config.run_id, row["round"]))
        action(self.config, row["round"])
        return row

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RoundOrchestrator, "_collect", observed)
        yield trained


def interrupt_at(seed, last_round):
    def interrupt(run, round):
        if (run.seed, round) == (seed, last_round):
            raise KeyboardInterrupt

    return after_each_round(interrupt)


def statuses(folder):
    return fs.load(folder, "runs").sort_values("seed")["status"].tolist()


def assert_same_runs(first, second, **where):
    """Check that two sweeps have the same rows and the same final models."""
    for table in ("rounds", "clients"):
        frames = [untimed(fs.load(folder, table, where=where)) for folder in (first, second)]
        pd.testing.assert_frame_equal(*frames, check_exact=True, check_like=True)
    for run_id in frames[0]["run_id"].unique():
        assert same(payload(first, run_id), payload(second, run_id))


def payload(folder, run_id):
    """Return a run's final state, without building its custom components."""
    return dict(verified_checkpoint.of_results(folder, run_id).payload)
