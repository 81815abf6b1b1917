"""Carry a dataset's validation set from its reader to the conversion.

Readers return a training and a test split. They attach a validation set to the training split
without parsing it, so that a run that does not use it does not depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import NamedTuple

from fedscale.data.custom.folders.listing import choose_splits
from fedscale.data.custom.folders.split_names import validation_name
from fedscale.data.custom.table import BadDataError, Info, RawSplit, ValidationSet

_HINT = Info(
    "to use the validation set for early stopping and tuning, set data.use_validation=true"
)


class SplitNames(NamedTuple):
    """The names that a dataset gives its splits, with "" for an absent one."""

    train: str
    validation: str
    test: str
    note: str
    """A warning about any further splits."""

    @staticmethod
    def of(names: Collection[str]) -> SplitNames:
        """Choose the three splits among `names`."""
        validation = validation_name(names)
        others = set(names) - {validation} if validation else names
        train, test, note = choose_splits(others)
        return SplitNames(train, validation, test, note)


def with_validation(
    train: RawSplit, read: Callable[[], RawSplit], name: str, is_stated: bool = False
) -> RawSplit:
    """Attach the split called `name` as the validation set, unless `name` is ""."""
    if not name:
        return train
    validation = ValidationSet(read, f"the {name} split is not used", is_stated)
    return replace(train, _validation=validation)


def apply_setting(train: RawSplit, use_validation: bool) -> RawSplit:
    """Keep the validation set if the user has asked for it, or else warn that it is unused."""
    validation = train._validation
    if validation is None and use_validation:
        raise BadDataError(
            "data.use_validation=true: the data does not have both a validation and a test set; "
            "name them val and test, or remove the setting to hold out training samples"
        )
    if validation is None or validation.is_stated or use_validation:
        return train
    return replace(train.with_notes(validation.unused_note, _HINT), _validation=None)


def read_validation(train: RawSplit, is_needed: bool) -> RawSplit | None:
    """Parse the validation set if there is one and the run needs it."""
    if not (is_needed and train._validation):
        return None
    try:
        validation = train._validation.read()
    except BadDataError as error:
        raise BadDataError(f"in the validation set, {error}") from None
    if not len(validation.labels):
        raise BadDataError("the validation set has no samples; add some, or leave it out")
    return validation
