"""Measure the reports of a search with 100 trials and with ten times as many.

Command: python benchmarks/large_search.py [--trials 100] [--results FOLDER] [--planted 0]

A search has five settings and three seeds, and its scores are made up. The time covers the summary
with its importances, the tables, the figures and the HTML report. `--planted N` also compares the
importances of N searches with their true values. Exits with 1 if a target is missed.

With 1,000 trials, they took 11 CPU seconds on an AMD EPYC, and the report had 9.6 MB.
"""

from __future__ import annotations

import io
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import click
import numpy as np
import optuna
from optuna.distributions import FloatDistribution

from fedscale.report import dispatch
from fedscale.report.html import html_report
from fedscale.report.search import importance
from fedscale.store.parquet import packs
from fedscale.sweep.search.optuna_study import Study

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.support import grids

KEYS = ("merge.epsilon", "merge.lam", "merge.sigma2", "local.lr", "local.decay")
SPACE = dict.fromkeys(KEYS, FloatDistribution(0, 1))
SEEDS = (0, 1, 2)
VARIANCES = np.array([0.2**2 / 180, 0.03**2 / 12, 0.015**2 / 12, 0, 0])
"""The variance that each setting contributes to `scores`."""


def scores(point: Sequence[float], rng: np.random.Generator) -> np.ndarray:
    """Return a trial's score for each seed. Only the first three settings matter."""
    mean = 0.8 - 0.2 * (point[0] - 0.5) ** 2 + 0.03 * point[1] + 0.015 * point[2]
    return rng.normal(mean, 0.01, len(SEEDS))


def store_search(root: Path, trials: int) -> Study:
    """Store a random search, and pack its runs as a sweep does when it ends."""
    rng = np.random.default_rng(trials)
    about = {"metric": "accuracy_mean", "seeds": [*SEEDS]}
    search = Study(root / "s", SPACE, "max", 0, about, startup=trials)
    for _ in range(trials):
        number = search.next()
        point = search.points[number]
        by_seed = scores([point[key] for key in KEYS], rng)
        for seed, score in zip(SEEDS, by_seed.tolist(), strict=True):
            grids.write(root, point, seed, score)
        search.tell(number, float(by_seed.mean()))
    packs.pack(root, "s")
    return search


def measure(root: Path, trials: int) -> tuple[float, int]:
    """Return the CPU seconds of a search's reports, and the bytes of its HTML report."""
    search = store_search(root, trials)
    start = time.process_time()
    with redirect_stdout(io.StringIO()):
        findings = search.findings()
        dispatch.report_all(str(root), "s")
        page = html_report.write(str(root), ["s"])
    seconds = time.process_time() - start
    size = Path(page).stat().st_size
    print(f"{trials:,} trials: {seconds:.1f} s, {size / 1e6:.1f} MB;{findings[-1]}", flush=True)
    return seconds, size


def compare_planted(trials: int, seed: int) -> None:
    """Print the importances of one search, and their largest error."""
    rng = np.random.default_rng(seed)
    study = optuna.create_study(direction="maximize")
    for point in rng.random((trials, len(KEYS))).tolist():
        params = dict(zip(KEYS, point, strict=True))
        value = float(scores(point, rng).mean())
        study.add_trial(optuna.trial.create_trial(params=params, distributions=SPACE, value=value))
    _, _, reported = next(importance.importances(study))
    values = np.array([reported[key] for key in KEYS])
    error = np.abs(values - VARIANCES / VARIANCES.sum()).max()
    print(f"seed {seed}: {values.round(3)}, largest error {error:.3f}", flush=True)


@click.command(help=__doc__)
@click.option("--trials", default=100, show_default=True)
@click.option("--results", type=click.Path(path_type=Path), help="Keep the searches here.")
@click.option("--planted", default=0, show_default=True)
def main(trials: int, results: Path | None, planted: int) -> None:
    """Print the measurements beside their targets."""
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    with tempfile.TemporaryDirectory() as temporary:
        root = results or Path(temporary)
        measure(root / "imports", 10)
        small_seconds, small_size = measure(root / "small", trials)
        large_seconds, large_size = measure(root / "large", 10 * trials)
    time_ratio = large_seconds / small_seconds
    size_ratio = large_size / small_size
    print(f"time: {time_ratio:.1f} times (at most 10); page: {size_ratio:.1f} times (at most 3)")
    for seed in range(planted):
        compare_planted(10 * trials, seed)
    sys.exit(time_ratio > 10 or size_ratio > 3)


if __name__ == "__main__":
    main()
