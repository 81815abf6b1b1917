"""The columns of a summary table with the score at a given round.

They also cover the unfinished runs that have reached this round, so that a method can be judged
against finished baselines while it trains.
"""

from __future__ import annotations

import pandas as pd

from fedscale.report.summary.cells import ROW
from fedscale.report.values import cross_validation
from fedscale.report.values.rank import ENDED

SEEDS = "_seeds"
UNFINISHED = "_unfinished"
"""The endings of the columns that count a value's seeds, and the unfinished ones among them."""


def statistics(
    by_run: pd.DataFrame, name: str, folds: cross_validation.FoldsByDataset
) -> pd.DataFrame:
    """Return each row's mean and deviation of a column such as `at.10`.

    The counts of seeds are added if any value comes from an unfinished run.
    """
    is_unfinished = ~by_run["status"].isin(ENDED) & by_run[name].notna()
    counted = by_run.assign(status="completed", **{name + UNFINISHED: is_unfinished})
    counted = counted[by_run["completed"] | is_unfinished]
    columns = [name, name + UNFINISHED]
    by_seed = cross_validation.seed_means(counted, [ROW], columns, folds, columns)
    seeds = by_seed[name].astype(float).groupby(by_seed[ROW])
    table = pd.DataFrame({name: seeds.mean(), f"{name}_std": seeds.std()})
    # The seeds that stop early are no random sample, so the others' mean would be biased.
    table = table[seeds.count() == seeds.size()]
    if is_unfinished.any():
        table[name + SEEDS] = seeds.count()
        table[name + UNFINISHED] = by_seed[name + UNFINISHED].gt(0).groupby(by_seed[ROW]).sum()
    return table
