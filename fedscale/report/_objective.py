"""The objective: a result column that ranks a sweep's runs in place of the task's score.

The task's score is its primary metric, such as the mean accuracy. A sweep may store another
objective, such as "loss:min", and `fedscale report --objective` may request yet another. `use` puts
both into context variables, so that every table and figure can ask `current` for the objective
without passing it along. `rounds` is the result table with one row per run and round, and a summary
table has one row per configuration.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

import pandas as pd

from fedscale.config import ConfigError
from fedscale.records import files
from fedscale.report import scores
from fedscale.tasks import measures

NAME = "_objective.txt"
"""The file in a sweep's folder that stores its objective."""
VALUE = "objective.value"
"""The summary table's column with the objective's mean over seeds."""
_TITLES = {
    "own_mean": "local {}",
    "averaged": "{} of the average model",
    "min": "lowest client {}",
    "worst_tenth": "{} of the worst tenth",
    "unseen": "{} of unseen clients",
    "own_weighted": "local {}, weighted by test samples",
}
"""The title of each version of the task's score, by the suffix of its column."""
_requested = ContextVar("objective", default="")
"""The objective that the user gave for this report."""
_saved = ContextVar[str | None]("saved objective", default=None)
"""The sweep's own objective, or None if no `use` block has named a sweep."""


class Objective(NamedTuple):
    """A column of `rounds`, with `sign` 1 if it is maximized and -1 if it is minimized."""

    column: str
    sign: int
    measure: measures.Measure


def parse(text: str, score: str) -> tuple[str, str]:
    """Split "COLUMN", "COLUMN:min" or "COLUMN:max" into the column and the mode, which may be "".

    The tables' names for the task's `score`, such as "accuracy_own", stand for their client means.
    """
    column, _, mode = str(text).partition(":")
    if mode not in ("", "min", "max") or (mode and not column):
        raise ConfigError(
            f"objective={text}: expected a result column, optionally with :min or :max"
        )
    if column in (score, f"{score}_own"):
        column += "_mean"
    return column, mode


def save(folder: files.Place, text: str) -> None:
    """Store the objective for later reports of a sweep; "" stands for the task's score."""
    if text.encode() != (files.read_bytes(folder, NAME) or b""):
        files.write_bytes(folder, NAME, text.encode())


def read(folder: files.Place) -> str:
    """Return a sweep's stored objective; "" stands for the task's score."""
    return (files.read_bytes(folder, NAME) or b"").decode(errors="replace").strip()


@contextmanager
def use(text: str = "", folder: files.Place = "", default: str | None = None) -> Iterator[None]:
    """Rank by `text` inside the block, or else by the sweep's own objective. Outer blocks win.

    The sweep's objective is the one stored in its `folder`, or `default` if no folder is given.
    """
    saved = _saved.get()  # that of an outer block
    if saved is None:
        saved = read(folder) if folder else default
    requested_token = _requested.set(_requested.get() or text)
    saved_token = _saved.set(saved)
    try:
        yield
    finally:
        _requested.reset(requested_token)
        _saved.reset(saved_token)


def current(rounds: pd.DataFrame) -> Objective | None:
    """Return the objective of the enclosing `use` block, or None if it is the task's score.

    Raises:
        ConfigError: The user asked for a column that the completed runs did not record.
    """
    score = scores.primary_metrics(rounds)[0]  # the task's score, such as "accuracy"
    column, mode = _column_and_mode(rounds, score.name)
    # `score.mean` is the column of the default ranking, such as "accuracy_mean".
    if not column or (column, mode) == (score.mean, "max"):
        return None
    title = _title(column, score.name, score.title)
    measure = measures.Measure(VALUE, title, scores.is_percent(column))
    return Objective(column, sign=1 if mode == "max" else -1, measure=measure)


def _column_and_mode(rounds: pd.DataFrame, score: str) -> tuple[str, str]:
    """Return the requested column, or else the sweep's own or "", together with "min" or "max"."""
    column, mode = parse(_saved.get() or "", score)
    if requested := _requested.get():
        requested_column, requested_mode = parse(requested, score)
        _check_recorded(requested_column, rounds)
        keeps_saved_mode = requested_column == column and not requested_mode
        if not keeps_saved_mode:
            column, mode = requested_column, requested_mode
    return column, mode or measures.direction(column) or "max"


def _title(column: str, score_name: str, score_title: str) -> str:
    """Return a column's title, such as "lowest client accuracy" for "accuracy_min"."""
    known = measures.KNOWN.get(column)  # a built-in metric, or None
    suffix = column.removeprefix(f"{score_name}_")
    pattern = _TITLES.get(suffix, known.title if known else column)
    return pattern.replace("{}", score_title)


def _check_recorded(column: str, rounds: pd.DataFrame) -> None:
    """Raise ConfigError if some runs have completed, but none recorded the column."""
    done = rounds[rounds["status"] == "completed"]
    if len(done) == 0:
        return
    numbers = done.select_dtypes("number").dropna(axis=1, how="all")
    names = [name for name in numbers if "." not in str(name)]  # Dotted columns are settings.
    if column not in names:
        raise ConfigError(
            f"objective={column}: no completed run recorded this column; choose from "
            f"{', '.join(map(str, names))}"
        )


def of_average_model(rounds: pd.DataFrame) -> Objective | None:
    """Return the objective if it is the task's score of the clients' average model, else None."""
    objective = current(rounds)
    column = f"{scores.primary_metrics(rounds)[0].name}_averaged"
    if objective and objective.column == column and column in rounds:
        return objective
    return None


def ranking(table: pd.DataFrame) -> pd.Series:
    """Return a value for each row of a summary table that is higher for better rows."""
    # `sweep_table` records the `Objective`, or None, and the names of the score columns.
    if objective := table.attrs.get("ranked_by"):
        return objective.sign * table[VALUE]
    return table[table.attrs["scores"][0]]
