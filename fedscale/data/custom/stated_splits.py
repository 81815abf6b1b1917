"""Apply the settings that decide which of the parsed samples are converted, in which split."""

from __future__ import annotations

from dataclasses import replace

from fedscale.data.custom.metadata import ReadOptions
from fedscale.data.custom.table import RawSplit
from fedscale.data.custom.tables.split_column import apply_split_column, apply_unnamed_columns
from fedscale.data.custom.validation_set import apply_setting, read_validation


def stated_splits(
    train: RawSplit, test: RawSplit | None, options: ReadOptions
) -> tuple[RawSplit, RawSplit | None, RawSplit | None]:
    """Return the training, test and validation splits, given the result of a reader."""
    if options.split_column:
        train, test = apply_split_column(train, test, options.split_column, options.folds)
    train, test = apply_unnamed_columns(train, test, options)
    if options.folds and test:
        validation = " and its validation set" if train._validation else ""
        train = train.with_notes(
            f"data.folds={options.folds} divides only the training set, so the dataset's "
            f"{len(test.labels):,} test samples{validation} are not used"
        )
    if options.folds:
        return replace(train, _validation=None), None, None
    train = apply_setting(train, options.use_validation)
    return train, test, read_validation(train, options.validation)
