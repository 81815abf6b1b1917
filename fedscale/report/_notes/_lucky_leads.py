"""Mark a tuned method whose lead its baseline can match with the same hyperparameters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import pandas as pd

from fedscale.records._run_ids import search_id, selections_by_run_id
from fedscale.records.tuning import Selection, _BaselineCheck
from fedscale.report._results import _finals

if TYPE_CHECKING:
    from fedscale.report._notes._evidence import Evidence


def is_explained(check: _BaselineCheck, test_difference: float) -> bool:
    """Return whether a method leads on test data, but keeps under half of it at equal values."""
    sign = 1 if check["mode"] == "max" else -1
    test_lead = sign * test_difference
    return test_lead > 0 and sign * check["difference"] < test_lead / 2


def lucky_leads(evidence: Evidence) -> dict[str, str]:
    """Find the test runs of the methods whose lead over their baseline `is_explained`."""
    distinct = list({id(found): found for found in evidence.selections.values()}.values())
    if not any(selection.baseline_check for selection in distinct):
        return {}
    winners = {search_id(selection): selection for selection in distinct}
    notes: dict[str, str] = {}
    for selection in distinct:
        check = selection.baseline_check
        baseline = winners.get(check["search"]) if check else None
        if not check or not baseline or selection.metric not in evidence.rounds:
            continue
        own_runs = selections_by_run_id([selection], evidence.runs)
        baseline_runs = selections_by_run_id([baseline], evidence.runs)
        scores = _scores_by_seed(evidence, own_runs, selection.metric)
        baseline_scores = _scores_by_seed(evidence, baseline_runs, selection.metric)
        if is_explained(check, (scores - baseline_scores).mean()):
            text = (
                f"Tuning may explain the lead over {baseline.name}: with this row's "
                f"{' and '.join(check['keys'])}, {baseline.name} closes most of the gap on "
                "validation data."
            )
            notes |= dict.fromkeys(own_runs, text)
    return notes


def _scores_by_seed(evidence: Evidence, runs: Mapping[str, Selection], metric: str) -> pd.Series:
    rounds = evidence.rounds[evidence.rounds["run_id"].isin(list(runs))]
    scores = _finals.final_values(rounds, [metric])[metric]
    seeds = dict(zip(evidence.runs["run_id"], evidence.runs["seed"], strict=True))
    return scores.set_axis([seeds[run_id] for run_id in scores.index])
