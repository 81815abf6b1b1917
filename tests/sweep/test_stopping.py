"""`fedscale runs stop` and the progress between evaluations."""

import io
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from optuna.trial import TrialState
from rich.console import Console

import fedscale as fs
from fedscale.cli.runs.stopping import stop
from fedscale.cluster import local
from fedscale.store import live_progress
from fedscale.store.io import files, throttle
from fedscale.store.searches import journal
from fedscale.sweep.execution import steering
from fedscale.sweep.output import progress
from tests.support.object_stores import s3_bucket
from tests.support.small_sweeps import after_each_round, assert_same_runs, command, statuses, sweep

pytestmark = [pytest.mark.usefixtures("cache"), pytest.mark.final_table(computed=False)]
GRID = "scaffold rounds=4 eval_every=2 --seeds 0-1"


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(throttle, "LOCAL_INTERVAL_S", 0)
    monkeypatch.setattr(throttle, "REMOTE_INTERVAL_S", 0)


def stopping(folder, is_chosen, selector=""):
    """Stop the first run for which `is_chosen(run, round)` is true."""
    exits = []

    def act(run, round):
        if not exits and is_chosen(run, round):
            exits.append(command(f"runs stop {folder} {selector or run.run_id}"))
            assert exits == [0]

    return after_each_round(act)


def stop_the_first_run(results, capsys):
    folder = files.join(results, "s")
    with stopping(folder, lambda run, round: (run.seed, round) == (0, 3)):
        assert sweep(f"{GRID} --results {results}") == 0
    output = capsys.readouterr().out
    assert "stopped: `fedscale runs stop` ended it after round 3" in output
    assert "resume with:" in output
    assert statuses(folder) == ["stopped", "completed"]


def assert_resumes(results):
    with after_each_round() as trained:
        assert sweep(f"{GRID} --results {results}") == 0
    assert [round for _, round in trained] == [3, 4]


def test_a_stopped_run_resumes_and_the_others_are_undisturbed(without_ray, capsys):
    stop_the_first_run("results", capsys)
    assert command("runs clean results/s status=stopped --yes") == 0  # It keeps the checkpoint.
    assert_resumes("results")
    assert sweep(f"{GRID} --results undisturbed") == 0
    assert_same_runs("results/s", "undisturbed/s")


@pytest.mark.slow
def test_a_run_is_stopped_through_a_bucket(without_ray, capsys):
    with s3_bucket() as (results, _):
        stop_the_first_run(results, capsys)
        assert_resumes(results)


GATED = """
import os
import time

import fedscale as fs


class Gated(fs.Algorithm):
    def broadcast(self, server, client_id):
        while server.round == 3 and not os.path.exists({gate!r}):
            open({gate!r} + str(server.config.seed), "w").close()
            time.sleep(0.1)
        if (server.round, server.config.seed, client_id) == (3, 1, 0):
            time.sleep(1.5)  # The run looks for requests once a second.
        return super().broadcast(server, client_id)
"""


@pytest.mark.slow
def test_one_of_two_simultaneous_runs_is_stopped(tmp_path, monkeypatch, request, capsys):
    monkeypatch.setattr(local, "cpu_count", lambda: 2)
    monkeypatch.setattr("fedscale.core.machine.free_memory", lambda: 2**36)
    gate = tmp_path / "gate"
    Path("gated.py").write_text(GATED.format(gate=str(gate)))
    grid = "gated.py:Gated rounds=6 eval_every=2 --seeds 0-1 --address local"
    has_ended = threading.Event()

    def stop_when_all_train():
        try:
            while len([*tmp_path.glob("gate?")]) < 2 and not has_ended.is_set():
                time.sleep(0.1)
            assert statuses("results/s") == ["running"] * 2
            stop("results/s", ["seed=1"])
        finally:
            gate.touch()

    with ThreadPoolExecutor(1) as user:
        stopped = user.submit(stop_when_all_train)
        try:
            assert sweep(grid) == 0
        finally:
            has_ended.set()
        stopped.result()
    assert statuses("results/s") == ["completed", "stopped"]

    request.getfixturevalue("without_ray")
    assert sweep(f"{grid} --results undisturbed") == 0
    assert sweep(grid) == 0
    assert_same_runs("results/s", "undisturbed/s")
    assert sweep(grid.replace("rounds=6", "rounds=8")) == 0  # Ray's processes have observed them.
    assert "2 runs resume from the checkpoints of shorter runs" in capsys.readouterr().out


