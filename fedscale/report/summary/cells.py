"""Arrange a sweep's runs into one cell for each row of its summary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pandas as pd

from fedscale.report.notes import rising
from fedscale.report.notes.evidence import Evidence
from fedscale.report.table import samples
from fedscale.report.values import cross_validation, differences
from fedscale.report.values.objective import Objective
from fedscale.report.values.problems import AVERAGED_FOLD, DATASET
from fedscale.report.values.sequential import WORST_CLIENT

ROW = "summary.row"
"""The column with the number of the summary's row to which a run belongs."""


class Group(NamedTuple):
    """The numbers of the rows that are compared with each other, and of their baseline."""

    rows: list[int]
    baseline: int | None


def groups(compared: differences.Comparisons) -> list[Group]:
    """Return the groups of comparable rows, given those of their runs."""
    return [
        Group(group[ROW].unique().tolist(), next(iter(baseline[ROW]), None))
        for group, baseline in compared
    ]


def scores(
    by_run: pd.DataFrame,
    row_groups: Sequence[Group],
    evidence: Evidence | None,
    objective: Objective | None,
    comparisons: int,
    is_adaptive: bool,
) -> list[samples.Sample]:
    """Return each row's cell of the score that ranks the rows, which is higher for better ones."""
    curves = {}
    if evidence:
        curves = rising.curves(evidence.rounds, rising.ranked_scores(evidence.rounds, objective))
    runs: dict[int, list[samples.RunValue]] = {}
    columns = by_run[[ROW, "run_id", "seed", "status", "score", WORST_CLIENT]]
    run_folds = by_run.reindex(columns=[AVERAGED_FOLD])[AVERAGED_FOLD].fillna(0).astype(int)
    for values, fold in zip(columns.itertuples(index=False), run_folds, strict=True):
        row, run_id, seed, status, score, worst = values
        run = samples.RunValue(run_id, seed, status, score, worst, curves.get(run_id), fold)
        runs.setdefault(row, []).append(run)
    folds = cross_validation.of_table(by_run)
    datasets = dict(zip(by_run[ROW], by_run[DATASET], strict=True))
    cells = {
        row: samples.collect(runs[row], evidence, folds.get(datasets[row])) for row in sorted(runs)
    }
    baselines = {
        row: baseline
        for rows, baseline in row_groups
        for row in rows
        if baseline is not None and row != baseline
    }
    compared = samples.with_differences(
        cells, baselines, comparisons, is_adaptive=is_adaptive, min_seeds=1
    )
    return [*compared.values()]
