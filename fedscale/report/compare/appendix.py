"""The appendix table: each configuration's tuned values, search ranges, seeds and compute time.

`fedscale.compare` writes it beside the main table of results. Each cell of the main table is one
configuration, run with several seeds, and becomes one or more rows of the appendix table. `table`
builds those rows and adds the caption.

The texts may contain markup, which is later rendered in each output format. `markup.cite` inserts a
citation, and `markup.plain` turns any value into text without markup.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any

from fedscale.core.folds import FOLD, fold_of
from fedscale.core.install import DISTRIBUTION
from fedscale.report.compare import citations, run_warnings
from fedscale.report.compare.arrangement import Arrangement
from fedscale.report.compare.caption import stored_note
from fedscale.report.compare.run import Run
from fedscale.report.compare.sweeps import Sweeps, by_search, inheritance_note
from fedscale.report.table import markup
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.values.objective import metric_title
from fedscale.store import current
from fedscale.store.parquet import store
from fedscale.store.searches import caveats
from fedscale.store.searches.trials import VALIDATION
from fedscale.store.searches.tuning import Selection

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
_DEVICES = {"cpu": "CPU", "cuda": "GPU"}
_TIME_UNITS = {"h": 3600, "min": 60, "s": 1}


def table(grid: Arrangement, repeat: bool = False) -> TextTable:
    """Return a table with one row per configuration, search and tuned setting.

    Args:
        grid: the arrangement of the main table. Its rows and columns are tuples with the values of
            the settings `grid.row_keys` and `grid.column_keys`. `grid.cells` maps a (row, column)
            pair to the runs of that configuration, one per seed.
        repeat: whether every row must stand alone, as in a CSV file. Each row then repeats the
            cells that describe its configuration, has the tuned settings' keys and exact values,
            and has the runs' warnings in a further column.
    """
    trial_seconds = _trial_seconds(grid.sweeps)
    # `run.selection` is the result of `--tune` that chose the run's hyperparameters, or None.
    is_tuned = any(run.selection for run in grid.runs)
    has_warnings_column = repeat and bool(run_warnings.of_runs(grid.runs))

    rows: list[list[str]] = []
    caveats_by_row = {}
    searches = [(place, part) for place, runs in grid.cells.items() for part in by_search(runs)]
    run_unit, run_times = _times([_mean_seconds(runs) for _, runs in searches])
    tuning_seconds = [_tuning_seconds(runs[0], trial_seconds) for _, runs in searches]
    tuning_unit, tuning_times = _times(tuning_seconds)
    for index, ((row, column), runs) in enumerate(searches):
        caveats_by_row[len(rows)] = grid.caveats(runs)
        name_cells = _name_cells(grid, row + column, runs)
        if grid.averaged_folds and runs[0].selection and fold_of(runs[0].settings):
            name_cells[-1] += f", fold {runs[0].settings[FOLD]}"  # Each has its own search.
        seeds = sorted({run.row["seed"] for run in runs if run.is_completed})
        run_cells = [_seed_ranges(seeds), run_times[index]]
        if has_warnings_column:
            run_cells.append("; ".join(run_warnings.of_runs(runs)))
        if is_tuned:
            selection = runs[0].selection
            # `best` lists the best score after each trial.
            search_cells = [str(len(selection.best)) if selection else "–", tuning_times[index]]
            setting_cells = _setting_cells(grid, selection, is_exact=repeat)
            rows += _tuned_rows(name_cells, setting_cells, [*search_cells, *run_cells], repeat)
        else:
            rows.append([*name_cells, *run_cells])

    name_headings = [grid.titles.of_key(key, heading=True) for key in grid.keys]
    value_headings = []
    if is_tuned:
        name_headings.append("Tuned setting")
        value_headings += ["Value", "Search range", "Trials", f"Tuning time ({tuning_unit})"]
    value_headings += ["Seeds", f"Time per run ({run_unit})"]
    if has_warnings_column:
        value_headings.append("Warnings")
    if not repeat:  # Stored baselines have no times, for example.
        num_names = len(name_headings)
        columns = [*zip(*rows, strict=True)][num_names:]
        is_filled = [
            heading == "Seeds" or not {*column} <= {"", "–"}
            for heading, column in zip(value_headings, columns, strict=True)
        ]
        value_headings = [*compress(value_headings, is_filled)]
        rows = [[*row[:num_names], *compress(row[num_names:], is_filled)] for row in rows]
    return TextTable(
        stubs=name_headings,
        headings=[(heading,) for heading in value_headings],  # Each heading has a single level.
        rows=[
            [Cell(name, caveats=caveats_by_row.get(index, ())), *map(Cell, texts)]
            for index, (name, *texts) in enumerate(rows)
        ],
        caption=" ".join(_caption(grid)),
        paper_wording=grid.paper_wording,
    )


def _trial_seconds(sweeps: Sweeps) -> dict[str, float]:
    """Return the duration of every validation run that is still stored, by run ID."""
    seconds: dict[str, float] = {}
    tuned_sweeps = {run.settings["sweep"] for run in sweeps.runs if run.selection}
    for sweep_name in tuned_sweeps:
        with suppress(store.StoreError):
            # The trials of the sweep NAME are stored in the folder NAME-validation.
            trials = current.load(store.join(sweeps.results, sweep_name + VALIDATION), "runs")
            timed = trials.dropna(subset="seconds")
            seconds.update(zip(timed["run_id"], timed["seconds"], strict=True))
    return seconds


def _name_cells(grid: Arrangement, setting_values: Sequence[Any], runs: Sequence[Run]) -> list[str]:
    """Return the title of a configuration's value for each key, with the method's citations."""
    names = [*map(grid.titles.of_value, grid.keys, setting_values)]
    if "method" in grid.keys:
        papers = sources(grid.sweeps, runs, ["method"])
        names[grid.keys.index("method")] += "".join(markup.cite(paper.key) for paper in papers)
    return names


def sources(loaded: Sweeps, runs: Iterable[Run], keys: Iterable[str]) -> list[citations.Source]:
    """Return the distinct papers to cite for the runs' values of the settings `keys`.

    For example, the key "data.name" gives the papers of the runs' datasets.
    """
    found = []
    for run in runs:
        for key in keys:
            # `run.row` is the run's record in the result table `runs`. It has the actual method,
            # whereas `run.settings` has a baseline's label in its place.
            value = run.row["method"] if key == "method" else run.settings.get(key)
            found.append(loaded.source(key, value))
    # `source.key` is a BibTeX key, which is empty if the value has no paper.
    return [*dict.fromkeys(source for source in found if source.key)]


def _mean_seconds(runs: Sequence[Run]) -> float:
    recorded = [run.row.get("seconds") or math.nan for run in runs if run.is_completed]
    times = [seconds for seconds in recorded if math.isfinite(seconds)]
    return sum(times) / len(times) if times else math.nan


def _tuning_seconds(run: Run, trial_seconds: Mapping[str, float]) -> float:
    run_ids = trial_seconds.keys() & (run.selection.trial_runs if run.selection else ())
    return math.fsum(trial_seconds[run_id] for run_id in run_ids) if run_ids else math.nan


def _times(seconds: Sequence[float]) -> tuple[str, list[str]]:
    """Return the largest unit that suits a column of times, and the cells in that unit."""
    shortest = min(filter(math.isfinite, seconds), default=0)
    unit = next((unit for unit, size in _TIME_UNITS.items() if shortest >= size), "s")
    amounts = [value / _TIME_UNITS[unit] for value in seconds]
    decimals = 2 if shortest < 1 else 1
    return unit, ["–" if math.isnan(amount) else f"{amount:.{decimals}f}" for amount in amounts]


def _setting_cells(
    grid: Arrangement, selection: Selection | None, is_exact: bool
) -> list[list[str]]:
    """Return the cells [setting, value, search range] of each tuned setting, or one of dashes."""
    if not (selection and selection.chosen):
        return [["–", "–", "–"]]
    cells = []
    for key, value in selection.chosen.items():
        mark = _EDGE if key in selection.at_edge else ""
        search_range = markup.plain(selection.ranges.get(key, "–"))
        if key in selection.unvaried:
            search_range += " (one value tried)"
        if is_exact:
            cells.append([markup.plain(key), markup.plain(value) + mark, search_range])
        else:
            title = grid.titles.of_key(key, beside=selection.chosen)
            text = _number(value) if isinstance(value, float) else grid.titles.of_value(key, value)
            cells.append([title, text + mark, search_range])
    return cells


def _tuned_rows(
    leading: list[str], cells_by_setting: list[list[str]], trailing: list[str], repeat: bool
) -> list[list[str]]:
    """Return one row per tuned setting, with its cells between the `leading` and `trailing` ones.

    The leading and trailing cells describe the whole configuration, so only the first row shows
    them, unless `repeat` is set.
    """
    rows = []
    for index, setting_cells in enumerate(cells_by_setting):
        if index == 0 or repeat:
            rows.append([*leading, *setting_cells, *trailing])
        else:
            rows.append([""] * len(leading) + setting_cells + [""] * len(trailing))
    return rows


def _caption(grid: Arrangement) -> Iterator[str]:
    """Yield the sentences of the appendix table's caption."""
    runs = grid.runs
    selections = [run.selection for run in runs if run.selection]
    yield f"{'Tuned hyperparameters, seeds' if selections else 'Seeds'} and wall-clock times."
    yield from _citation_sentences(grid)
    titles = (_metric_title(chosen.metric) for chosen in selections)
    metrics = markup.plain(", ".join(dict.fromkeys(titles)))
    if any(selection.tuner == "race" for selection in selections):
        yield (
            f"The trials were scored by {metrics} on validation data, with seeds that the test "
            "runs do not use. The best trials were repeated with further seeds, and ranked first "
            "by stability and then by their mean score. The tuning time covers "
            "all these runs."
        )
    elif selections:
        yield (
            f"The chosen trial has the best {metrics} on validation data, with seeds that "
            "the test runs do not use. The tuning time is the sum over the trials."
        )
    yield from _protocol_sentences(grid)
    # If tuned values were taken from elsewhere, such as another sweep, this sentence says so.
    yield from inheritance_note(runs, for_paper=True)
    if unimproved := "; ".join(dict.fromkeys(_unimproved_titles(grid))):
        yield f"No trial beat the starting values of {unimproved}."
    if any(selection.at_edge for selection in selections):
        yield f"{_EDGE} At the edge of the range."
    # A stored run is a benchmark's baseline, whose results come with the package. The first
    # sentence explains the mark after its name, and some benchmarks add a caveat on tuning.
    if grid.has_stored_runs:
        yield stored_note(grid)
        yield from caveats.sentences(run.settings["benchmark"] for run in runs)
    facts = {
        "Software": _software_versions(runs),
        "Device": [_DEVICES.get(name, name) for name in _distinct_texts(runs, "device")],
    }
    for title, texts in facts.items():
        if texts:
            yield markup.plain(f"{title}: {', '.join(texts)}.")


