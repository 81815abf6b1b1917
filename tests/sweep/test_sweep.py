"""Sweeps by Ray Tune: grid, search, reuse, resume after a kill, what is printed and written."""

import importlib.machinery
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale
from fedscale.config import ConfigError
from fedscale.sweep import Request, Sweep, tune_runner
from fedscale.sweep.interrupt import same_command, typed
from fedscale.sweep.plan import Plan
from fedscale.sweep.running import run as run_plan
from tests.support.tiny_run import config, finish, orchestrator, untimed, words

ROOT = Path(__file__).parents[2]
SCRIPT = str(ROOT / "sweeps" / "dfrost_eps.py")
SMALL = words(rounds=2, eval_every=1)


def command(results, *flags, keys=SMALL):
    places = ["--results", str(results), "--address", "local"]
    return [sys.executable, SCRIPT, *places, "--seeds", "0", *flags, *keys]


def run(results, *flags, keys=SMALL):
    return subprocess.run(
        command(results, *flags, keys=keys), capture_output=True, text=True, timeout=280
    )


@pytest.fixture
def here(monkeypatch, capsys):
    """Run the script in this process; return its status and what it says."""

    def run(words):
        monkeypatch.setattr(sys, "argv", words)
        with pytest.raises(SystemExit) as ended:
            runpy.run_path(SCRIPT, run_name="__main__")
        return ended.value.code or 0, capsys.readouterr()

    return run


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    results = tmp_path_factory.mktemp("a folder with spaces") / "results"
    return results, run(results)


def test_grid_ends_with_table_figure_and_records(grid):
    results, done = grid
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    for epsilon in ("0.01", "0.1", "0.5", "index-wise mean"):
        assert re.search(rf"│ +{re.escape(epsilon)} +│|{epsilon}", done.stdout)
    assert "run 4/4" in done.stdout and "accuracy %" in done.stdout
    assert (results / "figures" / "dfrost_eps.png").stat().st_size > 10_000
    assert (results / "figures" / "dfrost_eps.svg").exists()
    rounds = pd.read_parquet(results / "dfrost_eps" / "rounds")
    assert rounds.groupby("run_id", observed=True)["round"].apply(list).map(len).eq(2).all()
    assert rounds["run_id"].nunique() == 4
    assert len(pd.read_parquet(results / "dfrost_eps" / "clients")) == 4 * 2 * 8
    runs = fedscale.load(results / "dfrost_eps", "runs")
    assert (runs["status"] == "completed").all()
    assert sorted(runs.loc[runs["label"] == "", "merge.epsilon"]) == [0.01, 0.1, 0.5]
    assert runs.loc[runs["label"] != "", "merge.name"].tolist() == ["mean"]


def test_a_trial_computes_what_a_single_run_computes(grid):
    results, _ = grid
    keys = {"merge.epsilon": 0.1, "workers": 0}
    c = config(rounds=2, eval_every=1, **keys)
    alone = fedscale.run(c)
    stored = fedscale.load(results / "dfrost_eps", where={"run_id": c.run_id})
    columns = list(untimed(alone.rounds).columns)
    plain = alone.rounds[columns].where(alone.rounds[columns].notna(), np.nan)
    pd.testing.assert_frame_equal(stored[columns], plain, check_dtype=False)


def test_what_would_raise_again_fails_the_run_once(tmp_path):
    from fedscale.sweep.trial import Shared, Trial

    keys = {"data.partition": "labels_per_client", "data.labels_per_client": 9, "workers": 0}
    bad = config(**keys, **{"data.train_size": 10, "data.clients": 8})
    trial = Trial.__new__(Trial)
    shared = Shared(str(tmp_path), "s", "accuracy_mean", 0.0, 0, False, {}, {}, (), {})
    trial.setup({"runs": [bad]}, shared)
    told = trial.step()
    assert (told["status"], told["done"]) == ("failed", True)
    assert told["reason"].startswith("ValueError: data.labels_per_client=9: 2 clients need 18")
    (row,) = fedscale.load(tmp_path / "s", "runs").itertuples()
    assert row.status == "failed" and row.reason == told["reason"]


