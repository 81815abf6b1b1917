"""Break down the time of a round by operation type, in one process with one thread.

Command: python benchmarks/round_profile.py METHOD... [KEY=VALUE...] [--against FOLDER]

The first round is a warm-up, and evaluation is limited to 10 samples. `--against` also profiles
another checkout.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import click
import torch
from rich.console import Console
from rich.table import Table
from torch.profiler import ProfilerActivity, profile

import fedscale as fs

KINDS = {
    "convolutions": ("convolution",),
    "matrix products": ("mm", "linear"),
    "attention and softmax": ("scaled_dot", "flash", "softmax"),
    "pooling": ("max_pool",),
    "norms": ("norm",),
    "activations": ("relu", "gelu", "threshold", "clamp"),
    "copies and indexing": ("copy", "clone", "cat", "index", "gather", "fill", "zero"),
}
"""Operation type → substrings of PyTorch operator names; the first match wins."""
REST = "other operations"
OUTSIDE = "Python and I/O"


def profile_round(method: str, settings: dict[str, str], rounds: int) -> dict[str, float]:
    """Return the seconds per round spent on each type of operation."""
    torch.set_num_threads(1)
    fixed = {"eval_every": 1, "data.eval_size": 10, "rounds": rounds + 2, "workers": 0}
    run = fs.preset(method, **{**settings, **fixed})
    profiler, evaluations, times = profile(activities=[ProfilerActivity.CPU]), 0, [0.0, 0.0]

    def on_evaluation(_: object) -> None:
        nonlocal evaluations
        evaluations += 1
        if evaluations == 1:
            profiler.start()
            times[0] = time.perf_counter()
        elif evaluations == rounds + 1:  # Exclude the final, full evaluation.
            times[1] = time.perf_counter()
            profiler.stop()

    fs.run(run, on_measure=on_evaluation)
    seconds = dict.fromkeys([*KINDS, REST, OUTSIDE], 0.0)
    for each in profiler.key_averages():
        kind = next((k for k, parts in KINDS.items() if any(p in each.key for p in parts)), REST)
        seconds[kind] += each.self_cpu_time_total / 1e6 / rounds
    total = (times[1] - times[0]) / rounds
    seconds[OUTSIDE] = max(0.0, total - sum(seconds.values()))
    return seconds


@click.command(help=__doc__)
@click.argument("words", nargs=-1, required=True)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--against", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of a table.")
def main(words: tuple[str, ...], rounds: int, against: Path | None, as_json: bool) -> None:
    """Print a column per method and checkout."""
    settings = dict(word.split("=", 1) for word in words if "=" in word)
    methods, columns = [word for word in words if "=" not in word], {}
    for method in methods:
        if against is not None:
            command = [__file__, method, *(f"{k}={v}" for k, v in settings.items())]
            done = subprocess.run(
                [sys.executable, *command, "--rounds", str(rounds), "--json"],
                env={**os.environ, "PYTHONPATH": str(against.resolve())},
                stdout=subprocess.PIPE,
                check=True,
            )
            columns[f"{method}, {against.name}"] = json.loads(done.stdout)[method]
        columns[method] = profile_round(method, settings, rounds)
    if as_json:
        print(json.dumps(columns))
        return
    table = Table("", *columns, box=None)
    for kind in [*KINDS, REST, OUTSIDE]:
        if any(column[kind] for column in columns.values()):
            parts = (f"{column[kind] / sum(column.values()):.0%}" for column in columns.values())
            table.add_row(kind, *parts)
    table.add_row("seconds per round", *(f"{sum(c.values()):.2f}" for c in columns.values()))
    Console(width=100).print(table)


if __name__ == "__main__":
    main()
