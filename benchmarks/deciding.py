"""Simulate `--until` to measure its false-positive rate, power and number of runs.

Command: python benchmarks/deciding.py [--sweeps N]

Simulated accuracy is the sum of a shared seed effect, a configuration's lead, and noise of one
percentage point. Configurations are compared either with a reference or with the best one.
"""

from __future__ import annotations

import click
import numpy as np
from rich.console import Console
from rich.table import Table
from scipy.stats import t as student

from fedscale.report.values.sequential import MAX_SEEDS, MIN_SEEDS, judge

POINTS = 4


def simulate(
    rng: np.random.Generator, lead: float, reference: bool, within: float
) -> tuple[bool, int]:
    """Simulate one sweep; return whether it detected a difference, and its number of runs."""
    accuracy = rng.normal(scale=1.0, size=(POINTS, MAX_SEEDS)) + rng.normal(
        scale=3.0, size=MAX_SEEDS
    )
    accuracy[0] += lead
    comparisons = POINTS - 1 if reference else POINTS * (POINTS - 1) // 2
    seeds = np.full(POINTS, MIN_SEEDS)
    detected = False
    undecided = set(range(POINTS))
    while undecided:
        shared = int(seeds.min())
        other = POINTS - 1 if reference else int(accuracy[:, :shared].mean(1).argmax())
        undecided.discard(other)
        for point in sorted(undecided):
            count = min(seeds[point], seeds[other])
            verdict = judge(accuracy[point, :count] - accuracy[other, :count], within, comparisons)
            if verdict.word != "open":
                undecided.discard(point)
                detected |= verdict.word in ("better", "worse") and (
                    not lead or 0 in (point, other)
                )
        for point in {*undecided, other} if undecided else ():
            seeds[point] = min(seeds[point] + 1, MAX_SEEDS)
    return detected, int(seeds.sum())


def fixed(rng: np.random.Generator, lead: float, seeds: int, sweeps: int) -> float:
    """Return the power of a t-test with a fixed number of seeds at the same significance level."""
    noise = rng.normal(scale=2**0.5, size=(sweeps, seeds)) + lead
    values = np.abs(noise.mean(1)) / noise.std(1, ddof=1) * seeds**0.5
    return float((values > student.isf(0.025 / (POINTS - 1), seeds - 1)).mean())


@click.command(help=__doc__)
@click.option("--sweeps", default=2000, help="Simulated sweeps of each kind.")
def main(sweeps: int) -> None:
    """Print a row per lead."""
    table = Table()
    for name in ("compared with", "until", "lead", "found", "runs", "found by 3, 5, 10 seeds"):
        table.add_column(name, justify="right")
    for reference in (True, False):
        for within in (0.0, 1.0):
            for lead in (0.0, 1.0, 2.0, 4.0, 8.0):
                rng = np.random.default_rng(0)
                rows = [simulate(rng, lead, reference, within) for _ in range(sweeps)]
                share, runs = np.mean(rows, axis=0)
                others = [f"{fixed(rng, lead, seeds, sweeps):.2f}" for seeds in (3, 5, 10)]
                name = "a reference" if reference else "the best"
                cells = [name, f"{within:g}" if within else "decided", f"{lead:g}"]
                table.add_row(*cells, f"{share:.3f}", f"{runs:.1f}", ", ".join(others))
    Console().print(table)


if __name__ == "__main__":
    main()
