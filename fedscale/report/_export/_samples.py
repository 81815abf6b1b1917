"""Compute one quantity, such as the accuracy, for every cell of a `fedscale.compare` table.

The `grid` maps each (row, column) to the runs of one configuration, and `grid.sweeps` holds their
results. A cell's result is a `Sample` in the statistical sense, with one number per seed.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import pandas as pd

from fedscale.report import scores
from fedscale.report._export import values
from fedscale.report._export.arrangement import Arrangement, Position
from fedscale.report._export.sweeps import Run, Sweeps
from fedscale.report._export.values import Value
from fedscale.report._notes import _rising
from fedscale.report._results import _finals
from fedscale.report._results._intervals import searches_of
from fedscale.report._table.cells import Sample

Samples = dict[tuple[Position, Position], Sample]
"""One quantity's values by (row, column). A `Sample` holds the values of one cell, by seed.

A `Position` identifies a row or column of the grid by its settings' values, as in ("fedprox", 0.1).
"""


def cell_samples(grid: Arrangement, quantity: Value, last: int) -> Samples:
    """Return each cell's values of a quantity by seed, averaged over the `last` evaluations."""
    samples: Samples = {}
    # In a table of per-client scores, a run appears once per client, and `run.client` names that
    # client. In any other table, `run.client` is None.
    for client in dict.fromkeys(run.client for run in grid.sweeps.runs):
        # If a client is given, the quantity's column holds that client's own results.
        rounds = grid.sweeps.rounds_of(client, quantity.column)
        results = _RunResults(
            finals=values.final_values(quantity, rounds, grid.evidence.runs, last).to_dict(),
            curves=_learning_curves(quantity, rounds),
            worst_client_scores=_worst_client_scores(grid.sweeps, quantity, last),
        )
        for cell, runs in grid.cells.items():
            if runs[0].client == client:  # All runs of a cell belong to the same client.
                samples[cell] = _sample(quantity, runs, results)
    return {cell: samples[cell] for cell in grid.cells}


class _RunResults(NamedTuple):
    """What each run contributes to its cell, by run ID."""

    finals: dict[Hashable, float]
    """The quantity's final value, such as the accuracy in percent."""
    curves: dict[str, _rising.Curve]
    worst_client_scores: dict[Hashable, float]


def _learning_curves(quantity: Value, rounds: pd.DataFrame) -> dict[str, _rising.Curve]:
    """Return each run's curve of a score, which shows whether it was still rising at the end."""
    if not quantity.is_score or quantity.at:
        return {}
    return _rising.curves(rounds, rounds[quantity.column].astype(float))


def _worst_client_scores(sweeps: Sweeps, quantity: Value, last: int) -> dict[Hashable, float]:
    """Return each run's lowest client score by run ID, or {} if these are not needed.

    `format_column` needs them for the confidence intervals of a sweep that used `--until`. A
    few seeds may give equal differences by chance, so it assumes a standard deviation of at
    least one test sample's worth of accuracy, which is 1/N for N test samples.

    N is not stored, and is inferred from the scores: 0.815 = 163/200 and 0.812 = 203/250 give
    their common denominator, N = 1000. That needs the scores of single clients instead of their
    mean, and the lowest score is one that the results record.
    """
    if not sweeps.is_adaptive:
        return {}
    rounds = sweeps.rounds
    for metric in scores.primary_metrics(rounds):
        # For the accuracy, these two names are "accuracy_mean" and "accuracy_min".
        mean_column = metric.mean
        min_column = f"{metric.name}_min"
        if quantity.column == mean_column and min_column in rounds:
            final_by_run = _finals.final_values(rounds, [min_column], last)
            return final_by_run[min_column].to_dict()
    return {}


def _sample(quantity: Value, runs: Sequence[Run], results: _RunResults) -> Sample:
    """Return the sample of the cell that has the given runs."""
    finals, curves, worst_client_scores = results
    run_id_by_seed = {run.row["seed"]: run.id for run in runs if run.is_completed}
    by_seed = {
        seed: finals[run_id]
        for seed, run_id in run_id_by_seed.items()
        if math.isfinite(finals.get(run_id, math.nan))
    }
    seed_curves = [curves[run_id] for run_id in run_id_by_seed.values() if run_id in curves]
    return Sample(
        by_seed,
        missing=_why_missing(quantity, runs, num_values=len(by_seed)),
        rising=_rising.is_rising(seed_curves),
        searches=searches_of({run.row["seed"]: run.selection for run in runs if run.selection}),
        worst=[
            worst_client_scores[run_id]
            for run_id in run_id_by_seed.values()
            if run_id in worst_client_scores
        ],
    )


def _why_missing(quantity: Value, runs: Sequence[Run], num_values: int) -> str:
    """Return why only `num_values` of a cell's runs have a value, or "" if nothing is amiss.

    A cell with a reason is never ranked as the best, because its mean would be too favourable.
    """
    for run in runs:
        status = run.row["status"]
        if status in ("diverged", "failed"):
            return status
    num_completed = sum(run.is_completed for run in runs)
    if num_values == num_completed:  # Every completed run has a value.
        return ""
    if num_values > 0:  # Only some have one. The cause is unknown, so the reason is a dash.
        return "–"
    # No run has a value. For a quantity such as the rounds to a target score, this means that no
    # run has reached the target. Any other quantity is simply not recorded by this method.
    needs_target = quantity.column in values.TO_TARGET
    return "not reached" if needs_target else ""
