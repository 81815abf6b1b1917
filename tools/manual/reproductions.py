"""Tune and record the runs of `fedscale reproduce`, and render them on each paper's pages.

    python -m tools.manual.reproductions tune dfrost
    python -m tools.manual.reproductions record dfrost --scale cpu --hardware "2 Xeon cores"
    python -m tools.manual.reproductions render

A summary in results/reproductions/ holds each run's values, but no verdict. Recording adds
to it, so that a table can be completed in pieces and on several machines.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TypedDict

import click
import pandas as pd

from fedscale.config import ConfigError
from fedscale.core.durations import format_duration
from fedscale.papers import PAPERS, tuned
from fedscale.papers.declaration import Item, Paper
from fedscale.papers.report import labels, tables, trials, verdict_tables
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import MEASURES, Results
from fedscale.papers.report.selection import with_columns
from fedscale.papers.reproduce.overview import estimate_seconds
from fedscale.papers.reproduce.training import SUBFOLDER
from fedscale.report.table.typesetting import markdown
from fedscale.store.io import files
from fedscale.sweep.estimates import operations
from fedscale.sweep.options import Seeds, run_command
from tools.manual import reproduction_tuning, ssdfl_column, ssdfl_figure
from tools.manual.published import PAGES, SIDE_EXPERIMENTS, SUMMARIES

FOLDER = SUMMARIES / "reproductions"
BLOCK = re.compile(r"(<!-- reproductions -->\n).*?(<!-- end -->)", re.S)
SCORES_BLOCK = re.compile(r"(<!-- scores -->\n).*?(<!-- end -->)", re.S)
MAIN_SCORES = ("dfrost", "cpu")
"""The paper and scale whose scores stand on its results page, and not beside its verdicts."""
TITLES = {"paper": "At the paper's scale", "cpu": "At the CPU scale"}
ONE_CORE = operations.Hardware(1, is_gpu=False)


class Details(TypedDict):
    """A run's accuracy in percent from cycle 1 on, and the clients of each of its clusters."""

    accuracies: list[float]
    clusters: list[list[int]]


@dataclass
class Summary:
    """The recorded runs of a paper at one scale."""

    paper: str
    scale: str
    seeds: list[int] = field(default_factory=list)
    hardware: list[str] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)
    values: dict[str, dict[str, float | None]] = field(default_factory=dict)
    details: dict[str, Details] = field(default_factory=dict)
    """These are kept for the runs that count cycles at the paper's scale, which take hours."""

    @classmethod
    def load(cls, paper: str, scale: str) -> Summary:
        """Read a summary, which is empty if nothing has been recorded."""
        path = FOLDER / f"{paper}-{scale}.json"
        if not path.exists():
            return cls(paper, scale)
        fields = json.loads(path.read_text("utf-8"))
        # Version 0.7 stored one description of the hardware, and a list of the complete items.
        if fields.pop("items", None):
            fields["hardware"] = [fields["hardware"]]
        return cls(**fields)

    def save(self) -> None:
        """Write the summary, with one line per run."""
        text = json.dumps(asdict(self)).replace("}, ", "},\n ")
        files.write_bytes(str(FOLDER), f"{self.paper}-{self.scale}.json", f"{text}\n".encode())

    def add(self, results: Results, hardware: str) -> None:
        """Add the runs that have ended. A completed run replaces an earlier failure."""
        self.seeds = sorted({*self.seeds, *results.experiments.seeds})
        self.hardware = [*dict.fromkeys([*self.hardware, hardware])]
        self.values |= results.values
        failures = self.failures | results.failures
        self.failures = {run: status for run, status in failures.items() if run not in self.values}
        if self.scale == "paper":
            self.details |= _details(results)

    def results(self) -> Results:
        """Return the recorded results; raise ConfigError if some are no longer declared."""
        experiments = Experiments(PAPERS[self.paper], self.scale, self.seeds)
        recorded = {*self.values, *self.failures}
        if recorded and not recorded <= experiments.runs(experiments.reported_items).keys():
            raise ConfigError(
                f"{FOLDER / experiments.name}.json: the declared settings of some recorded runs "
                "have changed; restore the settings, or delete the file and record again"
            )
        results = Results(experiments, self.values, self.failures)
        for run_id, details in self.details.items():
            accuracies = details["accuracies"]
            cycles = pd.RangeIndex(1, len(accuracies) + 1, name="cycle")
            results.histories[run_id] = pd.DataFrame({"accuracy_averaged": accuracies}, cycles)
            results.clusters[run_id] = details["clusters"]
        return results


