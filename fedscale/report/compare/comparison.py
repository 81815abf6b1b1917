"""`fedscale.compare`: a table, figure, appendix and bibliography for a paper.

`compare` works in four stages. `sweeps.load` reads the runs, `Arrangement` (the `grid`) assigns
them to rows and columns, `Summary` computes the cells and the caption, and `Comparison` writes the
result in each format. A sweep's objective is the result column by which it ranks its runs. Stored
baselines are results that come with a benchmark and were not trained in this sweep.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from fedscale.config import ConfigError
from fedscale.report.compare import clients, sweeps
from fedscale.report.compare import values as quantities
from fedscale.report.compare.arrangement import Arrangement, mixes_splits
from fedscale.report.compare.figure import Plot
from fedscale.report.compare.paper_files import render_figure, write_paper_files
from fedscale.report.compare.run import CLIENT, SPLIT
from fedscale.report.compare.summary import Summary
from fedscale.report.notes import merged
from fedscale.report.options import ReportOptions, checked_options
from fedscale.report.table import floats, latex, markup, typesetting
from fedscale.report.values import scores


def compare(
    results: str | os.PathLike[str] | None = None,
    sweep: str | Sequence[str] = (),
    *,
    rows: str | Sequence[str] = "method",
    columns: str | Sequence[str] = (),
    values: str | Sequence[str] = (),
    where: Mapping[str, Any] | None = None,
    versus: str = "",
    last: int = 1,
    target: float | Sequence[float] | None = None,
    at: int | Sequence[int] = (),
    mean: str = "",
) -> Comparison:
    """Arrange stored results as papers do, with one configuration in each cell.

    Args:
        results: The results folder or URI; by default `$FEDSCALE_RESULTS`, or "results".
        sweep: One sweep's name or several; by default, all sweeps in `results`.
        rows: The keys that name the rows: "method", "benchmark", "sweep", "case" or any setting.
        columns: The keys that name the columns. "client", here or in `rows`, gives each client's
            local score.
        values: The quantities to show, such as "accuracy", "bytes_sent" or "my_column:min". By
            default, the sweeps' objective.
        where: Keep only these values of some keys, in this order: {"data.alpha": [1, 0.1]}.
        versus: The row or column from which to give paired differences, such as "fedavg".
        last: Average each run's last evaluations instead of taking only the final one.
        target: Add the rounds and bytes needed to reach this score (accuracy in percent), or each
            of several.
        at: Add the values, except for costs, as they were in these rounds. These include the
            unfinished runs that have reached the round, and are then marked.
        mean: A key of the rows or columns, such as "data.name", whose mean is added.

    Raises:
        ConfigError: A name is unknown, or a cell would average different configurations.
        StoreError: A sweep does not exist or has a damaged file.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small), results="results")
        >>> fs.compare("results", columns="data.alpha").to_frame().columns.tolist()
        [('accuracy', 0.1)]
    """
    if results is None:
        results = os.environ.get("FEDSCALE_RESULTS") or "results"
    options = checked_options(last, target, at)
    return arrange(
        os.fspath(results),
        sweep,
        options,
        rows=rows,
        columns=columns,
        values=values,
        where=where,
        versus=versus,
        mean=mean,
    )


def arrange(
    results: str,
    sweep: str | Sequence[str],
    options: ReportOptions,
    *,
    rows: str | Sequence[str],
    columns: str | Sequence[str] = (),
    values: str | Sequence[str] = (),
    where: Mapping[str, Any] | None = None,
    versus: str = "",
    mean: str = "",
) -> Comparison:
    """Do the work of `compare` with a report's options, which may also select one scale."""
    wanted_values = {key: _items(wanted) for key, wanted in (where or {}).items()}
    row_keys = _items(rows)
    column_keys = _items(columns)
    if not row_keys:
        raise ConfigError("rows: the table has no rows; name at least one key, such as method")
    keys = [*row_keys, *column_keys]
    if mean and mean not in keys:
        raise ConfigError(f"mean {mean}: the table has no such key; add it to the rows or columns")
    # Unlike the other keys, "client" is applied after loading: it divides each run into clients.
    is_by_client = CLIENT in keys
    if CLIENT in wanted_values and not is_by_client:
        raise ConfigError("where client: the table shows whole runs; add client to its columns")
    wanted_clients = wanted_values.pop(CLIENT, [])
    loaded = sweeps.load(results, _items(sweep), wanted_values, keys, versus, options)
    folders = {loaded.folder_of(run) for run in loaded.runs}
    diverged = merged.diverged_keys(folders, [run.settings for run in loaded.runs])
    row_keys = [*row_keys, *(key for key in diverged if key not in keys)]
    if SPLIT not in keys and mixes_splits(loaded.runs, column_keys):
        column_keys = [*column_keys, SPLIT]
    if is_by_client:
        if options.last > 1 and any(run.is_stored for run in loaded.runs):
            raise ConfigError(
                f"last={options.last}: stored baselines have only the clients' final scores; "
                "use last=1"
            )
        loaded = clients.divide(loaded, wanted_clients)
    # The runs of a cell must agree in their evaluation interval only where it affects the result:
    # at given rounds, in means over several evaluations, and in costs to a target.
    keys_that_must_agree = [] if options.uses_only_final_evaluation else ["eval_every"]
    grid = Arrangement(
        loaded, row_keys, column_keys, order=wanted_values, distinct=keys_that_must_agree
    )
    shown = _shown_quantities(values, loaded, options.target, options.at)
    if mean == CLIENT:  # A table by client has their mean in any case.
        mean = ""
    return Comparison(Summary(grid, shown, options.last, options.target, versus, mean))


