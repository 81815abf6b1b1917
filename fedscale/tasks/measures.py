"""Names, units and directions of the metrics in the results.

score = measures.score(row)          # a row of any table that `fedscale.load` returns
rounds[score.mean] * score.factor    # "accuracy_mean" in percent, "r2_mean" unscaled
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from fedscale.tasks.column_names import split_statistic, split_target

Direction = Literal["max", "min"]


@dataclass(frozen=True)
class Measure:
    """How an evaluation metric is named and displayed.

    A task's primary metric has several columns in the per-round results, such as `accuracy_mean`
    and `accuracy_std` over clients, `accuracy_own_mean` on local test data, and `accuracy_averaged`
    for the averaged model. Any other metric has one column for the whole test set.

    Attributes:
        name: Prefix of the metric's result columns.
        title: Name shown in tables and figures.
        percent: Whether it is stored as a fraction and displayed as a percentage.
        best: Whether the largest or the smallest value is best.
    """

    name: str
    title: str
    percent: bool = False
    best: Direction = "max"

    @property
    def mean(self) -> str:
        """The name of the per-round result column with the mean over clients: "accuracy_mean"."""
        return f"{self.name}_mean"

    @property
    def factor(self) -> float:
        """The multiplier from stored to displayed values: 100 for percentages, otherwise 1."""
        return 100.0 if self.percent else 1.0

    @property
    def label(self) -> str:
        """The metric's display name with its unit, for use as an axis label."""
        return f"{self.title} (%)" if self.percent else self.title


ATTACK_SUCCESS_RATE = "attack_success_rate"
"""The share of samples with a backdoor's trigger that a model assigns to the target class."""
VALIDATION_VALUE = "validation_value"
"""The metric that early stopping monitors, on the clients' validation samples."""
BEST_ROUND = "best_round"
"""The round with the best validation value so far."""

KNOWN = {
    measure.name: measure
    for measure in (
        Measure("accuracy", "accuracy", percent=True),
        Measure("dice", "Dice", percent=True),
        Measure("miou", "mean IoU"),
        Measure("r2", "R²"),
        Measure("rmse", "RMSE", best="min"),
        Measure("right_tokens", "token accuracy", percent=True),
        Measure("perplexity", "perplexity", best="min"),
        Measure("rouge_l", "ROUGE-L"),
        Measure("exact_match", "exact match"),
        Measure(ATTACK_SUCCESS_RATE, "attack success", percent=True, best="min"),
    )
}
"""The metrics of the built-in tasks and attacks, by name."""

_PRIMARY_SUFFIXES = "mean|min|max|averaged|worst_tenth|unseen"
"""The endings of the primary metric's columns, as a pattern, apart from those by site."""

_NAME_RULES: tuple[tuple[str, Direction], ...] = (
    ("^(neg|negative)_log_likelihood|false_(positive|negative)s?|std$|ci$", "min"),
    (f"^{ATTACK_SUCCESS_RATE}$", "min"),
    ("^(neg|negative|negated|minus|one_minus|inverse|d2)", "max"),
    (
        "(log)?loss|errors?|err|deviance|r?msl?e|mae|s?mape|nll|ece|brier|perplexity|cross_entropy|"
        "fpr|fnr|seconds|bytes|disagreement|gap|stationarity|^rho$|^merge_(objective|delta|bound)$",
        "min",
    ),
    ("rouge|exact_match|^dice|^miou", "max"),
    ("accuracy|acc|r2|f1|auc|auroc|precision|recall|corrcoef|right_tokens|.+_score$", "max"),
)
"""Words in a metric's name that imply its direction. The first matching rule applies.

The order matters: "accuracy_std" is minimized although it contains "accuracy", and "neg_log_loss"
is maximized although it contains "loss".
"""


def direction(column: str, components: Iterable[Any] = ()) -> Direction | None:
    """Return whether a result column should be maximized or minimized, or None if unknown.

    A task's primary metric is always maximized. Other columns follow the `greater_is_better`
    attribute of the component that records them. Without that attribute, the direction is guessed
    from the name: for example, "log_loss" is minimized.

    Args:
        column: A column of `rounds`, such as "accuracy_mean", "rmse" or "log_loss".
        components: The run's components, `RunConfig.parts`.
    """
    metric, statistic = split_statistic(column)
    if statistic == "own_std":
        return "min"
    components = list(components)
    if not any(column in component.columns for component in components):
        column, _ = split_target(metric)  # A value by site or target has its metric's direction.
    for component in components:
        logged_columns = list(component.columns)
        if component.slot == "task":
            primary, *secondary = component.measures.split()
            is_local_score = statistic and column == primary
            if is_local_score or re.fullmatch(f"{primary}_({_PRIMARY_SUFFIXES})", column):
                return "max"
            logged_columns += secondary
        declared = getattr(component, "greater_is_better", None)
        if isinstance(declared, Mapping):
            declared = declared.get(column)
        if column in logged_columns and declared is not None:
            return "max" if declared else "min"
    for words, best in _NAME_RULES:
        if re.search(f"(^|_)({words})(_|$)", column.lower()):
            return best
    return None


def check_direction(declared: Any, columns: Iterable[str]) -> None:
    """Validate a component's `greater_is_better` attribute, raising ValueError if invalid.

    `declared` must be True, False, or a dict that maps names in `columns` to True or False.
    """
    names = list(columns)
    by_column = declared if isinstance(declared, Mapping) else dict.fromkeys(names, declared)
    if any(
        name not in names or value not in (True, False, None) for name, value in by_column.items()
    ):
        raise ValueError(
            f"greater_is_better={declared!r}: use True, False, or a dict that maps column names "
            f"({', '.join(names)}) to True or False"
        )


def task_metrics(settings: Mapping[str, Any]) -> tuple[Measure, ...]:
    """Return the metrics of a run's task, with the primary metric first.

    Args:
        settings: Values by dotted key, as in a row of `runs`. A run without `task.measures` is a
            classification run.
    """
    setting = settings.get("task.measures")
    names = setting.split() if isinstance(setting, str) else []
    if not names:
        names = ["accuracy"]
    return tuple(KNOWN.get(name, Measure(name, name.replace("_", " "))) for name in names)


def score(settings: Mapping[str, Any]) -> Measure:
    """Return a run's primary metric, such as accuracy, given the run's settings by dotted key."""
    return task_metrics(settings)[0]
