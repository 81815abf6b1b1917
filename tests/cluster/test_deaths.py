"""The cause of a process's death, from Ray's error and from what the process printed last."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from fedscale.cluster import deaths, stacks
from fedscale.cluster.unattended import OutputCapture
from fedscale.core import machine
from tests.cluster.test_machine import RAY_ERROR

SUDDEN_END = (
    "Worker exit detail: Worker unexpectedly exits with a connection error code 2. End of file. "
    "Some common causes include: (1) the process was killed by the OOM killer"
)
CRASH = """import os, resource
def solve():
    os.abort()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
solve()
"""


def test_a_crash_is_named_even_if_linux_has_killed_another_process(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "INITIAL_OOM_KILLS", -1)
    (tmp_path / "mine.py").write_text(CRASH)
    command = [sys.executable, "-X", "faulthandler", tmp_path / "mine.py"]
    output = subprocess.run(command, capture_output=True, text=True).stderr
    cause = deaths.describe_death(SUDDEN_END, output).cause
    assert cause.startswith("a crash (Aborted) at mine.py:3 in solve; ") and "memory" not in cause


@pytest.mark.parametrize(
    ("ray_message", "words"), [(SUDDEN_END, "os._exit"), (RAY_ERROR, "lower local.batch_size")]
)
def test_memory_is_blamed_only_with_evidence(ray_message, words, monkeypatch):
    monkeypatch.setattr(machine, "INITIAL_OOM_KILLS", float("inf"))
    cause, lacked_memory = deaths.describe_death(ray_message, "round 1\n")
    assert words in cause and ("memory" in cause) == (ray_message == RAY_ERROR)
    assert lacked_memory == (ray_message == RAY_ERROR)


def test_a_named_capture_keeps_only_what_was_not_taken(tmp_path, capfd):
    path = str(tmp_path / "output.txt")
    capture = OutputCapture(path)
    with capfd.disabled(), capture.active():
        print("first")
    assert capture.take() == "first\n" and deaths._take_file(path) == ""
    with capfd.disabled(), capture.active():
        print("second")
    assert deaths._take_file(path) == "second\n" and deaths._take_file(path) == ""
    capture.take()


def test_asking_for_the_output_file_does_not_start_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(is_initialized=lambda: False))
    assert stacks.output_file() == ""
