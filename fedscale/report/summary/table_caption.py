"""Write a summary table's caption, its short legend for the terminal, and its problems."""

from __future__ import annotations

from fedscale.report.figures import legends
from fedscale.report.notes import decisions
from fedscale.report.summary import at_round
from fedscale.report.summary.columns import (
    CLIENT_COLUMNS,
    ranked_measure,
    recorded_client_keys,
    shows_local_scores,
)
from fedscale.report.summary.model import SweepSummary
from fedscale.report.tables import format_value, method_title
from fedscale.report.values import components, cross_validation, finals, intervals, scores
from fedscale.report.values.differences import MIN_SEEDS
from fedscale.report.values.varying import not_constant
from fedscale.store.searches.tuning import unimproved_note

SEQUENTIAL_NOTE = " (corrected for adaptive stopping)"
RACE_NOTE = (
    "In a race, the finalists ran with further seeds, and were ranked first by stability and then "
    "by their mean score."
)
_MAX_NAMED = 8
"""Maximum number of rows that a caption names."""


def caption(summary: SweepSummary) -> str:
    """Return the caption as one line of text."""
    sentences = _experiment_notes(summary)
    sentences += _option_notes(summary)
    sentences += _difference_notes(summary)
    if per_client := [CLIENT_COLUMNS[key] for key in recorded_client_keys(summary.rows)]:
        sentences.append("Per-client scores are weighted by the number of held-out samples.")
        sentences += [f"{heading.capitalize()}: {text}." for heading, text in per_client]
    if shows_local_scores(summary):
        split = summary.split
        sentences.append(
            f"Local: weighted by each client's label distribution, or on its own {split} samples."
        )
    return " ".join([*sentences, *_remarks(summary)])


def legend(summary: SweepSummary) -> str:
    """Return what a reader needs to read the numbers."""
    sentences = [_evaluation_note(summary), *_objective_notes(summary)]
    if summary.rows["difference_ci"].notna().any():
        covered, _ = _coverage(summary)
        sentences.append(
            f"Difference: paired, from {method_title(summary.baseline)}, with its 95 % interval "
            f"{covered}{_star_note(summary)}."
        )
        searches = [search for cell in summary.cells for search in cell.selections]
        sentences += intervals.tuning_legend(intervals.uncovered(searches, bool(summary.folds)))
    elif summary.rows["difference"].notna().any():
        sentences.append(f"Difference: paired, from {method_title(summary.baseline)}.")
    if len(targets := [*finals.target_suffixes(summary.target)]) == 1:  # Headings name several.
        sentences.append(f"The target is {targets[0]:g}.")
    return " ".join(sentences)


def _star_note(summary: SweepSummary) -> str:
    """Explain the star if a row has one, or if a margin may be why none does."""
    if summary.margin:
        ranked = summary.objective.measure if summary.objective else summary.task_scores[0]
        return f"; * clears the margin of {ranked.factor * summary.margin:.2g}"
    has_star = summary.rows["difference"].abs().gt(summary.rows["difference_ci"]).any()
    return "; * excludes 0" if has_star else ""


def _coverage(summary: SweepSummary) -> tuple[str, str]:
    compared = [cell for cell in summary.cells if cell.difference.half_width >= 0]
    over_folds = [bool(cell.folds) for cell in compared] or [bool(summary.folds)]
    return intervals.coverage(over_folds, summary.split)


def problems(summary: SweepSummary) -> list[str]:
    """Return what the table has decided, and the caption's sentences on this result."""
    return [*decisions.one_line(_decided(summary)), *_remarks(summary)]


def _decided(summary: SweepSummary) -> list[str]:
    """Name the rows whose difference is decided, and the option that may decide the others."""
    found = _differences(summary)
    return [
        *decisions.decided(found, method_title(summary.baseline), ("Better", "Worse")),
        *decisions.undecided(found, can_add_seeds=_can_add_seeds(summary), with_until=True),
    ]


def advises_seeds(summary: SweepSummary) -> bool:
    """Return whether the table's problems name the seeds with which to repeat the sweep."""
    return _can_add_seeds(summary) and decisions.advises_seeds(_differences(summary))


def _can_add_seeds(summary: SweepSummary) -> bool:
    # `--until` has added seeds already, and stored baselines have no further ones.
    return "verdict" not in summary.rows and "stored" not in summary.rows


def _differences(summary: SweepSummary) -> list[decisions.Difference]:
    if not summary.cells or summary.is_search:
        return []
    rows = components.summary_with_none(summary.rows)
    keys = not_constant(rows, summary.swept_keys)
    compared = rows[rows["difference"].notna()]
    swept_names = rows.loc[~rows["reference"], "name"]
    found = []
    for label, row in zip(compared.index, compared.to_dict("records"), strict=True):
        values = {legends.name(key): format_value(row[key]) for key in keys}
        parts = [f"{key}={value}" for key, value in values.items() if value]
        if row["reference"] or swept_names.nunique() > 1 or not parts:
            parts.insert(0, method_title(row["name"]))
        cell = summary.cells[label]
        point = 0.01 if ranked_measure(summary, row).percent else 0.0
        name = " ".join(parts)
        found.append(decisions.Difference(name, cell, summary.comparisons, summary.margin, point))
    return found