def _shown_quantities(
    requested: str | Sequence[str],
    loaded: sweeps.Sweeps,
    target: float | Sequence[float] | None,
    at: Sequence[int],
) -> list[quantities.Quantity]:
    """Return the distinct quantities of the table, given the argument `values` of `compare`."""
    names = _items(requested) or _default_values(loaded)
    requested_names = {name.partition(":")[0] for name in names}  # Without any ":min" or ":max"
    # A target adds both the rounds and the bytes to reach it, unless the user has named either.
    if target is not None and requested_names.isdisjoint(quantities.TO_TARGET):
        names.extend(quantities.TO_TARGET)
    shown = []
    for value in _parsed(names, loaded, target):
        shown.append(value)
        if not value.is_cost:
            shown += [quantities.at_round(value, number, loaded.rounds) for number in at]
    if at and all(value.is_cost for value in shown):
        raise ConfigError(f"at={at[0]}: costs are given for whole runs; add a score to the values")
    return list(dict.fromkeys(shown))


def _parsed(
    names: Sequence[str], loaded: sweeps.Sweeps, target: float | Sequence[float] | None
) -> list[quantities.Quantity]:
    parsed = [quantities.parse(name, loaded.rounds, loaded.objectives) for name in names]
    if loaded.by_client:
        parsed = clients.adapt(parsed, loaded)
    return [variant for value in parsed for variant in quantities.for_targets(value, target)]


def _items(given: Any) -> list[Any]:
    """Return a list from a sequence, one value, or text with commas."""
    if isinstance(given, str):
        return [word.strip() for word in given.split(",") if word.strip()]
    return [*given] if isinstance(given, Sequence) else [given]


def _default_values(loaded: sweeps.Sweeps) -> list[str]:
    """Return the objective if all sweeps have the same one, and otherwise the tasks' scores."""
    if loaded.by_client:  # With a shared model, only the local scores differ between clients.
        return [f"{score.name}_own" for score in scores.primary_metrics(loaded.rounds)]
    if len({*loaded.objectives}) == 1 and loaded.objectives[0]:
        return [loaded.objectives[0]]
    return [score.name for score in scores.primary_metrics(loaded.rounds)]


