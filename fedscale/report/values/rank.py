"""The one rule by which tables, figures and analyses decide which configuration is better."""

from __future__ import annotations

import pandas as pd

LOST = ("diverged", "failed")
"""The statuses of the runs that have ended without a result."""
ENDED = ("completed", *LOST)
"""A run with any other status is unfinished: it is running, or was stopped or pruned."""
_DIGITS = 12


def best_first(
    means: pd.Series, has_lost_runs: pd.Series | None = None, trials: pd.Series | None = None
) -> pd.Index:
    """Return the labels of the configurations, from the best to the worst.

    One with a lost run follows the others, because the mean of its remaining seeds is too
    favourable. Those without a mean come last. A tie goes to the earlier of a search's `trials`,
    and then to the first in `means`, which are higher for better configurations.
    """
    criteria = pd.DataFrame(
        {
            "is_unscored": means.isna(),
            "has_lost_runs": has_lost_runs,
            "negated_mean": -means.astype(float).map(without_noise),
            "trial": trials,
        },
        index=means.index,
    )
    return criteria.sort_values([*criteria.columns], kind="stable").index


def bold(printed_means: pd.Series, has_lost_runs: pd.Series) -> pd.Series:
    """Return which competing cells are bold: all that are printed like the best complete one."""
    ranked = printed_means.mask(has_lost_runs)
    return ranked == ranked.max()


def without_noise(mean: float) -> float:
    """Drop a mean's last digits, which depend on the order in which its values were added."""
    return float(f"{mean:.{_DIGITS}g}")
