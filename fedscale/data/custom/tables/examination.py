"""Decide which columns of a training table are features, and collect what relates its rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.custom.identities import as_strings, value_columns
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import BadDataError, RawSplit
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
from fedscale.data.custom.tables.label_leaks import non_features
from fedscale.data.custom.text import conversations

if TYPE_CHECKING:
    import pyarrow as pa


class Examination(NamedTuple):
    """A training split whose table knows the columns to leave out, and what was found in it.

    Attributes:
        train: the training split.
        sample: some rows of the remaining features, of which other samples than a table have none.
        copies: a hash of each row if the table has copied rows, or else None.
    """

    train: RawSplit
    sample: ColumnSample
    copies: np.ndarray | None = None

    @property
    def has_features(self) -> bool:
        """Whether the samples are the feature columns of a table."""
        return bool(self.sample.columns)

    def typed_columns(self) -> Iterator[tuple[str, pa.ChunkedArray]]:
        """Yield the columns of numbers, dates and short strings, whether features or not."""
        items = self.train.items
        inputs = set(items.columns.column_names) if self.has_features else set()
        for name, raw in value_columns(self.train).items():
            if name not in self.sample.columns and is_prose(name, raw):
                continue
            if is_id(name) and name not in self.sample.columns:  # Parsing could round long IDs.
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

    reasons = non_features(sample, clients)
    if len(reasons) == len(features) and labels.labels_are == "numbers":
        reasons = {}  # The target may simply be a function of the only feature.
    for name, column in features.items():
        if draws_groups and names_persons(name, column) and len(column.unique()) < total:
            reasons[name] = "an ID"
    reasons = {name: reason for name, reason in reasons.items() if name not in frame._kept}
    if not reasons:
        return Examination(train, sample, copies)
    remaining = {name: column for name, column in features.items() if name not in reasons}
    train = replace(train, items=frame.leaving_out(reasons))
    copies = copied_rows(remaining, total)
    return Examination(train, ColumnSample.of(remaining, labels, total, copies), copies)
