"""A pytest plugin that reports how long the tests took, including their fixtures.

A session ends with the time per folder. `--file-times=NAME.csv` also appends the time per file.
"""

import csv
from collections import Counter
from itertools import chain
from pathlib import PurePosixPath

import pytest


def pytest_addoption(parser):
    parser.addoption("--file-times", metavar="CSV", help="append each test file's time to a file")


def folder_of(report):
    return "/".join(PurePosixPath(report.fspath).parent.parts[:2])


def totals(reports, group_of):
    """Return the name, seconds and number of tests of each group, starting with the slowest."""
    seconds, tests = Counter(), Counter()
    for report in reports:
        group = group_of(report)
        seconds[group] += report.duration
        tests[group] += report.when == "setup"
    return [(group, round(total, 1), tests[group]) for group, total in seconds.most_common()]


def pytest_terminal_summary(terminalreporter, config):
    entries = chain.from_iterable(terminalreporter.stats.values())
    reports = [entry for entry in entries if isinstance(entry, pytest.TestReport)]
    folders = totals(reports, folder_of)
    if len(folders) > 1:
        terminalreporter.section("time per folder, summed over all processes")
        for folder, seconds, tests in folders:
            terminalreporter.line(f"{seconds:7.1f} s {tests:5} tests  {folder}")
    if config.option.file_times and not hasattr(config, "workerinput"):
        with open(config.option.file_times, "a", newline="") as file:
            writer = csv.writer(file, lineterminator="\n")
            if file.tell() == 0:
                writer.writerow(["markers", "file", "seconds", "tests"])
            for row in totals(reports, lambda report: report.fspath):
                writer.writerow([config.option.markexpr, *row])
