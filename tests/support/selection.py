"""A pytest plugin that selects and orders tests by their durations, and forbids skips in CI.

`make test-slow` runs the tests marked `slow`, `make test` all others, and `make test-fast` those
marked `fast`. Both markers are added here from tests/durations.txt; `slow` may also be written in
the source. A test that is not listed counts as instantaneous.
"""

import os
from collections import Counter, defaultdict
from itertools import chain

import pytest

DURATIONS = "tests/durations.txt"
HEADER = """\
# Seconds per test function, summed over its cases. A file's line is the time of its fixtures.
# Update on an idle machine by adding ARGS=--store-durations to `make test` or `make test-all`.
"""
FUNCTION_BUDGET_S = 0.6
"""`make test` runs as many cases of a function as fit into this time; the others are slow."""
ONLY_CASE_S = 5.0
"""If no case of a file fits, `make test` runs its quickest one unless it takes longer than this."""
FAST_FUNCTION_S, FAST_FIXTURES_S = 0.3, 2.0
"""`make test-fast` leaves out longer functions, and files with longer fixtures."""
UNLISTED_SLOW_S = 20.0
"""The assumed duration of a test that is marked `slow` but not listed."""
ESSENTIAL = {
    "tests/algorithms/test_every_algorithm.py"
    "::test_a_model_with_several_inputs_and_frozen_layers_and_unseen_clients",
    "tests/engine/test_methods.py::test_method_completes_and_is_reproducible",
    "tests/engine/test_worker_loss.py::test_switch_to_the_dense_layout_with_rounds_in_flight",
    "tests/project/test_layers.py::test_imports_point_down",
    "tests/released/test_interrupted.py::test_a_new_run_has_the_recorded_id_and_results",
    "tests/report/test_sequential.py::test_sweep_adds_seeds_until_decided",
    "tests/sweep/test_sweep.py::test_trial_matches_a_single_run",
    "tests/sweep/test_sweep.py::test_resume_after_a_kill_equals_an_undisturbed_sweep",
}
"""Functions that `make test` runs in full whatever they take, so that it reaches every feature."""


def function_id(node_id):
    """Return a test's ID without its parameters."""
    return node_id.partition("[")[0]


def file_id(node_id):
    return node_id.partition("::")[0]


def pytest_addoption(parser):
    parser.addoption(
        "--store-durations",
        action="store_true",
        help=f"Update {DURATIONS} for the tests that ran.",
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "fast: run by `make test-fast`; added from the durations")
    config.option.loadscopereorder = False  # xdist would start with the files with most tests.


def read_durations(config):
    lines = (config.rootpath / DURATIONS).read_text().splitlines()
    entries = (line.split() for line in lines if not line.startswith("#"))
    return Counter({name: float(seconds) for seconds, name in entries})


def cases_within_budget(count, seconds):
    """Return the indices of evenly spaced cases that fit into the budget of a function."""
    if seconds <= FUNCTION_BUDGET_S:
        return range(count)
    kept = int(count * FUNCTION_BUDGET_S / seconds)
    return [number * count // kept for number in range(kept)]


def select(functions, seconds):
    """Return the tests that `make test` runs, given the cases of each function."""
    selected, candidates = set(), defaultdict(list)
    for name, cases in functions.items():
        unmarked = [item for item in cases if not item.get_closest_marker("slow")]
        kept = cases_within_budget(len(cases), 0 if name in ESSENTIAL else seconds[name])
        selected |= {cases[number] for number in kept}.intersection(unmarked)
        if unmarked and (each := seconds[name] / len(cases)) <= ONLY_CASE_S:
            candidates[file_id(name)].append((each, name, unmarked[0]))
    reached = {file_id(item.nodeid) for item in selected}
    return selected | {min(candidates[file])[-1] for file in candidates.keys() - reached}


@pytest.hookimpl(tryfirst=True)  # before -m deselects tests
def pytest_collection_modifyitems(config, items):
    """Add the markers, and start with the longest files so that the workers finish together."""
    seconds, functions, file_seconds = read_durations(config), defaultdict(list), Counter()
    for item in items:
        functions[function_id(item.nodeid)].append(item)
    selected = select(functions, seconds)
    for name, cases in functions.items():
        file = file_id(name)
        is_fast = seconds[name] <= FAST_FUNCTION_S and seconds[file] <= FAST_FIXTURES_S
        for item in cases:
            if is_slow := item not in selected:
                item.add_marker(pytest.mark.slow)
            elif is_fast:
                item.add_marker(pytest.mark.fast)
            if not (is_slow and config.option.markexpr == "not slow"):
                unlisted = UNLISTED_SLOW_S if is_slow else 0
                file_seconds[file] += seconds[name] / len(cases) or unlisted
    if hasattr(config, "workerinput"):  # pytest -n
        items.sort(key=lambda item: -file_seconds[file := file_id(item.nodeid)] - seconds[file])


def updated_durations(stored, reports, is_subset):
    """Return the stored durations, updated with the reports of a session.

    A case that passed replaces its share of its function's duration, and the other cases keep
    theirs. A subset of the tests may use only some fixtures, so it cannot lower a file's line.
    """
    seconds, fixtures = Counter(stored), Counter()
    for report in reports:
        if report.when != "call":
            fixtures[file_id(report.nodeid)] += report.duration
        elif report.passed:
            name, cases = function_id(report.nodeid), dict(report.user_properties)["cases"]
            seconds[name] += report.duration - stored[name] / cases
    for file, measured in fixtures.items():
        seconds[file] = max(measured, stored[file]) if is_subset else measured
    return seconds


def pytest_terminal_summary(terminalreporter, config):
    """With --store-durations, update the durations of the tests that ran."""
    if not config.getoption("store_durations") or hasattr(config, "workerinput"):
        return
    entries = chain.from_iterable(terminalreporter.stats.values())
    reports = [entry for entry in entries if isinstance(entry, pytest.TestReport)]
    is_subset = bool(config.option.markexpr or config.option.keyword)
    durations = updated_durations(read_durations(config), reports, is_subset)
    lines = [
        f"{seconds:.1f} {name}\n"
        for name, seconds in sorted(durations.items())
        if seconds > FAST_FUNCTION_S and (config.rootpath / file_id(name)).exists()
    ]
    (config.rootpath / DURATIONS).write_text(HEADER + "".join(lines))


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
    """Give each test its function's number of cases, which xdist's controller does not know."""
    report = yield
    if not isinstance(collector, pytest.Session):  # It lists only the cases on the command line.
        items = [node for node in report.result if isinstance(node, pytest.Item)]
        cases = Counter(function_id(item.nodeid) for item in items)
        for item in items:
            item.user_properties.append(("cases", cases[function_id(item.nodeid)]))
    return fail_if_skipped(report)
