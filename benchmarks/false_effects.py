"""Simulate how often a grid names an effect, and how often a search gives importances.

Command: python benchmarks/false_effects.py [--grids 1000] [--searches 300]

Each run has normal noise with a standard deviation of 1. From one end of its range to the other,
the first setting changes the score by 0, by an amount per seed with the mean 0 and the standard
deviation 2, or by 3. In the last case, a sweep counts only if it names that setting. Searches have
16 trials of TPE over three settings.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import click
import numpy as np

from fedscale.report.effects.contrasts import estimate
from fedscale.report.effects.grids import CompleteGrid
from fedscale.report.search import importance
from fedscale.report.table.samples import Sample
from fedscale.sweep.search.optuna_study import optuna_study, startup_trials

SCENARIOS = {"noise": (0, 0), "varies by seed": (0, 2), "planted": (3, 0)}
GRIDS = [((2, 2, 2), 3), ((2, 2, 2), 5), ((3, 3), 3), ((3, 3), 5), ((2, 2, 2, 2, 2), 3)]
TRIALS = 16
Simulation = Callable[[np.ndarray, np.random.Generator], list[str]]


def grid(shape: tuple[int, ...], sizes: np.ndarray, rng: np.random.Generator) -> list[str]:
    """Return the significant effects of a grid, given the first setting's effect for each seed."""
    first = np.indices(shape)[0].ravel() / (shape[0] - 1)
    scores = rng.normal(np.outer(first, sizes))
    levels = {f"x{axis}": range(size) for axis, size in enumerate(shape)}
    cells = [Sample(dict(enumerate(row))) for row in scores]
    effects = estimate([CompleteGrid("simulated", {}, levels, cells)])
    return [" ".join(effect.keys) for effect in effects if effect.is_significant]


def search(sizes: np.ndarray, rng: np.random.Generator) -> list[str]:
    """Return a search's most important setting, if it gives importances."""
    study = optuna_study("max", int(rng.integers(2**31)), "", 1, startup_trials(TRIALS))
    for _ in range(TRIALS):
        trial = study.ask()
        values = [trial.suggest_float(f"x{axis}", 0, 1) for axis in range(3)]
        scores = rng.normal(values[0] * sizes)
        trial.set_user_attr("scores", dict(enumerate(scores)))
        study.tell(trial, scores.mean())
    lines = importance.format_importances(study, "score")
    return [line.split()[1] for line in lines if line.startswith("  all: x")]


def print_rates(title: str, simulate: Simulation, seeds: int, repeats: int) -> None:
    """Print the share of the simulated sweeps with a finding, for each scenario."""
    rng = np.random.default_rng(0)
    for name, (mean, deviation) in SCENARIOS.items():
        count = repeats // 4 if mean else repeats  # False alarms need the greater precision.
        named = [simulate(rng.normal(mean, deviation, seeds), rng) for _ in range(count)]
        rate = np.mean(["x0" in found if mean else bool(found) for found in named])
        print(f"{title}, {seeds} seeds, {name}: {rate:.1%} of {count}", flush=True)


@click.command(help=__doc__)
@click.option("--grids", default=1000, show_default=True)
@click.option("--searches", default=300, show_default=True)
def main(grids: int, searches: int) -> None:
    """Print the rates of each kind of sweep."""
    for shape, seeds in GRIDS if grids else ():
        print_rates(" x ".join(map(str, shape)), partial(grid, shape), seeds, grids)
    for seeds in (1, 3) if searches else ():
        print_rates("search", search, seeds, searches)


if __name__ == "__main__":
    main()
