"""Write the caption of a printed summary table.

`table` comes from `sweep_table`. Its `attrs` hold the facts that concern the whole table, some of
them as finished phrases or sentences.
"""

from __future__ import annotations

import pandas as pd

from fedscale.records.tuning import unimproved_note
from fedscale.report import scores
from fedscale.report._summary._columns import (
    CLIENT_COLUMNS,
    recorded_client_keys,
    shows_local_scores,
)
from fedscale.report.tables import format_value
from fedscale.tasks import measures

SEQUENTIAL_NOTE = " (corrected for adaptive stopping)"
_MAX_NAMED = 8
"""Maximum number of rows that a caption names."""


def caption(table: pd.DataFrame) -> str:
    """Return the caption as one line of text."""
    sentences = _experiment_notes(table)
    sentences += _option_notes(table)
    sentences += _difference_notes(table)
    if rising := table.attrs.get("rising"):
        names = "; ".join(rising[:_MAX_NAMED])
        if len(rising) > _MAX_NAMED:
            names += f"; … ({len(rising)} rows)"
        sentences.append(f"Still rising at the last round, so more rounds would help: {names}.")
    if len(table.attrs["scores"]) > 1:
        sentences.append("Scores of different tasks are not compared.")
    if per_client := [CLIENT_COLUMNS[key] for key in recorded_client_keys(table)]:
        sentences.append("Per-client scores are weighted by the number of held-out samples.")
        sentences += [f"{heading.capitalize()}: {text}." for heading, text in per_client]
    if shows_local_scores(table):
        split = table.attrs.get("split", "test")
        sentences.append(
            f"Local: weighted by each client's label distribution, or on its own {split} samples."
        )
    # "sample" is a sentence if only some of the clients were evaluated, and otherwise "".
    sentences.append(table.attrs.get("sample", ""))
    return " ".join(sentences).strip()


def _experiment_notes(table: pd.DataFrame) -> list[str]:
    """Return the sentences on the experiment, and on when and how its runs were evaluated."""
    split = table.attrs.get("split", "test")
    # The caption says "the same test set" unless a data setting was swept.
    same = "" if any(str(name).startswith("data.") for name in table.columns) else "same "
    # If "last" exceeds 1, "round" is a phrase such as "mean of the last 3 evaluations". A short run
    # may have fewer evaluations than that.
    evaluation = table.attrs.get("round", "final evaluation")
    if table.attrs.get("last", 1) > 1:
        evaluation = evaluation.replace("evaluations", "evaluations (at most)")
    notes = [f"Mean ± standard deviation over seeds; {evaluation} on the {same}{split} set."]
    if experiment := ", ".join(table.attrs.get("experiment", ())):
        notes.append(f"Experiment: {experiment}.")
    if subset := table.attrs.get("subset"):  # This says that only a part of the dataset was used.
        notes.append(subset)
    return notes


def _option_notes(table: pd.DataFrame) -> list[str]:
    """Return sentences for the summary table's caption that explain tuning and the target score."""
    notes = []
    if objective := table.attrs.get("ranked_by"):
        notes.append(
            f"Ranking and differences use {objective.column}; "
            f"{'higher' if objective.sign > 0 else 'lower'} is better."
        )
    if "stored" in table:  # Some rows came with a benchmark, and "caveats" has sentences on them.
        notes.append(
            "Stored: the benchmark's results for the same seeds, not trained in this sweep."
        )
        notes += table.attrs.get("caveats", [])
    if "tuned" in table.attrs:
        notes.append(
            f"Chosen values: the best of up to {table['tuned.trials'].max()} trials by "
            f"{table.attrs['objective']} on held-out training data, with separate seeds; (edge) "
            "marks a value near the end of its range."
        )
        # "unimproved" names the rows that tuning did not improve.
        notes += unimproved_note(map(format_value, table.attrs.get("unimproved", ())))
    if (target := table.attrs.get("target")) is not None:
        first_score = measures.score({"task.measures": table.attrs["scores"][0]})
        title = scores.title(first_score)
        notes.append(
            f"To target: up to the first evaluation with {title} of at least {target:g}, averaged "
            "over the seeds that reach it; bytes are summed over clients."
        )
    return notes


def _difference_notes(table: pd.DataFrame) -> list[str]:
    """Return the caption's sentences on the paired differences and their intervals."""
    is_sequential = "verdict" in table.columns  # The sweep used `--until`.
    notes = []
    if table["difference"].notna().any():
        count = table.attrs.get("comparisons", 1)
        stopping = SEQUENTIAL_NOTE if is_sequential else ""
        corrected = (
            f", Bonferroni-corrected for {count:,} possible comparisons" if count > 1 else ""
        )
        notes.append(
            f"Difference: relative to {table.attrs['compared']}, paired by seed, with its 95 % "
            f"confidence interval{stopping} given at least 3 seeds{corrected}; "
            "* marks intervals that exclude 0."
        )
    if is_sequential and table["verdict"].eq("undecided").any():
        notes.append("Undecided: stopped without a result; more seeds may find a difference.")
    if unpaired := ", ".join(table.attrs["unpaired"]):
        notes.append(f"No difference is given for {unpaired}: no seed matches the baseline's.")
    return notes