def _remarks(summary: SweepSummary) -> list[str]:
    notes = []
    if rising := summary.rising:
        names = "; ".join(map(legends.printed, rising[:_MAX_NAMED]))
        if len(rising) > _MAX_NAMED:
            names += f"; … ({len(rising)} rows)"
        notes.append(f"Still rising at the last round, so more rounds would help: {names}.")
    notes += unimproved_note(map(method_title, summary.unimproved))
    if "verdict" in summary.rows and summary.rows["verdict"].eq("undecided").any():
        outlook = "" if summary.folds else "; more seeds may find a difference"
        notes.append(f"The verdict undecided is no evidence of equality{outlook}.")
    has_enough_seeds = summary.rows["runs"].max() >= MIN_SEEDS
    if summary.is_search and has_enough_seeds and summary.rows["difference"].notna().any():
        notes.append("Trials get no interval, because the search chose them by these scores.")
    if summary.lacks_reference:
        notes.append("Rows with other data or conditions than the reference have no difference.")
    if unpaired := ", ".join(map(method_title, summary.unpaired)):
        notes.append(f"No difference is given for {unpaired}: no seed matches the baseline's.")
    if len(summary.scores) > 1:
        notes.append("Scores of different tasks are not compared.")
    if summary.rows.filter(regex=r"^at\.\d+$").isna().any(axis=None):
        notes.append("At a round: a dash means that some seed was not evaluated in that round.")
    if summary.rows.filter(regex=rf"^at\.\d+{at_round.UNFINISHED}$").gt(0).any(axis=None):
        notes.append("Unfinished runs count at a round once they have reached it.")
    if summary.client_sample:
        notes.append(summary.client_sample)
    return [*notes, *summary.stored_remarks]


def _evaluation_note(summary: SweepSummary) -> str:
    split = summary.split
    # The caption says "the same test set" unless a data setting was swept.
    same = "" if any(str(name).startswith("data.") for name in summary.rows.columns) else "same "
    evaluation = summary.reported_round
    if summary.last > 1:  # A short run may have fewer evaluations.
        evaluation = evaluation.replace("evaluations", "evaluations (at most)")
    has_spread = summary.rows["runs"].max() > 1
    seeds = "Mean ± standard deviation over seeds" if has_spread else "One seed per row"
    if summary.folds:
        return (
            f"{seeds}, each averaged over {cross_validation.count_text(summary.folds)} "
            f"cross-validation folds; {evaluation} on the {split} set."
        )
    return f"{seeds}; {evaluation} on the {same}{split} set."


def _objective_notes(summary: SweepSummary) -> list[str]:
    if not (objective := summary.objective):
        return []
    direction = "higher" if objective.sign > 0 else "lower"
    return [f"Ranking and differences use {objective.column}; {direction} is better."]


def _experiment_notes(summary: SweepSummary) -> list[str]:
    """Return the sentences on the experiment, and on when and how its runs were evaluated."""
    notes = [_evaluation_note(summary)]
    if experiment := ", ".join(summary.experiment):
        notes.append(f"Experiment: {experiment}.")
    if subset := summary.subset:
        notes.append(subset)
    return notes


def _option_notes(summary: SweepSummary) -> list[str]:
    """Return sentences for the summary table's caption that explain tuning and the target score."""
    notes = _objective_notes(summary)
    if "stored" in summary.rows:
        notes.append(
            "Stored: the benchmark's results for the same seeds, not trained in this sweep."
        )
    if summary.tuned_keys is not None:
        has_race = "race" in summary.tuners
        choice = "selected from" if has_race else "the best of"
        has_edge = summary.rows["tuned.at_edge"].ne("").any()
        edge = "; (edge) marks a value near the end of its range" if has_edge else ""
        notes.append(
            f"Chosen values: {choice} up to {summary.rows['tuned.trials'].max()} trials by "
            f"{summary.tuning_metric} on validation data, with separate seeds{edge}."
        )
        if has_race:
            notes.append(RACE_NOTE)
    if targets := " or ".join(f"{target:g}" for target in finals.target_suffixes(summary.target)):
        title = scores.title(summary.task_scores[0])
        notes.append(
            f"To target: up to the first evaluation with {title} of at least {targets}, averaged "
            "over the seeds that reach it; bytes are summed over clients."
        )
    return notes


def _difference_notes(summary: SweepSummary) -> list[str]:
    """Return the caption's sentences on the paired differences and their intervals."""
    rows = summary.rows
    if rows["difference"].isna().all():
        return []
    pairing = "seed and fold" if summary.folds else "seed"
    paired = f"Difference: relative to {method_title(summary.baseline)}, paired by {pairing}"
    if rows["difference_ci"].isna().all():
        return [f"{paired}."]
    count = summary.comparisons
    stopping = SEQUENTIAL_NOTE if "verdict" in rows else ""  # The sweep used `--until`.
    corrected = f", Bonferroni-corrected for {count:,} possible comparisons" if count > 1 else ""
    _, covered = _coverage(summary)
    return [
        f"{paired}, with its 95 % confidence interval{stopping} given at least 3 seeds"
        f"{corrected}{_star_note(summary)}.",
        covered,
    ]


def caveats(summary: SweepSummary) -> list[str]:
    """Return the sentences that qualify the table's intervals."""
    if not summary.rows["difference_ci"].gt(0).any():
        return []
    return [*summary.interval_caveats]
