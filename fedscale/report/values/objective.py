"""The objective: a result column that ranks a sweep's runs in place of the task's score.

The task's score is its primary metric, such as the mean accuracy. There are two ways to replace it:

- A sweep may have a saved objective, such as "loss:min", which `save` and `read` keep in a file.
- The user may request one for a single report, as with `fedscale report --objective`. It takes
  precedence over the saved one.

A report's options hold both, and `current` returns the one that applies.

Either text may list two objectives, separated by a comma. The first then ranks the runs, and `pair`
returns both for the Pareto front.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.report.options import ReportOptions
from fedscale.report.values import finals, scores
from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.tasks import measures
from fedscale.tasks.column_names import split_statistic, split_target

NAME = "_objective.txt"
"""The file in a sweep's folder that stores its objective."""
VALUE = "objective.value"
"""The column with the objective's mean over seeds, in a table with one row per configuration."""
TOTALS = tuple(finals.TOTALS)
"""The sums over rounds, which can only be the second of two objectives."""
_SIZES = ("trained_weights", "gradient_samples", "finetuning_samples", "prompts_mean")
"""The further built-in columns that measure a cost."""
TITLES = {
    "own_mean": "local {}",
    "averaged": "{} of the average model",
    "min": "lowest client {}",
    "worst_tenth": "{} of the worst tenth",
    "unseen": "{} of unseen clients",
    "own_weighted": "local {}, weighted by test samples",
    "own_std": "standard deviation of local {}",
    "own_min": "lowest local {}",
    "own_max": "highest local {}",
}
"""The titles of variants of the task's score, by column suffix; "{}" is the score's own title."""


class Objective(NamedTuple):
    """A result column, with `sign` 1 if it is maximized and -1 if it is minimized."""

    column: str
    sign: int
    measure: measures.Measure
    """The title under which it is shown, and whether it is a percentage."""


def split(text: str) -> list[str]:
    """Return the one or two objectives in `text`, starting with the one that ranks the runs."""
    parts = [part.strip() for part in str(text).split(",")]
    if len(parts) > 2 or (len(parts) == 2 and not all(parts)):
        raise ConfigError(
            f"objective={text}: a sweep has one or two objectives; give one result column, or two "
            "as in accuracy,total_bytes_sent"
        )
    # A cost comes second, whatever the order in which the user has listed the objectives.
    return sorted(parts, key=lambda part: bool(cost_mode(part.partition(":")[0])))


def cost_mode(column: str) -> str:
    """Return "min" if a column measures communication, computation or privacy loss, else ""."""
    return "min" if column in (*finals.COUNTERS, *finals.CUMULATIVE, *_SIZES) else ""


def check_distinct(columns: Sequence[str]) -> None:
    """Raise ConfigError if two objectives have the same column."""
    first, second = columns
    if first == second:
        raise ConfigError(
            f"objective={first},{second}: both objectives are the same column; replace one by a "
            "cost, such as total_bytes_sent"
        )


def pair(options: ReportOptions) -> list[str]:
    """Return the report's two objectives, or [] if it has only one."""
    parts = split(options.objective or options.saved_objective or "")
    return parts if len(parts) == 2 else []


def parse(text: str, score: str) -> tuple[str, str]:
    """Split "COLUMN", "COLUMN:min" or "COLUMN:max" into the column and the mode, which may be "".

    `score` is the name of the task's score. If it is "accuracy", then "accuracy" and "accuracy_own"
    are short for the columns "accuracy_mean" and "accuracy_own_mean", the means over clients. Of
    two objectives, the one that ranks the runs is returned.
    """
    column, _, mode = split(text)[0].partition(":")
    if mode not in ("", "min", "max") or (mode and not column):
        raise ConfigError(
            f"objective={text}: expected a result column, optionally with :min or :max"
        )
    if column in (score, f"{score}_own"):
        column += "_mean"
    return column, mode


