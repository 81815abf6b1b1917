"""Record the manual's experiment results and render their tables, in a clone of the repository.

    python -m tools.manual.published record NAME   # read finished runs from results/, then render
    python -m tools.manual.published render        # update the pages' tables
    python -m tools.manual.published plot NAME     # draw a table's scores as docs/images/NAME.png

Each table has a `Summary` in tools/manual/results/NAME.json. It is rendered between the
lines `<!-- results: NAME -->` and `<!-- end -->` of a page in docs/results/, or of
tools/manual/results/README.md for a side experiment.
"""

from __future__ import annotations

import json
import platform
import re
import shlex
import statistics
import sys
import textwrap
from dataclasses import replace
from functools import partial
from itertools import product, takewhile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
from matplotlib.figure import Figure
from pydantic import BaseModel

import fedscale
from fedscale.cli.main import cli
from fedscale.config import ConfigError, RunConfig
from fedscale.report.compare import citations
from fedscale.report.notes import effort
from fedscale.report.notes.footnotes import Note, across_columns, compare, marked_names
from fedscale.report.search.tuning import trial_counts
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.samples import Sample, with_differences
from fedscale.report.table.typesetting import Cell as Text
from fedscale.report.table.typesetting import TextTable, markdown
from fedscale.report.values.scores import is_percent
from fedscale.store.searches import tuning
from fedscale.sweep.execution import running
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from fedscale.tasks import measures
from tools.manual.checkout import ROOT

SUMMARIES = ROOT / "tools/manual/results"
PAGES = ROOT / "docs/results"
SIDE_EXPERIMENTS = SUMMARIES / "README.md"
BLOCK = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end -->)", re.S)
_MIN_SHARED_WORDS = 10


class Cell(BaseModel, extra="forbid"):
    """One configuration of a table, run once per seed."""

    row: str
    column: str = ""
    run_ids: list[str]
    scores: list[float] = []
    """Final accuracy in percent, in the order of `run_ids`."""
    metrics: dict[str, list[float]] = {}
    """The values of the summary's additional `metrics`, in the order of `run_ids`."""
    variant: str = ""
    """The variant that scored lowest, which is set when a `worst` table is rendered."""
    tuned: dict[str, Any] = {}
    """The values that `--tune` chose, on which the run IDs depend."""
    effort: Note = Note()
    """How the runs' measured effort differs from that of their column's baseline."""


class Summary(BaseModel, extra="forbid"):
    """An accuracy table: how to reproduce it, how to lay it out, and what was measured."""

    commands: list[str]
    rows: list[str]
    """The setting keys whose values label the rows."""
    row_names: dict[str, str] = {}
    """Names that replace the rows' labels. The table then omits the keys in `rows`."""
    columns: list[str] = []
    metrics: list[str] = []
    """Result columns to show after the accuracy, or "MB sent" for a run's total upload."""
    baseline: str = ""
    """The label of the row that the other rows are compared with."""
    differences_only: bool = False
    """Show only the differences from `baseline`, because another table gives its score."""
    worst: bool = False
    """Of the columns "NAME" and "NAME, VARIANT", show each row's lowest mean under NAME."""
    added_rows: dict[str, str] = {}
    """Other summaries with one row and the same seeds, each with the name of its row here."""
    hardware: str = ""
    revision: str = ""
    """The Git commit of the runs."""
    cells: list[Cell] = []


def load_summary(name: str) -> Summary:
    """Read a summary from tools/manual/results/."""
    return Summary.model_validate_json((SUMMARIES / f"{name}.json").read_bytes())


def save_summary(name: str, summary: Summary) -> None:
    """Write a summary with one line per cell, which keeps diffs readable."""
    fields = summary.model_dump(exclude_defaults=True)
    cells = ",\n    ".join(json.dumps(cell, ensure_ascii=False) for cell in fields.pop("cells"))
    head = "".join(f'  "{k}": {json.dumps(v, ensure_ascii=False)},\n' for k, v in fields.items())
    text = f'{{\n{head}  "cells": [\n    {cells}\n  ]\n}}\n'
    (SUMMARIES / f"{name}.json").write_text(text, encoding="utf-8")


