"""Fix the learning rates of the cpu scale on validation data.

A search tries its starting value and two values on each side of it on a geometric grid. It then
extends the grid while the best value is at an end, up to `MAX_TRIALS` values. Every score is stored
as soon as it is known, so that a search can continue on another machine.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable

from rich.console import Console

import fedscale as fs
from fedscale._papers import tuned
from fedscale._papers.declaration import Paper, Tuning
from fedscale.report._reproduction.experiments import Cell
from fedscale.report._reproduction.results import MEASURES, first_crossing
from fedscale.report._reproduction.trials import Trials

MAX_TRIALS = 8


def search(tuning: Tuning, loss: Callable[[float], float]) -> float:
    """Return the value with the lowest loss. In a tie, the one that was tried first wins."""

    def value_at(step: int) -> float:
        return float(f"{tuning.start * tuning.factor**step:.2g}")

    losses = {step: loss(value_at(step)) for step in (0, -1, 1, -2, 2)}
    while True:
        best = min(losses, key=lambda step: losses[step])
        if math.isinf(losses[best]):
            raise fs.ConfigError(
                f"{tuning.rows[0]}: no trial has a finite score; declare another starting value "
                f"of {tuning.key}"
            )
        untried = [step for step in (best - 1, best + 1) if step not in losses]
        if not untried or len(losses) == MAX_TRIALS:
            return value_at(best)
        losses[untried[0]] = loss(value_at(untried[0]))


def tune(paper: Paper, tuning: Tuning) -> float:
    """Run the trials that are not stored yet, then store and return the best value."""
    row = tuning.rows[0]
    planned = Trials(paper, "cpu", tuning)
    cell = planned.cell
    stored = tuned.searches(paper).get(row, {}).get("trials", {})
    trials: dict[str, tuned.Trial] = {}

    def loss(value: float) -> float:
        scores = []
        for config in planned.configs(value):
            print(f"{row}, {tuning.key}={value:g}, seed {config.seed}", flush=True)
            if config.run_id not in stored:
                stored[config.run_id] = {"value": value, "score": _score(config, cell)}
                tuned.store(paper, row, {"trials": stored})
            trials[config.run_id] = stored[config.run_id]
            score = stored[config.run_id]["score"]
            if score is None:
                return math.inf
            scores.append(score)
        if cell.threshold and min(scores) == cell.unreached:
            return math.inf
        mean = statistics.fmean(scores)
        print(f"  validation score: {mean:.2f}", flush=True)
        if tuning.matches_published:
            return abs(mean - paper.items[0].published[planned.position])
        return -mean if MEASURES[cell.measure].best == "max" else mean

    best = search(tuning, loss)
    tuned.store(paper, row, {"value": best, "trials": trials})
    return best


def _score(config: fs.RunConfig, cell: Cell) -> float | None:
    """Return a trial's value of the cell's measure, or None if it diverges."""
    try:
        with Console().status("training"):
            rounds = fs.run(config, workers=0).rounds
    except fs.DivergedError:
        return None
    if not cell.threshold:
        return float(100 * rounds[cell.measure].iloc[-1])
    curve = 100 * rounds.set_index("cycle")["accuracy_averaged"].dropna()
    cycles = first_crossing(curve, cell.threshold)
    return min(cycles, cell.unreached)
