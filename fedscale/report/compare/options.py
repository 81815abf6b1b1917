"""The options of `fedscale report` that export a table and figure for a paper.

`paper_options` adds them to the command, and `export` passes their values to `fedscale.compare`.
Each option may be repeated, so its value is a tuple of texts. The report modules are imported
inside the functions, because they load pandas and Matplotlib, which `--help` does not need.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click

from fedscale.config import ConfigError
from fedscale.config.overrides import normalize_value
from fedscale.report.written import print_paths
from fedscale.store.io.files import join

_OPTIONS = {
    "rows": (
        "KEY,...",
        "Write a table, figure, appendix and BibTeX file for a paper to RESULTS/paper, with rows "
        "by method, benchmark, sweep, case or any setting. The options up to --name imply this, "
        "and --sweep then takes several names.  [default: method]",
    ),
    "columns": ("KEY,...", "The keys that name the table's columns; client gives one per site."),
    "values": (
        "NAME[:min|:max],...",
        "The quantities in the table, such as accuracy, bytes_sent, total_bytes_downloaded or "
        "total_gradient_steps.  [default: the objective]",
    ),
    "where": ("KEY=V1,V2", "Keep only these values of a key, in this order."),
    "versus": ("ROW", "Add each row's paired difference from this row, such as fedavg."),
    "mean": ("KEY", "Add the mean over a key of the rows or columns, such as data.name."),
    "panels": ("NAME,...", "The quantities in the figure.  [default: the first of --values]"),
    "x": (
        "AXIS",
        "The figure's x axis: round, a total such as total_bytes_sent, a key of the rows or "
        "columns, or rows for one labelled point per row.",
    ),
    "name": ("NAME", "The start of the exported files' names.  [default: the sweeps' names]"),
}
"""Each option's name, with the placeholder for its value and its help text."""
_WIDTHS = {"png": "", "pdf": "page", "pdf-column": "column"}
"""The figure's width for each value of `--format`."""


def numbers(kind: click.ParamType) -> Callable[..., list[float]]:
    """Return the callback of an option that may be repeated, or list numbers with commas."""

    def parse(context: click.Context, option: click.Parameter, texts: Sequence[str]) -> list[float]:
        words = [word for text in texts for word in normalize_value(text).split(",")]
        return [kind.convert(word, option, context) for word in words]

    return parse


def paper_options(command: Any) -> Any:
    """Add the options to a command, which receives them as `paper_NAME`."""
    # Click lists the option that was added last first.
    for flag, (metavar, text) in reversed(_OPTIONS.items()):
        details: dict[str, Any] = {"metavar": metavar, "help": text, "multiple": True}
        command = click.option(f"--{flag}", f"paper_{flag}", **details)(command)
    return command


def save_legend(
    results: str, sweeps: str, labels: Mapping[str, str], colors: Mapping[str, str]
) -> None:
    """Store labels and colours with the named sweeps, or with all, if every formula is valid."""
    from fedscale.report import sweep_names
    from fedscale.report.figures import legends
    from fedscale.report.table import markup

    for text in labels.values():
        # This raises ConfigError for an invalid formula, before anything is stored.
        markup.label(text)
    asked = [name.strip() for name in sweeps.split(",") if name.strip()]
    if asked:
        found = [name for sweep in asked for name in sweep_names.find_sweeps(results, sweep)]
    else:
        found = sweep_names.find_sweeps(results)
    if labels or colors:
        for name in found:
            legends.update_legend(join(results, name), labels, colors)


def export(
    results: str, sweeps: str, given: Mapping[str, Any], form: str, objective: str, **summary: Any
) -> None:
    """Print and save the table that the options in `given` describe.

    `form` and `objective` are the values of `--format` and `--objective`, and `summary` holds
    `last`, `target` and `at`.
    """
    from fedscale.report.build import terminal
    from fedscale.report.compare.comparison import compare
    from fedscale.report.table.fitting import print_table

    flags = {flag: ",".join(given.get(f"paper_{flag}", ())) for flag in _OPTIONS}
    where: dict[str, str] = {}
    for text in given["paper_where"]:
        key, _, wanted = text.partition("=")
        if not (key and wanted.strip(", ")):
            raise ConfigError(f"--where {text}: expected KEY=VALUE, such as data.alpha=0.1")
        where[key] = f"{where.get(key, '')},{wanted}"  # `compare` ignores the leading comma.
    if objective and flags["values"]:
        raise ConfigError(
            f"--objective {objective}: each column is ranked by its own values; remove this "
            "option, and list the quantity in --values"
        )
    comparison = compare(
        results,
        sweeps,
        rows=flags["rows"] or "method",
        columns=flags["columns"],
        values=flags["values"] or objective,
        where=where,
        versus=flags["versus"],
        mean=flags["mean"],
        **summary,
    )
    paths = comparison._write(flags["name"], flags["panels"], flags["x"], _WIDTHS[form])
    print_table(terminal(), comparison._table)
    for value in comparison._summary.quantities:
        if value.best is None:
            print(
                f"{value.name}: its direction is unknown, so nothing is bold; write "
                f"{value.name}:min or {value.name}:max"
            )
    print_paths(paths)
