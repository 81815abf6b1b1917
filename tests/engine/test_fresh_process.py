"""A run does not depend on its process.

The other process loads the real transformer, so this file must not use `small_transformers`.
"""

import subprocess
import sys

import pandas as pd
import pytest

from fedscale.cli.main import cli
from fedscale.store.parquet import reading
from fedscale.sweep.options import run_command
from tests.support.tiny_run import ONE_DOMAIN, untimed, words


@pytest.mark.slow
def test_a_fresh_process_gives_the_same_tables(tmp_path):
    settings = words(**ONE_DOMAIN, rounds=2, cpus_per_worker=1, **{"local.steps": 2})
    arguments = ["run", "dfrost", *settings, "--results"]
    assert run_command(cli, [*arguments, str(tmp_path / "a")]) == 0
    command = [sys.executable, "-m", "fedscale.cli", *arguments, str(tmp_path / "b")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    for table in ("rounds", "clients"):
        a, b = (untimed(reading.load(tmp_path / name / "runs", table)) for name in ("a", "b"))
        pd.testing.assert_frame_equal(a, b, check_exact=True)
