"""Find the samples that two sets have in common, and judge whether chance explains them.

Samples are compared by their identities: integers that stand for their inputs, their group or an
ID. The same comparison serves every pair of splits and the training samples of a warm start.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

import numpy as np

from fedscale.data.catalogue import Split
from fedscale.data.checks.sample_hashes import near_copies, sorted_hashes
from fedscale.store.warning_kinds import TEST_OVERLAP, VALIDATION_OVERLAP, tagged

INPUTS = "<inputs>"
GROUPS = "<groups>"
"""The names of two identities. Any other identity is named after an ignored column."""
GROUP_HASHES = "<group hashes>"
"""The groups once more, as hashes of their values, which can be compared between datasets."""
FOLDS = "<folds>"
"""The folds that `data.split_column` has stated."""
RELATED = "<related>"
DATES = "<dates>"
"""The groups that were found in the data, or in their place the ordered dates of a series."""
TOLERATED_SHARE = 0.01
"""Up to this share of a split, matches that chance explains are not reported."""
_DEVIATIONS = 4
"""By how many standard deviations a count of matches must exceed chance to prove an overlap."""


class Overlap(NamedTuple):
    """The samples of a set that equal samples of a reference set."""

    matches: int
    total: int
    exceeds_chance: bool
    """Whether independent samples from the same distribution would not match so often."""


def split_warnings(splits: Mapping[str, np.ndarray], names: Sequence[str]) -> Iterator[str]:
    """Compare each split with those before it; a split is an array (samples, identities)."""
    for column, name in enumerate(names):
        if name in (GROUP_HASHES, FOLDS, RELATED, DATES):
            continue
        values = {split: np.sort(rows[:, column]) for split, rows in splits.items() if len(rows)}
        for first, second in combinations(values, 2):
            matches = len(_shared(values[second], values[first]))
            if matches and (name == GROUPS or _is_notable(matches, values[first], values[second])):
                subject = f"{matches:,} of {len(values[second]):,} {second} samples"
                text = _warning(subject, name, first, second)
                yield tagged(TEST_OVERLAP if second == "test" else VALIDATION_OVERLAP, text)


def _is_notable(matches: int, reference: np.ndarray, values: np.ndarray) -> bool:
    has_no_repeats = (reference[1:] != reference[:-1]).all()
    if has_no_repeats or matches > TOLERATED_SHARE * len(values):
        return True
    return overlap([reference], values).exceeds_chance


def _warning(subject: str, name: str, first: str, second: str) -> str:
    effect = f"which may inflate {second} scores"
    if name == INPUTS:
        return f"{subject} are among the {first} samples too, {effect}"
    if name == GROUPS:
        return f"{subject} share their group with {first} samples, {effect}"
    return f"{subject} have the {name} of a {first} sample, {effect}"


def overlap(
    trained: Sequence[np.ndarray], hashes: np.ndarray, dataset: Iterable[Split] = ()
) -> Overlap:
    """Compare samples with reference sets, such as a model's training sets. All are sorted.

    If the samples' `dataset` is given, a sample that repeats in it counts only if a reference set
    has more copies of it than lie outside `hashes`.
    """
    candidates = np.unique(np.concatenate([_shared(hashes, known) for known in trained]))
    if not len(candidates):
        return Overlap(0, len(hashes), exceeds_chance=False)
    splits = list(dataset)
    matches = _count(hashes, candidates)
    if splits:
        trained_copies = np.max([_count(known, candidates) for known in trained], axis=0)
        all_copies = sum(_count(sorted_hashes(split), candidates) for split in splits)
        other_copies = all_copies - matches
        # One copy in the training set suffices to memorize all copies in the test set.
        is_only_here = other_copies == 0
        matches = np.where(
            is_only_here, matches, np.clip(trained_copies - other_copies, 0, matches)
        )
    matched = candidates[matches > 0]
    exceeds_chance = len(matched) > 0 and (
        _exceeds_repeats(trained, matched, len(hashes))
        or _exceeds_near_copies(trained, len(matched), len(hashes), splits)
    )
    return Overlap(int(matches.sum()), len(hashes), exceeds_chance)


def _shared(hashes: np.ndarray, known: np.ndarray) -> np.ndarray:
    nearest = known.take(known.searchsorted(hashes), mode="clip")
    shared: np.ndarray = hashes[nearest == hashes]
    return shared


def _count(hashes: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Return how often each of `values` occurs in the sorted `hashes`."""
    counts: np.ndarray = hashes.searchsorted(values, "right") - hashes.searchsorted(values)
    return counts


def _exceeds_repeats(trained: Sequence[np.ndarray], matched: np.ndarray, total: int) -> bool:
    """Return whether the matches contradict how often the reference samples repeat.

    By Good-Turing, a new sample equals one that was seen r times about as often as a reference
    sample occurs r + 1 times. Oversampling inflates only some of these shares, so each r is tested
    as well as their sum.
    """
    chance = 0.0
    for known in trained:
        _, copies = np.unique(known, return_counts=True)
        values_with = np.bincount(copies, minlength=copies.max() + 2)
        matches_with = np.bincount(_count(known, matched))
        for seen in np.flatnonzero(matches_with[1:]) + 1:
            share = (seen + 1) * _upper_bound(int(values_with[seen + 1])) / len(known)
            if _exceeds(int(matches_with[seen]), total * share):
                return True
        repeated = len(known) - values_with[1]
        margin = _DEVIATIONS * math.sqrt(2 * repeated + 1)  # Repeats come at least in pairs.
        chance += (repeated + margin) / len(known)
    return _exceeds(len(matched), total * chance)


def _exceeds_near_copies(
    trained: Sequence[np.ndarray], matches: int, total: int, splits: Sequence[Split]
) -> bool:
    """Return whether the dataset's samples are too distinctive to match so often.

    Where samples coincide by chance, different samples agree in half of their values even more
    often. Unlike the number of repeats, this does not change with oversampling.
    """
    near, examined = near_copies(splits)
    if not examined:
        return False
    distinct = sum(len(np.unique(known)) for known in trained)
    chance = _upper_bound(near) / examined * max(1, distinct / examined)
    return _exceeds(matches, total * chance)


def _upper_bound(count: int) -> float:
    return count + _DEVIATIONS * math.sqrt(count + 1)


def _exceeds(count: int, expected: float) -> bool:
    return bool(count > expected + _DEVIATIONS * math.sqrt(expected))
