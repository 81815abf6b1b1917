"""Present one column of SSD-FL's table 1 at the paper's scale: mild skew and τr = 3.

`fedscale reproduce` trains the runs, and `python -m tools.manual.reproductions record` stores them
and updates the page. The seeds and comparisons were fixed before any test score was read.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import replace

import pandas as pd

from fedscale.papers.declaration import Position
from fedscale.papers.report.experiments import Cell
from fedscale.papers.report.intervals import Interval, Mean
from fedscale.papers.report.results import Results
from fedscale.papers.ssdfl import METHODS, OURS, THRESHOLDS
from fedscale.report.values.differences import MIN_SEEDS
from tools.manual.markdown import markdown_table

BLOCK = re.compile(r"(<!-- column -->\n).*?(<!-- end -->)", re.S)
DETAILS_BLOCK = re.compile(r"(<!-- column details -->\n).*?(<!-- end -->)", re.S)
IMAGE = "../images/ssdfl_table1.png"

SEEDS = range(7)
HEADING = ("τr = 3", "mild")
TARGETS = THRESHOLDS["mild"]
BASELINES = [method for method in METHODS if method != OURS]
COMPARISONS = len(BASELINES) * len(TARGETS)
CLUSTERED_METHODS = (OURS, "cSTC")


def _position(method: str, target: int) -> Position:
    return (method, *HEADING, f"{target} %")


class Column:
    """The column's results, for the seeds with which all methods have ended.

    A seed's graph and partition matter more than the method, so means over different seeds would
    not be comparable.
    """

    def __init__(self, recorded: Results) -> None:
        planned = replace(recorded.experiments, seeds=SEEDS)
        self.table = planned.paper.items[0]
        self.settings = self.table.columns[_position(OURS, TARGETS[0])[1:]]
        # A failure, such as a lost node, says nothing about the method, so that run is repeated.
        diverged = [run for run, status in recorded.failures.items() if status == "diverged"]
        ended = {*recorded.values, *diverged}
        self.missing: dict[int, list[str]] = {}
        for method in METHODS:
            run_ids = planned.cell(self.table, _position(method, TARGETS[0])).run_ids
            for seed in SEEDS:
                if run_ids[seed] not in ended:
                    self.missing.setdefault(seed, []).append(method)
        self.seeds = [seed for seed in SEEDS if seed not in self.missing]
        self.results = replace(recorded, experiments=replace(planned, seeds=self.seeds))

    def cell(self, method: str, target: int = TARGETS[0]) -> Cell:
        """Return a method's cell. Both targets have the same runs."""
        return self.results.experiments.cell(self.table, _position(method, target))

    def published(self, method: str, target: int) -> float | None:
        """Return the published cycles, if the paper's text gives them."""
        return self.table.published.get(_position(method, target))

    def cycles(self, method: str, target: int) -> list[float]:
        """Return each seed's cycles to a target. A run that diverged has missed it."""
        cell = self.cell(method, target)
        counted = self.results.counted(cell)
        return [counted.get(seed, cell.unreached) for seed in self.seeds]

    def misses(self, method: str, target: int) -> int:
        """Return how many of a method's runs miss a target."""
        return self.cycles(method, target).count(self.cell(method).unreached)

    def is_reached(self, method: str, target: int) -> bool:
        """Return whether any of a method's runs reaches a target."""
        return self.misses(method, target) < len(self.seeds)

    def lead(self, baseline: str, target: int) -> Interval:
        """Return how many cycles SSD-FL saves, paired by seed."""
        pairs = zip(self.cycles(baseline, target), self.cycles(OURS, target), strict=True)
        return Mean.of(theirs - ours for theirs, ours in pairs).interval(COMPARISONS)

    def lead_curves(self, baseline: str) -> pd.DataFrame | None:
        """Return SSD-FL's lead in accuracy by cycle (rows) and seed, unless a run diverged."""
        cells = [replace(self.cell(row), measure="accuracy_averaged") for row in (OURS, baseline)]
        if any(map(self.results.failure, cells)):
            return None
        pairs = zip(*map(self.results.curves, cells), strict=True)
        return pd.concat([ours - theirs for ours, theirs in pairs], axis="columns")

    def accuracy_lead(self, baseline: str) -> Interval | None:
        """Return SSD-FL's lead in the mean accuracy over all cycles, unless a run diverged."""
        curves = self.lead_curves(baseline)
        return None if curves is None else Mean.of(curves.mean()).interval(len(BASELINES))

    def megabytes(self, method: str) -> float:
        """Return what a device sends per cycle, as a mean over the completed runs."""
        cell = replace(self.cell(method), measure="bytes_sent", threshold=0)
        per_round = self.results.counted(cell).values()
        rounds = int(cell.settings["regime.tau_a"]) + int(cell.settings["regime.tau_r"])
        return Mean.of(per_round).value * rounds / 1e6


def _format_cycles(interval: Interval) -> str:
    text = f"{interval.estimate:.2f}"
    if math.isfinite(interval.low):
        text += f" ({interval.low:.2f} to {interval.high:.2f})"
    return text.replace("-", "−")


