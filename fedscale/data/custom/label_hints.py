"""Recognize labels that are read as classes, but are probably meant for another task."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

_MIN_QUANTITIES = 20
"""Fewer distinct numbers than this may well be classes."""
_MANY_CLASSES = 100
"""More integers than this are doubtful as a table's classes even if they are consecutive."""
_MAX_SAMPLES_PER_VALUE = 20
"""With more samples per distinct label, the labels may well be classes."""
_INTEGER = re.compile(r"-?\d+")
_WITH_UNIT = re.compile(r"[-+]?[€$£¥]?\s?\d[\d.,'’\s]*\s?[^\d\s]{0,6}")
"""Matches a number with an optional currency or unit, such as "$1,200" or "12.5 kg"."""
_SEPARATOR = re.compile(r"\s*[;|,]\s*")
_MIN_WORDS = 5
"""Labels with at least this many words on average are sentences."""


def other_task(names: Sequence[str], num_samples: int) -> str:
    """Return the task that labels with these distinct values suggest, with a remedy, or ""."""
    known = set(names)
    combinations = [name for name in names if _combines(name, known)]
    if len(combinations) > len(names) / 4:
        return (
            f"labels such as {combinations[0][:40]!r} seem to list several classes; for "
            "multi-label classification, pass a matrix of zeros and ones with a custom task "
            "(docs/reference/components.md#multi-label-classification)"
        )
    if len(names) < max(_MIN_QUANTITIES, num_samples / _MAX_SAMPLES_PER_VALUE):
        return ""
    subject = f"the labels have {len(names):,} distinct values"
    if all(map(_INTEGER.fullmatch, names)):
        return f"{subject} and seem to be quantities; if so, set task.name=regression"
    if all(map(_WITH_UNIT.fullmatch, names)):
        return (
            f"{subject} and seem to be quantities, such as {names[0]!r}; write them as plain "
            "numbers, and set task.name=regression"
        )
    if sum(len(name.split()) for name in names) >= _MIN_WORDS * len(names):
        return (
            f"{subject} and seem to be texts; to train a language model on them, rename their "
            "column to response, and set data.text=PROMPT_COLUMN+response"
        )
    return ""


def doubt_about_classes(names: Sequence[str], num_samples: int, has_features: bool) -> str:
    """Return why the labels with these distinct values may be quantities, or "".

    `has_features` is False for images and texts, which often have many small classes.
    """
    if not all(map(is_number, names)):
        return ""
    values = sorted(map(float, names))
    if not all(value.is_integer() for value in values):
        return f"the labels are texts with fractional numbers, such as {names[-1][:40]!r}"
    if len(values) < max(_MIN_QUANTITIES, num_samples / _MAX_SAMPLES_PER_VALUE):
        return ""
    # Class indices start at 0 or 1, and a sample of the data lacks few of them.
    are_indices = values[0] <= 1 and values[-1] <= 1.1 * len(values)
    if are_indices and not (has_features and len(values) > _MANY_CLASSES):
        return ""
    return f"the labels are {len(values):,} distinct integers in {num_samples:,} samples"


def is_number(word: str) -> bool:
    """Return whether a label is a finite number."""
    try:
        return math.isfinite(float(word))
    except ValueError:
        return False


def likely_error(cause: str, remedy: str, names: Sequence[str], num_samples: int) -> str:
    """Return the message of an error about classes, which starts with any likelier task."""
    if hint := other_task(names, num_samples):
        return f"{hint}; classification fails because {cause}"
    return f"{cause}; {remedy}"


def _combines(name: str, known: set[str]) -> bool:
    """Return whether a label such as "cat;dog" lists other labels. "1,200" is a number instead."""
    parts = _SEPARATOR.split(name)
    return len(parts) > 1 and known.issuperset(parts) and not re.fullmatch(r"\d+(,\d{3})+", name)