def test_complete_runs_are_reused(grid, here):
    results, _ = grid
    before = fedscale.load(results / "dfrost_eps", "runs")
    status, said = here(command(results)[1:])
    assert status == 0 and "4 of 4 runs are complete" in said.out
    pd.testing.assert_frame_equal(fedscale.load(results / "dfrost_eps", "runs"), before)


def test_dry_run_starts_and_writes_nothing(tmp_path):
    done = run(tmp_path / "none", "--scale", "paper", "--dry-run", keys=[])
    assert done.returncode == 0 and done.stderr == ""
    for line in ("data.name = five", "backbone.name = vit_b32", "data.clients = 50", "runs: 4"):
        assert line in done.stdout
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--seeds", "0,0"], "seeds=0,0"),
        (["--seeds", "-1"], "seeds=-1"),
        (["--seeds", "a"], "seeds=a"),
        (["--num-samples", "0"], "0"),
        (["--search", "random"], "'grid', 'optuna'"),
        (["--scale", "huge"], "'paper', 'offline'"),
        (["merge.epsilon=0.3"], "merge.epsilon=0.3"),
        (["seed=3"], "--seeds 3"),
        (["workers=2"], "--workers 2"),
        (["scale=paper"], "scale=paper"),
        (["method=evil"], "method=evil"),
        (["--results", ""], "results="),
        (["--results=~nobody-of-that-name/x"], "no such user"),
        (["--results", "file:///proc/none"], "results="),
        (["--address", "localhost:²"], "address=localhost:²"),
        (["--address", "nowhere"], "address=nowhere"),
        (["rounds=0"], "rounds=0"),
        (["--results", "/proc/none"], "results=/proc/none"),
        (["backbone.weights=/none.safetensors"], "backbone.weights=/none.safetensors"),
        (["--workers", "1000"], "workers=1000"),
        (["--workers", "8", "cpus_per_worker=1024"], "workers=8"),
    ],
)
def test_bad_flags_are_one_line(flags, says, tmp_path, here, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))  # not a cluster of tests beside this one
    status, said = here([SCRIPT, *flags])
    assert status == 2, said.out
    assert said.err.count("\n") == 1 and says in said.err


def test_what_is_refused_takes_no_records_away(grid, here):
    results, _ = grid
    before = fedscale.load(results / "dfrost_eps", "runs")
    missing = words(rounds=2, eval_every=1, **{"backbone.weights": "/none.safetensors"})
    for flags, keys in ((["--fresh"], missing), (["--fresh", "--workers", "9"], SMALL)):
        assert here(command(results, *flags, keys=keys)[1:])[0] == 2
    # All is well but for the records: a folder where the lock should be.
    (results / "dfrost_eps" / "_lock").unlink()
    (results / "dfrost_eps" / "_lock").mkdir()
    status, said = here(command(results, "--fresh")[1:])
    assert status == 2 and "_lock cannot be locked" in said.err
    assert said.err.count("\n") == 1
    (results / "dfrost_eps" / "_lock").rmdir()
    pd.testing.assert_frame_equal(fedscale.load(results / "dfrost_eps", "runs"), before)


def test_a_file_in_place_of_a_sweeps_folder_is_one_line(tmp_path, here):
    (tmp_path / "dfrost_eps").write_text("mine")
    status, said = here(command(tmp_path)[1:])
    assert status == 2 and said.err.count("\n") == 1
    assert "results=" in said.err and "dfrost_eps" in said.err


def test_a_path_as_a_uri_is_a_shared_disk_with_the_paths_lock(tmp_path):
    sweep = Sweep("dfrost", name="small", report=lambda results, name: [])
    asked = {"overrides": {"rounds": 1}, "workers": 0, "seeds": (0,)}
    plain, uri = (
        Plan.make(sweep, Request(results=f"{before}{tmp_path}", **asked))
        for before in ("", "file://")
    )
    assert plain.folder == uri.folder == f"{tmp_path}/small"
    assert uri.request.shared_path and not plain.request.shared_path
    with plain.only_writer(), pytest.raises(ConfigError, match="another sweep"), uri.only_writer():
        pass