def _details(results: Results) -> dict[str, Details]:
    """Return the details of the completed runs whose cells count the cycles to a target."""
    cells = [cell for cell in results.experiments.reported_cells() if cell.threshold]
    completed = [cell.run_ids[seed] for cell in cells for seed in results.by_seed(cell)]
    details = {}
    for run_id in completed:
        accuracies = results.histories[run_id]["accuracy_averaged"].dropna()
        details[run_id] = Details(
            accuracies=accuracies.round(4).tolist(), clusters=results.clusters.get(run_id, [])
        )
    return details


def _recorded_items(results: Results) -> Iterator[Item]:
    """Yield the items that have results, without their empty rows and columns."""
    experiments = results.experiments
    ended = {*results.values, *results.failures}
    for item in experiments.reported_items:
        positions = [
            position
            for position in item.positions
            if ended.intersection(experiments.cell(item, position).run_ids.values())
        ]
        labels = {position[0] for position in positions}
        rows = {row: settings for row, settings in item.rows.items() if row in labels}
        if rows:
            yield with_columns(replace(item, rows=rows), [position[1:] for position in positions])


def _value_tables(results: Results, items: list[Item]) -> Iterator[str]:
    """Yield the final values of each item, unless an earlier item has shown them all."""
    shown: set[tuple[str, str]] = set()
    for item in items:
        cells = [results.experiments.cell(item, position) for position in item.positions]
        contents = {(run_id, cell.quantity) for cell in cells for run_id in cell.run_ids.values()}
        if contents <= shown:
            continue
        shown |= contents
        table = tables.item_table(results, item)
        caption = f"{item.title}: {table.caption}"
        if cells[0].measure == "best_clusters":
            caption += " Cells show the chosen number of clusters."
        elif item.kind in ("curves", "lines", "bars"):
            caption += f" Cells show the final {MEASURES[cells[0].measure].label}."
        yield from map(markdown, tables.split(replace(table, caption=caption)))


def _tuned_values(paper: Paper) -> Iterator[str]:
    correct = labels.corrector(Experiments(paper, "cpu"), paper.items[0])
    lines = []
    for row, search in tuned.searches(paper).items():
        edge = "" if tuned.is_bracketed(search) else " A rate has no worse one on one side."
        lines.append(
            f"- {correct(row)}: `{_chosen(search)}`, of {len(search['trials'])} trials.{edge}\n"
        )
    if lines:
        yield "[Races](../../CONTRIBUTING.md#a-papers-results) on validation data chose:\n"
        yield "".join(lines)
    if untuned := trials.untuned_rows(paper, "cpu"):
        yield f"Not tuned yet: {', '.join(map(correct, untuned))}.\n"


def _chosen(search: tuned.Search) -> str:
    return " ".join(f"{key}={value:.3g}" for key, value in search["chosen"].items())


def _section(summary: Summary) -> Iterator[str]:
    """Yield the Markdown paragraphs of one scale."""
    results = summary.results()
    experiments = results.experiments
    yield f"### {TITLES[summary.scale]}\n"
    if experiments.reduction:
        yield f"{experiments.reduction.summary}\n"
        if objection := experiments.reduction.objection:
            yield f"This design fails the positive control, because {objection}.\n"
        yield from _tuned_values(experiments.paper)
    if not (summary.values or summary.failures):
        yield f"No results have been recorded. The command is `{experiments.command}`.\n"
        return
    items = [*_recorded_items(results)]
    command = " ".join([experiments.command, *(item.name for item in items)])
    yield (
        f"The results are the recorded part of `{command}`. "
        f"Hardware: {'; '.join(summary.hardware)}.\n"
    )
    verdicts = verdict_tables.verdict_table(results, items)
    yield markdown(verdicts) if verdicts.rows else "These rows test none of the paper's claims.\n"
    rivals = verdict_tables.rival_table(results, items)
    if (summary.paper, summary.scale) == ("ssdfl", "paper"):
        # The results page gives these leads, with corrected intervals.
        column = ", ".join([experiments.paper.items[0].title, *ssdfl_column.HEADING])
        other_rows = [row for row in rivals.rows if not row[0].text.startswith(column)]
        rivals = replace(rivals, rows=other_rows)
    if rivals.rows:
        yield markdown(rivals)
    if (summary.paper, summary.scale) != MAIN_SCORES:
        yield from _value_tables(results, items)


def page(paper: str) -> Path:
    """Return the page that shows a paper's verdicts."""
    return PAGES / f"{paper}-verdicts.md"


def render_page(paper: str, text: str) -> str:
    """Return a paper's page with its recorded results in the generated block."""
    if not BLOCK.search(text):
        raise ConfigError(f"{page(paper)}: the line <!-- reproductions --> is missing; restore it")
    parts = [part for scale in TITLES for part in _section(Summary.load(paper, scale))]
    return BLOCK.sub(lambda match: "\n".join([match[1], *parts, match[2]]), text)


