"""Write a paper's whole report as HTML, Markdown and LaTeX.

`fedscale reproduce` reruns a paper's experiments and ends with this report. The report has one
section for each `Item`, which is one of the paper's tables or figures. `write` builds the sections
once, and `_html`, `_markdown` and `_latex` then yield their text piece by piece.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from itertools import groupby

from fedscale.papers.declaration import Item
from fedscale.papers.report import figures, tables, trials, verdict_tables
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.papers.report.verdicts import RULE
from fedscale.report.table import floats, typesetting
from fedscale.report.table.markup import plain, to_latex, to_markdown
from fedscale.report.table.typesetting import TextTable
from fedscale.store.io import files

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; max-width: 66rem; margin: 2rem auto; padding: 0 1rem }
div { overflow-x: auto }
table { border-collapse: collapse; border-block: 2px solid; font-variant-numeric: tabular-nums }
th, td { padding: .15rem .6rem }
thead th { border-bottom: 1px solid #999 }
tbody th, th.stub { text-align: left }
tbody th { font-weight: normal; min-width: 8rem }
td { text-align: center; white-space: nowrap }
img { max-width: 100% }
nav a { margin-right: .6rem; white-space: nowrap }
"""
_PREAMBLE = r"""\documentclass{article}
\usepackage[margin=2cm]{geometry}
\usepackage{amsmath,amssymb,booktabs,graphicx}
\setlength{\parindent}{0pt}\setlength{\parskip}{6pt}
% The sections have the paper's numbers, so tables stay in them and are not numbered again.
\renewenvironment{table}[1][]{\par\begin{minipage}{\linewidth}}{\end{minipage}\par}
\renewenvironment{table*}[1][]{\begin{table}}{\end{table}}
\renewcommand{\caption}[1]{#1\par}
\begin{document}"""


@dataclass(frozen=True)
class _Section:
    """A part of the report. Its `name` is its anchor, its label and its figure's file name."""

    name: str
    title: str
    paragraphs: Sequence[str]
    table: TextTable | None = None
    png: bytes = b""


def write(
    results: Results, folder: str, track: Callable[[Sequence[Item]], Iterable[Item]] = iter
) -> list[str]:
    """Write the three reports and their figures to `folder`, and return the reports' paths.

    `track` wraps the loop over the items, to show progress.
    """
    paper = results.experiments.paper
    items = results.experiments.reported_items
    title = f"Reproduction of {paper.title} ({paper.source})"
    # A verdict says whether one of the paper's claims holds. `RULE` is the paragraph that explains
    # how the verdicts are decided.
    verdicts = verdict_tables.verdict_table(results, items)
    rivals = verdict_tables.rival_table(results, items)
    sections = [
        _Section("setup", "Setup", [*_setup(results.experiments)]),
        _verdict_section(verdicts, results.notes),
        *([_Section("rivals", "Leads by rival", [], rivals)] if rivals.rows else []),
        *(_item_section(results, item) for item in track(items)),
        _Section("choices", "Our choices at the paper's scale", [*_choices(results.experiments)]),
    ]
    for section in sections:
        if section.png:
            files.write_bytes(folder, f"{section.name}.png", section.png)
    written = []
    for extension, render in (("html", _html), ("md", _markdown), ("tex", _latex)):
        text = "\n\n".join(render(title, sections)) + "\n"
        written.append(files.write_bytes(folder, f"report.{extension}", text.encode()))
    return written


def _verdict_section(verdicts: TextTable, notes: Sequence[str]) -> _Section:
    if verdicts.rows:
        return _Section("verdicts", "Verdicts", [*notes, RULE], verdicts)
    paragraphs = ["These runs judge no claim of the paper.", *verdicts.problems, *notes]
    return _Section("verdicts", "Verdicts", paragraphs)


def _setup(experiments: Experiments) -> Iterator[str]:
    """Yield the paragraphs that say what was run and how to read the values."""
    yield f"Command: {plain(experiments.command)}"
    if experiments.reduction:
        yield (
            "This is a reduced scale, which says nothing about the paper's own setting. "
            f"{experiments.reduction.summary} Each caption says what differs from the paper."
        )
    if untuned := trials.untuned_rows(experiments.paper, experiments.scale):
        yield f"The settings of {', '.join(untuned)} have not been fixed on validation data yet."
    yield (
        f"Values are means ± standard deviations over {len(experiments.seeds)} seed(s); n counts "
        "the seeds if fewer have a value, and a dash marks missing runs. Published values appear "
        "in square brackets or as stars, and only where dataset, model and settings match. They "
        "and the layouts come from the paper's text and captions, not from its tables' bodies."
    )


def _choices(experiments: Experiments) -> Iterator[str]:
    """Yield a paragraph for each setting that we had to choose because the paper is silent."""
    yield from experiments.paper.choices  # These choices apply to all items.
    # An item may have a choice of its own. Consecutive items with the same one share a paragraph.
    for choice, items in groupby(experiments.reported_items, lambda item: item.choice):
        if choice:
            yield f"{', '.join(item.title for item in items)}: {choice}"


def _item_section(results: Results, item: Item) -> _Section:
    if item.kind == "table":
        return _Section(item.name, item.title, [], tables.item_table(results, item))
    sink = io.BytesIO()
    figures.draw(results, item).savefig(sink, format="png", dpi=130, metadata={"Software": None})
    return _Section(item.name, item.title, [tables.caption(results, item)], png=sink.getvalue())


def _markdown(title: str, sections: Sequence[_Section]) -> Iterator[str]:
    yield f"# {title}"
    for section in sections:
        yield f"## {section.title}"
        if section.table:
            yield typesetting.markdown(section.table).rstrip()
        if section.png:
            yield f"![{section.title}]({section.name}.png)"
        yield from map(to_markdown, section.paragraphs)


def _latex(title: str, sections: Sequence[_Section]) -> Iterator[str]:
    yield _PREAMBLE
    yield rf"\section*{{{to_latex(title)}}}"
    for section in sections:
        yield rf"\subsection*{{{to_latex(section.title)}}}"
        if section.table:
            # A table that continues on another page refers to its own number, which must be the
            # paper's. For the section "table3", LaTeX's counter is set to 2 and then stepped to 3.
            if number := section.name.partition("table")[2]:
                yield rf"\setcounter{{table}}{{{int(number) - 1}}}\refstepcounter{{table}}"
            yield floats.latex(section.table, section.name)
        if section.png:
            yield rf"\includegraphics[width=\linewidth]{{{section.name}.png}}"
        yield from map(to_latex, section.paragraphs)
    yield r"\end{document}"


def _html(title: str, sections: Sequence[_Section]) -> Iterator[str]:
    yield '<!doctype html><html lang="en"><meta charset="utf-8">'
    yield '<meta name="viewport" content="width=device-width">'
    yield f"<title>{escape(title)}</title><style>{_STYLE}</style><h1>{escape(title)}</h1>"
    links = (f'<a href="#{section.name}">{escape(section.title)}</a>' for section in sections)
    yield f"<nav>{' '.join(links)}</nav>"
    for section in sections:
        yield f'<h2 id="{section.name}">{escape(section.title)}</h2>'
        if section.table:
            yield from map(typesetting.html, tables.split(section.table))
        if section.png:
            data = base64.b64encode(section.png).decode()
            yield f'<img alt="{section.title}" src="data:image/png;base64,{data}">'
        yield from (f"<p>{escape(paragraph)}</p>" for paragraph in section.paragraphs)
    yield "</html>"
