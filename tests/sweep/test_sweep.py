"""End-to-end sweeps: output, reuse, invalid flags, interruption and resuming."""

import importlib.machinery
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale
from fedscale.config import ConfigError
from fedscale.sweep import Request, Sweep, tune_runner
from fedscale.sweep.execution.interrupt import StopHandler, build_resume_command, qualify_commands
from fedscale.sweep.execution.running import run as run_plan
from fedscale.sweep.planning.plan import Plan
from tests.support.tiny_run import ONE_DOMAIN, config, finish, orchestrator, untimed, words

ROOT = Path(__file__).parents[2]
SCRIPT = str(ROOT / "sweeps" / "dfrost_eps.py")
SMALL = words(rounds=2, eval_every=1, **ONE_DOMAIN)


def command(results, *flags, keys=SMALL):
    places = ["--results", str(results), "--address", "local"]
    return [sys.executable, SCRIPT, *places, "--seeds", "0", *flags, *keys]


@pytest.fixture
def run_in_process(monkeypatch, capsys):
    """Return a function that runs the script in this process and returns its status and output."""

    def run(words):
        monkeypatch.setattr(sys, "argv", words)
        with pytest.raises(SystemExit) as ended:
            runpy.run_path(SCRIPT, run_name="__main__")
        return ended.value.code or 0, capsys.readouterr()

    return run


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    results = tmp_path_factory.mktemp("a folder with spaces") / "results"
    return results, subprocess.run(command(results), capture_output=True, text=True, timeout=280)


def test_grid_produces_table_figure_and_results(grid):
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


def test_trial_matches_a_single_run(grid):
    results, _ = grid
    keys = {"merge.epsilon": 0.1, "workers": 0, **ONE_DOMAIN}
    c = config(rounds=2, eval_every=1, **keys)
    single = fedscale.run(c)
    stored = fedscale.load(results / "dfrost_eps", where={"run_id": c.run_id})
    columns = list(untimed(single.rounds).columns)
    plain = single.rounds[columns].where(single.rounds[columns].notna(), np.nan)
    pd.testing.assert_frame_equal(stored[columns], plain, check_dtype=False)


@pytest.mark.slow
def test_deterministic_error_fails_the_run_without_retries(tmp_path):
    from fedscale.sweep.trial import Trial, TrialContext

    keys = {"data.partition": "labels_per_client", "data.labels_per_client": 9, "workers": 0}
    bad = config(**keys, **{"data.train_size": 10, "data.clients": 8})
    trial = Trial.__new__(Trial)
    shared = TrialContext(str(tmp_path), "s", "accuracy_mean", 0.0, 0, {}, {}, (), {})
    trial.setup({"run": bad}, shared)
    result = trial.step()
    assert (result["status"], result["done"]) == ("failed", True)
    assert result["reason"].startswith("ValueError: data.labels_per_client=9: ")
    (row,) = fedscale.load(tmp_path / "s", "runs").itertuples()
    assert row.status == "failed" and row.reason == result["reason"]


@pytest.mark.final_table(computed=False)
def test_complete_runs_are_reused(grid, run_in_process, without_ray):
    results, _ = grid
    before = fedscale.load(results / "dfrost_eps", "runs")
    status, captured = run_in_process(command(results)[1:])
    assert status == 0 and "4 of 4 runs are complete" in captured.out
    pd.testing.assert_frame_equal(fedscale.load(results / "dfrost_eps", "runs"), before)


@pytest.mark.slow
def test_dry_run_starts_and_writes_nothing(tmp_path, run_in_process):
    words = command(tmp_path / "none", "--scale", "paper", "--dry-run", keys=[])
    status, captured = run_in_process(words[1:])
    assert status == 0 and captured.err == ""
    # The runs are the seven values of ε at paper scale, and the reference.
    for line in ("data.name=five", "backbone.name=vit_b32", "data.clients=50", "runs: 8"):
        assert line in captured.out
    assert not (tmp_path / "none").exists()


@pytest.mark.slow_except("flags0-seeds=0,0", "flags7---seeds 3", "flags14-*")
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--seeds", "0,0"], "seeds=0,0"),
        (["--seeds", "-1"], "seeds=-1"),
        (["--seeds", "a"], "seeds=a"),
        (["--num-samples", "0"], "0"),
        (["--search", "random"], "'grid', 'optuna'"),
        (["--scale", "huge"], "'paper', 'offline'"),
        (["merge.epsilon=0.3,x"], "merge.epsilon=x"),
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
def test_invalid_flags_are_reported_in_one_line(
    flags, message, tmp_path, run_in_process, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))  # hide the clusters of parallel tests
    status, captured = run_in_process([SCRIPT, *flags])
    assert status == 2, captured.out
    assert captured.err.count("\n") == 1 and message in captured.err


def test_rejected_command_deletes_no_results(grid, run_in_process):
    results, _ = grid
    before = fedscale.load(results / "dfrost_eps", "runs")
    missing = words(rounds=2, eval_every=1, **{"backbone.weights": "/none.safetensors"})
    for flags, keys in ((["--fresh"], missing), (["--fresh", "--workers", "9"], SMALL)):
        assert run_in_process(command(results, *flags, keys=keys)[1:])[0] == 2
    # The command is valid, but a directory blocks the lock file.
    (results / "dfrost_eps" / "_lock").unlink()
    (results / "dfrost_eps" / "_lock").mkdir()
    status, captured = run_in_process(command(results, "--fresh")[1:])
    assert status == 2 and "_lock cannot be locked" in captured.err
    assert captured.err.count("\n") == 1
    (results / "dfrost_eps" / "_lock").rmdir()
    pd.testing.assert_frame_equal(fedscale.load(results / "dfrost_eps", "runs"), before)


