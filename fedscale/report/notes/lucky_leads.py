"""Mark a tuned method whose lead its baseline can match with the same hyperparameters."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

import pandas as pd

from fedscale.report.compare.citations import method_title
from fedscale.report.values import finals
from fedscale.store.run_ids import search_id, selections_by_run_id
from fedscale.store.searches.baseline_check import BaselineCheck
from fedscale.store.searches.tuning import Selection

_EQUAL_VALUES = ": with the same hyperparameters, "


def is_explained(check: BaselineCheck, test_difference: float) -> bool:
    """Return whether a method leads on test data, but keeps under half of it at equal values."""
    sign = 1 if check["mode"] == "max" else -1
    test_lead = sign * test_difference
    return test_lead > 0 and sign * check["difference"] < test_lead / 2


def lucky_leads(
    rounds: pd.DataFrame, runs: pd.DataFrame, selections: Mapping[str, Selection]
) -> dict[str, str]:
    """Find the test runs of the methods whose lead over their baseline `is_explained`."""
    distinct = list({id(found): found for found in selections.values()}.values())
    if not any(selection.baseline_check for selection in distinct):
        return {}
    winners = {search_id(selection): selection for selection in distinct}
    # A control that only searches other ranges has the same ID as the baseline that was checked.
    winners |= {search_id(found): found for found in distinct if found._is_plain_method}
    notes: dict[str, str] = {}
    for selection in distinct:
        check = selection.baseline_check
        baseline = winners.get(check["search"]) if check else None
        if not check or not baseline or selection.metric not in rounds:
            continue
        own_runs = selections_by_run_id([selection], runs)
        baseline_runs = selections_by_run_id([baseline], runs)
        scores = _scores_by_seed(rounds, own_runs, selection.metric)
        baseline_scores = _scores_by_seed(rounds, baseline_runs, selection.metric)
        if is_explained(check, (scores - baseline_scores).mean()):
            title = method_title(baseline.name)
            whose = "this row's" if selection.tuner == "race" else "both at the untuned"
            text = (
                f"Tuning may explain the lead over {title}: with {whose} "
                f"{' and '.join(check['keys'])}, {title} closes most of the gap on validation data."
            )
            notes |= dict.fromkeys(own_runs, text)
    return notes


def for_paper(caveat: str) -> str:
    """Return a caveat of `lucky_leads` without the settings' keys."""
    return re.sub(r": with (this row's|both at the untuned) .*?, ", _EQUAL_VALUES, caveat)


def _scores_by_seed(rounds: pd.DataFrame, run_ids: Collection[str], metric: str) -> pd.Series:
    own = rounds[rounds["run_id"].isin(list(run_ids))]
    scores = finals.final_values(own, [metric])[metric]
    seeds = dict(zip(own["run_id"], own["seed"], strict=True))
    return scores.set_axis([seeds[run_id] for run_id in scores.index])
