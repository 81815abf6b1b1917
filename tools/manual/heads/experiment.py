"""Compare the optimizers of D-FROST's table 2 on a two-layer head, without prompts or transport.

FOLDER must contain cifar10.parquet (image, label, split) and mnist.npz (x, y, x_test, y_test).
Each run is stored when it ends, so the command resumes. It updates the manual's table at the end.
"""

from __future__ import annotations

import re
import sys
from itertools import product
from pathlib import Path

import click
import pandas as pd
import torch

from fedscale.engine.devices import keep_freed_memory
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.table.samples import Sample, with_differences
from fedscale.report.table.typesetting import markdown
from fedscale.store.io import files
from fedscale.sweep.options import run_command
from tools.manual.heads import features, training
from tools.manual.published import SIDE_EXPERIMENTS, SUMMARIES

SEEDS = (0, 1, 2)
SCORES = SUMMARIES / "heads.csv"
PAGE = SIDE_EXPERIMENTS
BLOCK = re.compile(r"(<!-- heads -->\n).*?(<!-- end -->)", re.S)
BASELINE = "Adam"
COLUMNS = {
    "no masks": (False, "accuracy"),
    "masks in training": (True, "accuracy"),
    "masks in training and test": (True, "masked_accuracy"),
}
"""For each column, whether training is masked, and the name of the score."""


def table(scores: pd.DataFrame) -> TextTable:
    """Return each method's accuracies, and their paired differences from Adam's."""
    baselines = {method: BASELINE for method in training.METHODS if method != BASELINE}
    comparisons = len(baselines) * len(COLUMNS)
    columns = []
    for is_masked, score in COLUMNS.values():
        cells = {}
        for method in training.METHODS:
            runs = scores[(scores["method"] == method) & (scores["is_masked"] == is_masked)]
            cells[method] = Sample(dict(zip(runs["seed"], runs[score], strict=True)))
        compared = with_differences(cells, baselines, comparisons)
        columns.append(format_column(compared, Style("max", 1), len(SEEDS)))
    return TextTable(
        stubs=["optimizer"],
        headings=[(heading,) for heading in COLUMNS],
        rows=[[Cell(name), *(column[name] for column in columns)] for name in training.METHODS],
        caption=f"{len(SEEDS)} seeds. In parentheses: difference from {BASELINE}, corrected for "
        f"{comparisons} comparisons.",
    )


def render_page(text: str) -> str:
    """Return the page with the table of the stored scores in its block."""
    return BLOCK.sub(
        lambda match: f"{match[1]}\n{markdown(table(pd.read_csv(SCORES)))}\n{match[2]}", text
    )


@click.command(help=__doc__)
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--results", default="results", type=Path, help="The folder for features and scores.")
def main(folder: Path, results: Path) -> None:
    """Train the runs that are not stored yet."""
    torch.set_flush_denormal(True)  # A client's loss vanishes, and tiny gradients are slow.
    keep_freed_memory()
    data = features.load(folder, results / "head_features.safetensors")
    stored = results / SCORES.name
    rows = pd.read_csv(stored).to_dict("records") if stored.exists() else []
    done = {(row["seed"], row["is_masked"], row["method"]) for row in rows}
    for seed, is_masked, method in product(SEEDS, (False, True), training.METHODS):
        if (seed, is_masked, method) in done:
            continue
        logits = training.train(data, training.METHODS[method], seed, is_masked=is_masked)
        rows.append(
            {
                "seed": seed,
                "is_masked": is_masked,
                "method": method,
                "accuracy": training.accuracy(logits, data.y_test, is_masked=False),
                "masked_accuracy": training.accuracy(logits, data.y_test, is_masked=True),
            }
        )
        print(", ".join(f"{key}={value}" for key, value in rows[-1].items()), flush=True)
        text = pd.DataFrame(rows).to_csv(index=False, float_format="%.3f")
        files.write_bytes(results, stored.name, text.encode())
    files.write_bytes(SUMMARIES, SCORES.name, stored.read_bytes())
    PAGE.write_text(render_page(PAGE.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    sys.exit(run_command(main))