def _metric_title(column: str) -> str:
    """Return a title such as "local accuracy" for "accuracy_own_mean"."""
    name = column.removesuffix("_mean")
    title = metric_title(name.removesuffix("_own")).replace("_", " ")
    return f"local {title}" if name.endswith("_own") else title


def _protocol_sentences(grid: Arrangement) -> Iterator[str]:
    """Yield the sentences on repeated searches and values inherited from a baseline."""
    selections = [run.selection for run in grid.runs if run.selection]
    if any(selection.seeds for selection in selections):
        yield "Each repeated search has its own rows and test seeds."
    title = partial(grid.titles.of_value, "method")
    heirs: dict[str, list[str]] = {}
    for selection in selections:
        if selection.inherited_from:
            heirs.setdefault(selection.inherited_from, []).append(title(selection.name))
    for baseline, names in heirs.items():
        listed = ", ".join(dict.fromkeys(names))
        yield f"The trials of {listed} include the values chosen for {title(baseline)}."


def _citation_sentences(grid: Arrangement) -> Iterator[str]:
    """Yield sentences such as "Data: CIFAR-10.", with a citation after each name."""
    papers_for = partial(sources, grid.sweeps, grid.runs)
    methods = papers_for(["method"])
    cited = {
        "Data": _all_sources(grid.sweeps, "data.name"),
        "Benchmark": _all_sources(grid.sweeps, "benchmark"),
        "Algorithm": [paper for paper in papers_for(["algorithm.name"]) if paper not in methods],
    }
    # If the table has a column for the method, `_name_cells` cites the methods there instead.
    if "method" not in grid.keys:
        cited["Method"] = methods
    for title, papers in cited.items():
        if any(paper.key for paper in papers):
            key = "data.name" if title == "Data" else ""
            names = (
                markup.plain(grid.titles.of_name(key, paper.title)) + markup.cite(paper.key)
                for paper in papers
            )
            yield f"{title}: {', '.join(names)}."


