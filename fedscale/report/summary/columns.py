"""Choose the columns of a printed summary table, and format their cells.

`value_columns` is the entry point. Each `*_columns` function returns one group of columns, or []
if the table has no values for that group.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pandas as pd

from fedscale.core.folds import FOLD, FOLDS
from fedscale.report.figures import legends
from fedscale.report.summary import at_round
from fedscale.report.summary.column_names import TO_TARGET
from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.numbers import (
    bytes_text,
    column_texts,
    score_text,
    status_text,
)
from fedscale.report.summary.ranking import has_lost_seeds
from fedscale.report.table.cells import common_format, reached_note
from fedscale.report.table.model import Cell
from fedscale.report.tables import format_cell, format_value
from fedscale.report.values import components, finals, rank, scores
from fedscale.report.values.objective import VALUE
from fedscale.store.parquet.schemas import STATUSES
from fedscale.store.searches import trials
from fedscale.tasks import measures
from fedscale.tasks.measures import Measure

_CONSENSUS = "consensus error"
_AGGREGATION = "aggregation s/round"
_SENT = "sent/client-round"
SECONDARY_HEADINGS = (_CONSENSUS, _AGGREGATION, _SENT)
"""The headings of the columns that a narrow table omits."""
CLIENT_COLUMNS = {
    "worst_tenth": ("worst tenth", "the mean of the 10 % lowest-scoring clients"),
    "beat_local_only": ("beat local_only", "the clients that score strictly higher than alone"),
    "unseen": ("unseen clients", "clients that never trained"),
    "averaged": ("global test", "the shared or averaged model on the global test set"),
}
"""The heading and explanation of each `clients.*` column that `data.local_test` adds."""


class Column(NamedTuple):
    """A column of a formatted table, with one cell per row."""

    heading: str
    cells: Sequence[str | Cell]


def value_columns(summary: SweepSummary, *, with_consensus: bool, with_costs: bool) -> list[Column]:
    """Return the columns that follow the method's name, from left to right.

    The flags say whether the terminal is wide enough for the consensus error and for the costs.
    """
    rows = components.summary_with_none(summary.rows).to_dict("records")
    objective = summary.objective
    objective_column = objective.column if objective else ""
    tuning_columns = _tuning_columns(summary)
    progress_columns = _round_columns(summary) + _target_columns(summary)
    # The tuning and progress columns take the place of the secondary ones.
    has_spare_room = not (tuning_columns or progress_columns)
    fits_consensus = has_spare_room and with_consensus
    fits_costs = has_spare_room and with_costs

    shown = [
        Column(legends.name(key), [format_cell(row[key]) for row in rows])
        for key in summary.swept_keys
    ]
    if splits := summary.mixed_splits:
        shown.append(Column("split", splits))
    shown += tuning_columns
    shown.append(Column("seeds" if summary.folds else "runs", [str(row["runs"]) for row in rows]))
    shown += _score_columns(summary, prefix="test " if tuning_columns else "")
    shown += _comparison_columns(summary)
    shown += progress_columns
    extra_metric_names = [name for name in summary.extra_metrics if name != objective_column]
    shown += _extra_columns(summary.rows, extra_metric_names, count=3 if fits_costs else 1)
    shown += _client_columns(summary)
    if shows_local_scores(summary):
        shown += _local_score_columns(summary, objective_column)
    if fits_consensus and summary.rows["consensus_error"].notna().any():
        shown.append(Column(_CONSENSUS, _metric_texts(summary.rows, "consensus_error")))
    if fits_costs:
        shown.append(Column(_AGGREGATION, _metric_texts(summary.rows, "merge_seconds")))
        shown.append(Column(_SENT, [bytes_text(row["bytes_sent"]) for row in rows]))
    return shown


def _metric_texts(
    table: pd.DataFrame, name: str, spread: str = "std", number_format: str = ""
) -> list[str]:
    """Format a column of unknown scale, with its spread if the table has one."""
    values = table.reindex(columns=[name, f"{name}_{spread}"]).astype(float)
    return column_texts(values[name].tolist(), values[f"{name}_{spread}"].tolist(), number_format)


def _ranked_texts(summary: SweepSummary, name: str, spread: str = "std") -> list[str]:
    """Format a column that has the unit of the ranked measure, with that measure's digits."""
    table = summary.rows
    if summary.objective and not summary.objective.measure.percent:
        ranked = table.filter([VALUE, *(f"at.{number}" for number in summary.at)]).astype(float)
        number_format = common_format(ranked.to_numpy().ravel(), table[f"{VALUE}_std"])
        return _metric_texts(table, name, spread, number_format)
    rows = table.to_dict("records")
    return [score_text(row, name, ranked_measure(summary, row), spread) for row in rows]


