"""The quantities that a table or figure can show, and their values for each run.

These are the `values` of `fedscale.compare`. A quantity is a score (a version of the task's primary
metric, such as `accuracy_mean`), a cost, or any other numeric column of the results. `parse` turns
the name that a user gave into a `Quantity`. `final_values` then computes one number per run for a
table, and `by_round` one number per round for a curve.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd

from fedscale.config import ConfigError, RunConfig
from fedscale.report import tables
from fedscale.report.notes import privacy
from fedscale.report.table.cells import byte_unit
from fedscale.report.values import finals, scores
from fedscale.report.values.objective import TITLES, cost_mode, metric_title
from fedscale.tasks import measures

COUNTERS = {
    "bytes_sent": "uploaded",
    "bytes_downloaded": "downloaded",
    "gradient_steps": "gradient steps",
}
"""Columns that hold a round's sum over the clients, and their titles."""
TO_TARGET = {"rounds_to_target": "target.rounds", "bytes_to_target": "target.bytes"}
"""The quantities that need a target score, and their columns in a summary table."""
# Columns with a round's measured times, and the activities that they time.
_PER_ROUND = {
    "train_seconds": "training",
    "merge_seconds": "aggregation",
    "measure_seconds": "evaluation",
}
# `finals.TOTAL` is the prefix "total_", which names a counter's sum over the rounds.
_COSTS = {
    **{name: f"{title} per client and round" for name, title in COUNTERS.items()},
    **{finals.TOTAL + name: f"total {title}" for name, title in COUNTERS.items()},
    "total_bytes_exchanged": "total uploaded and downloaded",
    **{name: f"{title} time per round (s)" for name, title in _PER_ROUND.items()},
    "rounds_to_target": "rounds to target",
    "bytes_to_target": "uploaded to target",
    "seconds": "run time (s)",
    "sim_seconds": "simulated time (s)",
    "privacy_epsilon": "privacy budget ε",
}
"""The titles of the quantities for which less is better."""
_SCORE_TITLES = {"mean": "{}", **TITLES}
"""Patterns for the title of a score, by the suffix of its column.

For example, "min" has the pattern "lowest client {}", in which {} stands for the metric's title.
"""


@dataclass(frozen=True)
class Quantity:
    """A quantity, such as the accuracy or the bytes sent."""

    name: str
    """The name under which the user asked for it."""
    column: str
    """Its column in the per-round results, or a name in `_COSTS`."""
    title: str
    best: str | None
    """Whether its "max" or its "min" is best, or None if that is unknown."""
    percent: bool = False
    is_score: bool = False
    at: int | None = None
    """The round from which it is taken, or None for the final evaluation."""
    target: float | None = None
    """The score to which a quantity in `TO_TARGET` refers."""

    @property
    def is_cost(self) -> bool:
        """Whether it measures communication, computation or time."""
        return self.column in _COSTS

    @property
    def factor(self) -> float:
        """The factor from stored to displayed values."""
        return 100.0 if self.percent else 1.0

    def unit(self, amounts: Sequence[float]) -> tuple[float, str]:
        """Return the unit in which to write `amounts`, and its symbol for a heading."""
        counts_bytes = self.is_cost and "bytes" in self.column
        if not counts_bytes:
            return 1.0, " (%)" if self.percent else ""
        positive = [amount for amount in amounts if amount > 0] or [0]
        # The largest amount decides the unit, unless the smallest would then be written as less
        # than 0.1. For example, 2 GB and 500 MB are written in GB, but 2 GB and 5 MB in MB.
        size, symbol = byte_unit(min(max(positive), 10 * min(positive)))
        return size, f" ({symbol})"


def parse(text: str, rounds: pd.DataFrame, objectives: Sequence[str] = ()) -> Quantity:
    """Return the quantity "NAME", "NAME:min" or "NAME:max".

    `rounds` is the table from `fedscale.load`, with one row per run and round. `objectives` are the
    texts by which the sweeps ranked their runs, such as "loss:min". They tell whether less or more
    is better for their columns.

    Raises:
        ConfigError: No completed run recorded it.
    """
    name, _, direction = text.partition(":")
    if direction not in ("", "min", "max"):
        raise ConfigError(f"value {text}: unknown direction; write {name}:min or {name}:max")
    primary_metrics = scores.primary_metrics(rounds)
    column = _find_column(name, rounds, [metric.name for metric in primary_metrics])
    quantity = _describe(name, column, primary_metrics)
    if column == privacy.EPSILON:
        title = privacy.with_level(quantity.title, rounds) or quantity.title
        quantity = replace(quantity, title=title)
    # The user's direction comes first, and then the one that an objective declares.
    best = direction or _declared_direction(column, objectives) or quantity.best
    return replace(quantity, best=best)


def for_targets(quantity: Quantity, target: float | Sequence[float] | None) -> list[Quantity]:
    """Return a quantity in `TO_TARGET` once for each target, and any other one unchanged."""
    if quantity.column not in TO_TARGET:
        return [quantity]
    variants = []
    for score, suffix in finals.target_suffixes(target).items():
        title = quantity.title.replace("target", f"{score:g}") if suffix else quantity.title
        variants.append(replace(quantity, name=quantity.name + suffix, title=title, target=score))
    return variants or [quantity]


