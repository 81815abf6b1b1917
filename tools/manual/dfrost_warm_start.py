"""Test whether a few rounds of averaging keep D-FROST stable at the rates that suit averaging.

    python -m tools.manual.dfrost_warm_start --hardware "one Xeon core"

The runs are those of `fedscale reproduce dfrost --scale cpu`, with fresh seeds and with the rates
that tuning chose for Adam with averaging. Repeat the command to resume it.
"""

from __future__ import annotations

import re
import sys

import click

import fedscale as fs
from fedscale.papers.dfrost import CONTROL, OURS, PAPER
from fedscale.papers.report.experiments import Experiments
from fedscale.sweep.options import run_command
from tools.manual import published

RECORD = "reproductions/dfrost-warm-start"
PAGE = published.PAGES / "dfrost.md"
BLOCK = re.compile(r"(<!-- warm start -->\n).*?(<!-- end -->)", re.S)
COMMAND = "python -m tools.manual.dfrost_warm_start"

SEEDS = range(60, 68)
AVERAGING_ROUNDS = 5
ROWS = {CONTROL: "Adam with averaging", OURS: "D-FROST"}
COLD = "from the start"
WARM = f"after {AVERAGING_ROUNDS} rounds of averaging"


def cold_config(row: str, seed: int) -> fs.RunConfig:
    """Return a row's run of table 2 with the tuned rates of averaging, evaluated at its end."""
    experiments = Experiments(PAPER, "cpu")
    table = PAPER.items[0]
    declared = experiments.cell(table, (row, "extreme")).config
    averaging = experiments.cell(table, (CONTROL, "extreme")).config
    changes = {
        "local.lr": averaging.local.lr,
        "local.prompt_lr": averaging.local.prompt_lr,
        "eval_every": declared.rounds,
        "workers": 0,
        "cpus_per_worker": 1,
        "seed": seed,
    }
    return declared.replace(changes)


def _train_seed(seed: int, results: str) -> dict[tuple[str, str], fs.Run]:
    """Return a seed's runs by row and column. Both columns have the same total of rounds."""
    source = f"{results}/averaging-{seed}"
    first_rounds = cold_config(CONTROL, seed).replace({"rounds": AVERAGING_ROUNDS})
    fs.run(first_rounds, results=source)
    runs = {}
    for row, name in ROWS.items():
        cold = cold_config(row, seed)
        restart = {"rounds": cold.rounds - AVERAGING_ROUNDS, "warm_start.path": f"{source}/runs"}
        for column, config in ((COLD, cold), (WARM, cold.replace(restart))):
            print(f"seed {seed}: {name}, {column}", flush=True)
            runs[name, column] = fs.run(config, results=results)
    return runs


def _cell(row: str, column: str, runs: list[fs.Run]) -> published.Cell:
    cell = published.Cell(
        row=row,
        column=column,
        run_ids=[run.config.run_id for run in runs],
        scores=[round(100 * run.summary["accuracy_mean"], 4) for run in runs],
    )
    if row == ROWS[OURS]:
        shares = [run.rounds["merge_transported"].mean() for run in runs]
        cell.metrics["merge_transported"] = [round(100 * share, 4) for share in shares]
    return cell


def render_page(text: str) -> str:
    """Return the page with the recorded table in its generated block."""
    table = published.render_summary(published.load_summary(RECORD))
    return BLOCK.sub(lambda match: match[1] + table + match[2], text)


@click.command()
@click.option("--results", default="results/dfrost_warm_start", help="The runs' folder.")
@click.option("--hardware", required=True, help="Where the runs are trained.")
def main(results: str, hardware: str) -> None:
    """Train the runs, record their scores, and update D-FROST's results page."""
    by_seed = [_train_seed(seed, results) for seed in SEEDS]
    cells = [_cell(*position, [runs[position] for runs in by_seed]) for position in by_seed[0]]
    summary = published.Summary(
        commands=[f'{COMMAND} --hardware "{hardware}"'],
        rows=[],
        columns=["case"],
        baseline=ROWS[CONTROL],
        hardware=hardware,
        cells=cells,
    )
    published.save_summary(RECORD, summary)
    PAGE.write_text(render_page(PAGE.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    sys.exit(run_command(main))
