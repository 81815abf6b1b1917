"""Choose the test samples of a dataset, and number the clients that keep training samples.

All arrays have one value per sample, with the training split first. `owners` has each sample's
original client index, and the Boolean mask `testing` marks the test samples.
"""

from __future__ import annotations

import numpy as np

from fedscale.data.custom import labels
from fedscale.data.custom.table import (
    BadDataError,
    RawSplit,
)
from fedscale.data.custom.tables.frame import Frame
from fedscale.data.custom.text import conversations
from fedscale.data.partition.folds import too_many_folds
from fedscale.data.partition.relations import Relations

_MISSING_CLASS_REVISION = 8
"""Marks data whose test set of whole groups is adjusted so that both sides have every class."""


def choose_test_set(
    train: RawSplit,
    test: RawSplit | None,
    encoded: labels.EncodedLabels,
    owners: np.ndarray | None,
    relations: Relations,
    folds: int,
) -> tuple[np.ndarray, int]:
    """Return a mask of the samples that do not train, and the revision of this choice or 0.

    If the dataset has no test split, a fifth of each class is held out, or a fifth of each client
    for unlabelled data. With `folds`, each run chooses its own test set later.
    """
    classes = encoded.numbers
    if folds and (problem := too_many_folds(folds, len(classes), relations.groups)):
        raise BadDataError(problem)
    if folds or test is not None:
        return np.arange(len(classes)) >= len(train.labels), 0
    is_unlabelled = bool(train.lacks)  # `lacks` is the reader's error about missing labels.
    strata = owners if owners is not None and is_unlabelled else classes
    if relations.groups is None or _are_sampler_repeats(train, relations):
        return _hold_out_samples(train, strata, encoded.names), 0
    try:
        is_drawn = relations.hold_out(strata, 1 / labels.HELD_OUT)
    except ValueError as error:
        raise BadDataError(str(error)) from None
    if encoded.labels_are != "classes":
        return is_drawn, 0
    is_test = relations.with_every_class(is_drawn, classes)
    return is_test, 0 if np.array_equal(is_test, is_drawn) else _MISSING_CLASS_REVISION


def _are_sampler_repeats(train: RawSplit, relations: Relations) -> bool:
    """Return whether the groups are just the samples that a sampler has repeated."""
    if train.indices is None or relations.groups is None or relations.is_series:
        return False
    _, sources = np.unique(train.indices, return_inverse=True)
    return np.array_equal(relations.groups, sources)


def _hold_out_samples(train: RawSplit, strata: np.ndarray, names: tuple[str, ...]) -> np.ndarray:
    """Return a mask that selects a fifth of each stratum, which is a class or a client."""
    # `labels.hold_out` fails if every stratum has fewer than `HELD_OUT` (5) samples. In that case,
    # unlabelled data and conversations are treated as a single stratum.
    items = train.items
    is_dialogue = isinstance(items, Frame) and conversations.has_conversations(items.columns)
    is_unlabelled = bool(train.lacks)
    may_merge_strata = is_unlabelled or is_dialogue
    if may_merge_strata and np.bincount(strata).max(initial=0) < labels.HELD_OUT:
        strata = np.zeros_like(strata)
    # `indices` identifies each sample in its source dataset, if a sampler has repeated some.
    if train.indices is None:
        return labels.hold_out(strata, names)
    # All copies of a repeated sample must end up in the same split. The choice is therefore made
    # among the first copies, and `inverse` passes it on to every copy.
    _, first_copies, inverse = np.unique(train.indices, return_index=True, return_inverse=True)
    is_held_out = labels.hold_out(strata[first_copies], names)
    return is_held_out[inverse]


def training_clients(owners: np.ndarray, testing: np.ndarray) -> np.ndarray:
    """Return each sample's client index, after dropping clients without training samples.

    `owners` holds the original client indices, and `testing` marks the test samples. The remaining
    clients are renumbered from 0. Samples of dropped or unknown clients get −1.
    """
    # If a test split lacks client IDs, `owners` ends after the training split, and is thus shorter
    # than `testing`. The samples beyond its end keep the index −1.
    num_with_owner = len(owners)
    training_owners = owners[~testing[:num_with_owner]]
    has_training_samples = np.bincount(training_owners, minlength=owners.max() + 1) > 0
    # For example, [True, False, True] gives the new indices [0, −1, 1].
    new_index = np.where(has_training_samples, np.cumsum(has_training_samples) - 1, -1)
    clients = np.full(len(testing), -1)
    clients[:num_with_owner] = new_index[owners]
    return clients


def clients_of(train: RawSplit, split: RawSplit) -> np.ndarray:
    """Return the training client of each sample of `split`, or −1 where it has none."""
    owners = labels.encode_clients(train.clients, split.clients)
    assert owners is not None
    is_in_split = np.repeat([False, True], [len(train.labels), len(split.labels)])
    return training_clients(owners, is_in_split)[is_in_split]
