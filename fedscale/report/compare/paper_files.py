"""Write the files of `Comparison.save`: the table, figure, appendix, bibliography and preview.

`render_figure` returns the figure's files, and `write_paper_files` writes them with all others.
The `grid` holds the table's runs, and `grid.sweeps.results` is their results folder.
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from dataclasses import replace

from matplotlib import rc_context

from fedscale.report.compare import appendix, citations
from fedscale.report.compare.arrangement import Arrangement
from fedscale.report.compare.caption import with_stored_remarks
from fedscale.report.compare.figure import Plot
from fedscale.report.page import IMAGES, PRINT
from fedscale.report.table import floats, latex, markup, typesetting
from fedscale.store.io import files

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


def render_figure(plot: Plot, name: str) -> dict[str, bytes]:
    """Return the figure as PDF and PNG, and the LaTeX float that includes it, by file name."""
    figure = plot.draw()
    contents = {}
    # The metadata omit dates and software versions, so that equal results give identical files.
    for extension, metadata in (("pdf", PRINT), ("png", IMAGES["png"])):
        buffer = io.BytesIO()
        with rc_context({"pdf.fonttype": 42}):  # Publishers refuse Type 3 fonts.
            figure.savefig(buffer, format=extension, metadata=metadata, dpi=200)
        contents[f"{name}_figure.{extension}"] = buffer.getvalue()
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


def write_paper_files(
    grid: Arrangement, name: str, table_files: dict[str, str], figure_files: dict[str, bytes]
) -> list[str]:
    """Write the given files with an appendix, a bibliography and a preview; return all paths."""
    results = grid.sweeps.results
    text_files = table_files | _appendix_files(grid.without_clients(), name)
    cited = _cited_sources(grid)
    if cited:
        text_files[f"{_BIBLIOGRAPHY}.bib"] = _extended_bibliography(results, cited)
    text_files[f"{name}_preview.tex"] = _preview_document(
        name, has_figure=bool(figure_files), has_bibliography=bool(cited)
    )
    encoded = {path: text.encode(errors=_KEEP_BYTES) for path, text in text_files.items()}
    return _write_files(results, name, encoded | figure_files)


def _cited_sources(grid: Arrangement) -> list[citations.Source]:
    """Return the papers behind the runs' settings, and fedscale if it supplied stored baselines."""
    cited = appendix.sources(grid.sweeps, grid.runs, citations.BY_SETTING)
    if grid.sweeps.shipped_benchmarks:
        cited.append(citations.SOFTWARE)
    return cited


def _preview_document(name: str, has_figure: bool, has_bibliography: bool) -> str:
    """Return a LaTeX document that includes the table, figure, appendix and bibliography."""
    stems = [name, f"{name}_figure"] if has_figure else [name]
    lines = [f"\\input{{{stem}.tex}}" for stem in (*stems, f"{name}_appendix")]
    if has_bibliography:
        # A page-wide float waits for the next page, so the references would overtake it.
        lines += [r"\clearpage", r"\bibliographystyle{abbrv}", f"\\bibliography{{{_BIBLIOGRAPHY}}}"]
    return _DOCUMENT % "\n".join(lines)


def _write_files(results: files.Place, name: str, contents: Mapping[str, bytes]) -> list[str]:
    """Warn of text that pdfLaTeX cannot typeset, write the files and return their paths."""
    latex_sources = [
        data.decode(errors=_KEEP_BYTES) for path, data in contents.items() if path.endswith(".tex")
    ]
    latex.warn_of_problems(f"{FOLDER}/{name}", latex_sources)
    return [
        files.write_bytes(results, f"{FOLDER}/{path}", contents[path]) for path in sorted(contents)
    ]


def _extended_bibliography(results: files.Place, cited: Sequence[citations.Source]) -> str:
    """Return the folder's BibTeX file, which may hold the user's entries, with `cited` added."""
    existing = files.read_bytes(results, f"{FOLDER}/{_BIBLIOGRAPHY}.bib") or b""
    return citations.bibtex([source.key for source in cited], existing.decode(errors=_KEEP_BYTES))


def _appendix_files(grid: Arrangement, name: str) -> dict[str, str]:
    """Return the appendix table as LaTeX, Markdown and CSV, by file name."""
    table = appendix.table(grid)
    repeated = appendix.table(grid, repeat=True)  # In CSV, every row names its configuration.
    data = with_stored_remarks(typesetting.text_frame(repeated), grid)
    return {
        f"{name}_appendix.tex": floats.latex(table, f"{name}_appendix"),
        f"{name}_appendix.md": typesetting.markdown(table.for_paper()),
        f"{name}_appendix.csv": typesetting.csv(replace(repeated, data=data)),
    }
