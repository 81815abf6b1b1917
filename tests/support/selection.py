"""A pytest plugin that selects the tests of `make test-fast` and forbids skips in CI."""

import os
from collections import Counter

import pytest

SLOW_LIST = "tests/slow.txt"
HEADER = "# Left out of `make test-fast`. Written by `make test ARGS=--fast-budget=SECONDS`."


def function_id(node_id):
    """Return a test's ID without its parameters."""
    return node_id.partition("[")[0]


def pytest_addoption(parser):
    parser.addoption(
        "--fast-budget",
        type=float,
        metavar="SECONDS",
        help=f"Rewrite {SLOW_LIST} so that the remaining tests take SECONDS, summed over workers.",
    )


@pytest.hookimpl(tryfirst=True)  # before -m deselects tests
def pytest_collection_modifyitems(config, items):
    """Mark the listed files and test functions as slow, except while the list is recomputed."""
    if config.getoption("fast_budget") is not None:
        return
    listed = set((config.rootpath / SLOW_LIST).read_text().splitlines())
    for item in items:
        if {function_id(item.nodeid), item.nodeid.partition("::")[0]} & listed:
            item.add_marker(pytest.mark.slow)


def over_budget(seconds, budget):
    """Return the slowest test functions, as few as needed for the rest to fit into the budget."""
    total, slow = 0.0, []
    for name in sorted(seconds, key=seconds.get):
        total += seconds[name]
        if total > budget:
            slow.append(name)
    return sorted(slow)


def pytest_terminal_summary(terminalreporter, config):
    """Rewrite the list of slow tests from the measured durations, if --fast-budget is given."""
    budget = config.getoption("fast_budget")
    if budget is None or hasattr(config, "workerinput"):
        return
    seconds, setup = Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport) and "slow" not in report.keywords:
                seconds[function_id(report.nodeid)] += report.duration
                if report.when == "setup":
                    setup[report.fspath] += report.duration
    # Dropping one user of a slow shared fixture would move its cost to the next: drop the file.
    files = sorted(file for file, duration in setup.items() if duration > budget / 50)
    rest = {name: value for name, value in seconds.items() if name.partition("::")[0] not in files}
    lines = [HEADER, *files, *over_budget(rest, budget)]
    (config.rootpath / SLOW_LIST).write_text("\n".join(lines) + "\n")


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
def pytest_make_collect_report():
    return fail_if_skipped((yield))