class Comparison:
    """The table that `compare` returns, which notebooks display, and what belongs with it.

    The exports leave out the notes that address the author, such as the runs' warnings. The first
    export prints these to stderr, and a notebook shows them below the table.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedprox", rounds=2, **small), results="results")
        >>> print(fs.compare("results", values="bytes_sent").to_markdown())
        | Method | Uploaded per client and round (kB) ↓ |
        |---|---|
        | FedProx | ... |
        ...
    """

    def __init__(self, _summary: Summary) -> None:
        self._summary = _summary
        self._grid = _summary.grid
        self._table = _summary.table
        self._has_told_author = False

    def __repr__(self) -> str:
        notes = [f"{markup.to_markdown(note)}\n" for note in self._summary.author_notes()]
        return "\n".join([self._markdown(), *notes])

    def _repr_markdown_(self) -> str:
        return repr(self)

    def _markdown(self) -> str:
        return typesetting.markdown(self._table.for_paper())

    def _tell_author(self) -> None:
        if not self._has_told_author:
            for note in self._summary.author_notes():
                print(markup.to_text(note), file=sys.stderr)
        self._has_told_author = True

    def to_frame(self, statistic: str = "mean") -> pd.DataFrame:
        """Return the table's numbers unrounded, with accuracies in percent and sizes in bytes.

        Args:
            statistic: "mean" or "std" over the seeds, or the number of "seeds".
        """
        return self._summary.frame(statistic)

    def to_markdown(self) -> str:
        """Return the table and its caption as Markdown."""
        self._tell_author()
        return self._markdown()

    def to_latex(self, name: str = "results") -> str:
        """Return the table as a LaTeX float that fits a two-column document.

        Args:
            name: The float gets the label `tab:NAME`.
        """
        source = floats.latex(self._table, _checked(name))
        self._tell_author()
        latex.warn_of_problems(name, [source])
        return source

    def figure(self, panels: str | Sequence[str] = (), *, x: str = "", width: str = "") -> Figure:
        """Draw the table's rows at print size, with one panel per quantity and column.

        Args:
            panels: The quantities, like `values`; by default, the table's first.
            x: "round" or a running total such as "total_bytes_sent" for curves, a key of the rows
                or columns for final values against it, or "rows" for a labelled point per row.
            width: "column" or "page". By default, only a single panel takes one column.
        """
        return self._plot(panels, x, width).draw()

    def _plot(self, panels: str | Sequence[str], x: str, width: str) -> Plot:
        shown = _parsed(_items(panels), self._grid.sweeps, self._summary.target)
        return Plot(self._summary, shown or self._summary.quantities[:1], x, width)

    def save(
        self, name: str = "", *, panels: str | Sequence[str] = (), x: str = "", width: str = ""
    ) -> list[str]:
        """Write the table, figure, appendix and BibTeX file to RESULTS/paper; return their paths.

        Args:
            name: The start of the file names; by default, the sweeps' names.
            panels: As in `figure`.
            x: As in `figure`.
            width: As in `figure`.
        """
        paths = self._write(name, panels, x, width)
        self._tell_author()
        return paths

    def _write(self, name: str, panels: str | Sequence[str], x: str, width: str) -> list[str]:
        name = _checked(name or "-".join(self._grid.sweeps.names)[:80])
        table_files = {
            f"{name}.tex": floats.latex(self._table, name),
            f"{name}.md": self._markdown(),
            f"{name}.csv": typesetting.csv(self._table),
        }
        figure_files: dict[str, bytes] = {}
        try:
            figure_files = render_figure(self._plot(panels, x, width), name)
        except ConfigError as error:
            # Only a figure that the user has asked for is worth an error.
            if panels or x or width:
                raise
            print(f"no figure: {error}")
        return write_paper_files(self._grid, name, table_files, figure_files)


def _checked(name: str) -> str:
    """Return `name` if LaTeX can use it in labels and file names; otherwise raise ConfigError."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", name):
        raise ConfigError(
            f"name {name}: LaTeX cannot use this name; use only letters, digits, '_', '.' and '-'"
        )
    return name
