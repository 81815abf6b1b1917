"""Skipped tests fail in CI, and tests/durations.txt decides which suite runs a test."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.selection import ESSENTIAL, cases_within_budget, updated_durations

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
    (tmp_path / "tests/durations.txt").touch()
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


def test_every_test_is_in_exactly_one_of_the_two_suites(run_pytest, tmp_path):
    lines = ["1 tests/test_sample.py::test_passes", "0.5 tests/test_sample.py::test_skips"]
    (tmp_path / "tests/durations.txt").write_text("\n".join(lines))
    assert run_pytest("-m", "slow") == "1 passed, 5 deselected"
    assert run_pytest("-m", "not slow") == "1 passed, 3 skipped, 1 deselected, 1 xfailed"
    assert run_pytest("-m", "fast") == "2 skipped, 3 deselected, 1 xfailed"


def test_only_the_durations_of_tests_that_ran_are_replaced(run_pytest, tmp_path):
    file, source = tmp_path / "tests/durations.txt", tmp_path / "tests/test_sample.py"
    file.write_text("9 tests/test_sample.py::test_waits\n9 tests/test_sample.py::test_gpu")
    source.write_text(f"{SAMPLE}\nimport time\ndef test_waits(): time.sleep(0.4)")
    run_pytest("-k", "waits", "--store-durations")
    kept, replaced = (line.split() for line in file.read_text().splitlines()[-2:])
    assert kept == ["9.0", "tests/test_sample.py::test_gpu"]
    assert 0.4 <= float(replaced[0]) < 9 and replaced[1].endswith("::test_waits")


def test_cases_that_did_not_run_keep_their_share_of_the_duration(run_pytest, tmp_path):
    file = tmp_path / "tests/durations.txt"
    file.write_text("8 tests/test_sample.py::test_passes")
    xdist = ["-p", "xdist", "--numprocesses=1"]
    run_pytest(*xdist, "tests/test_sample.py::test_passes[1]", "--store-durations")
    seconds, name = file.read_text().splitlines()[-1].split()
    assert 4 <= float(seconds) < 8 and name.endswith("::test_passes")


def test_a_subset_of_the_tests_does_not_lower_the_time_of_a_files_fixtures():
    reports = [SimpleNamespace(nodeid="a.py::test", when="setup", duration=2)]
    assert updated_durations(Counter({"a.py": 5}), reports, is_subset=True) == {"a.py": 5}
    assert updated_durations(Counter({"a.py": 1}), reports, is_subset=True) == {"a.py": 2}
    assert updated_durations(Counter({"a.py": 5}), reports, is_subset=False) == {"a.py": 2}


def test_a_file_of_long_functions_keeps_its_quickest_case(run_pytest, tmp_path):
    source = "def test_a(): assert False\ndef test_b(): pass"
    for name in ("long", "very_long"):
        (tmp_path / f"tests/test_{name}.py").write_text(source)
    (tmp_path / "tests/test_sample.py").unlink()
    lines = ["3 tests/test_long.py::test_a", "2 tests/test_long.py::test_b"]
    lines += [f"9 tests/test_very_long.py::test_{name}" for name in "ab"]
    (tmp_path / "tests/durations.txt").write_text("\n".join(lines))
    assert run_pytest("-m", "not slow") == "1 passed, 3 deselected"


def test_a_long_function_keeps_evenly_spaced_cases(monkeypatch):
    monkeypatch.setattr("tests.support.selection.FUNCTION_BUDGET_S", 2.0)
    assert list(cases_within_budget(3, 2)) == [0, 1, 2]
    assert cases_within_budget(12, 8) == [0, 4, 8]
    assert cases_within_budget(2, 5) == []


def test_the_essential_tests_exist():
    for name in ESSENTIAL:
        file, function = name.split("::")
        assert f"def {function}(" in (Path(__file__).parents[2] / file).read_text()
