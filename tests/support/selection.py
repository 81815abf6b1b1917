"""A pytest plugin for the `slow_except` marker, the order of test files, and skips in CI.

`make test-slow` runs the tests marked `slow`, and `make test` all others. A parametrized test with
`@pytest.mark.slow_except("a", "b-*")` is slow except for the cases with these IDs.
"""

import os
from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
FIRST_FOLDERS = ("report", "sweep", "project", "released", "benchmarks", "models")
"""These folders have the longest files. Starting with them lets the workers finish together."""
CLUSTER_SPACING = 7
"""The files between two of tests/integration. Clusters that run together starve one another."""


def pytest_configure(config):
    config.addinivalue_line("markers", "slow_except(*ids): slow, except for these cases")
    config.option.loadscopereorder = False  # xdist would start with the files with most tests.


def mark_slow_cases(items):
    """Apply the `slow_except` markers of one file, and return the IDs that match no case."""
    functions = defaultdict(list)
    for item in items:
        if item.get_closest_marker("slow_except"):
            functions[item.originalname].append(item)
    unmatched = []
    for name, cases in functions.items():
        quick_cases = set()
        for pattern in cases[0].get_closest_marker("slow_except").args:
            matches = {case for case in cases if fnmatchcase(case.callspec.id, pattern)}
            if not matches:
                unmatched.append(f"{name}[{pattern}]")
            quick_cases |= matches
        for case in set(cases) - quick_cases:
            case.add_marker(pytest.mark.slow)
    return unmatched


def folder_rank(path):
    for rank, folder in enumerate(FIRST_FOLDERS):
        if path.is_relative_to(TESTS / folder):
            return rank
    return len(FIRST_FOLDERS)


def pytest_collection_modifyitems(config, items):
    if hasattr(config, "workerinput"):  # pytest -n
        paths = [*dict.fromkeys(item.path for item in items)]
        with_clusters = [path for path in paths if path.is_relative_to(TESTS / "integration")]
        others = sorted((path for path in paths if path not in with_clusters), key=folder_rank)
        positions = {path: index for index, path in enumerate(others)}
        for index, path in enumerate(with_clusters):
            positions[path] = index * CLUSTER_SPACING - 0.5
        items.sort(key=lambda item: positions[item.path])


def fail_if_skipped(report):
    """In CI, turn a skip into a failure. Expected failures are not skips."""
    in_ci = os.environ.get("CI", "").lower() not in ("", "0", "false")
    if in_ci and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = (
            f"{report.longrepr[2]}. Tests may not skip in CI: install the prerequisite in .ci/run, "
            "or add @pytest.mark.hardware if it is a device."
        )
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    return report if item.get_closest_marker("hardware") else fail_if_skipped(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Mark the slow cases here, where a file still has all of them whatever was selected."""
    report = yield
    if isinstance(collector, pytest.Module | pytest.Class):
        items = [node for node in report.result if isinstance(node, pytest.Item)]
        if unmatched := mark_slow_cases(items):
            # Otherwise, renaming a case would silently remove it from `make test`.
            report.outcome = "failed"
            report.longrepr = f"slow_except names no case: {', '.join(unmatched)}. Update the IDs."
    return fail_if_skipped(report)
