"""Recognize the words, such as "train" and "val", by which a name denotes a split of a dataset.

The names of files, folders and dictionary keys all follow this one rule.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from fedscale.data.custom.table import TESTS, TRAINS

# `TRAINS` has "train" and "training". `TESTS` has "test" and "testing", followed by the words for a
# validation set: "validation", "valid", "val", "dev" and "eval".
ROLES = {"train": TRAINS, "test": TESTS[:2], "val": TESTS[2:]}
"""The recognized words for the training, test and validation sets."""

# The parts of the pattern `_WORD`. Within `(?i:...)`, case is ignored.
_FIRST_LETTER = r"(?=[MTVDEmtvde])"
"""The first letters of "my" and of the splits' words. This test only speeds up the search."""
_AFTER_NON_LETTER = r"(?<![A-Za-z])(?i:my)?"
"""A start that no letter precedes, with an optional "my", as in a_test and mytrain."""
_AT_CAMEL_CASE = r"(?<=[a-z])(?=[A-Z])"
"""A start at a capital that follows a lower-case letter, as in clientTest."""
_SPLIT = rf"(?i:({'|'.join((*TRAINS, *TESTS))})(?:set|data)?)"
"""The split's word, which is group 1, with an optional "set" or "data" after it."""
_NO_LOWER_CASE_FOLLOWS = r"(?![a-z])"
"""Rejects the "Val" in Valencia."""
_NO_CAPITALS_CONTINUE = r"(?!(?<=[A-Z])[A-Z])"
"""Rejects an end between two capitals, such as that of "VAL" in VALUE, but accepts valA."""

_WORD = re.compile(
    f"{_FIRST_LETTER}(?:{_AFTER_NON_LETTER}|{_AT_CAMEL_CASE})"
    f"{_SPLIT}{_NO_LOWER_CASE_FOLLOWS}{_NO_CAPITALS_CONTINUE}"
)
"""Finds the word in a_test_1, clientTest, mytrain or TESTSET, but not in latest or Valencia."""
_GENERIC_REST = re.compile(
    r"([\W\d_]|my|set|data|split|files|images|imgs|texts|public|private)*", re.IGNORECASE
)


class SplitWord(NamedTuple):
    """A split's word in lower case, with the text before and after it in a name."""

    before: str
    split: str
    after: str

    @property
    def is_whole(self) -> bool:
        """Whether the word is the whole name."""
        return not (self.before or self.after)

    @property
    def is_prefix(self) -> bool:
        """Whether the word begins the name and no letter follows it, as in train-0."""
        return not self.before and not re.match("[A-Za-z]", self.after)

    @property
    def is_suffix(self) -> bool:
        """Whether the name consists of some text, a separator and the word, as in north_train."""
        return not self.after and len(self.before) > 1 and not self.before[-1].isalnum()

    @property
    def is_separate(self) -> bool:
        """Whether separators or the name's ends surround the word, as in a_test_1."""
        return not (self.before[-1:].isalnum() or self.after[:1].isalnum())


def split_words(name: str) -> list[SplitWord]:
    """Return the words in a name that denote a split, from left to right."""
    return [
        SplitWord(name[: match.start(1)], match[1].lower(), name[match.end(1) :])
        for match in _WORD.finditer(name)
    ]


def whole_split(name: str) -> str:
    """Return the split that a whole name denotes, such as "train" for Train, or else ""."""
    return next((word.split for word in split_words(name) if word.is_whole), "")


def is_only_a_split(name: str) -> bool:
    """Return whether a name says little but a split, as test_images does and test_tube does not."""
    return any(_GENERIC_REST.fullmatch(word.before + word.after) for word in split_words(name))


def plain_split_names(names: Collection[str]) -> list[str]:
    """Return the names that say only a split, or that differ from another only in their split."""
    rests = {name: (word.before, word.after) for name in names for word in split_words(name)[:1]}
    counts = Counter(rests.values())
    return [name for name, rest in rests.items() if counts[rest] > 1 or is_only_a_split(name)]


def validation_name(names: Collection[str]) -> str:
    """Return the validation split among `names`, or "" if it is absent or must serve as test."""
    if not any(name in names for name in ROLES["test"]):
        return ""
    return next((name for name in ROLES["val"] if name in names), "")


def twins_within_words(names: Collection[str]) -> list[str]:
    """Return two names that differ only in a training and a test word, or [] if there are none.

    The words need no separators here. The name northtrain alone is not recognized as a split, but
    the pair of northtrain and northtest is.
    """
    by_lower_case = {name.lower(): name for name in names}
    for lower_case, name in sorted(by_lower_case.items()):
        if "train" not in lower_case:
            continue
        for word in TESTS:
            test_name = re.sub("train(ing)?", word, lower_case)
            if twin := by_lower_case.get(test_name):
                return [name, twin]
    return []


def names_both_splits(text: str) -> bool:
    """Return whether a text, such as a list of file names, has a training and a test word."""
    words = {word.lower() for word in _WORD.findall(text)}
    return any(word in TRAINS for word in words) and any(word not in TRAINS for word in words)
