"""Arrange a benchmark's stored results as the table of its leaderboard."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from fedscale.report.compare.citations import method_title
from fedscale.report.notes import effort
from fedscale.report.notes.evidence import Evidence
from fedscale.report.notes.footnotes import marked_names
from fedscale.report.table import markup, samples
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.values.intervals import tuning_caveats
from fedscale.store.searches import baselines
from fedscale.store.searches.baselines import Baselines
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.leaderboards import board_text


def scores(stored: Baselines) -> dict[str, samples.Sample]:
    """Return each row's cell, with its paired difference from the first row."""
    evidence = _evidence(stored)
    factor = board_text.measure_of(stored).factor
    runs: dict[str, list[samples.RunValue]] = {name: [] for name in stored.scores}
    for run in stored.runs:
        name = run["method"]
        score = stored.scores[name][stored.seeds.index(run["seed"])]
        value = math.nan if score is None else factor * score
        runs[name].append(samples.RunValue(run["run_id"], run["seed"], run["status"], value))
    cells = {name: samples.collect(values, evidence) for name, values in runs.items()}
    first, *others = board_text.rivals(stored)
    cells = samples.with_differences(cells, dict.fromkeys(others, first), len(others))
    # A control, such as centralized training, is never the baseline for effort.
    efforts = {name: cells[name].efforts for name in stored.methods if cells[name].efforts}
    baseline = effort.default_baseline(efforts) if efforts else None
    return samples.with_effort(cells, baseline, method_title)


def _evidence(stored: Baselines) -> Evidence:
    selections = {
        run["run_id"]: Selection(**stored.selections[run["method"]])
        for run in stored.runs
        if run["method"] in stored.selections
    }
    rounds = baselines.as_table(stored, "rounds")
    return Evidence(rounds, baselines.as_table(stored, "runs"), selections)


def score_title(stored: Baselines) -> str:
    """Return the heading of a leaderboard's score."""
    measure = board_text.measure_of(stored)
    return f"Test {measure.title} (%)" if measure.percent else f"Test {measure.title}"


def table(stored: Baselines, costs: Mapping[str, Mapping[str, Cell]] | None = None) -> TextTable:
    """Return each row's score, any `costs` (by heading and row) and its tuned values."""
    cells = scores(stored)
    seeds = len(stored.seeds)
    style = Style(stored.mode, board_text.decimal_places(board_text.measure_of(stored)))
    formatted = format_column(cells, replace(style, best=None), seeds)
    rival_cells = {name: cells[name] for name in board_text.rivals(stored)}
    formatted |= format_column(rival_cells, style, seeds)
    columns = {score_title(stored): formatted, **(costs or {})}
    if gains := board_text.second_gains(stored):
        columns["Second search"] = {name: Cell(text) for name, text in gains.items()}
    if tuned := board_text.tuned_values(stored):
        columns["Tuned values"] = {name: Cell(markup.plain(text)) for name, text in tuned.items()}
    titles = [*map(method_title, cells)]
    names, footnotes = marked_names([cell.effort for cell in cells.values()], titles)
    rows = [
        [Cell(name), *(column.get(row, Cell("–")) for column in columns.values())]
        for row, name in zip(cells, names, strict=True)
    ]
    sentences = [f"{seeds} seeds." if seeds > 1 else "1 seed."]
    caveats = []
    if any(math.isfinite(cell.difference.mean) for cell in cells.values()):
        count = sum(cell.baseline is not None for cell in cells.values())
        corrected = f", corrected for {count} comparisons" if count > 1 else ""
        sentences.append(f"In parentheses: difference from {titles[0]}{corrected}.")
        caveats = tuning_caveats(search for cell in cells.values() for search in cell.selections)
    if any(cell.missing for cell in cells.values()):
        sentences.append("n: the number of seeds that did not diverge.")
    headings = [(heading,) for heading in columns]
    return TextTable(["Method"], headings, rows, " ".join(sentences), footnotes, caveats=caveats)
