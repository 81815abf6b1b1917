"""Show the drift experiment's results in the manual."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import click
import pandas as pd

from analysis.drift import figure
from analysis.published import PAGES, SUMMARIES
from fedscale.config import ConfigError
from fedscale.report._export.citations import method_title
from fedscale.sweep.options import run_command

FOLDER = SUMMARIES / "drift"
METHODS_FILE = "drift_methods.csv"
RUNS_FILE = "drift.csv"
PAGE = PAGES / "dfrost.md"
BLOCK = re.compile(r"(<!-- drift -->\n).*?(<!-- end -->)", re.S)


def method_table(methods: pd.DataFrame) -> str:
    """Return the Markdown table of the tuned methods, given the rows of `METHODS_FILE`."""
    lines = ["| method | accuracy % | local.lr | local.prompt_lr |", "|---|---|--:|--:|"]
    for row in methods.to_dict("records"):
        score = f"{row['accuracy']:.1f} ± {row['std']:.1f}"
        if pd.notna(row["interval"]):  # The baseline has no difference from itself.
            score += f" ({row['lead']:+.1f} ± {row['interval']:.1f})".replace("-", "−")
        rates = f"{row['local.lr']:.3g} | {row['local.prompt_lr']:.3g}"
        lines.append(f"| {method_title(row['method'])} | {score} | {rates} |")
    return "\n".join(lines)


def render_page(text: str) -> str:
    """Return the page with the stored table in its block."""
    table = method_table(pd.read_csv(FOLDER / METHODS_FILE))
    return BLOCK.sub(lambda match: f"{match[1]}\n{table}\n\n{match[2]}", text)


@click.command()
@click.argument("results", type=click.Path(exists=True, file_okay=False, path_type=Path))
def main(results: Path) -> None:
    """Store the experiment's two CSV files from RESULTS, and update the table and the figure."""
    sources = [results / METHODS_FILE, results / RUNS_FILE]
    for source in sources:
        if not source.is_file():
            raise ConfigError(f"{source}: not found; first run python -m analysis.drift.experiment")
    FOLDER.mkdir(exist_ok=True)
    for source in sources:
        shutil.copyfile(source, FOLDER / source.name)
    PAGE.write_text(render_page(PAGE.read_text("utf-8")), "utf-8")
    figure.draw(pd.read_csv(FOLDER / RUNS_FILE)).savefig(PAGES / "drift.png", dpi=120)


if __name__ == "__main__":
    sys.exit(run_command(main))
