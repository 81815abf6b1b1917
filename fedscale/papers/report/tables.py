"""Lay out a paper's tables.

`fedscale reproduce` reruns a paper's experiments. `item_table` shows the measured values for one
`Item`, that is, one of the paper's tables or figures, with the published values in square brackets.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import replace

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.keys import LAYOUT_KEYS
from fedscale.papers.declaration import NEVER, Heading, Item, Position
from fedscale.papers.report import labels
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import MEASURES, MOVED_MASS, Measure, Results
from fedscale.report.compare.citations import method_title
from fedscale.report.notes.footnotes import marked_names
from fedscale.report.table import samples
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.markup import plain
from fedscale.report.table.samples import Sample
from fedscale.report.table.typesetting import Cell, TextTable

MAX_COLUMNS = 4
"""The columns of means and deviations that fit into a terminal or a web page."""


def sample(results: Results, item: Item, position: Position) -> Sample:
    """Return the values of a table entry by seed, and the reason why any are missing.

    `position` is the label of the entry's row, followed by the labels of its column.
    """
    experiment = results.experiments.cell(item, position)  # the entry's configuration and run IDs
    values = results.counted(experiment)
    runs = []
    for seed, run_id in experiment.run_ids.items():
        status = "completed" if run_id in results.values else results.failures.get(run_id, "")
        runs.append(samples.RunValue(run_id, seed, status, values.get(seed, math.nan)))
    cell = samples.collect(runs, results.evidence)
    num_not_finite = [*results.by_seed(experiment).values()].count(None)
    if results.failure(experiment) or not num_not_finite:
        return cell
    if not experiment.threshold:
        return replace(cell, missing="not finite")
    if num_not_finite == len(values):
        return replace(cell, by_seed={}, missing="never")
    return replace(cell, note=f"{num_not_finite} never")


def published(experiments: Experiments, item: Item, position: Position) -> float | None:
    """Return an entry's published value, but only if its runs have the paper's settings."""
    cell = experiments.cell(item, position)
    if not (cell.has_paper_settings and cell.has_paper_model):
        return None
    return item.published.get(position)


def measure_of(results: Results, item: Item, heading: Heading) -> Measure:
    """Return what all rows of a column show, such as the accuracy."""
    first_row = next(iter(item.rows))
    cell = results.experiments.cell(item, (first_row, *heading))
    return MEASURES[cell.measure]


def item_table(results: Results, item: Item) -> TextTable:
    """Return one of the paper's tables."""
    cells = {position: sample(results, item, position) for position in item.positions}
    baselines = _baselines(results.experiments, cells)
    cells = samples.with_differences(cells, baselines, len(baselines))
    columns = [_column(results, item, heading, cells) for heading in item.columns]
    efforts = [row.effort for row in _whole_rows(results, item).values()]
    correct = labels.corrector(results.experiments, item)
    headings = [tuple(plain(correct(label)) for label in heading) for heading in item.columns]
    titles = [plain(correct(method_title(row))) for row in item.rows]
    names, footnotes = marked_names(efforts, titles)
    rows = [
        [Cell(name), *(column[row] for column in columns)]
        for row, name in zip(item.rows, names, strict=True)
    ]
    about_differences = ""
    if any(math.isfinite(cell.difference.mean) for cell in cells.values()):
        corrected = f", corrected for {len(baselines)} comparisons" if len(baselines) > 1 else ""
        about_differences = (
            f" In parentheses: the paired difference from {results.experiments.host_row}, with its "
            f"95 % confidence interval{corrected}."
        )
    return TextTable(
        stubs=[""],
        headings=headings,
        rows=rows,
        caption=caption(results, item) + about_differences,
        notes=footnotes,
        problems=_remarks(results, item),
        legend=plain(f"{correct(item.caption)}.") + about_differences,
    )


def _baselines(
    experiments: Experiments, cells: Mapping[Position, Sample]
) -> dict[Position, Position]:
    """Pair each cell of an added method with that of the row whose settings it takes."""
    # A cell with a note has seeds that never reach the target, whose values are only bounds.
    exact = [position for position, cell in cells.items() if cell.by_seed and not cell.note]
    added = [position for position in exact if position[0] in experiments.added_rows]
    pairs = {position: (experiments.host_row, *position[1:]) for position in added}
    return {position: host for position, host in pairs.items() if host in exact}


def _whole_rows(results: Results, item: Item) -> dict[str, Sample]:
    """Return each row's caveats and effort over all columns, which are too many for a note each."""
    if results.evidence is None:
        return dict.fromkeys(item.rows, Sample({}))
    rows = {}
    for row in item.rows:
        cells = [sample(results, item, (row, *heading)) for heading in item.columns]
        # Only runs with equal draws are compared, which must then also be in the same column.
        efforts = [
            effort._replace(draw=(*effort.draw, column))
            for column, cell in enumerate(cells)
            for effort in cell.efforts
        ]
        run_ids = dict.fromkeys(run.run_id for cell in cells for run in cell.runs)
        rows[row] = Sample({}, efforts=efforts, caveats=results.evidence.caveats(run_ids))
    experiments = results.experiments
    host = experiments.host_row if experiments.added_rows else None
    shown = {key for position in item.positions for key in item.varied(position)}
    scope = ", on average" if len(item.columns) > 1 else ""
    return samples.with_effort(rows, host, lambda row: method_title(row) + scope, shown)


def _figure_notes(results: Results, item: Item) -> Iterator[str]:
    """Yield what the footnotes of a table would say, since a figure has no marks."""
    for name, row in _whole_rows(results, item).items():
        title = method_title(name)
        if row.effort.text:
            versus = f" compared with {row.effort.baseline}" if row.effort.baseline else ""
            yield f"{title}{versus}: {row.effort.text}."
        yield from (f"{title}: {caveat}" for caveat in row.caveats)