def resolve_command(command: str) -> Plan:
    """Parse a sweep command with the real command line and return its plan, without training."""
    words = shlex.split(re.sub(r"^python sweeps/(\w+)\.py", r"fedscale sweep \1", command))
    if words[:2] != ["fedscale", "sweep"]:
        raise ConfigError(f"{command}: not a sweep. Use `fedscale sweep` or a script in sweeps/.")
    with patch.object(running, "run", return_value=0) as run:
        cli.main([*words[1:], "--address", "local", "--dry-run"], standalone_mode=False)
    return run.call_args.args[0]


def _label(config: RunConfig, keys: list[str]) -> str:
    settings = config.flat()
    values = [settings[key] for key in keys if key in settings]
    return ", ".join(f"{value:g}" if isinstance(value, float) else str(value) for value in values)


def _position(summary: Summary, config: RunConfig, reference: str) -> tuple[str, str]:
    row = reference or _label(config, summary.rows)
    return summary.row_names.get(row, row), _label(config, summary.columns)


def _tuned_cells(summary: Summary, plan: Plan, folder: Path) -> list[Cell]:
    """Return cells with the values that a finished `--tune` chose, and plan the winners' runs."""
    chosen = {(each.name, each.condition): each.chosen for each in tuning.read(folder)}
    cells, grid = [], []
    for search in TuningPlan.of(plan).searches:
        label = search.point.label
        values = chosen.get((label or search.point.method, search.condition), {})
        row, column = _position(summary, search.base, label)
        cells.append(Cell(row=row, column=column, run_ids=[], tuned=values))
        grid += [(search.base.replace({**values, "seed": s}), label) for s in plan.request.seeds]
    plan.set_grid(grid)
    return cells


def plan_cells(summary: Summary) -> list[Cell]:
    """Return the cells, without scores, that the summary's commands produce with today's code."""
    tuned = {(cell.row, cell.column): cell.tuned for cell in summary.cells}
    groups: dict[tuple[str, str], dict[int, str]] = {}
    for command in summary.commands:
        for config, reference in resolve_command(command).grid:
            position = _position(summary, config, reference)
            run_id = (config.replace(tuned[position]) if tuned.get(position) else config).run_id
            by_seed = groups.setdefault(position, {})
            if by_seed.setdefault(config.seed, run_id) != run_id:
                raise ConfigError(
                    f"Different configurations share the cell {position}. "
                    "Add the key in which they differ to `rows` or `columns`."
                )
    if len({frozenset(by_seed) for by_seed in groups.values()}) > 1:
        raise ConfigError("The commands use different seeds. Give them all the same --seeds.")
    return [
        Cell(
            row=row,
            column=column,
            run_ids=[by_seed[seed] for seed in sorted(by_seed)],
            tuned=tuned.get((row, column), {}),
        )
        for (row, column), by_seed in groups.items()
    ]


