"""Run a large grid of tiny runs to its end, with one kill of the driver, and measure the driver.

Command: python benchmarks/large_grid.py [--runs 10000] [--larger 100000]

The sweep is killed when half of its runs have ended, and the same command then finishes it. The
driver's CPU time per run is compared between the first and the last tenth of the runs. The grid of
`--larger` runs is only started, to time its first result. Exits with 1 if a target is missed.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field

import click
import pandas as pd
import psutil

from fedscale.store.parquet import packs

SEEDS = 4
TINY = "backbone.name=linear data.clients=2 data.train_size=20 data.test_size=10 rounds=1"
SCRIPT = """
import fedscale as fs

rates = [(number + 1) / {points} for number in range({points})]
fs.Sweep("fedavg", grid={{"local.lr": rates}}, seeds={seeds}, name="grid", {report}).main()
"""
"""The sweep is a script, because the values of a large grid exceed the limit of a command line."""


@dataclass
class Submission:
    """Wall-clock seconds, the driver's CPU seconds at the end of each run, and its peak memory."""

    first_result: float = 0.0
    seconds: float = 0.0
    cpu: list[float] = field(default_factory=list)
    peak_bytes: int = 0


def submit(folder: str, runs: int, *flags: str, kill_after: int = 0, report: bool) -> Submission:
    """Run the sweep in `folder`, to its end or until `kill_after` runs have ended."""
    options = "" if report else "report=lambda results, name: []"
    script = SCRIPT.format(points=runs // SEEDS, seeds=SEEDS, report=options)
    command = [sys.executable, "-u", "-c", script, *TINY.split(), "--address", "local", *flags]
    measured, start, shown = Submission(), time.monotonic(), time.monotonic()
    driver = psutil.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True)
    line = ""
    for line in driver.stdout:
        if time.monotonic() - shown > 10:
            print(f"  {line.strip()[:100]}", flush=True)
            shown = time.monotonic()
        if re.match(r"run \d+/\d+: fedavg", line):
            measured.cpu.append(sum(driver.cpu_times()[:2]))
            measured.first_result = measured.first_result or time.monotonic() - start
            if len(measured.cpu) == kill_after:
                kill(driver)
                break
    _, status, usage = os.wait4(driver.pid, 0)
    if status and not 0 < kill_after == len(measured.cpu):
        raise click.ClickException(f"the sweep failed: {line}")
    measured.seconds = time.monotonic() - start
    measured.peak_bytes = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return measured


def kill(driver: psutil.Process) -> None:
    """Kill the driver, then wait for its Ray processes to notice and end any that remain."""
    descendants = driver.children(recursive=True)
    driver.kill()
    for process in psutil.wait_procs(descendants, timeout=10)[1]:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def count_errors(folder: str, runs: int) -> int:
    """Return how many runs are missing, repeated or incomplete, reading the files with pandas."""
    stored, rounds = (pd.read_parquet(f"{folder}/results/grid/{t}") for t in ("runs", "rounds"))
    completed = stored[stored["status"] == "completed"]
    distinct = len(completed.drop_duplicates(["local.lr", "seed"])), rounds["run_id"].nunique()
    return max(abs(count - runs) for count in (*distinct, len(stored), len(rounds)))


def check(text: str, value: float, limit: float) -> bool:
    """Print a measurement with its target, and return whether it meets the target."""
    print(f"{text}: {value:.3g} (at most {limit:g}: {'met' if value <= limit else 'MISSED'})")
    return value <= limit


@click.command(help=__doc__)
@click.option("--runs", default=10_000, show_default=True, type=click.IntRange(300))
@click.option("--larger", default=100_000, show_default=True, help="0 omits the larger grid.")
@click.option("--report/--no-report", default=True, help="End with the sweep's table and figure.")
def main(runs: int, larger: int, report: bool) -> None:
    """Print each measurement beside its target."""
    runs -= runs % SEEDS
    with tempfile.TemporaryDirectory() as folder:
        dry = submit(folder, runs, "--dry-run", report=report)
        first = submit(folder, runs, kill_after=runs // 2, report=report)
        second = submit(folder, runs, report=report)
        errors = count_errors(folder, runs)
    tenth = max(runs // 10, packs.SIZE)  # Each period should include a compaction.
    early = 1000 * (first.cpu[tenth] - first.cpu[0]) / tenth
    late = 1000 * (second.cpu[-1] - second.cpu[-1 - tenth]) / tenth
    print(f"{runs:,} runs: {first.seconds:.0f} s until the kill, then {second.seconds:.0f} s")
    print(f"first result: {first.first_result:.1f} s; after the kill: {second.first_result:.1f} s")
    print(f"dry run: {dry.seconds:.1f} s; driver CPU per run: {early:.1f} ms, then {late:.1f} ms")
    met = [
        check("lost or duplicated runs", errors, 0),
        check("first result / dry run", first.first_result / dry.seconds, 1.5),
        check("driver CPU per run, last / first tenth", late / early, 1.3),
        check("driver peak memory in GB", max(first.peak_bytes, second.peak_bytes) / 1e9, 2),
    ]
    if larger:
        with tempfile.TemporaryDirectory() as folder:
            big = submit(folder, larger, kill_after=1, report=report)
        print(f"{larger:,} runs: {big.first_result:.1f} s and {big.peak_bytes / 1e9:.2f} GB")
        ratio = big.first_result / first.first_result
        met.append(check("first result, larger / smaller grid", ratio, 1.2 * larger / runs))
    sys.exit(not all(met))


if __name__ == "__main__":
    main()
