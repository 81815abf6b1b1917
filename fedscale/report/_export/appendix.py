"""The appendix table: each configuration's tuned values, search ranges, seeds and compute time.

`fedscale.compare` writes it beside the main table. `grid` is that table's arrangement: `grid.cells`
maps a (row, column) pair to the runs of one configuration, one per seed. A row or column is a tuple
of setting values, so `row + column` has one value for each of the table's keys.

`run.row` is a run's record in the `runs` table, and `run.selection` is the result of `--tune`, or
None. Stubs are the leading columns, which name a row. `markup.plain` makes a text literal.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from fedscale.install import DISTRIBUTION
from fedscale.records import _caveats, loading, store, tuning
from fedscale.report._export import citations, markup
from fedscale.report._export.arrangement import STORED_NOTE, Arrangement
from fedscale.report._export.sweeps import VALIDATION, Run, Sweeps, inheritance_note
from fedscale.report._export.typesetting import Cell, TextTable

_PACKAGES = {
    DISTRIBUTION: "fedscale",
    "python": "Python",
    "torch": "PyTorch",
    "numpy": "NumPy",
    "optuna": "Optuna",
    "ray": "Ray",
}
"""The packages whose versions the caption states, and their printed names."""
_EDGE = "*"
"""The mark after a tuned value that lies at the edge of its search range."""


def sources(loaded: Sweeps, runs: Iterable[Run], keys: Iterable[str]) -> list[citations.Source]:
    """Return the papers for the values that the runs have in the settings `keys`."""
    found = (
        loaded.source(key, run.row["method"] if key == "method" else run.settings.get(key))
        for run in runs
        for key in keys
    )
    # A source's `key` is its citation key, which is empty if the value has no paper.
    return [*dict.fromkeys(source for source in found if source.key)]


def table(grid: Arrangement, repeat: bool = False) -> TextTable:
    """Return a table with one row per configuration and tuned setting.

    A configuration is named only in the first of its rows, and the runs' warnings are notes below
    the table. With `repeat`, which suits a CSV file, every row has its name and its warnings.
    """
    keys = [*grid.row_keys, *grid.column_keys]
    seconds = _trial_seconds(grid.sweeps)
    is_tuned = any(run.selection for run in grid.runs)
    has_warnings = repeat and bool(warnings(grid.runs))
    rows = []
    for (row, column), runs in grid.cells.items():
        # Each row has four groups of cells: name, tuned setting, search and test runs.
        name_cells = _name_cells(grid, keys, row + column, runs)
        completed = [run for run in runs if run.is_completed]
        test_cells = [_seeds([run.row["seed"] for run in completed]), _mean_time(completed)]
        if has_warnings:
            test_cells.append("; ".join(warnings(runs)))
        search_cells: list[str] = []
        cells_per_setting: list[list[str]] = [[]]  # Without tuning, there is one row without them.
        if is_tuned:
            search_cells, cells_per_setting = _tuning(runs[0], seconds)
        for setting_cells in cells_per_setting:
            texts = (*name_cells, *setting_cells, *search_cells, *test_cells)
            rows.append([Cell(text) for text in texts])
            if not repeat:  # The configuration's further rows show only their setting.
                name_cells = [""] * len(name_cells)
                search_cells = [""] * len(search_cells)
                test_cells = [""] * len(test_cells)

    stubs = [grid.key_title(key, heading=True) for key in keys]
    headings = []
    if is_tuned:
        stubs.append("Tuned setting")
        headings += ["Value", "Search range", "Trials", "Tuning time"]
    headings += ["Seeds", "Time per run"]
    if has_warnings:
        headings.append("Warnings")
    return TextTable(
        stubs=stubs,
        headings=[(heading,) for heading in headings],
        rows=rows,
        caption=" ".join(_caption(grid)),
        notes=list(_warning_notes(grid)),
    )


def _name_cells(
    grid: Arrangement, keys: Sequence[str], values: Sequence[Any], runs: Sequence[Run]
) -> list[str]:
    """Return the title of a configuration's value for each key, with the method's citations."""
    names = [*map(grid.value_title, keys, values)]
    if "method" in keys:
        papers = sources(grid.sweeps, runs, ["method"])
        names[keys.index("method")] += "".join(markup.cite(paper.key) for paper in papers)
    return names


def warnings(runs: Iterable[Run]) -> list[str]:
    """Return the distinct warnings of runs, such as those of one configuration's seeds."""
    # A run joins its warnings with semicolons, which also precede each warning's remedy.
    texts = _distinct_texts([*runs], "warnings")
    # A new warning starts with a setting, as in "local.lr=10: ", so only that splits the text.
    parts = (part for text in texts for part in re.split(r"; (?=[\w.]+(?:=[^\s;]+)?: )", text))
    return [*dict.fromkeys(map(markup.plain, parts))]


def _warning_notes(grid: Arrangement) -> Iterator[str]:
    """Yield each warning once, with the configurations whose runs gave it."""
    keys = [*grid.row_keys, *grid.column_keys]
    names: dict[str, list[str]] = {}
    for (row, column), runs in grid.cells.items():
        for text in warnings(runs):
            names.setdefault(text, []).append(grid.title(keys, row + column))
    for text, titles in names.items():
        subject = "all rows" if len(titles) == len(grid.cells) > 1 else "; ".join(titles)
        yield f"Warning for {subject}: {text.rstrip('.')}."