def test_a_sweep_whose_folder_another_took_stops_in_order(tmp_path, capsys, monkeypatch):
    sweep = Sweep("dfrost", name="small", report=lambda results, name: [])

    def taken(plan, console, stop):
        finish(orchestrator(config(workers=0), str(tmp_path)))
        (tmp_path / "tiny" / "_live").rename(tmp_path / "small" / "_live")
        plan._give_way()
        time.sleep(10)

    monkeypatch.setattr(tune_runner, "execute", taken)
    request = Request(results=str(tmp_path), overrides={"rounds": 1}, workers=0, seeds=(0,))
    assert run_plan(Plan.make(sweep, request)) == 130
    out = capsys.readouterr().out
    assert "another sweep writes there now" in out and "0 of 1 runs are complete" in out
    assert not (tmp_path / "small" / "runs").exists(), "the other sweep packs"


def test_ctrl_c_that_a_library_swallows_still_stops(tmp_path, capsys, monkeypatch):
    sweep = Sweep("dfrost", name="small", report=lambda results, name: [])

    def swallow(config):
        try:
            signal.raise_signal(signal.SIGINT)
        except BaseException:
            return None

    monkeypatch.setattr("fedscale.engine.problems.load_problem", swallow)
    request = Request(
        results=str(tmp_path), overrides={"rounds": 1}, workers=0, seeds=(0,), address="local"
    )
    before = signal.getsignal(signal.SIGINT)  # ignored, where the tests run in the background
    assert run_plan(Plan.make(sweep, request)) == 130
    assert "0 of 1 runs are complete" in capsys.readouterr().out
    assert signal.getsignal(signal.SIGINT) is before


def test_commands_to_type_work_from_a_folder_with_a_space(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/my files/bin/python")
    said = typed("python sweeps/a.py, or fedscale report results")
    assert said == "'/my files/bin/python' sweeps/a.py, or '/my files/bin/fedscale' report results"


def killed_midway(results):
    """Kill a sweep once it has written a round; return whether it had not ended before."""
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    started = subprocess.Popen(command(results), **quiet)
    written = (results / "dfrost_eps").glob
    while not list(written("_live/*/rounds-*")) and started.poll() is None:
        time.sleep(0.01)
    started.kill()
    started.wait()
    return bool(list(written("_live/*/rounds-*")))


def test_resume_after_a_kill_equals_an_undisturbed_sweep(grid, tmp_path):
    whole, _ = grid
    tries = (tmp_path / str(number) for number in range(5))  # the sweep lasts a few seconds only
    killed = next(results for results in tries if killed_midway(results))
    done = run(killed)
    assert done.returncode == 0, done.stderr
    for table in ("rounds", "clients"):
        a, b = (untimed(fedscale.load(p / "dfrost_eps", table)) for p in (whole, killed))
        pd.testing.assert_frame_equal(a, b, check_exact=True)


def test_a_diverged_point_is_counted_and_the_sweep_goes_on(tmp_path, here):
    keys = [*SMALL, "optimizer.name=sgd", "local.lr=1e30", "local.prompt_lr=1e30", "local.steps=0"]
    status, said = here(command(tmp_path, "--workers", "0", keys=keys)[1:])
    assert status == 0, said.err
    assert "4 diverged" in said.out or said.out.count("1 diverged") >= 4
    runs = fedscale.load(tmp_path / "dfrost_eps", "runs")
    assert (runs["status"] == "diverged").sum() >= 4
    assert runs["reason"].str.contains("client").sum() >= 4


def test_the_command_that_goes_on(monkeypatch):
    monkeypatch.setattr("sys.argv", ["sweeps/x.py", "--fresh", "--results", "a b", "rounds=2"])
    environment, again = os.path.dirname(sys.executable), "sweeps/x.py --results 'a b' rounds=2"
    monkeypatch.setenv("PATH", environment)
    assert same_command(fresh=False) == f"python {again}"
    assert same_command(fresh=True) == f"python {again.replace('x.py', 'x.py --fresh')}"
    monkeypatch.chdir(os.path.dirname(environment))
    monkeypatch.setenv("PATH", "")
    assert same_command(fresh=False) == f"{os.path.basename(environment)}/python {again}"
    spec = importlib.machinery.ModuleSpec("fedscale.cli", None, origin="/there/fedscale/cli.py")
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", spec)
    monkeypatch.setattr(sys, "argv", [spec.origin, "run"])
    assert same_command(fresh=False).endswith("python -m fedscale.cli run")
