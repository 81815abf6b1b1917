"""Measure how near a typed key is to a valid one."""

from __future__ import annotations

import difflib


def key_similarity(typed: str, valid: str) -> float:
    """Return a number that is larger the more likely the key `typed` was meant to be `valid`."""
    typed = typed.replace("learning_rate", "lr").lower()
    # The parts after the last dot count once more, which helps if only the prefix is wrong.
    names = (typed.rpartition(".")[2], valid.rpartition(".")[2])
    similarity = sum(
        difflib.SequenceMatcher(None, *pair).ratio() for pair in ((typed, valid), names)
    )
    # Letter by letter, "merge.eps" is closer to "merge.steps" than to "merge.epsilon".
    is_abbreviation = len(names[0]) >= 3 and valid.startswith(typed)
    return similarity + 0.5 * is_abbreviation