def trial_columns(summary: SweepSummary) -> list[Column]:
    """Return the numbers by which a search's messages and legends name its trials."""
    if trials.COLUMN not in summary.rows or not summary.is_search:
        return []
    numbers = summary.rows[trials.COLUMN]
    return [Column("trial", ["–" if pd.isna(number) else str(number) for number in numbers])]


def _tuning_columns(summary: SweepSummary) -> list[Column]:
    """Return the hyperparameters that `--tune` chose, and their scores on the validation set."""
    if summary.tuned_keys is None:
        return []
    chosen = [_chosen_values(row, summary.tuned_keys) for row in summary.rows.to_dict("records")]
    validation = [
        "–" if pd.isna(value) else scores.format_named(summary.tuning_metric, value)
        for value in summary.rows["tuned.validation"]
    ]
    return [Column("chosen values", chosen), Column("validation", validation)]


def _chosen_values(row: Mapping[Any, Any], keys: Sequence[str]) -> str:
    """Return a text such as "local.lr=0.1 (edge), server.lr=1", or a dash for an untuned row.

    "(edge)" marks a value near the end of the searched range.
    """
    if (searches := row.get("tuned.searches", 1)) > 1:
        return f"from {searches} searches"
    parts = []
    for key in keys:
        if value := format_value(row[f"tuned.{key}"]):
            edge = " (edge)" if key in row["tuned.at_edge"].split() else ""
            parts.append(f"{legends.name(key)}={value}{edge}")
    return ", ".join(parts) or "–"


def _score_columns(summary: SweepSummary, prefix: str) -> list[Column]:
    """Return the tasks' scores and the objective, with the best mean in bold."""
    objective = summary.objective
    rows = summary.rows.to_dict("records")
    shown_scores = [*summary.task_scores, objective.measure] if objective else summary.task_scores
    texts_by_score = {score: _score_texts(summary, score) for score in shown_scores}
    ranked = [ranked_measure(summary, row) for row in rows]
    is_best = _is_best(summary, [texts_by_score[score][row] for row, score in enumerate(ranked)])
    shown = []
    for score in shown_scores:
        cells = []
        texts = texts_by_score[score]
        for ranked_score, text, row_is_best in zip(ranked, texts, is_best, strict=True):
            cells.append(Cell(text, row_is_best and score == ranked_score))
        shown.append(Column(prefix + scores.title(score), cells))
    return shown


def _score_texts(summary: SweepSummary, score: Measure) -> list[str]:
    if score.name == VALUE:
        return _ranked_texts(summary, VALUE)
    return [score_text(row, score.name, score) for row in summary.rows.to_dict("records")]


def _is_best(summary: SweepSummary, ranked_texts: Sequence[str]) -> list[bool]:
    """Return whether each row has the best printed mean among those of its task and dataset."""
    table = summary.rows.reset_index(drop=True)
    sign = summary.objective.sign if summary.objective else 1
    means = sign * pd.Series([*map(_printed_mean, ranked_texts)], dtype=float)
    tasks = [table[name].notna() for name in summary.scores]
    dataset_keys = ("data.name", "data.test_client", FOLDS, FOLD)
    datasets = [table[key] for key in summary.swept_keys if key in dataset_keys]
    if splits := summary.mixed_splits:
        datasets.append(pd.Series(splits))
    has_lost_runs = has_lost_seeds(table)
    rivals = means.groupby([*tasks, *datasets], dropna=False, observed=True)
    is_best = rivals.transform(lambda own: rank.bold(own, has_lost_runs[own.index])).astype(bool)
    if datasets:
        is_best &= rivals.transform("size") > 1
    return is_best.tolist()


def _printed_mean(cell: str) -> float:
    """Return the rounded mean with which a cell's text begins."""
    mean = cell.partition(" ")[0]
    return math.nan if mean == "–" else float(mean)


def ranked_measure(summary: SweepSummary, row: Mapping[Any, Any]) -> Measure:
    """Return the measure by which a row is ranked."""
    if summary.objective:
        return summary.objective.measure
    return _recorded_score(row, summary.task_scores)


def _comparison_columns(summary: SweepSummary) -> list[Column]:
    """Return the differences from the baseline and the verdicts of `--until`, if there are any."""
    shown = []
    if summary.rows["difference"].notna().any():
        cells = []
        texts = _ranked_texts(summary, "difference", "ci")
        for row, text in zip(summary.rows.to_dict("records"), texts, strict=True):
            star = "*" if abs(row["difference"]) > row["difference_ci"] + summary.margin else ""
            cells.append(star + text)
        shown.append(Column("difference", cells))
    if (
        "verdict" in summary.rows.columns
    ):  # `--until` adds seeds until each comparison has a verdict.
        shown.append(Column("verdict", summary.rows["verdict"].tolist()))
    return shown


def _recorded_score(row: Mapping[Any, Any], task_scores: Sequence[Measure]) -> Measure:
    """Return the score that a row recorded, or the first of `task_scores` if it recorded none."""
    return next((score for score in task_scores if pd.notna(row[score.name])), task_scores[0])


