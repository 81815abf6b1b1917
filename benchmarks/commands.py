"""Compare the CPU time of each command with that of a baseline, on a small and a large input.

    python benchmarks/commands.py [NAME]... [--against OTHER_CHECKOUT] [--repeats 1]

A small input has two tiny runs. A large one has 1,000, except that `sweep` trains 40, and that
`run` trains 200 rounds instead of 20. `repeat` is a sweep that has already finished. A command and
its baseline take turns, each in a new process, and the figures are medians. CPU time and memory
include all child processes, such as Ray's, which are sampled every 50 ms.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click
import psutil
from stored_runs import SEEDS, SWEEP, TINY, write_sweep

ROOT = Path(__file__).parents[1]
LARGE = 1000
SETTINGS = " ".join(f"{key}={value}" for key, value in TINY.items() if key != "rounds")
BASELINES = {
    "import torch": "import torch",
    "import click": "import click",
    "read_parquet": f"import pandas; pandas.read_parquet('{{size}}/{SWEEP}/rounds')",
    "Matplotlib figure": "import matplotlib.pyplot as p; p.plot([0, 1]); p.savefig('figure.png')",
    "Plotly figure": "import plotly.express as p; p.line(y=[0, 1]).write_html('figure.html')",
}


class Cost(NamedTuple):
    """What a process and its descendants have used."""

    cpu_seconds: float
    wall_seconds: float
    peak_gb: float


def measure(arguments: list[str], folder: Path, checkout: Path) -> Cost:
    """Run Python with `arguments` in `folder`."""
    shutil.rmtree(folder / "new", ignore_errors=True)
    environment = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    seconds_by_pid = {}
    peak_bytes = 0
    started = time.monotonic()
    with (folder / "output").open("w") as output:
        command = [sys.executable, *arguments]
        main = psutil.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
    has_ended = False
    while not has_ended:
        time.sleep(0.05)
        has_ended = main.status() == psutil.STATUS_ZOMBIE  # Its times can still be read.
        resident_bytes = 0
        for process in [main, *main.children(recursive=True)]:
            with suppress(psutil.Error):
                times = process.cpu_times()
                seconds_by_pid[process.pid] = times.user + times.system
                resident_bytes += process.memory_info().rss
        peak_bytes = max(peak_bytes, resident_bytes)
    if main.wait():
        raise click.ClickException((folder / "output").read_text())
    return Cost(sum(seconds_by_pid.values()), time.monotonic() - started, peak_bytes / 1e9)


def fedscale(line: str) -> list[str]:
    """Return Python's arguments for a command line."""
    return ["-m", "fedscale.cli", *line.split()]


def sweep(num_runs: int, options: str) -> list[str]:
    """Return the command of a grid of learning rates, which equals that of `write_sweep`."""
    num_seeds = min(SEEDS, num_runs)
    rates = ",".join(str((point + 1) / LARGE) for point in range(num_runs // num_seeds))
    grid = f"{SETTINGS} rounds=20 local.lr={rates} --seeds 0-{num_seeds - 1}"
    return fedscale(f"sweep fedavg {grid} --name {SWEEP} --address local {options}")


def commands(size: str) -> dict[str, tuple[list[str], str]]:
    """Return each command's arguments and the name of its baseline."""
    is_small = size == "small"
    num_runs = 2 if is_small else LARGE
    rounds = 20 if is_small else 200
    timed = {
        "sweep": (sweep(min(num_runs, 40), "--results new"), "import torch"),
        "repeat": (sweep(num_runs, f"--results {size}"), "import torch"),
        "dry-run": (sweep(num_runs, "--results new --dry-run"), "import torch"),
        "run": (fedscale(f"run fedavg {SETTINGS} rounds={rounds}"), "import torch"),
        "report": (fedscale(f"report {size}"), "Matplotlib figure"),
        "html": (fedscale(f"report {size} --html"), "Plotly figure"),
        "load": (["-c", f"import fedscale; fedscale.load('{size}/{SWEEP}')"], "read_parquet"),
    }
    if is_small:
        timed["help"] = (fedscale("--help"), "import click")
    return timed


def compare(systems: list[tuple[list[str], Path]], folder: Path, repeats: int) -> list[Cost]:
    """Return the median cost of each pair of arguments and checkout."""
    turns = [
        [measure(arguments, folder, checkout) for arguments, checkout in systems]
        for _ in range(repeats)
    ]
    return [Cost(*map(median, zip(*costs, strict=True))) for costs in zip(*turns, strict=True)]


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([*commands("small")]))
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout.")
@click.option("--repeats", default=1, show_default=True, help="The turns of each command.")
def main(names: tuple[str, ...], against: Path | None, repeats: int) -> None:
    """Time the named commands, or all."""
    checkouts = [ROOT, against.resolve()] if against else [ROOT]
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        measure(sweep(2, "--results small"), folder, ROOT)
        write_sweep(folder / "large", LARGE)
        for size in ("small", "large"):
            for name, (arguments, baseline_name) in commands(size).items():
                if names and name not in names:
                    continue
                program = ["-c", BASELINES[baseline_name].format(size=size)]
                systems = [(program, ROOT), *((arguments, checkout) for checkout in checkouts)]
                baseline, *costs = compare(systems, folder, repeats)
                texts = [
                    f"{cost.cpu_seconds / baseline.cpu_seconds:5.2f} ({cost.cpu_seconds:4.1f} s, "
                    f"wall {cost.wall_seconds:4.1f} s, {cost.peak_gb:.2f} GB)"
                    for cost in costs
                ]
                print(f"{name:<8}{size} over {baseline_name:<18}{'; other: '.join(texts)}")


if __name__ == "__main__":
    main()
