"""Break down a sweep's time into training, evaluation and overhead.

Command: python benchmarks/sweep_costs.py [METHOD] [KEY=VALUE...] [--runs N]

A sweep of N seeds runs in a new process. Its core-seconds are attributed using the recorded
timings.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

import click
import pandas as pd
from rich.console import Console
from rich.table import Table

import fedscale as fs
from fedscale.placement import sessions

ROOT = Path(__file__).resolve().parent.parent


def causes(runs: pd.DataFrame, rounds: pd.DataFrame, began: float, ended: float) -> pd.Series:
    """Return the core-seconds spent on each activity, assuming one core per run.

    `began` and `ended` are the Unix timestamps of the whole command.
    """
    cores = sessions.cpu_count()
    starts = pd.to_datetime(runs["start"], utc=True).map(datetime.timestamp)
    ends = (starts + runs["seconds"]).sort_values()
    first, last = starts.min(), ends.max()
    idle = (last - ends.tail(cores)).sum()
    recorded = rounds[["train_seconds", "merge_seconds", "measure_seconds"]].sum()
    costs = {
        "training": recorded["train_seconds"],
        "aggregation": recorded["merge_seconds"],
        "evaluation": recorded["measure_seconds"],
        "loading, results and checkpoints": runs["seconds"].sum() - recorded.sum(),
        "between the runs": cores * (last - first) - runs["seconds"].sum() - idle,
        "idle cores at the end": idle,
        "before the first run": cores * (first - began),
        "after the last run: table, figure": cores * (ended - last),
    }
    return pd.Series(costs)


@click.command(help=__doc__)
@click.argument("words", nargs=-1)
@click.option("--runs", "count", default=40, show_default=True)
def main(words: tuple[str, ...], count: int) -> None:
    """Run the sweep and print the table."""
    with tempfile.TemporaryDirectory(prefix="fedscale-costs-") as folder:
        arguments = words or ("dfrost", "rounds=8")
        code = "from fedscale.cli import main; main()"
        command = [sys.executable, "-c", code, "sweep", *arguments, "--seeds", f"0-{count - 1}"]
        began = time.time()
        subprocess.run([*command, "--name", "costs", "--results", folder], cwd=ROOT, check=True)
        ended = time.time()
        runs = fs.load(f"{folder}/costs", "runs")
        costs = causes(runs, fs.load(f"{folder}/costs"), began, ended)
    title = f"{len(runs)} runs of {runs['seconds'].median():.1f} s in {ended - began:.0f} s"
    table = Table("", "seconds per run", "share", title=title)
    for cause, seconds in costs.items():
        table.add_row(str(cause), f"{seconds / len(runs):.2f}", f"{seconds / costs.sum():.1%}")
    Console().print(table)


if __name__ == "__main__":
    main()
