"""Compute one quantity, such as the accuracy, for every cell of a `fedscale.compare` table.

The `grid` maps each (row, column) to the runs of one configuration, and `grid.sweeps` holds their
results. A cell's result is a `Sample` in the statistical sense, with one number per seed.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import replace

import pandas as pd

from fedscale.core.folds import FOLD
from fedscale.report.compare import values
from fedscale.report.compare.arrangement import Arrangement, Position
from fedscale.report.compare.folds import of_cell, with_client_means
from fedscale.report.compare.sweeps import Sweeps
from fedscale.report.compare.values import Quantity
from fedscale.report.notes import rising
from fedscale.report.table.samples import RunValue, Sample, collect
from fedscale.report.values.finals import final_values

Samples = dict[tuple[Position, Position], Sample]
"""One quantity's values by (row, column). A `Sample` holds the values of one cell, by seed.

A `Position` identifies a row or column of the grid by its settings' values, as in ("fedprox", 0.1).
"""
UNFINISHED = "unfinished"
"""The note of a cell whose value at a round includes runs that have not finished."""


def cell_samples(grid: Arrangement, quantity: Quantity, last: int) -> Samples:
    """Return each cell's values of a quantity by seed, averaged over the `last` evaluations."""
    samples: Samples = {}
    worst = _worst_client_scores(grid.sweeps, quantity, last)
    # In a table of per-client scores, a run appears once per client, and `run.client` names that
    # client. In any other table, `run.client` is None.
    for client in dict.fromkeys(run.client for run in grid.sweeps.runs):
        # If a client is given, the quantity's column holds that client's own results.
        rounds = grid.sweeps.rounds_of(client, quantity.column)
        finals = values.final_values(quantity, rounds, grid.evidence.runs, last).to_dict()
        curves = _learning_curves(quantity, rounds)
        for cell, runs in grid.cells.items():
            if runs[0].client != client:  # All runs of a cell belong to the same client.
                continue
            folds = of_cell(grid, runs)
            # At a given round, an unfinished run counts as soon as it has reached that round.
            early = {run.id for run in runs if run.is_unfinished and quantity.at} & finals.keys()
            run_values = [
                RunValue(
                    run.id,
                    run.row["seed"],
                    "completed" if run.id in early else run.row["status"],
                    finals.get(run.id, math.nan),
                    worst.get(run.id, math.nan),
                    curves.get(run.id),
                    run.settings[FOLD] if folds else 0,
                )
                for run in runs
            ]
            may_be_undefined = not (quantity.is_cost or quantity.at)
            sample = collect(run_values, grid.evidence, folds, may_be_undefined=may_be_undefined)
            is_unscored = not sample.by_seed and any(run.is_completed for run in runs)
            if is_unscored and quantity.column in values.TO_TARGET:
                sample = replace(sample, missing=sample.missing or "not reached")
            samples[cell] = replace(sample, note=UNFINISHED) if early else sample
    return with_client_means(grid, {cell: samples[cell] for cell in grid.cells})


def _learning_curves(quantity: Quantity, rounds: pd.DataFrame) -> dict[str, rising.Curve]:
    """Return each run's curve of a score, which shows whether it was still rising at the end."""
    if not quantity.is_score or quantity.at:
        return {}
    return rising.curves(rounds, rounds[quantity.column].astype(float))


def _worst_client_scores(sweeps: Sweeps, quantity: Quantity, last: int) -> dict[Hashable, float]:
    """Return each run's lowest client score by run ID, which only `--until` needs."""
    worst = quantity.column.removesuffix("_mean") + "_min"
    if not (sweeps.is_adaptive and quantity.is_score and worst in sweeps.rounds):
        return {}
    return final_values(sweeps.rounds, [worst], last)[worst].to_dict()
