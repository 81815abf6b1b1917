"""The names of the result columns that break a metric down by site or by regression target."""

from __future__ import annotations

import json
import re

SITE_STATISTICS = ("own_mean", "own_weighted", "own_std", "own_min", "own_max")
"""The suffixes of the columns of `rounds` that summarize a metric on the sites' own samples."""
TARGET_METRICS = ("r2", "rmse")
MAX_TARGETS = 32
"""With more regression targets than this, only their means are recorded."""


def split_statistic(column: str) -> tuple[str, str]:
    """Split "f1_own_min" into "f1" and "own_min". Any other column has the statistic ""."""
    for statistic in SITE_STATISTICS:
        if column.endswith(f"_{statistic}"):
            return column.removesuffix(f"_{statistic}"), statistic
    return column, ""


def split_target(column: str) -> tuple[str, str]:
    """Split "r2_of_height" into "r2" and "height". Any other column has the target ""."""
    metric, _, target = column.partition("_of_")
    return (metric, target) if metric in TARGET_METRICS else (column, "")


def target_columns(metric: str, preprocessing: str, count: int = 0) -> list[str]:
    """Return a metric's column for each target that a dataset's `preprocessing` names.

    If the targets have no distinct names, `count` of them are numbered from 1.
    """
    targets = json.loads(preprocessing or "{}").get("targets", ())
    names = [re.sub(r"\W+", "_", str(target)).strip("_") for target in targets]
    count = count or len(names)
    if count > MAX_TARGETS:
        return []
    if len({*names} - {""}) != count:
        names = [str(number) for number in range(1, count + 1)]
    return [f"{metric}_of_{name}" for name in names]