def save(folder: files.Place, text: str) -> None:
    """Store the objective for later reports of a sweep; "" stands for the task's score."""
    if text.encode() != (revisions.read(folder, NAME) or b""):
        revisions.write(folder, NAME, text.encode())


def read(folder: files.Place) -> str:
    """Return the stored objective that ranks a sweep's runs; "" stands for the task's score."""
    return split(_stored_text(folder))[0]


def _stored_text(folder: files.Place) -> str:
    return (revisions.read(folder, NAME) or b"").decode(errors="replace").strip()


def with_saved(options: ReportOptions, folder: files.Place) -> ReportOptions:
    """Add the objective that is saved in a sweep's folder, unless the options already have it."""
    if options.saved_objective is not None:
        return options
    return replace(options, saved_objective=_stored_text(folder))


def current(rounds: pd.DataFrame, options: ReportOptions) -> Objective | None:
    """Return the objective that ranks the report's runs, or None if it is the task's score.

    `rounds` is the sweep's result table, with one row per run and round.

    Raises:
        ConfigError: The user asked for a column that the completed runs did not record.
    """
    score = scores.primary_metrics(rounds)[0]  # the task's score, such as "accuracy"
    column, mode = _column_and_mode(rounds, score.name, options)
    # Without a stated mode, the column's name decides, as "log_loss" does for "min".
    mode = mode or measures.direction(column) or "max"
    # `score.mean` is the column of the default ranking, such as "accuracy_mean".
    if not column or (column, mode) == (score.mean, "max"):
        return None
    title = column_title(column, score.name, score.title)
    measure = measures.Measure(VALUE, title, scores.is_percent(column))
    return Objective(column, sign=1 if mode == "max" else -1, measure=measure)


def _column_and_mode(
    rounds: pd.DataFrame, score_name: str, options: ReportOptions
) -> tuple[str, str]:
    """Return the objective's column, or "" without any objective, and its mode, if stated."""
    saved_column, saved_mode = parse(options.saved_objective or "", score_name)
    requested = options.objective
    if not requested:
        return saved_column, saved_mode

    column, mode = parse(requested, score_name)
    _check_recorded(column, rounds)
    # A request for "loss" inherits the mode of a saved objective such as "loss:min".
    if column == saved_column and not mode:
        return column, saved_mode
    return column, mode


def column_title(column: str, score_name: str, score_title: str) -> str:
    """Return a column's title, such as "lowest client accuracy" for "accuracy_min"."""
    suffix = column.removeprefix(f"{score_name}_")
    pattern = TITLES.get(suffix) or metric_title(column)
    return pattern.replace("{}", score_title)


def metric_title(column: str) -> str:
    """Return the title of an additional metric's column, such as "highest local RMSE of height"."""
    metric, statistic = split_statistic(column)
    name, target = split_target(metric)
    title = measures.KNOWN[name].title if name in measures.KNOWN else name
    if target:
        title += f" of {target}"
    return TITLES[statistic].format(title) if statistic else title


def _check_recorded(column: str, rounds: pd.DataFrame) -> None:
    """Raise ConfigError if some runs have completed, but none recorded the column."""
    metrics = rounds.filter(regex=r"^[^.]*$").select_dtypes("number")  # Settings have a dot.
    done = metrics[rounds["status"] == "completed"]
    if len(done) == 0:
        return
    names = [*done.columns[done.notna().any()]]
    if column not in names:
        raise ConfigError(
            f"objective={column}: no completed run recorded this column; choose from "
            f"{', '.join(map(str, names))}"
        )


def of_average_model(rounds: pd.DataFrame, options: ReportOptions) -> Objective | None:
    """Return the objective if it is the task's score of the clients' average model, else None."""
    objective = current(rounds, options)
    column = f"{scores.primary_metrics(rounds)[0].name}_averaged"
    if objective and objective.column == column and column in rounds:
        return objective
    return None
