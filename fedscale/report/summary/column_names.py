"""The names of the summary table's columns.

Every table has the standard `columns`. It also has a column for each of the `extra_metrics` that
its runs have recorded. `rounds` is the table from `fedscale.load`, with one row per run and round.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pandas as pd

from fedscale.config import BASES, RunConfig
from fedscale.report.values import scores
from fedscale.store import current
from fedscale.store.parquet.schemas import SCHEMAS, STATUSES
from fedscale.tasks.column_names import split_statistic, split_target
from fedscale.tasks.measures import Measure

COSTS = ("merge_seconds", "bytes_sent")
"""The columns with the time of aggregation and the communication volume."""
TO_TARGET = ("target.rounds", "target.bytes", "target.reached")
"""The columns that a target score adds: the rounds and bytes needed, and the successful runs."""
_RESERVED = (
    "name",
    "reference",
    "measure",
    "score",
    "verdict",
    "half_width",
    "completed",
    "stored",
)
"""The columns that the summary uses internally, whose names an additional metric cannot take."""


def columns(tasks: Sequence[Measure]) -> list[str]:
    """Return the names of the summary table's metric, cost and run count columns.

    `tasks` lists the runs' primary metrics, such as accuracy.
    """
    score_names = [primary_metric.name for primary_metric in tasks]
    return [
        "runs",  # the number of completed runs
        *with_std(score_names),
        "difference",  # from the baseline's score
        "difference_ci",  # the half-width of its confidence interval
        # An "own" score evaluates each client on its own data distribution.
        *with_std(f"{name}_own" for name in score_names),
        # In prompt tuning, these measure how the prompts differ between and within clients.
        *with_std(["consensus_error", "prompt_spread"]),
        *COSTS,
        # Each other status, such as "failed", has a column that counts its runs.
        *(status for status in STATUSES if status != "completed"),
    ]


def with_std(names: Iterable[str]) -> list[str]:
    """Return each column's name, followed by that of its standard deviation."""
    return [column for name in names for column in (name, f"{name}_std")]


def metrics_among(names: list[str]) -> list[str]:
    """Return the columns among `names` that have a standard deviation, which are the metrics.

    For example, ["runs", "accuracy", "accuracy_std"] gives ["accuracy"].
    """
    return [name for name in names if f"{name}_std" in names]


def extra_metrics(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the additional, non-standard metric columns in per-round results.

    Metric components, tasks and custom components can record such columns.
    """
    # A column is an additional metric if it is neither standard, a setting, nor a primary metric.
    known = _standard_names()
    # Each primary metric has several columns, such as `accuracy_mean` and `accuracy_min`.
    primary = {
        name for score in scores.primary_metrics(rounds) for name in scores.columns_of(score)
    }
    return [
        name
        for name in rounds.columns
        if "." not in name
        and name not in known
        and name not in primary
        and not is_breakdown(name, rounds)
        and rounds[name].dtype != bool  # A Boolean column marks stored baselines, and is no metric.
    ]


def is_breakdown(column: str, rounds: pd.DataFrame) -> bool:
    """Return whether a column gives a metric by site or by target, which tables show on request."""
    # Custom code may use such a name too, but then lacks the columns that accompany it.
    metric, statistic = split_statistic(column)
    if statistic:
        return f"{metric}_own_weighted" in rounds and f"{metric}_own_max" in rounds
    _, target = split_target(column)
    return f"r2_of_{target}" in rounds and f"rmse_of_{target}" in rounds


def _standard_names() -> set[str]:
    """Return the names without a dot that belong to a standard column or to a setting."""
    # `SCHEMAS` lists the standard columns of the stored tables, and `RunConfig` has the settings.
    columns = {*SCHEMAS["rounds"].names, *SCHEMAS["runs"].names, current.COLUMN}
    # The keys of `BASES` are the fields of `RunConfig` that hold a component, such as `privacy`. A
    # component is stored in dotted columns such as `privacy.name`, so its bare name remains free.
    return columns | (RunConfig.model_fields.keys() - BASES.keys())


def summary_column(name: str, rounds: pd.DataFrame) -> str:
    """Return the name of the summary table's column for the additional metric `name`.

    This is `name` itself, or `<name>_metric` if the table already uses that name.
    """
    reserved = {
        *_RESERVED,
        *columns(scores.primary_metrics(rounds)),
        *(f"{metric}_std" for metric in extra_metrics(rounds)),
    }
    return f"{name}_metric" if name in reserved else name