def record_scores(summary: Summary, results: Path, hardware: str) -> Summary:
    """Return the summary with the final accuracies of its runs, all of which must be complete."""
    scores: dict[Any, float] = {}
    metrics: dict[Any, Any] = {}
    revisions: set[str] = set()
    tuned: list[Cell] = []
    efforts: dict[str, effort.Effort] = {}
    for command in summary.commands:
        plan = resolve_command(command)
        folder = results / plan.sweep.name
        tuned += _tuned_cells(summary, plan, folder) if plan.request.tune else []
        runs = fedscale.load(folder, "runs") if folder.is_dir() else None
        if runs is None or plan.run_ids - set(runs.loc[runs["status"] == "completed", "run_id"]):
            raise ConfigError(f"{folder}: runs are missing or incomplete. First run: {command}")
        revisions |= set(runs.loc[runs["run_id"].isin(plan.run_ids), "revision"].dropna())
        rounds = fedscale.load(folder).sort_values("round")
        efforts |= effort.measure(rounds, runs, trial_counts(folder, runs))
        rounds["MB sent"] = rounds.groupby("run_id")["bytes_sent"].transform("sum") / 1e6
        final = rounds.drop_duplicates("run_id", keep="last")
        metrics |= final.set_index("run_id")[summary.metrics].to_dict("index")
        scores.update(zip(final["run_id"], final[plan.metric], strict=True))
    cells = plan_cells(summary.model_copy(update={"cells": tuned}))
    for cell in cells:
        cell.scores = [round(100 * scores[run_id], 4) for run_id in cell.run_ids]
        for name in summary.metrics:
            values = (metrics[run_id][name] for run_id in cell.run_ids)
            cell.metrics[name] = [round(100 * v if is_percent(name) else v, 4) for v in values]
    _compare_effort(summary, cells, efforts)
    revision = ", ".join(sorted(revisions))
    return summary.model_copy(update={"cells": cells, "hardware": hardware, "revision": revision})


def _compare_effort(summary: Summary, cells: list[Cell], efforts: dict[str, effort.Effort]) -> None:
    """Give each cell its note, from the `efforts` of all runs by run ID."""
    title = partial(_name, summary.rows)
    for column in {cell.column for cell in cells}:
        by_row = {cell.row: cell for cell in cells if cell.column == column}
        runs = {row: [efforts[run_id] for run_id in cell.run_ids] for row, cell in by_row.items()}
        for row, note in compare(runs, summary.baseline, title, summary.rows).items():
            by_row[row].effort = note


def _marked_names(summary: Summary, cells: list[Cell]) -> tuple[dict[str, str], list[str]]:
    """Return each row's name with its mark for unequal effort, and the footnotes."""
    notes: dict[str, dict[str, Note]] = {}
    for cell in cells:
        notes.setdefault(cell.row, {})[_name(summary.columns, cell.column)] = cell.effort
    titles = [_name(summary.rows, row) for row in notes]
    by_row = [*map(across_columns, notes.values())]
    names, footnotes = marked_names(by_row, titles)
    return dict(zip(notes, names, strict=True)), footnotes


def _worst_cells(cells: list[Cell]) -> dict[tuple[str, str], Cell]:
    """Keep the lowest-scoring variant of each row and column, and note the variant in its cell."""
    variants: dict[tuple[str, str], list[Cell]] = {}
    for cell in cells:
        variants.setdefault((cell.row, cell.column.partition(", ")[0]), []).append(cell)
    worst = {at: min(each, key=lambda cell: sum(cell.scores)) for at, each in variants.items()}
    return {
        at: cell.model_copy(update={"variant": cell.column.partition(", ")[2]})
        for at, cell in worst.items()
    }


def _fill_references(cells: dict[tuple[str, str], Cell]) -> dict[tuple[str, str], Cell]:
    """Show a reference that lacks the columns' setting, such as "no privacy", in every column."""
    columns = [column for _, column in cells if column] or [""]
    filled = {}
    for (row, own_column), cell in cells.items():
        for column in [own_column] if own_column else columns:
            filled[row, column] = cell
    return filled


def _name(keys: list[str], label: str) -> str:
    """Return a row's or column's label, with methods under their papers' names."""
    if "method" not in keys:
        return label
    return ", ".join(citations.source("method", word).title for word in label.split(", "))


