"""`fedscale.compare`: a table, figure, appendix and bibliography for a paper.

`compare` works in four stages. `sweeps.load` reads the runs, `Arrangement` (the `grid`) assigns
them to rows and columns, `Summary` computes the cells and the caption, and `Comparison` writes the
result in each format. A sweep's objective is the result column by which it ranks its runs. Stored
baselines are results that come with a benchmark and were not trained in this sweep.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd
from matplotlib import rc_context
from matplotlib.figure import Figure

from fedscale.config import ConfigError
from fedscale.records import files
from fedscale.report import _latex, canvas, scores, tables
from fedscale.report._export import _clients, appendix, citations, markup, sweeps, typesetting
from fedscale.report._export import values as quantities
from fedscale.report._export._caption import with_stored_remarks
from fedscale.report._export.arrangement import Arrangement
from fedscale.report._export.figure import Plot
from fedscale.report._export.summary import Summary
from fedscale.report.escaping import csv_text

FOLDER = "paper"
_BIBLIOGRAPHY = "references"
_KEEP_BYTES = "surrogateescape"
"""The error handler that preserves a user's BibTeX entries in any encoding."""
_DOCUMENT = r"""\documentclass[twocolumn]{article}
\usepackage[margin=0.75in]{geometry}
\usepackage{amsmath,amssymb,booktabs,graphicx}
\begin{document}
%s
\end{document}
"""