def _all_sources(loaded: Sweeps, key: str) -> list[citations.Source]:
    """Return the runs' datasets or benchmarks, including those without a paper."""
    found = []
    for run in loaded.runs:
        source = loaded.source(key, run.settings.get(key))
        is_scale = key == "benchmark" and "overridden" not in run.settings  # such as "offline"
        if source.key or not is_scale:
            found.append(source)
    return [*dict.fromkeys(found)]


def _unimproved_titles(grid: Arrangement) -> Iterator[str]:
    """Yield the name of each configuration whose search found nothing better than its start."""
    for place, runs in grid.cells.items():
        if all(run.selection and run.selection.is_unimproved for run in runs):
            yield grid.title_at(place, grid.keys)


def _software_versions(runs: Sequence[Run]) -> list[str]:
    """Return texts such as "PyTorch 2.5.1 and 2.9.0"."""
    recorded = [json.loads(text) for text in _distinct_texts(runs, "versions")]
    texts = []
    for package, title in _PACKAGES.items():
        if found := {versions[package] for versions in recorded if package in versions}:
            texts.append(f"{title} {' and '.join(sorted(found))}")
    return texts


def _distinct_texts(runs: Sequence[Run], column: str) -> list[str]:
    """Return the distinct non-empty texts that the runs have in a column of their records."""
    values = (run.row.get(column) for run in runs)
    return [*dict.fromkeys(value for value in values if isinstance(value, str) and value)]


def _number(value: float) -> str:
    """Write a tuned value with three significant digits."""
    return f"{value:#.3g}".removesuffix(".") if value else "0"


def _seed_ranges(seeds: Sequence[int]) -> str:
    """Write sorted seeds as "0–4, 7"."""
    starts = [seed for seed in seeds if seed - 1 not in seeds]
    ends = [seed for seed in seeds if seed + 1 not in seeds]
    spans = []
    for start, end in zip(starts, ends, strict=True):
        spans.append(f"{start}–{end}" if end > start else str(start))
    return ", ".join(spans) or "–"