def split(table: TextTable) -> list[TextTable]:
    """Divide a wide table into narrow ones, of which the last has the caption and the notes."""
    table = table.printed()
    num_stubs = len(table.stubs)
    parts = []
    for columns in batch_slices(len(table.headings), MAX_COLUMNS):
        rows = [[*row[:num_stubs], *row[num_stubs:][columns]] for row in table.rows]
        parts.append(
            replace(table, headings=table.headings[columns], rows=rows, caption="", notes=())
        )
    parts[-1] = replace(parts[-1], caption=table.caption, notes=table.notes)
    return parts


def _column(
    results: Results, item: Item, heading: Heading, all_cells: Mapping[Position, Sample]
) -> dict[str, Cell]:
    """Return the printed cells of the column with the labels `heading`, by row label."""
    experiments = results.experiments
    by_row = {row: all_cells[(row, *heading)] for row in item.rows}

    measure = measure_of(results, item, heading)
    # A row that lacks a seed could lead or trail for that reason alone.
    are_comparable = len({_ended_seeds(entry) for entry in by_row.values()}) == 1
    # `best` says whether the "max" or the "min" is bold, and None makes nothing bold.
    style = Style(best=measure.best if are_comparable else None, decimals=measure.decimals)

    cells = format_column(by_row, style, seeds=len(experiments.seeds))  # such as "81.2 ± 0.4"
    for row, cell in cells.items():
        value = published(experiments, item, (row, *heading))
        if value is not None:
            cells[row] = cell._replace(suffix=f"{cell.suffix} [{_format_published(value)}]")
    return cells


def _ended_seeds(entry: Sample) -> frozenset[int]:
    """Return the seeds whose runs have completed, diverged or failed."""
    return frozenset(run.seed for run in entry.runs if run.status)


def caption(results: Results, item: Item) -> str:
    """Return an item's caption, with the changes from the paper and the number of missing runs."""
    correct = labels.corrector(results.experiments, item)
    return " ".join([plain(f"{correct(item.caption)}."), *_remarks(results, item)])


def _remarks(results: Results, item: Item) -> list[str]:
    experiments = results.experiments
    sentences = []
    if changes := _changes(experiments, item):
        sentences.append(f"Changed from the paper: {'; '.join(changes)}.")
    sentences += _caveats(experiments, item)
    run_ids = experiments.runs([item]).keys()
    if missing := run_ids - results.values.keys():  # `values` has only completed runs.
        sentences.append(f"{len(missing)} of {len(run_ids)} runs are not complete.")
    if failed := run_ids & results.failures.keys():
        sentences.append(f"{len(failed)} of these failed or diverged.")
    sentences += (
        _moved_mass(results, item) if item.kind == "table" else _figure_notes(results, item)
    )
    return [*map(plain, sentences)]  # `plain` keeps the text from being read as markup.


def _moved_mass(results: Results, item: Item) -> Iterator[str]:
    """Yield a sentence on how far optimal transport departs from averaging, if any run uses it."""
    runs = [results.values.get(run_id, {}) for run_id in results.experiments.runs([item])]
    if shares := [100 * share for run in runs if (share := run.get(MOVED_MASS)) is not None]:
        yield (
            f"Transport moves {statistics.fmean(shares):.2f} % of the mass per round to another "
            f"index ({min(shares):.2f} to {max(shares):.2f} % over the runs)."
        )


def _caveats(experiments: Experiments, item: Item) -> list[str]:
    """Return sentences on cells with another dataset, on unreached targets and on added rows."""
    paper = experiments.paper
    sentences = []
    for position in item.positions:
        cell = experiments.cell(item, position)
        declared = str(paper.cell_settings(item, position)["data.name"])
        if not cell.has_paper_dataset:
            sentences.append(
                f"The cells for {paper.datasets.get(declared, declared)} show runs on "
                f"{cell.config.data.name}, which is no substitute for it, and get no verdict."
            )
        if cell.threshold:
            sentences.append(
                f"A seed that never reaches a target counts as {cell.unreached} cycles."
            )
    for row, settings in experiments.added_rows.items():
        sentences.append(f"{method_title(row)} is not in the paper, and was not tuned.")
        if "algorithm.name" in settings:
            own = [f"{key}={value}" for key, value in settings.items() if key != "method"]
            sentences.append(f"It runs as {experiments.host_row} with {', '.join(own)}.")
    return [*dict.fromkeys(sentences)]


def _changes(experiments: Experiments, item: Item) -> list[str]:
    """Return a text such as "rounds 100 → 5" for each setting that differs from the paper's.

    Only the dataset, the model, the settings of rows and columns, and the user's overrides count.
    """
    # Resource settings, such as `workers`, do not change the experiment.
    overridden_keys = [key for key in experiments.overrides if key not in LAYOUT_KEYS]
    changes_by_key: dict[str, list[str]] = {}
    for position in item.positions:
        declared = experiments.paper_settings(item, position)
        actual = experiments.cell(item, position).config.flat()
        row_and_column_keys = item.varied(position)
        for key in ("data.name", "backbone.name", *row_and_column_keys, *overridden_keys):
            if key in actual and actual[key] != declared.get(key):
                change = f"{declared.get(key, 'default')} → {actual[key]}"
                if key == "backbone.name" and actual.get("backbone.weights") == "random":
                    change += " (untrained)"
                changes = changes_by_key.setdefault(key, [])
                if change not in changes:
                    changes.append(change)
    return [f"{key} {', '.join(changes)}" for key, changes in changes_by_key.items()]


def _format_published(value: float) -> str:
    return "never" if value == NEVER else f"{value:g}"