def test_settings_also_stop_the_runs_that_have_not_started(without_ray):
    with stopping("results", lambda run, round: round == 1, "local.lr=2e-1") as trained:
        assert sweep("fedavg local.lr=0.2,0.1 rounds=2 --seeds 0-1") == 0
    runs = fs.load("results/s", "runs")
    assert runs.groupby("local.lr")["status"].agg(set).to_dict() == {
        0.1: {"completed"},
        0.2: {"stopped"},
    }
    assert len(trained) == 1 + 2 * 2


@pytest.mark.slow_except("--search optuna --num-samples 2")
@pytest.mark.parametrize("how", ["--search optuna --num-samples 2", "--tune 2", "--tune 2 --prune"])
def test_a_search_counts_a_stopped_run_as_pruned(without_ray, how):
    search = f"fedavg local.lr=0.01..1:log rounds=2 eval_every=2 --seeds 0-1 {how}"
    with stopping("results", lambda run, round: round == 1) as trained:
        assert sweep(search) == 0
    (log,) = Path("results").rglob(journal.NAME)
    runs = fs.load(Path(*log.parts[:2]), "runs", replaced=True).set_index("run_id")
    assert runs.loc[trained[0][0], "status"] == "pruned"
    states = [trial.state for trial in journal.load_study(log.parent).trials]
    assert states[0] == TrialState.PRUNED and TrialState.COMPLETE in states
    with after_each_round() as trained:
        assert sweep(search) == 0
    assert not trained


def test_a_stop_that_cannot_act_is_refused(without_ray, capsys):
    exits = []

    def stop_completed(run, round):
        if run.seed == 1:
            exits.append(command("runs stop results/s status=completed"))

    with after_each_round(stop_completed):
        assert sweep("fedavg rounds=1 --seeds 0-1") == 0
    assert exits == [2] and "no running run matches" in capsys.readouterr().err
    assert command("runs stop results/s seed=1") == 2
    assert "no sweep is running there" in capsys.readouterr().err


def test_a_round_that_ends_too_soon_is_published_later(tmp_path, monkeypatch):
    monkeypatch.setattr(throttle, "LOCAL_INTERVAL_S", 0.05)
    writer = live_progress.ProgressWriter(str(tmp_path), "run")
    writer.update(live_progress.LiveProgress(1, 0.5))
    if writer._timer:
        writer._timer.join()
    assert live_progress.read(tmp_path, "run") == (1, 0.5)
    writer.close()
    assert live_progress.read(tmp_path, "run") is None


def test_watch_and_the_log_show_the_round_and_loss_between_evaluations(
    without_ray, monkeypatch, capsys
):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0)
    log = io.StringIO()
    display = progress.Display(Console(file=log), 9, 1, "", "max", complete=print)

    def look(run, round):
        if round == 3:
            assert command("watch results --once") == 0
            lines = steering.describe_running("results/s", [run], title=lambda run: run.run_id)
            display.log_overview(lambda: lines)

    with after_each_round(look):
        assert sweep("fedavg rounds=9 eval_every=5 --seeds 0") == 0
    loss = fs.load("results/s", where={"round": 3})["loss"].item()
    assert re.search(rf"3/9 +│ {loss:.3g} ", capsys.readouterr().out)
    assert f"round 3/9, loss {loss:.4g}" in log.getvalue()
    assert not [*Path("results/s").glob("_progress/*")]
