"""The trials of a tuned sweep in the HTML report: their table, and the role of each run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pandas as pd

from fedscale.report import tables
from fedscale.report.html.comparison import PageTable
from fedscale.report.search import verdicts
from fedscale.report.search.tuned import TunedSearch, values_text
from fedscale.report.values import scores
from fedscale.store.run_ids import selections_by_run_id
from fedscale.store.searches import trials

_RACE = (
    "The finalists also ran with further seeds, at a slightly higher learning rate if it was tuned "
    "and the test runs take more steps. Failed runs and spikes in the training loss count first, "
    "and then the mean over all seeds."
)


def trials_table(searches: Sequence[TunedSearch], runs: pd.DataFrame) -> PageTable:
    """Return a row per trial. The filters keep the searches that some of `runs` belong to."""
    metric = searches[0].study.user_attrs["metric"]
    has_race = any(search.selection and search.selection.finalists for search in searches)
    rows = []
    row_groups = []
    for group, search in enumerate(searches):
        for verdict in verdicts.of_search(search):
            numbers = [verdict.score, verdict.race_score] if has_race else [verdict.score]
            texts = [search.name, str(verdict.number), verdict.reason, values_text(verdict.values)]
            texts += [_score_text(number, metric) for number in numbers]
            rows.append([{"text": text, "bold": verdict.has_won} for text in texts])
            row_groups.append(group)
    score_title = f"validation {scores.column_title(metric)}"
    score_title += " %" if scores.is_percent(metric) else ""
    score_headings = [score_title, "mean in the race"] if has_race else [score_title]
    return {
        "title": "Why each trial won or lost",
        "findings": [],
        "caption": " ".join(["Each search's winner is bold.", *([_RACE] if has_race else [])]),
        "headers": ["search", "trial", "result", "values", *score_headings],
        "rows": rows,
        "run_groups": [_run_ids(search, runs) for search in searches],
        "row_groups": row_groups,
    }


def _score_text(score: float | None, metric: str) -> str:
    if score is None:
        return "–"
    return f"{100 * score:.2f}" if scores.is_percent(metric) else tables.format_value(score)


def _run_ids(search: TunedSearch, runs: pd.DataFrame) -> list[str]:
    """Return those of `runs` that are a search's trials, or that test its winner."""
    ended = search.study.get_trials(deepcopy=False)
    run_ids = {run_id for trial in ended for run_id in trial.user_attrs["run_ids"]}
    if search.selection:
        run_ids.update(search.selection.trial_runs, selections_by_run_id([search.selection], runs))
    return sorted(run_ids.intersection(runs["run_id"]))


def roles(searches: Sequence[TunedSearch], runs: pd.DataFrame) -> dict[str, dict[str, Any]]:
    """Return the fields `role` and `has_won` of the validation runs, by run ID."""
    numbers = runs.set_index("run_id").reindex(columns=[trials.COLUMN])[trials.COLUMN]
    fields = {
        str(run_id): {
            "role": "check (no candidate)" if pd.isna(number) else f"trial {number} (unranked)"
        }
        for run_id, number in numbers.items()
    }
    known: dict[str, dict[str, Any]] = {}
    for search in searches:
        selection = search.selection
        place = ""
        if selection:
            repeat = f"repeat {selection.repeat + 1}" if selection.seeds else ""
            place = "".join(f", {part}" for part in (selection.condition, repeat) if part)
            for run_id in fields.keys() & selection.trial_runs:
                known.setdefault(run_id, {"role": f"trial {numbers[run_id]} in the race{place}"})
        for verdict in verdicts.of_search(search):
            role = f"trial {verdict.number}{' (winner)' if verdict.has_won else ''}{place}"
            for run_id in verdict.run_ids:
                if not known.get(run_id, {}).get("has_won"):
                    known[run_id] = {"role": role, "has_won": verdict.has_won}
    return fields | known
