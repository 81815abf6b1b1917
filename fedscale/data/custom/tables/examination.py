"""Decide which columns of a training table are features, and collect what relates its rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from shlex import quote
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.checks.excerpt import MODEL_ROWS, quick_model
from fedscale.data.custom.identities import as_strings, value_columns
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import FILE, FOLDER, BadDataError, RawSplit, name_key
from fedscale.data.custom.tables.column_sample import ColumnSample, copied_rows
from fedscale.data.custom.tables.frame import (
    Frame,
    converts_to_floats,
    infer_type,
    is_id,
    is_number_or_boolean,
    is_prose,
    is_string,
)
from fedscale.data.custom.tables.group_columns import names_persons
from fedscale.data.custom.tables.label_leaks import label_copy_names, may_number_records, numberings
from fedscale.data.custom.tables.name_parts import has_digits
from fedscale.data.custom.text import conversations

if TYPE_CHECKING:
    import pyarrow as pa

_LABEL_COPY = "a copy of the label"
_MIN_SCORE = 0.05
"""Below this score of the quick model, the features are hardly better than noise."""


class Examination(NamedTuple):
    """A training split whose table knows the columns to leave out, and what was found in it.

    Attributes:
        train: the training split.
        sample: some rows of the remaining features, of which other samples than a table have none.
        copies: a hash of each row if the table has copied rows, or else None.
        question: the error about a column whose role the user must state, or "".
    """

    train: RawSplit
    sample: ColumnSample
    copies: np.ndarray | None = None
    question: str = ""

    @property
    def has_features(self) -> bool:
        """Whether the samples are the feature columns of a table."""
        return bool(self.sample.columns)

    def typed_columns(self) -> Iterator[tuple[str, pa.ChunkedArray]]:
        """Yield the columns of numbers, dates and short strings, whether features or not."""
        items = self.train.items
        inputs = set(items.columns.column_names) if self.has_features else set()
        for name, raw in value_columns(self.train).items():
            is_text = name not in (FOLDER, FILE) and is_prose(name, raw) and not has_digits(raw)
            if is_text and name not in self.sample.columns:
                continue
            if name not in self.sample.columns and is_id(name, raw):  # Parsing could round IDs.
                yield name, raw if is_number_or_boolean(raw) else as_strings(raw)
                continue
            with suppress(BadDataError):  # Only a feature must have a single type.
                column = items.typed(name) if name in inputs else infer_type(name, raw)
                if is_string(column) or converts_to_floats(column):
                    yield name, column


def examine(
    train: RawSplit,
    labels: EncodedLabels,
    clients: np.ndarray | None,
    text: str,
    draws_groups: bool,
) -> Examination:
    """Examine the training split.

    `text` is the value of `data.text`. With `draws_groups`, the test set will have other patients
    than the training set, so that their numbers are of no use as a feature.
    """
    total = len(train.labels)
    frame = train.items
    is_table = isinstance(frame, Frame) and not (text or train.lacks)
    if not is_table or conversations.choose_columns(frame, text, labelled=True):
        return Examination(train, ColumnSample.of({}, labels, total, None))
    features = frame.feature_columns()
    copies = copied_rows(features, total)
    sample = ColumnSample.of(features, labels, total, copies)
    if train.built_in:
        return Examination(train, sample)

    reasons = numberings(sample, clients)
    label_copies = label_copy_names(sample)
    if len(label_copies) < len(features) or labels.labels_are != "numbers":
        # Otherwise, the target may simply be a function of the only feature.
        reasons |= dict.fromkeys(label_copies, _LABEL_COPY)
    for name, column in features.items():
        if draws_groups and names_persons(name, column) and len(column.unique()) < total:
            reasons[name] = "an ID"
    reasons = {name: reason for name, reason in reasons.items() if name not in frame._kept}
    if reasons:
        remaining = {name: column for name, column in features.items() if name not in reasons}
        train = replace(train, items=frame.leaving_out(reasons))
        copies = copied_rows(remaining, total)
        sample = ColumnSample.of(remaining, labels, total, copies)
    return Examination(train, sample, copies, _question(train, sample))


def _question(train: RawSplit, sample: ColumnSample) -> str:
    """Return the error about a column that is either the main feature or a leak, or ""."""
    frame: Frame = train.items
    for name in sample.columns:
        if name not in frame._kept and may_number_records(name, sample):
            cause = f"the distinct integers of column {name} predict the label"
            return f"{cause}; {_either(name, 'they are measurements', 'they number the records')}"
    copies = [name for name, reason in frame._left_out.items() if reason == _LABEL_COPY]
    label = name_key(train.label)
    is_named_so = any(len(label) > 1 and label in name_key(name) for name in copies)
    if not (copies and sample.columns) or is_named_so:
        return ""
    rows = np.sort(sample.rows[:MODEL_ROWS])
    if quick_model(sample.columns, sample.labels, rows, groups=None).score() > _MIN_SCORE:
        return ""
    names = "+".join(copies)
    cause = f"column {names} determines the label, and the others hardly predict it"
    return f"{cause}; {_either(names, 'it is a feature', 'it copies the label')}"


def _either(name: str, feature: str, leak: str) -> str:
    name = quote(name)
    return f"set data.keep_columns={name} if {feature}, or data.exclude_columns={name} if {leak}"