def test_file_in_place_of_the_sweep_folder_is_reported(tmp_path, run_in_process):
    (tmp_path / "dfrost_eps").write_text("mine")
    status, captured = run_in_process(command(tmp_path)[1:])
    assert status == 2 and captured.err.count("\n") == 1
    assert "results=" in captured.err and "dfrost_eps" in captured.err


def test_file_uri_implies_a_shared_path_and_uses_the_same_lock(tmp_path):
    sweep = Sweep("dfrost", name="small", report=lambda results, name: [])
    options = {"overrides": {"rounds": 1}, "workers": 0, "seeds": (0,)}
    plain, uri = (
        Plan.make(sweep, Request(results=f"{before}{tmp_path}", **options))
        for before in ("", "file://")
    )
    assert plain.folder == uri.folder == f"{tmp_path}/small"
    assert uri.request.shared_path and not plain.request.shared_path
    with plain.only_writer(), pytest.raises(ConfigError, match="another sweep"), uri.only_writer():
        pass


@pytest.mark.slow
def test_sweep_stops_when_it_loses_its_lock(tmp_path, capsys, monkeypatch):
    sweep = Sweep("dfrost", name="small", report=lambda results, name: [])

    def lose_lock(plan, console, stop):
        finish(orchestrator(config(workers=0), str(tmp_path)))
        (tmp_path / "tiny" / "_live").rename(tmp_path / "small" / "_live")
        plan._on_lock_lost()
        time.sleep(10)

    monkeypatch.setattr(tune_runner, "execute", lose_lock)
    request = Request(results=str(tmp_path), overrides={"rounds": 1}, workers=0, seeds=(0,))
    assert run_plan(Plan.make(sweep, request)) == 130
    out = capsys.readouterr().out
    assert "another sweep has taken over" in out and "0 of 1 runs are complete" in out
    assert not list(tmp_path.glob("small/*/pack-*")), "the other sweep packs"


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


def test_sigterm_stops_a_sweep_inside_and_after_a_ray_session(monkeypatch):
    @contextmanager
    def session(address):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Ray installs a handler of its own.
        yield

    monkeypatch.setattr(tune_runner.sessions, "session", session)
    with StopHandler(None).immediate():
        with tune_runner._tune_session("local"), pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)


def test_printed_commands_quote_paths_with_spaces(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/my files/bin/python")
    captured = qualify_commands("python sweeps/a.py, or fedscale report results")
    assert (
        captured == "'/my files/bin/python' sweeps/a.py, or '/my files/bin/fedscale' report results"
    )


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_diverged_runs_do_not_stop_the_sweep(tmp_path, run_in_process):
    keys = [*SMALL, "optimizer.name=sgd", "local.lr=1e30", "local.prompt_lr=1e30", "local.steps=0"]
    keys.append("merge.epsilon=0.1")
    status, captured = run_in_process(command(tmp_path, "--workers", "0", keys=keys)[1:])
    assert status == 0, captured.err
    assert "2 diverged" in captured.out or captured.out.count("1 diverged") >= 2
    runs = fedscale.load(tmp_path / "dfrost_eps", "runs")
    assert runs["status"].tolist() == ["diverged"] * 2
    assert runs["reason"].str.contains("client").all()


def test_resume_command(monkeypatch):
    monkeypatch.setattr("sys.argv", ["sweeps/x.py", "--fresh", "--results", "a b", "rounds=2"])
    environment, again = os.path.dirname(sys.executable), "sweeps/x.py --results 'a b' rounds=2"
    monkeypatch.setenv("PATH", environment)
    assert build_resume_command(fresh=False) == f"python {again}"
    assert build_resume_command(fresh=True) == f"python {again.replace('x.py', 'x.py --fresh')}"
    monkeypatch.chdir(os.path.dirname(environment))
    monkeypatch.setenv("PATH", "")
    assert build_resume_command(fresh=False) == f"{os.path.basename(environment)}/python {again}"
    spec = importlib.machinery.ModuleSpec(
        "fedscale.cli.__main__", None, origin="/there/cli/__main__.py"
    )
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", spec)
    monkeypatch.setattr(sys, "argv", [spec.origin, "run"])
    assert build_resume_command(fresh=False).endswith("python -m fedscale.cli run")


def test_printed_commands_work_with_a_system_python(monkeypatch, tmp_path):
    """Such a Python may be called python3, and pip puts its scripts in another folder."""
    (python := tmp_path / "python3").touch(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    text = qualify_commands("python a.py, or run `fedscale data fetch mnist`")
    assert text == f"{python} a.py, or run `{python} -m fedscale.cli data fetch mnist`"


def test_the_resume_command_keeps_the_program_of_python_c(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["-c", "sweep", "--fresh"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-c", "main()", "sweep", "--fresh"])
    assert build_resume_command(False).endswith("python -c 'main()' sweep")
