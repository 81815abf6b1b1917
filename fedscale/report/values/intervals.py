"""Confidence intervals of paired differences between tuned methods, and their limits.

The test runs of one search share its chosen values, so they are not independent measurements of the
method. If the search was repeated, each repeat has its own test seeds and counts as one sample.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from fedscale.core.folds import fold_of
from fedscale.report.values import differences
from fedscale.store.searches.tuning import Selection

Searches = Sequence[frozenset[int]]
"""The test seeds of each repeated search of one configuration; empty without repeats."""
_MARGIN_RULE = (
    "A difference counts only if its interval clears that margin, although other searches can "
    "differ by more."
)


class Interval(NamedTuple):
    """A mean difference and half of its confidence interval; either may be NaN."""

    mean: float
    half_width: float


def searches_of(selection_by_seed: Mapping[int, Selection]) -> Searches:
    """Group the seeds of a configuration's runs by the repeated search that they test."""
    seeds_by_repeat: dict[int, set[int]] = {}
    for seed, selection in selection_by_seed.items():
        if selection.seeds:
            seeds_by_repeat.setdefault(selection.repeat, set()).add(seed)
    return [*map(frozenset, seeds_by_repeat.values())]


def interval(by_seed: Mapping[int, float], searches: Searches, comparisons: float) -> Interval:
    """Return the t-interval of paired differences, given the `searches` of both sides."""
    samples = np.array([*by_seed.values()], float)
    if searches:
        # Seeds that share a search on either side are dependent, and so form one group.
        group_of = np.arange(len(samples))
        for seeds in searches:
            joined = group_of[[seed in seeds for seed in by_seed]]
            if len(joined):
                group_of[np.isin(group_of, joined)] = joined.min()
        samples = np.array([samples[group_of == group].mean() for group in np.unique(group_of)])
    return Interval(float(samples.mean()), differences.half_width(samples, comparisons))


def uncovered(selections: Iterable[Selection], has_folds: bool) -> list[Selection]:
    """Leave out the searches of single folds, whose variation an interval over folds covers."""
    return [selection for selection in selections if not (has_folds and fold_of(selection.content))]


def tuning_caveats(selections: Iterable[Selection]) -> list[str]:
    """Say whether the intervals include the variation between the searches of the tuned rows."""
    is_repeated = [bool(selection.seeds) for selection in selections if selection.chosen]
    if not is_repeated:
        return []
    limit = "hold for the chosen values only, and omit the variation from tuning."
    if not any(is_repeated):
        return [f"The intervals {limit}"]
    repeated = "The intervals are taken over repeated searches, and so include the tuning."
    return [repeated] if all(is_repeated) else [repeated, f"For rows with one search, they {limit}"]


def tuning_legend(selections: Iterable[Selection]) -> list[str]:
    """Return the short form of `tuning_caveats`, for a terminal."""
    has_single_search = any(selection.chosen and not selection.seeds for selection in selections)
    return ["Intervals omit the variation from tuning."] if has_single_search else []


def margin_caveats(margin: float | None, is_percent: bool) -> list[str]:
    """State a benchmark's margin, which is given in the stored unit of its metric."""
    if not margin:
        return []
    amount = f"{100 * margin:.2f} points" if is_percent else f"{margin:.2g}"
    return [f"A few searches of the simplest stored method spanned {amount}. {_MARGIN_RULE}"]


def paper_wording(caveats: Iterable[str]) -> dict[str, str]:
    """Return the `TextTable.paper_wording` of the caveats on intervals."""
    return {text: text.removesuffix(f" {_MARGIN_RULE}") for text in caveats}


def coverage(over_folds: Collection[bool], split: str) -> tuple[str, str]:
    """Say what a table's intervals cover, in a legend's few words and in a caption's sentences.

    `over_folds` says of each compared cell whether it averages the folds of a cross-validation.
    """
    if not any(over_folds):
        words = f"for this {split} set"
        return words, f"The intervals cover the randomness of training, and hold {words} only."
    words = "over folds, which covers the choice of samples"
    text = (
        "Means over folds have Nadeau and Bengio's corrected t-interval, which covers the choice "
        "of samples, or the t-interval over seeds if that is wider."
    )
    if all(over_folds):
        return words, text
    return (
        f"{words}, or else for one {split} set",
        f"{text} The other intervals hold for their {split} set only.",
    )
