"""Commands survive unwritable output and report a deleted working directory."""

import errno
import os
import pty
import subprocess
import sys
from contextlib import redirect_stdout

import pytest

from fedscale.cli.main import cli
from fedscale.cluster import output
from fedscale.sweep.options import run_command

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="/dev/full exists only on Linux")


def closed_pipe():
    reads, writes = os.pipe()
    os.close(reads)
    return writes


def closed_terminal():
    terminal, writes = pty.openpty()
    os.close(terminal)
    return writes


def full_disk():
    return os.open("/dev/full", os.O_WRONLY)


@pytest.mark.parametrize(
    ("opened", "error"),
    [
        (closed_pipe, errno.EPIPE),
        (closed_terminal, errno.EIO),
        pytest.param(full_disk, errno.ENOSPC, marks=linux_only),
    ],
)
def test_failed_write_does_not_raise(opened, error):
    number = opened()
    with open(number, "w", encoding="ascii") as stream, redirect_stdout(stream):
        with output.tolerate_write_errors() as outlets:
            for _ in range(3):
                print("ε ✓" * 9000, flush=True)
            assert outlets[0].error.errno == error
        print("and after it", flush=True)
        assert sys.stdout is stream
        assert os.path.samestat(os.fstat(number), os.stat(os.devnull))


@linux_only
def test_worker_survives_printing_to_a_full_disk():
    code = f"from fedscale.cluster import output; output.{output.ignore_write_errors.__name__}(); "
    code += "print('x' * 99999, flush=True)"
    with open("/dev/full", "w") as full:
        done = subprocess.run([sys.executable, "-c", code], stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == 0 and done.stderr == b""


def test_unencodable_characters_are_replaced(tmp_path):
    with open(tmp_path / "log", "w", encoding="cp1252") as stream, redirect_stdout(stream):
        assert run_command(cli, ["run", "dfrost", "case=ε × ✓", "--dry-run"]) == 0
    assert "? × ?" in (tmp_path / "log").read_text("cp1252")


@pytest.mark.slow
def test_closed_pipe_does_not_fail_the_command():
    command = [sys.executable, "-m", "fedscale.cli", "data", "list"]
    done = subprocess.run(
        ["bash", "-c", '"$@" | head -1; echo "${PIPESTATUS[0]}"', "x", *command],
        capture_output=True,
        text=True,
    )
    assert done.stdout.splitlines()[1:] == ["0"] and done.stderr == ""


def test_deleted_working_directory_is_reported_in_one_line(tmp_path, monkeypatch, capsys):
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    here.rmdir()
    for words in (["run", "fedavg"], ["sweep", "fedavg"], ["data", "list"], ["report"]):
        assert run_command(cli, words) == 2
        stderr = capsys.readouterr().err
        assert stderr.startswith("error: the working directory") and stderr.count("\n") == 1
