"""The guide's AWS commands work from the preview to `ray down`, and use every granted GPU.

benchmarks/first_day.py is the long form. It also runs the doctor and the trial, trains all 24 runs,
and compares the results of one GPU and of three.
"""

import json
import re
import tempfile
from pathlib import Path

import pytest

from tests.support import cloud, first_day, gpu_turns

GPUS, RUNS = 2, 6
FEWER_RUNS = {"merge.epsilon": "0.01", "rounds": 1}


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_two_of_eight_gpus_are_granted_and_all_train():
    if not cloud.is_available():
        pytest.skip(f"needs user namespaces and {', '.join(cloud.TOOLS)}")
    commands = [
        first_day.shrink(command, first_day.SHRUNKEN | FEWER_RUNS)
        for command in first_day.guide_commands()
        if not re.search("fedscale doctor|--name trial", command)
    ]
    with tempfile.TemporaryDirectory(prefix="day", dir="/tmp", ignore_cleanup_errors=True) as root:
        day = first_day.rehearse(Path(root), commands, GPUS, RUNS)
        first_day.check(day, GPUS, RUNS)
    (promised,) = re.findall(r"estimated (\d+ GPU-hours)", first_day.GUIDE.read_text())
    assert promised in day.outputs[commands[0]]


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