def at_round(quantity: Quantity, number: int, rounds: pd.DataFrame) -> Quantity:
    """Return a quantity as it was in one round; raise ConfigError if no run recorded it then."""
    recorded = sorted({*rounds.loc[rounds[quantity.column].notna(), "round"]})
    if number not in recorded:
        nearest = sorted(recorded, key=lambda other: abs(other - number))[:3]
        raise ConfigError(
            f"at={number}: no run recorded {quantity.name} in this round; choose an evaluated "
            f"round, such as {', '.join(map(str, sorted(nearest)))}"
        )
    title = f"{quantity.title} at round {number}"
    return replace(quantity, name=f"{quantity.name}@{number}", title=title, at=number)


def _describe(name: str, column: str, primary_metrics: Sequence[measures.Measure]) -> Quantity:
    """Return the quantity in `column`, with its title and its default direction."""
    plain_title = metric_title(column).replace("_", " ")
    plain = Quantity(
        name,
        column,
        plain_title,
        best=cost_mode(column) or measures.direction(column),
        percent=scores.is_percent(column),
    )
    # A primary metric has several columns, such as `accuracy_mean` and `accuracy_min`. All of them
    # are scores, except for its standard deviation and confidence interval.
    matching_metrics = [metric for metric in primary_metrics if column in scores.columns_of(metric)]
    is_spread = column.endswith(("_std", "_ci"))
    if matching_metrics and not is_spread:
        metric = matching_metrics[-1]
        suffix = column.removeprefix(f"{metric.name}_")
        title = _SCORE_TITLES.get(suffix, plain_title).format(metric.title)
        return replace(plain, title=title, best="max", is_score=True)
    if column in _COSTS:
        return replace(plain, title=_COSTS[column], best="min")
    return plain


def _find_column(name: str, rounds: pd.DataFrame, metric_names: Sequence[str]) -> str:
    """Return the column that a user means by `name`, or raise a ConfigError if no run has it."""
    # Users write "accuracy" for the column `accuracy_mean`, and likewise "accuracy_own".
    short_names = [metric + suffix for metric in metric_names for suffix in ("", "_own")]
    column = f"{name}_mean" if name in short_names else name
    recorded = _recorded(rounds)
    if column not in recorded and column.endswith("_own"):
        column += "_mean"
    if column not in recorded:
        short_name_of = {f"{short}_mean": short for short in short_names}
        choices = [short_name_of.get(other, other) for other in recorded]
        raise ConfigError(
            f"value {name}: no completed run recorded this; choose from {', '.join(choices)}"
        )
    return column


def _declared_direction(column: str, objectives: Sequence[str]) -> str:
    """Return the "min" or "max" of the last objective that names `column`, or "" without one."""
    declared = {}
    for objective in objectives:
        objective_column, _, direction = objective.partition(":")
        declared[objective_column] = direction
    return declared.get(column, "")


def _recorded(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the quantities that the runs can show."""
    numbers = rounds.select_dtypes("number")
    filled_names = [str(name) for name in numbers.columns[numbers.notna().any()]]
    # The run's settings, such as `seed` and `local.lr`, and the numbering of its rounds are not
    # results. A custom metric is one, even if it has the name of a field of `RunConfig`.
    custom_metrics = set(tables.extra_metrics(rounds))
    not_results = {*RunConfig.model_fields, "round", "cycle"} - custom_metrics
    not_results.remove("loss")  # The training loss has the name of the criterion's slot.
    result_names = [name for name in filled_names if "." not in name and name not in not_results]
    # The remaining quantities are not columns of `rounds`; `final_values` computes them.
    totals = finals.totals_of(result_names)
    return [*result_names, *totals, "seconds", *TO_TARGET]


def final_values(
    quantity: Quantity, done: pd.DataFrame, runs: pd.DataFrame, last: int
) -> pd.Series:
    """Return each run's final value, indexed by run ID.

    Args:
        value: The quantity.
        done: The per-round results of the completed runs.
        runs: The runs' records, which hold their run times.
        last: The number of last evaluations over which a metric is averaged. Costs ignore it.
    """
    column = quantity.column
    if column == "seconds":
        return runs.drop_duplicates("run_id").set_index("run_id")["seconds"].astype(float)
    if column in TO_TARGET:
        if quantity.target is None:
            raise ConfigError(f"value {column}: there is no target; add --target, such as 80")
        costs = finals.costs_to_target(done, quantity.target)
        return costs[TO_TARGET[column]].astype(float)
    if quantity.at is not None:
        return quantity.factor * finals.values_at(done, column, quantity.at)
    return quantity.factor * finals.final_values(done, [column], last)[column]


def by_round(quantity: Quantity, done: pd.DataFrame) -> pd.Series:
    """Return the value in each row of per-round results, with scores in percent.

    Raises:
        ConfigError: The quantity describes a whole run.
    """
    column = quantity.column
    if column == "seconds" or column in TO_TARGET:
        raise ConfigError(
            f"value {column}: a run has one such value, so it has no curve; add --x rows"
        )
    return quantity.factor * finals.by_round(done, column).replace([np.inf, -np.inf], np.nan)