def compare(
    results: str | os.PathLike[str] = "results",
    sweep: str | Sequence[str] = (),
    *,
    rows: str | Sequence[str] = "method",
    columns: str | Sequence[str] = (),
    values: str | Sequence[str] = (),
    where: Mapping[str, Any] | None = None,
    versus: str = "",
    last: int = 1,
    target: float | None = None,
) -> Comparison:
    """Arrange stored results as papers do, with one configuration in each cell.

    Args:
        results: The results folder or URI.
        sweep: One sweep's name or several; by default, all sweeps in `results`.
        rows: The keys that name the rows: "method", "benchmark", "sweep", "case" or any setting.
        columns: The keys that name the columns. "client", here or in `rows`, gives each client's
            local score.
        values: The quantities to show, such as "accuracy", "bytes_sent" or "my_column:min". By
            default, the sweeps' objective.
        where: Keep only these values of some keys, in this order: {"data.alpha": [1, 0.1]}.
        versus: The row from which to give paired differences, such as "fedavg".
        last: Average each run's last evaluations instead of taking only the final one.
        target: Add the rounds and bytes needed to reach this score (accuracy in percent).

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
    wanted_values = {key: _items(wanted) for key, wanted in (where or {}).items()}
    row_keys = _items(rows)
    column_keys = _items(columns)
    if not row_keys:
        raise ConfigError("rows: the table has no rows; name at least one key, such as method")
    # Unlike the other keys, "client" is applied after loading: it divides each run into clients.
    by_client = sweeps.CLIENT in (*row_keys, *column_keys)
    if sweeps.CLIENT in wanted_values and not by_client:
        raise ConfigError("where client: the table shows whole runs; add client to its columns")
    clients = wanted_values.pop(sweeps.CLIENT, [])
    with tables.summary_options(last, target):  # This validates both.
        loaded = sweeps.load(os.fspath(results), _items(sweep), wanted_values)
    if by_client:
        if last > 1 and any(run.is_stored for run in loaded.runs):
            raise ConfigError(
                f"last={last}: stored baselines have only the clients' final scores; use last=1"
            )
        loaded = _clients.divide(loaded, clients)
    # The runs of a cell must agree in their evaluation interval only where it affects the result:
    # in means over several evaluations, and in costs to a target.
    must_agree = ["eval_every"] if last != 1 or target is not None else []
    grid = Arrangement(loaded, row_keys, column_keys, order=wanted_values, distinct=must_agree)
    shown = _shown_quantities(values, loaded, has_target=target is not None, by_client=by_client)
    return Comparison(Summary(grid, shown, last=last, target=target, versus=versus))


def _shown_quantities(
    values: str | Sequence[str], loaded: sweeps.Sweeps, has_target: bool, by_client: bool
) -> list[quantities.Value]:
    """Return the distinct quantities of the table, given the argument `values` of `compare`."""
    names = _items(values) or _default_values(loaded)
    requested = {name.partition(":")[0] for name in names}  # Without any ":min" or ":max"
    # A target adds both the rounds and the bytes to reach it, unless the user has named either.
    if has_target and requested.isdisjoint(quantities.TO_TARGET):
        names.extend(quantities.TO_TARGET)
    shown = [quantities.parse(name, loaded.rounds, loaded.objectives) for name in names]
    if by_client:
        shown = [_clients.retitle(value) for value in shown]
    return list(dict.fromkeys(shown))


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

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedprox", rounds=2, **small), results="results")
        >>> print(fs.compare("results", values="bytes_sent").to_markdown())
        | Method | Sent per client and round (kB) ↓ |
        |---|---|
        | FedProx | ... |
        ...
    """

    def __init__(self, _summary: Summary) -> None:
        self._summary = _summary
        self._grid = _summary.grid
        self._table = _summary.table

    def __repr__(self) -> str:
        return self.to_markdown()

    def _repr_markdown_(self) -> str:
        return self.to_markdown()

    def to_frame(self, statistic: str = "mean") -> pd.DataFrame:
        """Return the table's numbers unrounded, with accuracies in percent and sizes in bytes.

        Args:
            statistic: "mean" or "std" over the seeds, or the number of "seeds".
        """
        return self._summary.frame(statistic)

    def to_markdown(self) -> str:
        """Return the table and its caption as Markdown."""
        return typesetting.markdown(self._table)

    def to_latex(self, name: str = "results") -> str:
        """Return the table as a LaTeX float that fits a two-column document.

        Args:
            name: The float gets the label `tab:NAME`.
        """
        source = typesetting.latex(self._table, _checked(name))
        _latex.warn_of_problems(name, [source])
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
        loaded = self._grid.sweeps
        shown = [
            quantities.parse(name, loaded.rounds, loaded.objectives) for name in _items(panels)
        ]
        return Plot(self._summary, shown or self._summary.values[:1], x, width)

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
        grid = self._grid
        results = grid.sweeps.results
        name = _checked(name or "-".join(grid.sweeps.names)[:80])
        contents = {
            f"{name}.tex": typesetting.latex(self._table, name),
            f"{name}.md": self.to_markdown(),
            f"{name}.csv": csv_text(self._summary.flat_frame()),
        }
        figures: dict[str, bytes] = {}
        try:
            figures = _figure_files(self._plot(panels, x, width), name)
        except ConfigError as error:
            # Only a figure that the user has asked for is worth an error.
            if panels or x or width:
                raise
            print(f"no figure: {error}")
        contents |= _appendix_files(grid.without_clients(), name)
        cited = _cited_sources(grid)
        if cited:
            contents[f"{_BIBLIOGRAPHY}.bib"] = _extended_bibliography(results, cited)
        contents[f"{name}_preview.tex"] = _preview_document(
            name, has_figure=bool(figures), has_bibliography=bool(cited)
        )
        encoded = {path: text.encode(errors=_KEEP_BYTES) for path, text in contents.items()}
        return _write_files(results, name, encoded | figures)


def _cited_sources(grid: Arrangement) -> list[citations.Source]:
    """Return the papers behind the runs' settings, and fedscale if it supplied stored baselines."""
    cited = appendix.sources(grid.sweeps, grid.runs, citations.BY_SETTING)
    if any(run.is_stored for run in grid.runs):
        cited.append(citations.SOFTWARE)
    return cited