def score_table(summary: Summary) -> TextTable:
    """Return the means and standard deviations, with the best of each column in bold."""
    cells = {(cell.row, cell.column): cell for cell in summary.cells}
    cells = _worst_cells(summary.cells) if summary.worst else _fill_references(cells)
    rows, columns = ([*dict.fromkeys(names)] for names in zip(*cells, strict=True))
    prefix = "" if summary.columns in (["case"], ["method"]) else f"{', '.join(summary.columns)}="
    seeds = len(summary.cells[0].run_ids)
    count = sum(row != summary.baseline and (summary.baseline, at) in cells for row, at in cells)
    headings, formatted = [], []
    for column, metric in [*product(columns, [""]), *product(columns, summary.metrics)]:
        own = {row: cell for (row, at), cell in cells.items() if at == column}
        condition = prefix + _name(summary.columns, column) if column else ""
        if metric:
            samples = {row: Sample(dict(enumerate(c.metrics[metric]))) for row, c in own.items()}
            best = "min" if metric == "MB sent" else measures.direction(metric)
            headings.append((metric + " %" * is_percent(metric), condition))
            formatted.append(format_column(samples, Style(best, 1, zero_spread=False), seeds))
        else:
            samples = {r: Sample(dict(enumerate(c.scores)), note=c.variant) for r, c in own.items()}
            headings.append(("" if column else "accuracy %", condition))
            if summary.baseline and summary.baseline in samples:
                baselines = {row: summary.baseline for row in samples if row != summary.baseline}
                samples = with_differences(samples, baselines, count)
            formatted.append(format_column(samples, Style("max", 1), seeds))
    caption = f"{seeds} seed{'s' * (seeds > 1)}, {summary.hardware}."
    if summary.baseline:
        caption += f" In parentheses: difference from {_name(summary.rows, summary.baseline)}"
        caption += f", corrected for {count} comparisons" * (count > 1) + "."
    names, footnotes = _marked_names(summary, [*cells.values()])
    body = [[Text(names[row]), *(each.get(row, Text("")) for each in formatted)] for row in rows]
    stub = "" if summary.row_names else ", ".join(summary.rows)
    return TextTable([stub], headings, body, caption, footnotes)


def _differences_table(table: TextTable) -> TextTable:
    """Return a table of scores with only the differences that its cells have in parentheses."""
    rows = [
        [name, *(Text(cell.suffix.strip(" ()")) for cell in cells)]
        for name, *cells in table.rows
        if any(cell.suffix for cell in cells)
    ]
    headings = [("change of accuracy (points)", condition) for _, condition in table.headings]
    caption = table.caption.replace("In parentheses: difference", "Paired difference")
    return replace(table, headings=headings, rows=rows, caption=caption)


def tuned_table(summary: Summary) -> TextTable:
    """Return the values that tuning chose, laid out like the scores."""
    texts = {
        (cell.row, cell.column): ", ".join(
            f"{k}={v:.3g}" if isinstance(v, float) else f"{k}={v}" for k, v in cell.tuned.items()
        )
        for cell in summary.cells
    }
    rows, columns = ([*dict.fromkeys(names)] for names in zip(*texts, strict=True))
    body = [
        [Text(_name(summary.rows, row)), *(Text(texts.get((row, c), "")) for c in columns)]
        for row in rows
    ]
    headings = [("tuned values", _name(summary.columns, column)) for column in columns]
    return TextTable([", ".join(summary.rows)], headings, body)


def _shell_lines(commands: list[str]) -> list[str]:
    """Return the commands, with a long common ending written once as a Bash array."""
    reversed_words = [shlex.split(command)[::-1] for command in commands]
    columns = zip(*reversed_words, strict=False)
    shared = len([*takewhile(lambda words: len(set(words)) == 1, columns)])
    if len(commands) < 2 or shared < _MIN_SHARED_WORDS:
        return commands
    ending = shlex.join(reversed(reversed_words[0][:shared]))
    beginnings = [shlex.join(reversed(words[shared:])) for words in reversed_words]
    return [f"common=({ending})", *(beginning + ' "${common[@]}"' for beginning in beginnings)]


def _with_added_rows(summary: Summary) -> Summary:
    """Return the summary with the commands and cells of those that its table also shows."""
    commands = [*summary.commands]
    cells = [*summary.cells]
    for name, row in summary.added_rows.items():
        added = load_summary(name)
        commands += added.commands
        cells += [cell.model_copy(update={"row": row}) for cell in added.cells]
    return summary.model_copy(update={"commands": commands, "cells": cells})