def render_main_scores(text: str) -> str:
    """Return D-FROST's results page with its recorded scores in the generated block."""
    results = Summary.load(*MAIN_SCORES).results()
    parts = [*_value_tables(results, [*_recorded_items(results)])]
    return SCORES_BLOCK.sub(lambda match: "\n".join([match[1], *parts, match[2]]), text)


def _update_ssdfl_column() -> None:
    column = ssdfl_column.Column(Summary.load("ssdfl", "paper").results())
    for path in (PAGES / "ssdfl.md", SIDE_EXPERIMENTS):
        path.write_text(ssdfl_column.render_page(path.read_text("utf-8"), column), "utf-8")
    if column.seeds:
        figure = ssdfl_figure.draw(column)
        figure.savefig(PAGES / ssdfl_column.IMAGE, dpi=100, metadata={"Software": None})


def _update_page(paper: str) -> None:
    path = page(paper)
    path.write_text(render_page(paper, path.read_text("utf-8")), "utf-8")
    if paper == "dfrost":
        path = PAGES / "dfrost.md"
        path.write_text(render_main_scores(path.read_text("utf-8")), "utf-8")
    if paper == "ssdfl":
        _update_ssdfl_column()


@click.group()
def main() -> None:
    """Record the results of `fedscale reproduce` for the manual."""


@main.command()
def render() -> None:
    """Update each paper's pages from the summaries."""
    for paper in PAPERS:
        _update_page(paper)


@main.command()
@click.argument("paper", type=click.Choice([*PAPERS]))
@click.argument("rows", nargs=-1)
@click.option("--results", "root", default="results", help="As given to `fedscale reproduce`.")
def tune(paper: str, rows: tuple[str, ...], root: str) -> None:
    """Choose the cpu scale's rates on validation data, for ROWS or else for all untuned rows."""
    tunings = {tuning.rows[0]: tuning for tuning in PAPERS[paper].scales["cpu"].tunings}
    if unknown := [row for row in rows if row not in tunings]:
        advice = f"choose from {', '.join(tunings)}" if tunings else "the paper's values are fixed"
        raise ConfigError(f"{unknown[0]}: this row is not tuned; {advice}")
    pending = rows or trials.untuned_rows(PAPERS[paper], "cpu")
    if not pending:
        print(f"{paper}: all values are fixed")
    for row in pending:
        search = reproduction_tuning.tune(PAPERS[paper], tunings[row], files.join(root, SUBFOLDER))
        print(f"{row}: fixed {_chosen(search)}")
        _update_page(paper)


@main.command()
@click.argument("paper", type=click.Choice([*PAPERS]))
@click.option("--scale", default="paper", type=click.Choice(["paper", "cpu", "offline"]))
@click.option("--seeds", type=Seeds(), help="As given to `fedscale reproduce`.")
@click.option("--results", "root", default="results", help="As given to `fedscale reproduce`.")
@click.option("--hardware", required=True, help="Where the runs were trained.")
def record(paper: str, scale: str, seeds: tuple[int, ...] | None, root: str, hardware: str) -> None:
    """Add every run that has ended to the summary. The manual omits the offline scale."""
    if scale == "cpu" and seeds:
        raise ConfigError("--seeds: the cpu scale's seeds are fixed in advance; remove the option")
    if untuned := trials.untuned_rows(PAPERS[paper], scale):
        raise ConfigError(
            f"{', '.join(untuned)}: no rate has been fixed on validation data with the current "
            f"settings; first run python -m tools.manual.reproductions tune {paper}"
        )
    experiments = Experiments(PAPERS[paper], scale, seeds or ())
    results = Results.load(experiments, files.join(root, SUBFOLDER, experiments.name))
    declared = experiments.runs(experiments.reported_items)
    results.failures = {run: status for run, status in results.failures.items() if run in declared}
    if not (results.values or results.failures):
        raise ConfigError(f"{root}: no declared run has ended; first run {experiments.command}")
    summary = Summary.load(paper, scale)
    summary.add(results, hardware)
    recorded = summary.results()
    summary.save()
    _update_page(paper)
    _print_progress(recorded)


def _print_progress(results: Results) -> None:
    """Print each item's recorded runs, and compare their time with the estimate."""
    experiments = results.experiments
    for item in experiments.reported_items:
        runs = experiments.runs([item])
        done = {run_id: config for run_id, (config, _) in runs.items() if run_id in results.values}
        if done:
            measured = sum(results.values[run_id].get("seconds") or 0 for run_id in done)
            estimated = estimate_seconds(experiments, done.values(), ONE_CORE)
            estimate = "unknown" if estimated is None else format_duration(estimated)
            print(
                f"{item.name}: {len(done)} of {len(runs)} runs took "
                f"{format_duration(measured)}; the estimate for one core is "
                f"{estimate}"
            )


if __name__ == "__main__":
    sys.exit(run_command(main))
