"""Choose the columns of a printed summary table, and format their cells.

`table` comes from `sweep_table` and has one row per configuration: its `name`, its swept settings,
its number of completed `runs`, and each metric's mean and `*_std`. A score is a task's primary
metric, such as accuracy. Options add columns with prefixes such as `tuned.` and `target.`, and
`table.attrs` holds the facts that concern the whole table.

`value_columns` is the entry point. Each `*_columns` function returns one group of columns, or []
if the table has no values for that group.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pandas as pd
from rich.text import Text

from fedscale.records.schemas import STATUSES
from fedscale.report import _objective, legends, scores
from fedscale.report._summary._numbers import (
    bytes_text,
    difference_text,
    mean_std_text,
    number_text,
    score_text,
)
from fedscale.report.tables import columns, format_cell, format_value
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
    cells: Sequence[str | Text]


def value_columns(table: pd.DataFrame, *, with_consensus: bool, with_costs: bool) -> list[Column]:
    """Return the columns that follow the method's name, from left to right.

    The flags say whether the terminal is wide enough for the consensus error and for the costs.
    """
    task_scores = _task_scores(table)
    rows = table.to_dict("records")
    # A sweep may rank its rows by an objective, such as the loss, instead of by the score. The
    # objective's `column` names that metric, and its `measure` formats it like a score.
    objective = table.attrs.get("ranked_by")
    objective_column = objective.column if objective else ""
    tuning_columns = _tuning_columns(table)
    target_columns = _target_columns(table)
    # The tuning and target columns take the place of the secondary ones.
    has_spare_room = not (tuning_columns or target_columns)
    fits_consensus = has_spare_room and with_consensus
    fits_costs = has_spare_room and with_costs

    shown = [
        Column(legends.name(key), [format_cell(row[key]) for row in rows])
        for key in swept_keys(table)
    ]
    shown += tuning_columns
    shown.append(Column("runs", [str(row["runs"]) for row in rows]))
    shown += _score_columns(table, task_scores, prefix="test " if tuning_columns else "")
    shown += _comparison_columns(table, task_scores)
    shown += target_columns
    extra_metric_names = [name for name in table.attrs["noted"] if name != objective_column]
    shown += _extra_columns(table, extra_metric_names, count=3 if fits_costs else 1)
    shown += _client_columns(table, task_scores)
    if shows_local_scores(table):
        shown += _local_score_columns(table, task_scores, objective_column)
    if fits_consensus and table["consensus_error"].notna().any():
        errors = [mean_std_text(row["consensus_error"], row["consensus_error_std"]) for row in rows]
        shown.append(Column(_CONSENSUS, errors))
    if fits_costs:
        shown.append(Column(_AGGREGATION, [number_text(row["merge_seconds"]) for row in rows]))
        shown.append(Column(_SENT, [bytes_text(row["bytes_sent"]) for row in rows]))
    return shown


def _task_scores(table: pd.DataFrame) -> list[Measure]:
    """Return the score of each task in the table.

    A `Measure` has the `name` of the score's column, its title and its format.
    """
    # `measures.score` takes a run's settings, and returns the `Measure` of its primary metric.
    return [measures.score({"task.measures": name}) for name in table.attrs["scores"]]


def swept_keys(table: pd.DataFrame) -> list[str]:
    """Return the names of the swept settings' columns, which are those with no other meaning."""
    others = {"name", "method", "reference", "stored", "verdict"}
    others |= set(columns(_task_scores(table)))  # the standard metrics, costs and run counts
    others |= set(table.attrs["noted"])  # the additional metrics
    option_prefixes = ("tuned.", "target.", "clients.", "objective.", "subset.", "effort.")

    def is_setting(name: str) -> bool:
        has_other_meaning = name in others or name.removesuffix("_std") in others
        return not (has_other_meaning or name.startswith(option_prefixes))

    return [name for name in table.columns if is_setting(name)]


def _tuning_columns(table: pd.DataFrame) -> list[Column]:
    """Return the hyperparameters that `--tune` chose, and their scores on the validation set."""
    if "tuned" not in table.attrs:
        return []
    # "tuned" lists the tuned settings, and "objective" is the metric by which they were chosen.
    chosen = [_chosen_values(row, table.attrs["tuned"]) for row in table.to_dict("records")]
    validation = [
        "–" if pd.isna(value) else scores.format_named(table.attrs["objective"], value)
        for value in table["tuned.validation"]
    ]
    return [Column("chosen values", chosen), Column("validation", validation)]


def _chosen_values(row: Mapping[Any, Any], keys: Sequence[str]) -> str:
    """Return a text such as "local.lr=0.1 (edge), server.lr=1", or a dash for an untuned row.

    "(edge)" marks a value near the end of the searched range.
    """
    parts = []
    for key in keys:
        if value := format_value(row[f"tuned.{key}"]):
            edge = " (edge)" if key in row["tuned.at_edge"].split() else ""
            parts.append(f"{legends.name(key)}={value}{edge}")
    return ", ".join(parts) or "–"


