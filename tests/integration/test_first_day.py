"""The guide's AWS commands work from the preview to `ray down`, and use every granted GPU.

benchmarks/first_day.py is the long form. It also runs the doctor and the trial, trains all 24 runs,
and compares the results of one GPU and of three.
"""

import json
import re
import runpy
import sys
import tempfile
from pathlib import Path

import pytest

from fedscale.sweep.estimates import downloads
from tests.support import cloud, first_day, gpu_turns

GPUS, RUNS = 2, 4
FEWER_RUNS = {"merge.epsilon": "0.01", "rounds": 1, "--seeds": "0-1"}


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_two_of_eight_gpus_are_granted_and_all_train():
    if not cloud.is_available():
        pytest.skip(f"needs user namespaces and {', '.join(cloud.TOOLS)}")
    commands = [
        first_day.shrink(command, first_day.SHRUNKEN | FEWER_RUNS)
        for command in first_day.guide_commands()
        if not re.search("python sweeps/.*--dry-run|fedscale doctor|--name trial", command)
    ]
    with tempfile.TemporaryDirectory(prefix="day", dir="/tmp", ignore_cleanup_errors=True) as root:
        day = first_day.rehearse(Path(root), commands, GPUS, RUNS)
        first_day.check(day, GPUS, RUNS)


@pytest.mark.slow
def test_the_preview_gives_the_promised_hours(tmp_path, monkeypatch, capsys):
    _, script, *arguments = first_day.guide_commands()[0].split()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(downloads, "pending", lambda runs: [])  # This would ask the servers.
    monkeypatch.setattr(sys, "argv", [script, *arguments])
    with pytest.raises(SystemExit) as ended:
        runpy.run_path(str(cloud.ROOT / script), run_name="__main__")
    (promised,) = re.findall(r"estimated (\d+ GPU-hours)", first_day.GUIDE.read_text())
    assert not ended.value.code and promised in capsys.readouterr().out


def test_the_lockstep_holds_a_run_while_another_gpu_idles_and_runs_wait(tmp_path):
    turns = tmp_path / "turns"
    gpu_turns.expect(turns, gpus=2, runs=5)
    may_train = []
    for run, gpu in enumerate("abaab"):
        with (turns / "log").open("a") as log:
            print(json.dumps({"gpu": gpu, "run": run}), file=log)
        may_train.append(gpu_turns.may_train(turns, "a"))
    assert may_train == [False, True, False, False, True]


def test_the_manual_gives_the_command_that_prints_the_drivers_output():
    assert first_day.DRIVER_OUTPUT in first_day.REFERENCE.read_text()
