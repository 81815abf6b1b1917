"""Select and run the report function of each sweep, for `fedscale report`.

A shipped sweep is one of the example scripts that are installed with the package. It may declare
its own report; every other sweep gets the standard one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from fedscale.report import scales, steps
from fedscale.report.declared import declared_report
from fedscale.report.figures import canvas, legends
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.simulated_time import time_report
from fedscale.report.sweep_names import find_sweeps
from fedscale.report.times_table import has_clock
from fedscale.report.values import objective
from fedscale.report.written import print_paths
from fedscale.store.parquet import store


def report_of(
    sweep: str,
    own: Callable[[str, str], Sequence[str]] | None = None,
    options: ReportOptions = DEFAULTS,
) -> Callable[[str, str], Sequence[str]]:
    """Return the function that writes a sweep's tables and figures.

    The function takes the results folder and the sweep's name, and returns the file paths. It
    applies the display names and colours that the user saved for the sweep.

    Args:
        sweep: The sweep's name. A shipped sweep gets the report that its script declares.
        own: A custom report function, which takes priority. It gets no options, because
            `fedscale report` never runs a user's script.
        options: The options of the built-in tables and figures.
    """

    def run_report(results: str, name: str) -> Sequence[str]:
        folder = store.join(results, name)
        # Unlike `fedscale.load`, this keeps the runs that a later rerun has replaced. The column
        # `config` would take most of their memory.
        all_runs = store.load(folder, "runs").drop(columns="config")
        sweep_options = objective.with_saved(options, folder)
        with legends.use_legend(folder, all_runs), canvas.page_style(options.page):
            steps.announce("reading the rounds", len(all_runs))
            write_report = own or partial(declared_report(sweep), options=sweep_options)
            written = [*write_report(results, name)]
            if has_clock(all_runs):  # The runs simulated the speeds of their devices.
                for shown in scales.each(folder, sweep_options):
                    written += _timed(results, name, shown)
            if objective.pair(sweep_options):
                from fedscale.report.search.pareto import table  # It imports Matplotlib.

                for shown in scales.each(folder, sweep_options):
                    written += table.report(results, name, shown)
        return written

    return run_report


def _timed(results: str, sweep: str, options: ReportOptions) -> list[str]:
    runs = scales.load(store.join(results, sweep), options, "runs")
    return time_report(results, sweep, options) if has_clock(runs) else []


def report_all(
    results: str, sweep: str | None = None, options: ReportOptions = DEFAULTS
) -> list[str]:
    """Write the tables and figures of all sweeps in `results`, or of `sweep`; return the paths."""
    written: list[str] = []
    for name in find_sweeps(results, sweep):
        write_report = report_of(name, options=options)
        paths = write_report(results, name)
        print_paths(paths)
        written += paths
    return written