def render_summary(summary: Summary) -> str:
    """Return the Markdown of a summary: commands, scores, caption and any tuned values."""
    summary = _with_added_rows(summary)
    commands = [
        "    " + " \\\n        ".join(textwrap.wrap(command, 110, break_on_hyphens=False))
        for command in _shell_lines(summary.commands)
    ]
    if not summary.cells:
        return "\n".join(["", *commands, "", "No results have been recorded.", "", ""])
    scores = score_table(summary)
    tables = [_differences_table(scores) if summary.differences_only else scores]
    tables += [tuned_table(summary)] if any(cell.tuned for cell in summary.cells) else []
    return "\n".join(["", *commands, "", *map(markdown, tables), ""])


def pages() -> list[Path]:
    """Return the pages that can have result blocks."""
    return [*sorted(PAGES.glob("*.md")), SIDE_EXPERIMENTS]


def render_page(text: str) -> str:
    """Return a page with each of its result blocks rendered from the current summary."""
    return BLOCK.sub(lambda m: m[1] + render_summary(load_summary(m[2])) + m[3], text)


def plot_summary(summary: Summary) -> Figure:
    """Plot each seed's final accuracy and their mean over the swept setting.

    There is one line per column of the table, or per row if the rows are methods.
    """
    points = [(cell.column, cell.row, cell.scores) for cell in summary.cells]
    line_keys, x_keys = summary.columns, summary.rows
    if line_keys and x_keys == ["method"]:
        points, line_keys, x_keys = [(b, a, c) for a, b, c in points], x_keys, line_keys
    figure = Figure(figsize=(5, 2.8), layout="constrained")
    axes = figure.subplots()
    style = "o" if x_keys == ["method"] or summary.row_names else "o-"
    for name in dict.fromkeys(point[0] for point in points):
        _, xs, scores = zip(*(point for point in points if point[0] == name), strict=True)
        means = [*map(statistics.mean, scores)]
        (line,) = axes.plot(xs, means, style, label=name)
        axes.plot(xs, scores, ".", color=line.get_color(), alpha=0.5)
    axes.set(xlabel=", ".join(x_keys), ylabel="final test accuracy (%)")
    if summary.row_names and x_keys == summary.rows:
        labels = [textwrap.fill(label.get_text(), 13) for label in axes.get_xticklabels()]
        axes.set_xticks(axes.get_xticks(), labels, fontsize="small")
        axes.set_xlabel("")
    axes.set_title("means, with a small dot for each seed", fontsize="medium")
    if line_keys:
        axes.legend(title=", ".join(line_keys), frameon=False, bbox_to_anchor=(1, 1))
    return figure


def _cpu_name() -> str:
    info = Path("/proc/cpuinfo")
    match = re.search(r"model name\s*: (.+)", info.read_text()) if info.exists() else None
    return match[1] if match else platform.machine()


@click.group()
def main() -> None:
    """Record the manual's experiment results and render their tables."""


@main.command()
def render() -> None:
    """Update the pages' tables from their summaries."""
    for page in pages():
        page.write_text(render_page(page.read_text(encoding="utf-8")), encoding="utf-8")


summary_name = click.argument(
    "name", type=click.Choice(sorted(path.stem for path in SUMMARIES.glob("*.json")))
)


@main.command()
@summary_name
def plot(name: str) -> None:
    """Draw the stored scores of a table as docs/images/NAME.png."""
    plot_summary(load_summary(name)).savefig(PAGES.parent / f"images/{name}.png", dpi=120)


@main.command()
@summary_name
@click.option("--results", default="results", help="Folder that holds the finished sweeps.")
@click.option("--hardware", default=_cpu_name, help="Where they ran (default: this machine's CPU).")
def record(name: str, results: str, hardware: str) -> None:
    """Store the scores of a table's finished runs in its summary, and update the pages."""
    summary = record_scores(load_summary(name), Path(results), hardware)
    save_summary(name, summary)
    click.get_current_context().invoke(render)
    print(render_summary(summary))


if __name__ == "__main__":
    sys.exit(run_command(main))