def _score_columns(
    table: pd.DataFrame, task_scores: Sequence[Measure], prefix: str
) -> list[Column]:
    """Return the tasks' scores and the objective, with the best mean in bold."""
    objective = table.attrs.get("ranked_by")
    best = _best_means(table)
    shown = []
    shown_scores = [*task_scores, objective.measure] if objective else task_scores
    for score in shown_scores:
        cells: list[str | Text] = []
        for row in table.to_dict("records"):
            text = score_text(row, score.name, score)
            cells.append(Text(text, "bold") if row[score.name] == best.get(score.name) else text)
        shown.append(Column(prefix + scores.title(score), cells))
    return shown


def _best_means(table: pd.DataFrame) -> dict[str, float]:
    """Return the best value of the objective, or else of each task's score, by column."""
    # The mean of a row that has lost runs is too favourable, so other rows take precedence.
    eligible = table[table["diverged"] + table["failed"] == 0]
    if not eligible["runs"].any():
        eligible = table
    if objective := table.attrs.get("ranked_by"):
        # `ranking` returns the objective's column (`VALUE`) times its `sign`, which is -1 if lower
        # is better. Multiplying the maximum by the sign again restores the original value.
        best_ranking = _objective.ranking(eligible).max()
        return {_objective.VALUE: objective.sign * best_ranking}
    return {name: eligible[name].max() for name in table.attrs["scores"]}


def _comparison_columns(table: pd.DataFrame, task_scores: Sequence[Measure]) -> list[Column]:
    """Return the differences from the baseline and the verdicts of `--until`, if there are any."""
    objective = table.attrs.get("ranked_by")
    shown = []
    if table["difference"].notna().any():
        cells = []
        for row in table.to_dict("records"):
            compared = objective.measure if objective else _recorded_score(row, task_scores)
            cells.append(difference_text(row["difference"], row["difference_ci"], compared))
        shown.append(Column("difference", cells))
    if "verdict" in table.columns:  # `--until` adds seeds until each comparison has a verdict.
        shown.append(Column("verdict", table["verdict"].tolist()))
    return shown


def _recorded_score(row: Mapping[Any, Any], task_scores: Sequence[Measure]) -> Measure:
    """Return the score that a row recorded, or the first of `task_scores` if it recorded none."""
    return next((score for score in task_scores if pd.notna(row[score.name])), task_scores[0])


def _target_columns(table: pd.DataFrame) -> list[Column]:
    """Return the rounds and bytes needed to reach the target score, if there is one."""
    if "target.rounds" not in table:
        return []
    round_cells = []
    counts = table[["target.rounds", "target.reached", "runs"]]
    for rounds, reached, runs in counts.itertuples(index=False):
        # If only some seeds reached the target, the cell says how many, as in "12 (2 of 3)".
        seed_note = f" ({reached} of {runs})" if reached < runs else ""
        round_cells.append(format_cell(rounds) + seed_note)
    bytes_cells = [bytes_text(num_bytes) for num_bytes in table["target.bytes"]]
    return [Column("rounds to target", round_cells), Column("sent to target", bytes_cells)]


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
        shown.append(Column(name, [mean_std_text(row[name], row[f"{name}_std"]) for row in rows]))
    return shown


def _client_columns(table: pd.DataFrame, task_scores: Sequence[Measure]) -> list[Column]:
    """Return the columns that `data.local_test` adds."""

    def cell(row: Mapping[Any, Any], key: str) -> str:
        value = row[f"clients.{key}"]
        if pd.isna(value):
            return "–"
        if key == "beat_local_only":  # a fraction of the clients
            return f"{100 * value:.0f} %"
        return scores.format_score(_recorded_score(row, task_scores), value)

    rows = table.to_dict("records")
    shown = []
    for key in recorded_client_keys(table):
        heading, _ = CLIENT_COLUMNS[key]
        shown.append(Column(heading, [cell(row, key) for row in rows]))
    return shown


def recorded_client_keys(table: pd.DataFrame) -> list[str]:
    """Return the keys of `CLIENT_COLUMNS` for which some row of the table has a value."""
    values = table.reindex(columns=[f"clients.{key}" for key in CLIENT_COLUMNS])
    return [key for key in CLIENT_COLUMNS if values[f"clients.{key}"].notna().any()]


def shows_local_scores(table: pd.DataFrame) -> bool:
    """Return whether the scores on the clients' own data get columns besides the main score."""
    if not table.attrs.get("shows_local", True):  # No row has such a score.
        return False
    # With `data.local_test`, the main score already comes from each client's own test samples.
    is_per_client = table.attrs.get("split", "test").startswith("per-client")
    main_score_is_local = is_per_client and bool(recorded_client_keys(table))
    return not main_score_is_local


def _local_score_columns(
    table: pd.DataFrame, task_scores: Sequence[Measure], objective_column: str
) -> list[Column]:
    """Return the scores on the clients' own data (`*_own`), except one shown as the objective."""
    rows = table.to_dict("records")
    shown = []
    for score in task_scores:
        if objective_column != f"{score.name}_own_mean":
            cells = [score_text(row, f"{score.name}_own", score) for row in rows]
            shown.append(Column(f"local {scores.title(score)}", cells))
    return shown


def status_column(table: pd.DataFrame) -> Column | None:
    """Return the column that counts runs which did not complete, or None if all completed."""
    statuses = [name for name in STATUSES if name in table.columns and table[name].any()]
    if not statuses:
        return None
    cells = [
        ", ".join(f"{row[status]} {status}" for status in statuses if row[status])
        for row in table.to_dict("records")
    ]
    return Column("not completed", cells)
