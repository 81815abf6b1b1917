"""Look up and format each run's primary metric (its score) in tables from `fedscale.load`.

A run's task determines its primary metric: the setting `task.measures` names it, and
`measures.score` returns its `Measure` (name, title and display factor) from a dict of settings. For
an empty dict, that is the accuracy. A metric has several result columns: for example,
`accuracy_mean` and `accuracy_min` summarize the clients, `accuracy_own_mean` uses each client's own
data distribution, and `accuracy_averaged` scores the average of their models.
"""

from __future__ import annotations

import pandas as pd

from fedscale.tasks import measures
from fedscale.tasks.measures import Measure

_SUFFIXES = (
    *("", "_own", "_mean", "_min", "_max", "_std", "_own_mean", "_averaged", "_ci"),
    *("_own_weighted", "_own_std", "_own_min", "_own_max", "_worst_tenth", "_unseen"),
)
"""The endings that turn a metric's name into the names of its result columns."""


def metric_names(records: pd.DataFrame) -> pd.Series:
    """Return the name of each row's primary metric, such as `accuracy` or `r2`."""
    column = "task.measures"
    if column not in records:  # Results without this column are classification runs.
        return pd.Series(measures.score({}).name, records.index)
    # There are many rows but few distinct settings, so each setting is looked up once.
    codes, settings = pd.factorize(records[column], use_na_sentinel=False)
    names = pd.Series([measures.score({column: setting}).name for setting in settings])
    return names.take(codes).set_axis(records.index)


def primary_metrics(records: pd.DataFrame) -> list[Measure]:
    """Return the distinct main evaluation metrics of the runs, such as accuracy or R²."""
    column = "task.measures"
    settings = records[column].unique() if column in records else ()
    metrics = [measures.score({column: setting}) for setting in settings]
    return [*dict.fromkeys(metrics)] or [measures.score({})]


def round_scores(rounds: pd.DataFrame, statistic: str = "mean") -> pd.Series:
    """Return the primary metric, such as accuracy, for each row of per-round results.

    `statistic` selects the summary over clients, such as "mean" or "min". Rounds without an
    evaluation give NaN.
    """
    names = metric_names(rounds)
    scores = pd.Series(float("nan"), rounds.index)
    for score in primary_metrics(rounds):
        if (column := f"{score.name}_{statistic}") in rounds:
            scores = scores.where(names != score.name, rounds[column].astype(float))
    return scores


def title(score: Measure) -> str:
    """Return a metric's column header, such as `accuracy %`."""
    return f"{score.title} %" if score.percent else score.title


def format_score(score: Measure, value: float) -> str:
    """Format a metric for a table cell: 81.2 for an accuracy, 0.812 for R²."""
    return f"{score.factor * value:.{decimals(score.percent)}f}"


def decimals(percent: bool, is_score: bool = True) -> int | None:
    """Return how many decimals a table shows, or None for a quantity of unknown scale."""
    if percent:
        return 1
    return 3 if is_score else None


def target_below(score: float, fraction: float) -> float:
    """Return a fraction of a score. For a negative one, such as R² = −1, 0.8 gives −1.2."""
    return score * (fraction if score > 0 else 2 - fraction)


def format_named(column: str, value: float) -> str:
    """Format a metric's value with its name or unit, as in "81.2 %", "R² 0.812" or "loss 0.12"."""
    if is_percent(column):
        return f"{100 * value:.1f} %"
    score = measures.KNOWN.get(column.removesuffix("_mean"))
    return f"{score.title if score else column} {value:.4g}"


def is_percent(column: str) -> bool:
    """Return whether a result column holds fractions that are displayed as percentages."""
    return any(column in columns_of(score) for score in measures.KNOWN.values() if score.percent)


def columns_of(score: Measure) -> list[str]:
    """Return a metric's result column names, such as `accuracy`, `accuracy_mean` and so on."""
    return [score.name + suffix for suffix in _SUFFIXES]


def has_values(records: pd.DataFrame, column: str) -> bool:
    """Return whether the results have a column, and it is not null in all rows."""
    return column in records and bool(records[column].notna().any())


def split_name(records: pd.DataFrame) -> str:
    """Name the split that the runs were evaluated on: "test", "validation", or both.

    Under `data.local_test`, the name starts with "per-client".
    """
    held_out, local = _held_out_and_local(records)
    split = "test"
    if held_out.any():
        split = "validation" if held_out.all() else "validation or test"
    if not local.any():
        return split
    return f"per-client {split}" if local.all() else f"global or per-client {split}"


def split_names(records: pd.DataFrame) -> list[str]:
    """Return the `split_name` of each row."""
    return [
        ("per-client " if is_local else "") + ("validation" if is_held_out else "test")
        for is_held_out, is_local in zip(*_held_out_and_local(records), strict=True)
    ]


def _held_out_and_local(records: pd.DataFrame) -> tuple[pd.Series, pd.Series]:
    fractions = records.reindex(columns=["data.validation", "data.local_test"])
    held_out = pd.to_numeric(fractions["data.validation"], errors="coerce") > 0
    local = pd.to_numeric(fractions["data.local_test"], errors="coerce") > 0
    return held_out.fillna(value=False), local.fillna(value=False)


def client_sample_note(rounds: pd.DataFrame) -> str:
    """Return a caption sentence if some runs evaluated only a sample of clients, otherwise ""."""
    counts = rounds.reindex(columns=["evaluated_clients", "data.clients"]).astype(float)
    sampled = counts[counts["evaluated_clients"] < counts["data.clients"]].drop_duplicates()
    if sampled.empty:
        return ""
    sizes = ", ".join(f"{size:,.0f} of {total:,.0f}" for size, total in sampled.to_numpy()[:3])
    if len(sampled) > 3:
        sizes += ", …"
    if has_values(rounds, "attack.name"):
        return f"Per-client metrics cover {sizes} clients: the honest ones among those evaluated."
    return f"Per-client metrics cover a fixed random sample of {sizes} clients."


def column_title(column: str) -> str:
    """Return "accuracy" for the column "accuracy_mean", and the name of any other column."""
    return column.removesuffix("_mean")
