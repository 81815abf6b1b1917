"""The table and the figures of a sweep, from its Parquet records alone."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial

import pandas as pd
from matplotlib.figure import Figure
from rich.console import Console
from rich.table import Table

from fedscale.records import files
from fedscale.records.loading import load
from fedscale.report import claims, scores, sequential
from fedscale.report.canvas import save
from fedscale.report.figures import rounds_curve, sweep_curve
from fedscale.report.layout import latex, render
from fedscale.report.tables import sweep_table, varying_keys
from fedscale.report.titles import describe

ROWS = 60
"""Rows of a table that are shown; its .csv has all."""
PAGE = 70
"""Letters of a table that fit a paper's page side by side."""


def report(
    results: files.Place,
    sweep: str,
    key: str | Sequence[str] = (),
    figure: Callable[..., Figure] | None = None,
    order: Sequence[object] = (),
    over_rounds: bool = True,
) -> list[str]:
    """Print a sweep's table; write it, and the figures.

    Args:
        results: folder or URI of the results.
        sweep: name of the sweep.
        key: the swept key, or several (the first one is the figure's horizontal axis); () = the
            keys that vary.
        figure: draws (rounds, key, runs=runs, order=order), in place of `sweep_curve`.
        order: values of the first key in the order in which they are shown; () = sorted.
        over_rounds: also draw the measures over the rounds, where there are several.

    Returns:
        Where the files are: `<results>/figures/<sweep>.png`, …

    Raises:
        StoreError: no such sweep, or the files cannot be written.
        ValueError: a key that the records do not have.
    """
    place = files.join(results, sweep)
    rounds, runs = load(place), load(place, "runs")
    asked = [key] if isinstance(key, str) else list(key)
    keys = [name for name in asked if name in runs.columns] or varying_keys(runs)
    table = sweep_table(rounds, keys, runs=runs, order=order, until=sequential.remembered(place))
    title = f"{sweep}: {describe(runs)}"
    rows = table
    if len(table) > ROWS:
        title += f"; the best {ROWS} of {len(table):,} rows, {sweep}.csv has all"
        best = table[table.attrs["scores"][0]].nlargest(ROWS).index
        rows = table.loc[best.union(table.index[table["reference"]])]
    console = terminal()
    console.print(render(rows, title, console.width))
    written = save_table(results, sweep, table, render(rows, title, PAGE))
    if not (runs["status"] == "completed").any():
        console.print("no run is completed yet: no figure")
        return written
    claimed = claims.compare(rounds, sweep)
    if len(claimed):
        shown = claims.render(claimed, ", ".join(sorted(set(rounds["scale"]))))
        written += show_table(results, f"{sweep}_claims", claimed, shown)
    if name := next(iter(asked), axis_of(runs, keys)):
        draw = partial(figure or sweep_curve, rounds, name, runs=runs, order=order)
        written += draw_figure(results, sweep, draw)
    measured = rounds[scores.measured(rounds).notna()].groupby("run_id", observed=True).size()
    if over_rounds and measured.max() > 1:
        drawn = rounds_curve(rounds, keys, runs=runs)
        written += save(drawn, files.join(results, "figures", f"{sweep}_rounds"))
    return written


def axis_of(runs: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return the key that a figure has on its horizontal axis; "" where nothing varies.

    The first with numbers, else the first; where only methods differ, the method.
    """
    numbers = [name for name in keys if runs[name].dtype.kind in "if"]
    methods = ["method"] if runs["method"].nunique() > 1 else []
    return next(iter([*numbers, *keys, *methods]), "")


def terminal() -> Console:
    """Return the console that tables are printed on, wide where the output is not a terminal."""
    return Console(width=None if sys.stdout.isatty() else 150, highlight=False)


def show_table(results: files.Place, name: str, table: pd.DataFrame, shown: Table) -> list[str]:
    """Print a table and write it, see `save_table`."""
    terminal().print(shown)
    return save_table(results, name, table, shown)


def save_table(results: files.Place, name: str, table: pd.DataFrame, shown: Table) -> list[str]:
    """Write a table as `<results>/figures/<name>.csv`, and as it is shown as `<name>.tex`.

    Returns:
        Where the files are.

    Raises:
        StoreError: they cannot be written.
    """
    texts = {"csv": table.to_csv(index=False, float_format="%.6g"), "tex": latex(shown)}
    return [
        files.write_bytes(results, f"figures/{name}.{kind}", text.encode())
        for kind, text in texts.items()
    ]


def draw_figure(results: files.Place, name: str, draw: Callable[[], Figure]) -> list[str]:
    """Save a figure as `<results>/figures/<name>`; say why there is none if it has no data.

    Args:
        results: folder or URI of the results.
        name: of the files, without their endings.
        draw: makes the figure; a ValueError says what the records lack.

    Raises:
        StoreError: it cannot be written.
    """
    try:
        figure = draw()
    except ValueError as error:
        terminal().print(f"no figure: {error}")
        return []
    return save(figure, files.join(results, "figures", name))


def compare_report(
    key: str = "method",
    figure: Callable[..., Figure] | None = None,
    order: Sequence[object] = (),
) -> Callable[[str, str], list[str]]:
    """Return the report (results, sweep) over a key, methods or cases, for a sweep script."""
    return lambda results, sweep: report(results, sweep, key, figure, order)
