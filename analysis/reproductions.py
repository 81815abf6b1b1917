"""Record the results of `fedscale reproduce`, and render their verdicts for the manual.

    python -m analysis.reproductions record dfrost --scale paper --hardware "8 A100 GPUs"
    python -m analysis.reproductions render

A summary in analysis/results/reproductions/ holds each run's values, but no verdict.
"""

from __future__ import annotations

import json
import re
import sys
from dataclasses import replace

import click

from analysis.published import PAGES, SUMMARIES
from fedscale._papers import PAPERS
from fedscale.config import ConfigError
from fedscale.records import files
from fedscale.report._reproduction import tables
from fedscale.report._reproduction.experiments import SEEDS, Experiments
from fedscale.report._reproduction.results import Results
from fedscale.report._table.typesetting import markdown
from fedscale.sweep._reproduce.training import SUBFOLDER
from fedscale.sweep.options import Seeds, run_command

FOLDER = SUMMARIES / "reproductions"
PAGE = PAGES / "index.md"
BLOCK = re.compile(r"(<!-- reproductions -->\n).*?(<!-- end -->)", re.S)
VERDICT_COLUMN = 2


def render_summary(text: str) -> str:
    """Return the Markdown of a summary's verdicts; at the paper's scale, also of its tables."""
    summary = json.loads(text)
    paper = PAPERS[summary["paper"]]
    experiments = Experiments(paper, summary["scale"], summary["seeds"])
    results = Results(experiments, summary["values"], summary["failures"])
    items = [item for item in paper.items if item.name in summary["items"]]
    caption = f"{len(experiments.seeds)} seeds, {summary['hardware']}."
    verdicts = tables.verdict_table(results, items)
    shown = []
    if experiments.scale == "paper":
        shown = [tables.item_table(results, item) for item in items if item.kind == "table"]
    else:
        judged = [row for row in verdicts.rows if not row[VERDICT_COLUMN].text.startswith("none")]
        num_unjudged = len(verdicts.rows) - len(judged)
        verdicts = replace(verdicts, rows=judged)
        caption += (
            f" {paper.miniature_summary} This scale cannot judge {num_unjudged} other claims."
        )
    shown.append(replace(verdicts, caption=caption))
    command = " ".join([experiments.command, *summary["items"]])
    return "\n".join(
        [
            f"### {paper.title}, {experiments.scale} scale\n",
            f"    {command}\n",
            *map(markdown, shown),
        ]
    )


def render_page(text: str) -> str:
    """Return a page with the verdicts of all summaries in its block."""
    if not BLOCK.search(text):
        raise ConfigError(f"{PAGE}: the line <!-- reproductions --> is missing; restore it")
    parts = [render_summary(path.read_text("utf-8")) for path in sorted(FOLDER.glob("*.json"))]
    return BLOCK.sub(lambda match: "\n".join([match[1], *parts, match[2]]), text)


@click.group()
def main() -> None:
    """Record the results of `fedscale reproduce` for the manual."""


@main.command()
def render() -> None:
    """Update docs/results/index.md from the summaries."""
    PAGE.write_text(render_page(PAGE.read_text("utf-8")), "utf-8")


@main.command()
@click.argument("paper", type=click.Choice([*PAPERS]))
@click.option("--scale", default="paper", type=click.Choice(["paper", "offline"]))
@click.option("--seeds", default=SEEDS, type=Seeds())
@click.option("--results", "root", default="results", help="As given to `fedscale reproduce`.")
@click.option("--hardware", required=True, help="Where the runs were trained.")
def record(paper: str, scale: str, seeds: tuple[int, ...], root: str, hardware: str) -> None:
    """Store the values of every table and claim whose runs have all ended."""
    experiments = Experiments(PAPERS[paper], scale, seeds)
    results = Results.load(experiments, files.join(root, SUBFOLDER, experiments.name))
    ended = {*results.values, *results.failures}
    items = [
        item
        for item in experiments.paper.items
        if (item.claims or item.kind == "table") and experiments.runs([item]).keys() <= ended
    ]
    if not items:
        raise ConfigError(f"{root}: no table is complete; first run {experiments.command}")
    run_ids = experiments.runs(items)
    summary = {
        "paper": paper,
        "scale": scale,
        "seeds": seeds,
        "hardware": hardware,
        "items": [item.name for item in items],
        "failures": {run: status for run, status in results.failures.items() if run in run_ids},
        "values": {run: values for run, values in results.values.items() if run in run_ids},
    }
    FOLDER.mkdir(exist_ok=True)
    text = json.dumps(summary).replace("}, ", "},\n ")  # one line per run
    (FOLDER / f"{experiments.name}.json").write_text(f"{text}\n", "utf-8")
    click.get_current_context().invoke(render)


if __name__ == "__main__":
    sys.exit(run_command(main))
