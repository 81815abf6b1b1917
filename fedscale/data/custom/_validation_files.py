"""Add the validation files that `data.layout` states to a dataset that also has test files.

Every reader returns two splits, and takes validation files for the second if there are no test
files. The folder is therefore read once more without its test files. The validation samples are
appended to the test samples, so that both are encoded like the training set, and are marked again
after the conversion.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedscale.data.custom import labels
from fedscale.data.custom._joining import join_clients
from fedscale.data.custom._test_set import training_clients
from fedscale.data.custom.frame import Frame
from fedscale.data.custom.metadata import UserData
from fedscale.data.custom.table import BadDataError, RawSplit


def append_validation(train: RawSplit, test: RawSplit, validation: RawSplit) -> RawSplit:
    """Return the test samples followed by the validation samples."""
    parts = {"test": _inputs_of(train, test), "validation": _inputs_of(train, validation)}
    try:
        joined, _ = join_clients(parts, {})
    except BadDataError:
        raise BadDataError(
            "the validation files and the test files differ in their columns, types or shapes; "
            "store both in the format of the training files"
        ) from None
    return replace(joined, clients=None, _parts=(test, validation))


def _inputs_of(train: RawSplit, split: RawSplit) -> RawSplit:
    """Return `split` without its client column and the columns that the training set lacks."""
    items = split.items
    if isinstance(items, Frame) and isinstance(train.items, Frame):
        unused = set(items.columns.column_names) - set(train.items.columns.column_names)
        items = Frame(items.columns.drop_columns(list(unused)))
    return replace(split, items=items, client="")


def mark_validation(data: UserData, train: RawSplit, joined: RawSplit) -> UserData:
    """Separate the test and validation samples of converted data, and give them their clients."""
    test, validation = joined._parts
    train_count = len(train.labels)
    clients = data.clients
    if clients is not None:
        clients = np.concatenate(
            [clients[:train_count], _clients_of(train, test), _clients_of(train, validation)]
        )
    metadata = replace(data.metadata, test=len(test.labels), _validation=len(validation.labels))
    return replace(data, metadata=metadata, clients=clients)


def _clients_of(train: RawSplit, split: RawSplit) -> np.ndarray:
    """Return the training client of each sample of `split`, or −1 where it has none."""
    owners = labels.encode_clients(train.clients, split.clients)
    assert owners is not None
    is_in_split = np.repeat([False, True], [len(train.labels), len(split.labels)])
    return training_clients(owners, is_in_split)[is_in_split]
