"""The section of the HTML report that shows generated answers."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from fedscale.records import files, reading
from fedscale.records.answers import FIELDS, read_answers

MAX_RUNS = 50
_CELL = '<{0} style="white-space: pre-wrap; text-align: left; vertical-align: top">{1}</{0}>'


def answers_html(results: files.Place, names: Sequence[str]) -> str:
    """Return a collapsible table for each run that generated answers, or "" if none did."""
    sections = []
    for name in names:
        folder = files.join(results, name)
        runs = reading.load(folder, "runs").reindex(columns=["run_id", "task.answers"]).dropna()
        for run_id in runs["run_id"][:MAX_RUNS]:
            if rows := "".join(_row("td", row) for row in read_answers(folder, run_id)):
                title = f"<summary>{escape(f'{name}: {run_id}')}</summary>"
                table = f"<table>{_row('th', FIELDS)}{rows}</table>"
                sections.append(f"<details>{title}{table}</details>")
    return f"<section><h2>Generated answers</h2>{''.join(sections)}</section>" if sections else ""


def _row(tag: str, texts: Sequence[str]) -> str:
    return f"<tr>{''.join(_CELL.format(tag, escape(text)) for text in texts)}</tr>"
