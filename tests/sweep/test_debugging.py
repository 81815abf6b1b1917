"""`print` and breakpoints in custom hooks, in single runs and in sweeps."""

import io
import os
import pdb
import pty
import select
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.cluster.unattended import NO_TERMINAL, OutputCapture
from fedscale.config import parse_overrides
from fedscale.config.rerun import rerun_advice
from fedscale.store.io import logs

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}
SMALL |= {"eval_every": 1, "regime.participation": 1.0}
HOOKS = """
import fedscale as fs


class Talk(fs.Local):
    action: str = "print"

    def train(self, me):
        answer = 6 * 7
        if self.action != "silent":
            print("training in round", me.step.round)
        if self.action == "breakpoint":
            breakpoint()
        if self.action == "raise":
            raise KeyError("missing")
        return super().train(me)
"""
COLLECTING = """
import gc

from fedscale.regimes.server import Server


class Collecting(Server):
    def steps(self, run, client_stats, start):
        gc.collect()  # This frees the failed calls of earlier runs, whose errors Ray could print.
        yield from super().steps(run, client_stats, start)
"""


@pytest.fixture
def talk(cache):
    """Write the hooks to a subfolder of the working directory; return the run's settings."""
    os.mkdir("my code")
    with open("my code/talk.py", "w") as file:
        file.write(HOOKS)
    return {**SMALL, "local.name": "my code/talk.py:Talk"}


def config_of(advice):
    """Return the configuration that the `fedscale run` command in a message would run."""
    method, *words = shlex.split(advice.partition("fedscale run ")[2].splitlines()[0])
    scale = "offline"
    if "--scale" in words:
        *words, _, scale = words
    return fs.preset(method, scale, parse_overrides(words))


@pytest.mark.parametrize(
    ("method", "scale", "changes"),
    [
        ("fedavg", "offline", {}),
        ("dfrost", "paper", {"merge.epsilon": 1 / 3, "seed": 4, "workers": 2, "case": "a b"}),
        ("fedadam", "offline", {"server.name": "none", "optimizer.name": "adam"}),
        ("ssdfl", "offline", {"graph.name": "ring", "data.partition": "iid"}),
    ],
)
def test_rerun_command_gives_the_same_run(method, scale, changes):
    config = fs.preset(method, scale, changes)
    advice = rerun_advice(config)
    assert (config_of(advice).run_id, config_of(advice).workers) == (config.run_id, 0)
    assert advice.count("=") <= len(changes)


def test_rerun_command_names_the_files_of_custom_components(talk):
    with open("net.py", "w") as file:
        file.write("import torch\ndef make(num_classes): return torch.nn.Linear(60, num_classes)")
    config = fs.preset("fedavg", **talk | {"backbone.name": "net.py:make", "local.action": "x"})
    assert config_of(rerun_advice(config)).run_id == config.run_id


def test_components_and_data_in_memory_get_a_python_call(cache):
    class Mine(fs.Local):
        mu: float = 0.0

    data = np.random.default_rng(0).random((400, 3), np.float32), np.arange(400) % 2
    config = fs.preset("fedavg", local=Mine(mu=2), data=data, **{"backbone.name": "linear"})
    call = rerun_advice(config).partition("fs.run")[2]
    assert eval(call, {"fs": fs, "Mine": Mine, "YOUR_DATA": data}).run_id == config.run_id


@pytest.mark.parametrize("stop", ["breakpoint()", "pdb.Pdb().set_trace()", "input()"])
def test_captured_code_cannot_wait_for_a_terminal(stop, monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    before = sys.stdin, sys.breakpointhook
    capture = OutputCapture()
    with pytest.raises(RuntimeError, match="do not work in a sweep"), capture.active():
        os.write(2, b"from a library \xff\n")
        exec(f"{stop}\npass", {"pdb": pdb})
    assert "from a library" in capture.take() and capture.take() == ""
    assert (sys.stdin, sys.breakpointhook) == before


def test_long_logs_keep_their_beginning_and_end(tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "MAX_BYTES", 100)
    for number in range(50):
        logs.append(tmp_path, "run", f"\x1b[36mline {number}\x1b[39m\n")
    text = (tmp_path / logs.name("run")).read_text()
    assert text.startswith("line 0\nline 1\n") and text.endswith("line 48\nline 49\n")
    assert text.count("omitted") == 1 and len(text) < 130
    assert logs.truncate(io.BytesIO(b"short")) == b"short"


@pytest.mark.slow
def test_fedscale_run_opens_the_debugger_in_a_terminal(talk):
    words = [f"{key}={value}" for key, value in (talk | {"local.action": "breakpoint"}).items()]
    terminal, child = pty.openpty()
    command = [sys.executable, "-m", "fedscale.cli", "run", "fedavg", *words]
    env = os.environ | {"PYTHONBREAKPOINT": ""}  # Other tests start Ray, which sets it.
    process = subprocess.Popen(command, env=env, stdin=child, stdout=child, stderr=child)

    def read_until(end):
        text = ""
        while end not in text:
            assert select.select([terminal], [], [], 200)[0], text
            text += os.read(terminal, 4096).decode(errors="replace")
        return text

    try:
        text = read_until("(Pdb) ")
        assert "training in round 1" in text and "talk.py" in text
        os.write(terminal, b"p answer + 1\n")
        assert "43" in read_until("(Pdb) ")
        os.write(terminal, b"import sys; sys.breakpointhook = lambda: None\nc\n")
        assert "training in round 2" in read_until("completed")
        assert process.wait(60) == 0
    finally:
        process.kill()
        os.close(terminal)
        os.close(child)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_sweeps_and_workers_keep_output_and_refuse_breakpoints(talk, capsys, monkeypatch):
    from fedscale.cluster import local, sessions
    from fedscale.engine.errors import ClientFailedError

    monkeypatch.setattr(sessions, "cpu_count", lambda: 2)
    monkeypatch.setattr(local, "cpu_count", lambda: 2)
    monkeypatch.delenv("RAY_IGNORE_UNHANDLED_ERRORS", raising=False)
    Path("collecting.py").write_text(COLLECTING)
    talk["regime.name"] = "collecting.py:Collecting"
    actions = ["breakpoint", "raise", "print", "silent"]
    sweep = fs.Sweep("fedavg", grid={"local.action": actions}, overrides=talk, seeds=1, name="s")
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    with sessions.session("local"):
        sweep.run(address="local", workers=2)
        stdout = capsys.readouterr().out
        config = fs.preset("fedavg", **talk | {"local.action": "breakpoint"})
        with pytest.raises(ClientFailedError, match=r"talk\.py:13") as error:
            fs.run(config, workers=1, address="local")
    assert "PYTHONBREAKPOINT" not in os.environ
    assert "training in round 1" in capsys.readouterr().out
    assert config_of(str(error.value)).run_id == config_of(stdout).run_id == config.run_id

    runs = sweep.runs.set_index("local.action")
    assert runs["status"][actions].tolist() == ["failed", "failed", "completed", "completed"]
    assert NO_TERMINAL in runs["reason"]["breakpoint"]
    paths = {action: f"results/s/{logs.name(runs['run_id'][action])}" for action in actions}
    silent_log = Path(paths.pop("silent"))
    assert not silent_log.exists(), silent_log.read_text()
    assert all(path in stdout for path in paths.values())
    with open(paths["print"]) as printed, open(paths["raise"]) as failed:
        lines = {f"[worker {w}] training in round {r}\n" for w in (0, 1) for r in (1, 2)}
        assert {*printed} == lines, "the failed runs leave no errors in later logs"
        assert 'raise KeyError("missing")' in failed.read()
