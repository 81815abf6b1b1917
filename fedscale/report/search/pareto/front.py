"""Average two objectives over each configuration's seeds, and find the Pareto front."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from fedscale.config import ConfigError
from fedscale.core.folds import FOLD
from fedscale.report import tables
from fedscale.report.compare import values as quantities
from fedscale.report.compare.values import Quantity
from fedscale.report.notes import privacy
from fedscale.report.options import ReportOptions
from fedscale.report.values import cross_validation, problems
from fedscale.report.values.objective import check_distinct, pair
from fedscale.store.searches.dominance import non_dominated

ON_FRONT = "pareto.on_front"
RUN_IDS = "pareto.run_ids"


@dataclass(frozen=True)
class TradeOff:
    """The configurations of a sweep, compared by two objectives."""

    objectives: Sequence[Quantity]
    keys: Sequence[str]
    """The settings that tell the configurations apart."""
    rows: pd.DataFrame
    """The configurations in which every run has both values, sorted by the second objective."""
    num_omitted: int
    """The number of other configurations."""
    averages_folds: bool

    @property
    def front(self) -> pd.DataFrame:
        """The rows that no other row on the same dataset dominates."""
        return self.rows[self.rows[ON_FRONT]].reset_index(drop=True)

    def to_frame(self) -> pd.DataFrame:
        """Return the front as `Sweep.pareto_front` describes it."""
        return self.front.drop(columns=[ON_FRONT, RUN_IDS, problems.DATASET])

    def display(self, objective: Quantity) -> tuple[float, str]:
        """Return the factor from an objective's stored to its displayed values, and its title."""
        unit, symbol = objective.unit(self.rows[objective.column].tolist())
        return objective.factor / unit, objective.title + symbol


def trade_off(
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    options: ReportOptions,
    swept_keys: Sequence[str] = (),
    *,
    by_fold: bool = False,
) -> TradeOff:
    """Compare a sweep's configurations by the two objectives in `options`.

    Each seed counts with its mean over the folds of a cross-validation, unless `by_fold` is set.

    Raises:
        ConfigError: There are not two objectives, no completed run has recorded one of them, or
            its direction is unknown.
    """
    texts = pair(options)
    if not texts:
        raise ConfigError(
            "objective: a Pareto front needs two objectives; pass two result columns, such as "
            "objective='accuracy,total_bytes_sent'"
        )
    done = rounds[rounds["status"] == "completed"]
    if done.empty:
        raise ConfigError("no run has completed, so there is no Pareto front; see `sweep.runs`")
    objectives = [quantities.parse(text, rounds) for text in texts]
    columns = [objective.column for objective in objectives]
    check_distinct(columns)
    modes = []
    for objective in objectives:
        if not objective.best:
            raise ConfigError(
                f"objective={objective.column}: it is unknown whether higher or lower values are "
                f"better; write {objective.column}:min or {objective.column}:max"
            )
        modes.append(objective.best)

    folds = {} if by_fold else cross_validation.of_runs(runs)
    keys = [key for key in tables.shown_keys(runs, swept_keys, options) if key != FOLD or not folds]
    by_run = runs[["run_id", "seed", "status", *keys]].assign(name=tables.run_names(runs))
    by_run = by_run.assign(**(cross_validation.columns(runs) if folds else problems.columns(runs)))
    for objective in objectives:
        finals = quantities.final_values(objective, done, runs, options.last)
        by_run[objective.column] = finals.reindex(by_run["run_id"]).to_numpy() / objective.factor

    grouped = by_run.groupby([problems.DATASET, "name", *keys], dropna=False, observed=True)
    by_seed = cross_validation.seed_means(
        by_run.assign(row=grouped.ngroup()), ["row"], columns, folds
    )
    by_seed = by_seed[by_seed[columns].abs().lt(np.inf).all(axis=1)]
    seeds = by_seed.groupby("row")
    rows = grouped["run_id"].agg(" ".join).reset_index(name=RUN_IDS).assign(runs=seeds.size())
    for column in columns:
        rows[column] = seeds[column].mean()
        rows[f"{column}_std"] = seeds[column].std()
    # Averaging only the seeds that have survived would favour unstable configurations.
    is_complete = (
        rows["runs"] == (grouped["seed"].nunique() if folds else grouped.size()).to_numpy()
    )
    rows = rows[is_complete].astype({"runs": int}).sort_values([problems.DATASET, columns[1]])

    # A sample-level ε must not dominate a client-level one, so each level has its own front.
    levels = privacy.levels(rounds) if privacy.EPSILON in columns else {}
    level = rows[RUN_IDS].map(lambda run_ids: levels.get(run_ids.split()[0], ""))
    front = []
    for _, of_dataset in rows.groupby([rows[problems.DATASET], level]):
        points = dict(zip(of_dataset.index, of_dataset[columns].to_numpy().tolist(), strict=True))
        front += non_dominated(points, modes)
    rows[ON_FRONT] = rows.index.isin(front)
    return TradeOff(objectives, keys, rows, len(is_complete) - len(rows), bool(folds))