def _round_columns(summary: SweepSummary) -> list[Column]:
    """Return the score, or the objective, at each of the requested rounds."""
    rows = summary.rows.to_dict("records")
    shown = []
    for number in summary.at:
        name = f"at.{number}"
        texts = _ranked_texts(summary, name)
        cells = [text + _unfinished_mark(row, name) for row, text in zip(rows, texts, strict=True)]
        shown.append(Column(f"at round {number}", cells))
    return shown


def _unfinished_mark(row: Mapping[Any, Any], name: str) -> str:
    """Return a text such as " (2 of 3 unfinished)" for a value that includes such runs."""
    unfinished = row.get(name + at_round.UNFINISHED, 0)
    if not unfinished > 0:  # It is NaN in a row without a value.
        return ""
    seeds = row[name + at_round.SEEDS]
    count = f"{unfinished:.0f}" if unfinished == seeds else f"{unfinished:.0f} of {seeds:.0f}"
    return f" ({count} unfinished)"


def _target_columns(summary: SweepSummary) -> list[Column]:
    """Return the rounds and bytes needed to reach each target score."""
    shown = []
    for target, suffix in finals.target_suffixes(summary.target).items():
        if f"target.rounds{suffix}" not in summary.rows:  # The user has dropped the columns.
            continue
        round_cells = []
        bytes_cells = []
        costs = summary.rows[[*(name + suffix for name in TO_TARGET), "runs"]]
        texts = _metric_texts(summary.rows, f"target.rounds{suffix}")
        for text, (_, num_bytes, reached, runs) in zip(texts, costs.to_numpy(), strict=True):
            round_cells.append(text + reached_note(reached, runs))
            bytes_cells.append(bytes_text(num_bytes))
        goal = f"{target:g}" if suffix else "target"
        shown += [Column(f"rounds to {goal}", round_cells), Column(f"sent to {goal}", bytes_cells)]
    return shown


def _extra_columns(table: pd.DataFrame, names: list[str], count: int) -> list[Column]:
    """Return the columns for the additional metrics `names`.

    A backdoor attack's success rate is always shown. Of the others, only the last `count` are,
    because the metrics that the user requested through the `metric` component come last.
    """
    rows = table.to_dict("records")
    rate = measures.KNOWN[measures.ATTACK_SUCCESS_RATE]
    shown = []
    if rate.name in names:
        shown.append(Column(scores.title(rate), [score_text(row, rate.name, rate) for row in rows]))
    others = [name for name in names if name != rate.name]
    for name in others[-count:]:
        shown.append(Column(name, _metric_texts(table, name)))
    return shown


def _client_columns(summary: SweepSummary) -> list[Column]:
    """Return the columns that `data.local_test` adds."""

    def cell(row: Mapping[Any, Any], key: str) -> str:
        value = row[f"clients.{key}"]
        if pd.isna(value):
            return "–"
        if key == "beat_local_only":  # a fraction of the clients
            return f"{100 * value:.0f} %"
        return scores.format_score(_recorded_score(row, summary.task_scores), value)

    rows = summary.rows.to_dict("records")
    shown = []
    for key in recorded_client_keys(summary.rows):
        heading, _ = CLIENT_COLUMNS[key]
        shown.append(Column(heading, [cell(row, key) for row in rows]))
    return shown


def recorded_client_keys(table: pd.DataFrame) -> list[str]:
    """Return the keys of `CLIENT_COLUMNS` for which some row of the table has a value."""
    values = table.reindex(columns=[f"clients.{key}" for key in CLIENT_COLUMNS])
    return [key for key in CLIENT_COLUMNS if values[f"clients.{key}"].notna().any()]


def shows_local_scores(summary: SweepSummary) -> bool:
    """Return whether the scores on the clients' own data get columns besides the main score."""
    if not summary.shows_local:
        return False
    # With `data.local_test`, the main score already comes from each client's own test samples.
    is_per_client = summary.split.startswith("per-client")
    main_score_is_local = is_per_client and bool(recorded_client_keys(summary.rows))
    return not main_score_is_local


def _local_score_columns(summary: SweepSummary, objective_column: str) -> list[Column]:
    """Return the scores on the clients' own data (`*_own`), except one shown as the objective."""
    rows = summary.rows.to_dict("records")
    shown = []
    for score in summary.task_scores:
        if objective_column != f"{score.name}_own_mean":
            cells = [score_text(row, f"{score.name}_own", score) for row in rows]
            shown.append(Column(f"local {scores.title(score)}", cells))
    return shown


def status_column(table: pd.DataFrame) -> Column | None:
    """Return the column that counts runs which did not complete, or None if all completed."""
    cells = [status_text(row) for row in table.filter(STATUSES).to_dict("records")]
    return Column("not completed", cells) if any(cells) else None
