"""Judge each configuration by the attack strength that harms it most.

A robust aggregation rule may resist a strong attack and yet fail under a weaker one, so a sweep
over `attack.scale` is summarized by its worst result. `rounds` and `runs` are the tables from
`fedscale.load`, with one row per round and per run. Their dotted columns, such as `local.lr`, hold
the run's settings.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pandas as pd

from fedscale.report.notes import subsets
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import ReportOptions
from fedscale.report.summary import note_columns
from fedscale.report.summary.model import SweepSummary
from fedscale.report.tables import compared_runs, varying_keys
from fedscale.report.values import cross_validation
from fedscale.tasks.measures import ATTACK_SUCCESS_RATE

TITLE = "each attack at the strength that harms the row most"
_ATTACK = ["attack.name", "attack.scale"]


def select(rounds: pd.DataFrame, runs: pd.DataFrame, options: ReportOptions) -> pd.Series:
    """Return the IDs of the runs at each configuration's worst `attack.scale`, per attack.

    The worst strength has a diverged seed, or else the highest success rate of a backdoor, or else
    the worst mean objective. The result is empty unless a configuration ran at several strengths.
    """
    if "attack.scale" not in runs or runs["attack.scale"].nunique() < 2:
        return runs["run_id"][:0]  # an empty series
    # The column `case` names a scenario of the sweep. It is cleared because a name such as "strong
    # attack" would make every strength a configuration of its own.
    rounds = rounds.assign(case="")
    runs = runs.assign(case="")
    # `by_run` has one row per run, with its settings, a flag `diverged`, and a final `score` that
    # is higher for better runs. `keys` names the settings that vary.
    by_run, keys = compared_runs(rounds, _ATTACK, runs, options)
    if ATTACK_SUCCESS_RATE in by_run:
        # A higher success rate is worse, so it is negated. Runs without one keep their score.
        backdoor_score = -by_run[ATTACK_SUCCESS_RATE].astype(float)
        by_run["score"] = backdoor_score.fillna(by_run["score"])

    # A group has the runs of one configuration under one attack, at all strengths. `reference` says
    # whether a run is a baseline, and `name` is its method or the baseline's label.
    group_keys = ["reference", "name", *(key for key in keys if key != "attack.scale")]
    by_run["group"] = by_run.groupby(group_keys, dropna=False).ngroup()
    # A variant has the runs of one group at one strength, which differ only in their seeds.
    by_run["variant"] = by_run.groupby(["group", "attack.scale"], dropna=False).ngroup()
    variants = by_run.groupby(["group", "variant"], as_index=False)[["diverged", "score"]].mean()

    # The worst variant has the largest share of diverged seeds, and then the lowest mean score.
    worst_first = variants.sort_values(["diverged", "score"], ascending=[False, True])
    worst_per_group = worst_first.drop_duplicates("group")["variant"]
    if len(worst_per_group) == len(variants):  # Every group has only one strength.
        return by_run["run_id"].iloc[:0]
    return by_run.loc[by_run["variant"].isin(worst_per_group), "run_id"]


def table(evidence: Evidence, options: ReportOptions) -> SweepSummary | None:
    """Return the summary of the runs that `select` chooses, or None if it chooses none.

    It shows no differences from a baseline, because the strengths are chosen by their results.
    """
    chosen = select(evidence.rounds, evidence.runs, options)
    if chosen.empty:
        return None
    rounds = evidence.rounds[evidence.rounds["run_id"].isin(chosen)].assign(case="")
    runs = evidence.runs[evidence.runs["run_id"].isin(chosen)].assign(case="")
    swept_keys = cross_validation.without_fold(varying_keys(runs), runs)
    other_keys = [key for key in swept_keys if key not in _ATTACK]
    keys = ["attack.name", *other_keys, "attack.scale"]
    summary = note_columns.annotated_summary(
        replace(evidence, rounds=rounds, runs=runs), options, keys
    )
    rows = subsets.with_counts(summary.rows.assign(difference=np.nan, difference_ci=np.nan), runs)
    return replace(summary, rows=rows, unpaired=[], lacks_reference=False)
