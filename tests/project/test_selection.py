"""Skipped tests fail in CI, and tests/slow.txt decides what `make test-fast` runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.selection import over_budget

SAMPLE = """
import pytest

@pytest.mark.parametrize("number", [1, 2])
def test_passes(number): pass

def test_skips(): pytest.skip("no browser")

@pytest.mark.skipif(True, reason="no data")
def test_marked(): pass

@pytest.mark.hardware
def test_gpu(): pytest.skip("no GPU")

@pytest.mark.xfail
def test_known_fault(): assert False
"""


@pytest.fixture
def run_pytest(tmp_path):
    """Return a function that runs a small suite with the plugin and returns the summary line."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/slow.txt").touch()
    (tmp_path / "tests/test_sample.py").write_text(SAMPLE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n hardware")

    def run(*arguments, ci=""):
        env = {"CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        env["PYTHONPATH"] = str(Path(__file__).parents[1] / "support")
        command = [sys.executable, "-m", "pytest", "-q", "-p", "selection", *arguments]
        result = subprocess.run(
            command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True
        )
        return result.stdout.splitlines()[-1].partition(" in ")[0]

    return run


def test_only_hardware_tests_may_skip_in_ci(run_pytest):
    assert run_pytest() == "2 passed, 3 skipped, 1 xfailed"
    assert run_pytest(ci="true") == "1 failed, 2 passed, 1 skipped, 1 xfailed, 1 error"


def test_a_skipped_module_fails_in_ci(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text("import pytest; pytest.importorskip('absent')")
    assert run_pytest(ci="true") == "1 error"


def test_listed_functions_and_files_are_slow(run_pytest, tmp_path):
    (tmp_path / "tests/slow.txt").write_text("tests/test_sample.py::test_passes\n")
    assert run_pytest("-m", "slow") == "2 passed, 4 deselected"
    run_pytest("--fast-budget=0")
    assert run_pytest("-m", "not slow") == "6 deselected"


def test_the_slowest_tests_are_dropped_until_the_rest_fit():
    assert over_budget({"a": 5, "b": 1, "c": 3, "d": 2}, budget=4) == ["a", "c"]