def _format_lead(interval: Interval) -> str:
    text = f"{interval.estimate:+.2f}"
    if math.isfinite(interval.low):
        text += f" ± {interval.high - interval.estimate:.2f}"
    return text.replace("-", "−")


def _cycles_text(column: Column, method: str, target: int) -> str:
    if column.is_reached(method, target):
        text = _format_cycles(Mean.of(column.cycles(method, target)).interval(1))
    else:
        text = f"over {column.cell(method).config.rounds}"
    if published := column.published(method, target):
        text += rf" \[{published:.2f}\]"
    misses = column.misses(method, target)
    return f"{text}, {misses} missed" if misses else text


def _lead_text(column: Column, method: str, target: int) -> str:
    if column.is_reached(OURS, target) or column.is_reached(method, target):
        return _format_lead(column.lead(method, target))
    # All misses count the same, which would look like an exact tie.
    return "unknown"


def _published_lead(column: Column, method: str, target: int) -> str:
    theirs = column.published(method, target)
    ours = column.published(OURS, target)
    return f"{theirs - ours:+.2f}" if theirs and ours else ""


def _label(column: Column, method: str) -> str:
    failure = column.results.failure(column.cell(method))
    return f"{method} (a run {failure})" if failure else method


def _cycles_table(column: Column) -> str:
    headings = [
        "method",
        *(f"cycles to {target} %" for target in TARGETS),
        "MB sent per device and cycle",
    ]
    rows = []
    for method in (OURS, *BASELINES):
        cycles = [_cycles_text(column, method, target) for target in TARGETS]
        rows.append([_label(column, method), *cycles, f"{column.megabytes(method):.1f}"])
    return markdown_table(headings, rows)


def _leads_table(column: Column) -> str:
    headings = [
        f"{OURS}'s lead over",
        *(f"in cycles to {target} %" for target in TARGETS),
        "in mean accuracy (points)",
    ]
    rows = []
    for baseline in BASELINES:
        leads = [_lead_text(column, baseline, target) for target in TARGETS]
        accuracy_lead = column.accuracy_lead(baseline)
        leads.append(_format_lead(accuracy_lead) if accuracy_lead else "–")
        rows.append([_label(column, baseline), *leads])
        published = [_published_lead(column, baseline, target) for target in TARGETS]
        if any(published):
            rows.append([f"{baseline}, as published", *published, ""])
    return markdown_table(headings, rows)


def _caption(column: Column) -> str:
    if len(column.seeds) < MIN_SEEDS:
        intervals = f"An interval needs {MIN_SEEDS} seeds, so these values rank no methods."
    else:
        intervals = "Means ± half of their 95 % intervals, which are Bonferroni-corrected."
    return (
        f"*Seeds: {', '.join(map(str, column.seeds))}. {intervals} "
        f"A missed target counts as {column.cell(OURS).unreached} cycles.*"
    )


def _clusters_table(column: Column) -> str:
    rows = []
    for seed in column.seeds:
        row = [str(seed)]
        for method in CLUSTERED_METHODS:
            clusters = column.results.clusters.get(column.cell(method).run_ids[seed], [])
            sizes = sorted(map(len, clusters), reverse=True)
            row.append(", ".join(map(str, sizes)) or "–")
        rows.append(row)
    headings = ["seed", *(f"{method}'s cluster sizes" for method in CLUSTERED_METHODS)]
    return markdown_table(headings, rows)


def _progress(column: Column) -> str:
    text = f"**This experiment is incomplete: {len(column.seeds)} of {len(SEEDS)} seeds.**"
    for seed, methods in sorted(column.missing.items()):
        if len(methods) < len(METHODS):
            text += f" Seed {seed} lacks `--rows {','.join(methods)}`."
    return text


def _paragraphs(column: Column) -> Iterator[str]:
    if column.missing:
        yield _progress(column)
    if column.seeds:
        yield _leads_table(column)
        yield _caption(column)
        yield f"![Test accuracy per cycle of the five methods, and {OURS}'s leads]({IMAGE})"
        yield (
            "*Means and standard deviations over the seeds. The lower panel shows "
            f"{OURS}'s accuracy minus each baseline's, paired by seed.*"
        )


def _details(column: Column) -> Iterator[str]:
    if column.seeds:
        yield _cycles_table(column)
        yield "*Parentheses give 95 % intervals, and square brackets the published values.*"
        yield _clusters_table(column)


def _fill(text: str, block: re.Pattern[str], paragraphs: Iterator[str]) -> str:
    content = "\n\n".join(paragraphs)
    return block.sub(lambda match: f"{match[1]}\n{content}\n\n{match[2]}", text)


def render_page(text: str, column: Column) -> str:
    """Return a page with the column's leads or its details in their generated blocks."""
    text = _fill(text, BLOCK, _paragraphs(column))
    return _fill(text, DETAILS_BLOCK, _details(column))