def _preview_document(name: str, has_figure: bool, has_bibliography: bool) -> str:
    """Return a LaTeX document that includes the table, figure, appendix and bibliography."""
    parts = [name, f"{name}_figure"] if has_figure else [name]
    lines = [f"\\input{{{part}.tex}}" for part in (*parts, f"{name}_appendix")]
    if has_bibliography:
        lines += [r"\bibliographystyle{abbrv}", f"\\bibliography{{{_BIBLIOGRAPHY}}}"]
    return _DOCUMENT % "\n".join(lines)


def _write_files(results: files.Place, name: str, contents: Mapping[str, bytes]) -> list[str]:
    """Warn of text that pdfLaTeX cannot typeset, write the files and return their paths."""
    latex_sources = [
        data.decode(errors=_KEEP_BYTES) for path, data in contents.items() if path.endswith(".tex")
    ]
    _latex.warn_of_problems(f"{FOLDER}/{name}", latex_sources)
    return [
        files.write_bytes(results, f"{FOLDER}/{path}", contents[path]) for path in sorted(contents)
    ]


def _extended_bibliography(results: files.Place, cited: Sequence[citations.Source]) -> str:
    """Return the folder's BibTeX file, which may hold the user's entries, with `cited` added."""
    existing = files.read_bytes(results, f"{FOLDER}/{_BIBLIOGRAPHY}.bib") or b""
    return citations.bibtex([source.key for source in cited], existing.decode(errors=_KEEP_BYTES))


def _checked(name: str) -> str:
    """Return `name` if LaTeX can use it in labels and file names; otherwise raise ConfigError."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", name):
        raise ConfigError(
            f"name {name}: LaTeX cannot use this name; use only letters, digits, '_', '.' and '-'"
        )
    return name


def _figure_files(plot: Plot, name: str) -> dict[str, bytes]:
    """Return the figure as PDF and PNG, and the LaTeX float that includes it, by file name."""
    figure = plot.draw()
    contents = {}
    # The metadata omit dates and software versions, so that equal results give identical files.
    for form, metadata in (("pdf", canvas._PRINT), ("png", canvas._IMAGES["png"])):
        sink = io.BytesIO()
        with rc_context({"pdf.fonttype": 42}):  # Publishers refuse Type 3 fonts.
            figure.savefig(sink, format=form, metadata=metadata, dpi=200)
        contents[f"{name}_figure.{form}"] = sink.getvalue()
    environment = "figure*" if plot.is_wide else "figure"
    # The figure may shrink to fit the line, but is never enlarged.
    natural_width = f"{figure.get_figwidth():g}in"
    width = f"\\ifdim\\linewidth<{natural_width}\\linewidth\\else{natural_width}\\fi"
    contents[f"{name}_figure.tex"] = (
        f"% \\usepackage{{graphicx}}\n\\begin{{{environment}}}[tp]\n  \\centering\n"
        f"  \\includegraphics[width={width}]{{{name}_figure.pdf}}\n"
        f"  \\caption{{{markup.to_latex(plot.caption())}}}\n  \\label{{fig:{name}}}\n"
        f"\\end{{{environment}}}\n"
    ).encode()
    return contents


def _appendix_files(grid: Arrangement, name: str) -> dict[str, str]:
    """Return the appendix table as LaTeX, Markdown and CSV, by file name."""
    table = appendix.table(grid)
    repeated = appendix.table(grid, repeat=True)  # In CSV, every row names its configuration.
    texts = [[markup.to_text(cell.text) for cell in row] for row in repeated.rows]
    headings = [markup.to_text(heading) for heading in repeated.flat_headings]
    flat_table = pd.DataFrame(texts, columns=headings)
    return {
        f"{name}_appendix.tex": typesetting.latex(table, f"{name}_appendix"),
        f"{name}_appendix.md": typesetting.markdown(table),
        f"{name}_appendix.csv": csv_text(with_stored_remarks(flat_table, grid)),
    }
