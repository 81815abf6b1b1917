"""Render the stored baselines of the built-in benchmarks, in a clone of the repository.

    python -m tools.manual.leaderboards   # update docs/results/leaderboards.md and its figure

The tables stand between the lines `<!-- leaderboards -->` and `<!-- end -->` of the page.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from matplotlib.figure import Figure

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config.benchmarks import find, names
from fedscale.report.compare.citations import method_title
from fedscale.report.figures.canvas import COLORS
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.samples import Sample
from fedscale.report.table.typesetting import TextTable, markdown
from fedscale.store.searches import baselines
from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.leaderboards import board_table, board_text
from tools.manual.checkout import ROOT

PAGE = ROOT / "docs/results/leaderboards.md"
FIGURE = "leaderboards.png"
BLOCK = re.compile(r"(<!-- leaderboards -->\n).*?(<!-- end -->)", re.S)
COSTS = {"gradient_steps": ("Gradient steps", 1.0), "bytes_sent": ("Sent (MB)", 1e6)}
"""The heading and unit of each column of `rounds` that a table sums over the run."""

Leaderboards = Mapping[Benchmark, Baselines]


def load(benchmarks: Iterable[Benchmark] = ()) -> Leaderboards:
    """Return the stored baselines of those benchmarks, by default the current, that have any."""
    benchmarks = benchmarks or map(find, names())
    return {each: stored for each in benchmarks if (stored := each._stored(with_runs=True))}


def _totals(stored: Baselines, column: str) -> dict[str, Sample]:
    """Return each method's sum of a column over all rounds, averaged over its completed runs."""
    totals: dict[str, dict[int, float]] = {method: {} for method in stored.scores}
    for run in stored.runs:
        if run["status"] == "completed" and column in run["rounds"]:
            totals[run["method"]][run["seed"]] = baselines.decode(run["rounds"])[column].sum()
    return {
        method: Sample({0: round(Sample(by_seed).mean)} if by_seed else {})
        for method, by_seed in totals.items()
    }


def table(stored: Baselines) -> TextTable:
    """Return a leaderboard's table, with each method's costs."""
    costs = {
        heading: format_column(_totals(stored, column), Style(unit=unit), 1)
        for column, (heading, unit) in COSTS.items()
    }
    return board_table.table(stored, costs)


def render(leaderboards: Leaderboards) -> str:
    """Return the Markdown of each benchmark's command, table and checks."""
    parts: list[str] = []
    for benchmark, stored in leaderboards.items():
        about = f"{benchmark.about or benchmark.name}; {stored.conditions['rounds']} rounds."
        notes = board_text.notes(benchmark, stored, method_title)
        checks = "".join(f"- {line}\n" for line in notes)
        parts += [f"## {benchmark.name}\n", f"{about}\n", f"    {stored.command}\n"]
        parts += [markdown(table(stored)), *filter(None, [checks])]
    return "\n".join(["", *parts, ""])


def render_page(text: str, leaderboards: Leaderboards) -> str:
    """Return the page `text` with its block rendered from the stored baselines."""
    return BLOCK.sub(lambda match: match[1] + render(leaderboards) + match[2], text)


def plot(leaderboards: Leaderboards) -> Figure:
    """Draw each method's mean, standard deviation and seeds, with one panel per comparison."""
    leaderboards = {k: v for k, v in leaderboards.items() if len(v.scores) > 1} or leaderboards
    rows = max(len(stored.scores) for stored in leaderboards.values())
    figure = Figure(figsize=(3.6 * len(leaderboards), 1.0 + 0.28 * rows), layout="constrained")
    panels = figure.subplots(1, len(leaderboards), squeeze=False)[0]
    for axes, (benchmark, stored) in zip(panels, leaderboards.items(), strict=True):
        samples = board_table.scores(stored)
        for y, sample in enumerate(samples.values()):
            seeds = [*sample.by_seed.values()]
            axes.plot(seeds, [y + 0.25] * len(seeds), ".", color=COLORS[0], alpha=0.4)
            if sample.missing:  # The other seeds' mean would be too favourable.
                axes.text(0.02, y, sample.missing, transform=axes.get_yaxis_transform(), size=8)
            else:
                spread = sample.std if len(seeds) > 1 else None
                axes.errorbar(sample.mean, y, xerr=spread, fmt="o", color=COLORS[0], capsize=2)
        axes.set_yticks(range(len(samples)), [*map(method_title, samples)])
        axes.set(
            title=benchmark.name,
            xlabel=board_table.score_title(stored),
            ylim=(len(samples) - 0.4, -0.6),
        )
        axes.grid(axis="x", color="#e5e5e5")
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def digest(leaderboards: Leaderboards) -> str:
    """Return a hash of the plotted scores, which the figure's file stores as its comment."""
    scores = [(benchmark.name, stored.scores) for benchmark, stored in leaderboards.items()]
    return hashlib.sha256(repr(scores).encode()).hexdigest()


def write(leaderboards: Leaderboards, page: Path = PAGE) -> None:
    """Update a page, and the figure beside it."""
    page.write_text(render_page(page.read_text(encoding="utf-8"), leaderboards), encoding="utf-8")
    if leaderboards:
        metadata = {"Software": None, "Comment": digest(leaderboards)}
        plot(leaderboards).savefig(page.with_name(FIGURE), dpi=120, metadata=metadata)
    else:
        page.with_name(FIGURE).unlink(missing_ok=True)


if __name__ == "__main__":
    write(load())
