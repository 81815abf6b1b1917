"""Skipped tests fail in CI, and markers decide which suite runs a test."""

import os
import re
import subprocess
import sys
from itertools import combinations
from pathlib import Path

import pytest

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
SELECTION = """
import pytest

@pytest.mark.slow_except("ring-1", "server-*")
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("protocol", ["server", "ring", "clusters"])
def test_cases(protocol, seed): pass

@pytest.mark.slow
def test_long(): pass

def test_unmarked(): pass
"""
MATRIX = """
import pytest

@pytest.mark.pairwise("c-2-*")
@pytest.mark.slow_except("a-1-z")
@pytest.mark.parametrize("keys, flag", [({}, 0), ({}, 0), ({}, 1)], ids=list("xyz"))
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("method", list("abc"))
def test_cases(method, seed, keys, flag): pass
"""


@pytest.fixture
def run_pytest(tmp_path):
    """Return a function that runs a small suite with the plugin and returns the summary line."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_sample.py").write_text(SAMPLE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n hardware")

    def run(*arguments, ci="", whole_output=False):
        env = {"CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        env["PYTHONPATH"] = str(Path(__file__).parents[1] / "support")
        env["PYTEST_PLUGINS"] = "folder_times,pairwise,selection"
        command = [sys.executable, "-m", "pytest", "-q", *arguments]
        result = subprocess.run(
            command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True
        )
        if whole_output:
            return result.stdout
        return result.stdout.splitlines()[-1].partition(" in ")[0]

    return run


@pytest.mark.slow
def test_only_hardware_tests_may_skip_in_ci(run_pytest):
    assert run_pytest() == "2 passed, 3 skipped, 1 xfailed"
    assert run_pytest(ci="true") == "1 failed, 2 passed, 1 skipped, 1 xfailed, 1 error"


@pytest.mark.slow
def test_a_skipped_module_fails_in_ci(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text("import pytest; pytest.importorskip('absent')")
    assert run_pytest(ci="true") == "1 error"


@pytest.mark.slow
def test_every_test_is_in_exactly_one_of_the_two_suites(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text(SELECTION)
    assert run_pytest("-m", "not slow") == "4 passed, 4 deselected"
    assert run_pytest("-m", "slow") == "4 passed, 4 deselected"
    assert run_pytest("tests/test_sample.py::test_cases[ring-2]", "-m", "slow") == "1 passed"


@pytest.mark.slow
def test_a_renamed_case_does_not_leave_the_quick_suite_silently(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text(SELECTION.replace('"ring",', '"gossip",'))
    assert run_pytest() == "1 error"


@pytest.mark.slow
def test_a_reduced_matrix_has_every_pair_of_values_and_the_named_cases(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text(MATRIX)
    cases = re.findall(r"test_cases\[(.*)]", run_pytest("--collect-only", whole_output=True))
    assert {"c-2-x", "c-2-y", "c-2-z", "a-1-z"} <= set(cases) and len(cases) < 14
    assert len({pair for case in cases for pair in combinations(case.split("-"), 2)}) == 27
    assert run_pytest("--all-cases") == "27 passed"
    (tmp_path / "tests/test_sample.py").write_text(MATRIX.replace('"abc"', '"abd"'))
    assert "has no case c-2-*" in run_pytest(whole_output=True)


@pytest.mark.slow
def test_the_time_of_each_folder_is_printed(run_pytest, tmp_path):
    (folder := tmp_path / "tests/long/nested").mkdir(parents=True)
    (folder / "test_long.py").write_text("import time\ndef test_waits(): time.sleep(0.2)")
    rows = re.findall(r"([\d.]+) s +(\d+) tests  (\S+)", run_pytest(whole_output=True))
    assert {folder: count for _, count, folder in rows} == {"tests/long": "1", "tests": "6"}
    assert float(rows[0][0]) >= 0.2


@pytest.mark.slow
def test_both_suites_append_their_times_per_file(run_pytest, tmp_path):
    (tmp_path / "tests/test_sample.py").write_text(SELECTION)
    for markers in ("not slow", "slow"):
        run_pytest("-m", markers, "--file-times=times.csv")
    expected = r"markers,file,seconds,tests\nnot slow,(\S+\.py),[\d.]+,4\nslow,\1,[\d.]+,4\n"
    assert re.fullmatch(expected, (tmp_path / "times.csv").read_text())
