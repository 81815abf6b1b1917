"""Find the columns whose names say that they identify groups, such as the visits of one patient."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.frame import has_fractions, is_string

if TYPE_CHECKING:
    import pyarrow as pa

_NUMBER = r"[\W_]*(id|no|nr|nbr|num|number|#)\.?"
_PERSON = re.compile(rf"(patient|subj|participant|mrn)({_NUMBER}|_?code)?|subject{_NUMBER}")
_SUBJECT = re.compile(r"subject(_?code)?")
"""This everyday word may also mean a course or a topic."""
_SUBJECT_CODE = r"(?i)^(s|sub|subj|subject|p|pt|patient|participant)[\W_]?\d+$"
_MIN_PERSONS = 3
_MIN_SUBJECTS = 10
_MANY_GROUPS = 20
"""With fewer values, an ID may well stand for a category, such as the type of a ward."""


def names_persons(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has the numbers or codes of patients or subjects."""
    is_subject = may_name_subjects(name, column)
    if not (is_subject or _PERSON.fullmatch(name_key(name))) or has_fractions(column):
        return False
    sizes = column.drop_null().value_counts().field("counts").to_numpy()
    if not is_subject or (is_string(column) and _all_match(column, _SUBJECT_CODE)):
        return len(sizes) >= _MIN_PERSONS
    # A study measures each of its subjects equally often.
    return len(sizes) >= _MIN_SUBJECTS and sizes.min() == sizes.max() > 1


def may_name_subjects(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column called subject has numbers, or codes such as M01 and F01."""
    if not _SUBJECT.fullmatch(name_key(name)):
        return False
    if is_string(column):
        return _all_match(column, r"^\D?\d+$") or _all_match(column, _SUBJECT_CODE)
    return True


def _all_match(column: pa.ChunkedArray, pattern: str) -> bool:
    import pyarrow.compute as pc

    return bool(pc.all(pc.match_substring_regex(column.unique(), pattern)).as_py())


def is_group_id(codes: np.ndarray, clients: np.ndarray | None) -> bool:
    """Return whether an ID that is not a feature groups the rows; `codes` numbers its values."""
    if not _MANY_GROUPS <= np.count_nonzero(np.bincount(codes)) < len(codes):
        return False
    if clients is None:
        return True
    pairs = np.sort(clients * (codes.max() + 1) + codes)  # Each client may number its own rows.
    return bool((pairs[1:] == pairs[:-1]).any())


def confines_classes(groups: np.ndarray, labels: EncodedLabels, rows: np.ndarray | slice) -> bool:
    """Return whether most of the rows' classes have a single group, as with an ID of the class."""
    if labels.labels_are != "classes" or len(labels.names) < 2:
        return False
    classes = labels.numbers[rows]
    some_group = np.zeros(len(labels.names), np.int64)
    some_group[classes] = groups
    has_several = np.bincount(classes, weights=groups != some_group[classes]) > 0
    return bool(has_several[classes].mean() < 0.5)