def _tuning(run: Run, seconds: dict[str, float]) -> tuple[list[str], list[list[str]]]:
    """Return a search's cells [trials, time], and [key, value, range] for each tuned setting."""
    no_settings = [["–", "–", "–"]]
    selection = run.selection
    if selection is None:
        return ["–", "–"], no_settings
    times = [seconds[run_id] for run_id in {*selection.trial_runs} if run_id in seconds]
    # `best` has one entry per trial.
    search = [str(len(selection.best)), _duration(sum(times)) if times else "–"]
    settings = []
    for key, value in selection.chosen.items():
        mark = _EDGE if key in selection.at_edge else ""
        search_range = markup.plain(selection.ranges.get(key, "–"))
        settings.append([markup.plain(key), _number(value) + mark, search_range])
    return search, settings or no_settings


def _trial_seconds(loaded: Sweeps) -> dict[str, float]:
    """Return the duration of every validation run that is still stored, by run ID."""
    seconds: dict[str, float] = {}
    for name in {run.settings["sweep"] for run in loaded.runs if run.selection}:
        with suppress(store.StoreError):
            trials = loading.load(store.join(loaded.results, name + VALIDATION), "runs")
            timed = trials.dropna(subset="seconds")
            seconds.update(zip(timed["run_id"], timed["seconds"], strict=True))
    return seconds


def _caption(grid: Arrangement) -> Iterator[str]:
    runs = grid.runs
    selections = [run.selection for run in runs if run.selection]
    yield f"{'Tuned hyperparameters, seeds' if selections else 'Seeds'} and wall-clock times."
    yield from _citation_sentences(grid)
    if selections:
        metrics = markup.plain(", ".join(dict.fromkeys(chosen.metric for chosen in selections)))
        yield (
            f"The chosen trial has the best {metrics} on held-out training data, with seeds that "
            "the test runs do not use. The tuning time is the sum over the trials."
        )
    yield from inheritance_note(runs)
    # The seeds of a configuration share one search, so its first run stands for all.
    yield from tuning.unimproved_note(
        grid.title([*grid.row_keys, *grid.column_keys], row + column)
        for (row, column), (first_run, *_) in grid.cells.items()
        if first_run.selection and first_run.selection.is_unimproved
    )
    if any(selection.at_edge for selection in selections):
        yield f"{_EDGE} At the edge of the range."
    if any(run.is_stored for run in runs):  # a benchmark's baseline that comes with the package
        yield STORED_NOTE
        yield from _caveats.sentences(run.settings["benchmark"] for run in runs)
    facts = {
        "Software": _software_versions(runs),
        "Revision": _distinct_texts(runs, "revision"),
        "Device": _distinct_texts(runs, "device"),
    }
    for title, texts in facts.items():
        if texts:
            yield markup.plain(f"{title}: {', '.join(texts)}.")


def _citation_sentences(grid: Arrangement) -> Iterator[str]:
    """Yield sentences such as "Data: CIFAR-10." with citations, except for the rows' methods."""
    papers_for = partial(sources, grid.sweeps, grid.runs)
    methods = papers_for(["method"])
    cited = {
        "Data": papers_for(["data.name"]),
        "Benchmark": papers_for(["benchmark"]),
        "Algorithm": [paper for paper in papers_for(["algorithm.name"]) if paper not in methods],
    }
    if "method" not in (*grid.row_keys, *grid.column_keys):
        cited["Method"] = methods
    for title, papers in cited.items():
        if papers:
            yield f"{title}: {', '.join(paper.title + markup.cite(paper.key) for paper in papers)}."


def _software_versions(runs: Sequence[Run]) -> list[str]:
    """Return texts such as "PyTorch 2.5.1 and 2.9.0"."""
    recorded = [json.loads(text) for text in _distinct_texts(runs, "versions")]
    texts = []
    for package, title in _PACKAGES.items():
        if found := {versions[package] for versions in recorded if package in versions}:
            texts.append(f"{title} {' and '.join(sorted(found))}")
    return texts


def _distinct_texts(runs: Sequence[Run], column: str) -> list[str]:
    values = (run.row.get(column) for run in runs)
    return [*dict.fromkeys(value for value in values if isinstance(value, str) and value)]


def _number(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else markup.plain(value)


def _seeds(seeds: Sequence[int]) -> str:
    """Write sorted seeds as "0–4, 7"."""
    starts = [seed for seed in seeds if seed - 1 not in seeds]
    ends = [seed for seed in seeds if seed + 1 not in seeds]
    spans = []
    for start, end in zip(starts, ends, strict=True):
        spans.append(f"{start}–{end}" if end > start else str(start))
    return ", ".join(spans) or "–"


def _mean_time(runs: Sequence[Run]) -> str:
    recorded = [run.row.get("seconds") or math.nan for run in runs]
    times = [seconds for seconds in recorded if math.isfinite(seconds)]
    return _duration(sum(times) / len(times)) if times else "–"


def _duration(seconds: float) -> str:
    """Format a time, changing to the next unit at 100 seconds and at 100 minutes."""
    if seconds >= 100 * 60:
        return f"{seconds / 3600:.1f} h"
    return f"{seconds / 60:.1f} min" if seconds >= 100 else f"{seconds:.1f} s"
