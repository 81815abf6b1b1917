"""Recognize Python data that is already divided among clients.

Below, a, b, c and d are sample sets, such as datasets or (x, y) pairs. A collection holds the data
of two or more clients, as [a, b, c] and {"north": a, "south": b} do. `ClientFinder.find` accepts:

- Clients first: a collection, in which each client may have its own (train, test) pair.
- Splits first: a training collection, with a test collection or a shared test set.
- A `FederatedDataset` of Flower Datasets. A Flower partitioner counts as a collection.

Sequences of two or three entries could be either splits or clients, and are read as follows:

    (a, b) or [a, b]            no clients: a training and a test set
    (a, b, c)                   no clients: three splits
    [a, b, c]                   three clients, with a note that they might be splits
    [(a, b), (c, d)]            two clients, each with (train, test)
    [[a, b], [c, d], [e, f]]    three clients, each with [train, test]
    ([a, b], [c, d])            two clients, which train on a and b and are tested on c and d
    ([a, b], [c, d], [e, f])    two clients, with training, validation and test sets
    ([a, b], c)                 two clients, which share the test set c
    [[a, b, c, d], e]           four clients, which share the test set e
    [[a, b], [c, d]]            an error, because both readings are plausible
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from fedscale.data.custom.folders.listing import choose_splits
from fedscale.data.custom.folders.split_names import split_words, validation_name, whole_split
from fedscale.data.custom.python.client_data import ClientForms, has_sample_and_label_keys
from fedscale.data.custom.table import TESTS, TRAINS, BadDataError, join_first
from fedscale.data.custom.validation_set import SplitNames

_THREE_CLIENTS = (
    "the three datasets in the list are read as clients; if they are splits, pass "
    "data=(train, validation, test)"
)


@dataclass
class Clients:
    """Each client's training and test data by its ID, and a test set that belongs to no client."""

    train: dict[Any, Any] = field(default_factory=dict)
    test: dict[Any, Any] = field(default_factory=dict)
    shared: Any = None
    notes: list[str] = field(default_factory=list)  # Messages for the user; empty ones are ignored.
    validation: dict[Any, Any] = field(default_factory=dict)
    shared_validation: Any = None
    has_triples: bool = False  # A triple asks for its validation set to be used.


class _OuterSplits(NamedTuple):
    """The splits at the outer level of the user's data. Each may be a collection."""

    train: Any
    test: Any
    note: str = ""
    validation: Any = None
    is_triple: bool = False


class ClientFinder:
    """Finds the clients in an object; `is_dataset` recognizes one table, dataset or loader."""

    def __init__(self, is_dataset: Callable[[Any], bool]) -> None:
        self._forms = ClientForms(is_dataset)

    def find(self, value: Any) -> Clients | None:
        """Return the clients' data, or None if the value is not divided among clients.

        Raises:
            BadDataError: it is unclear which parts are clients and which are splits.
        """
        is_federated_dataset = hasattr(value, "load_partition") and hasattr(value, "load_split")
        if is_federated_dataset:
            return _from_federated_dataset(value)
        splits = self._outer_splits(value)
        if splits is not None:
            clients = self._from_splits_first(splits)
            if clients and splits.validation is not None:
                self._add_validation(clients, splits)
            return clients
        return self._from_clients_first(value)

    def _add_validation(self, clients: Clients, splits: _OuterSplits) -> None:
        clients.has_triples = splits.is_triple
        entries = self._collection_entries(splits.validation)
        if entries is None:
            clients.shared_validation = splits.validation
        else:
            clients.validation = entries

    def _outer_splits(self, value: Any) -> _OuterSplits | None:
        """Return the splits at a value's outer level, or None if it holds anything else."""
        if isinstance(value, Mapping):
            names = SplitNames.of([str(key) for key in value])
            if not names.train:
                return None
            validation = value.get(names.validation)
            return _OuterSplits(value[names.train], value.get(names.test), names.note, validation)

        if not isinstance(value, tuple | list) or len(value) not in (2, 3):
            return None
        # A short tuple always holds splits, but a short list may hold clients.
        if isinstance(value, list) and not self._list_holds_splits(value):
            return None
        if len(value) == 2:
            return _OuterSplits(train=value[0], test=value[1])
        train, validation, test = value
        has_splits = self._collection_entries(train) and all(
            self._collection_entries(split) or self._forms.is_sample_set(split)
            for split in (validation, test)
        )
        if not has_splits:
            return None
        return _OuterSplits(train, test, validation=validation, is_triple=True)

    def _list_holds_splits(self, value: list[Any]) -> bool:
        """Return whether a list of two or three entries starts with a training collection."""
        first = value[0]
        if not isinstance(first, list | Mapping):
            return False
        if not self._collection_entries(first):
            return False
        if not self._forms.is_client(first):
            return True
        # The first entry, such as [a, b], is either two clients or one client's [train, test].
        # Three splits are passed as a tuple, so three such entries in a list are clients.
        if len(value) == 3:
            return False
        raise BadDataError(
            "two lists of two datasets could be clients or splits; pass a dictionary of "
            "(train, test) pairs by client"
        )

    def _from_splits_first(self, splits: _OuterSplits) -> Clients | None:
        """Return the clients within the two splits, or None if the splits do not hold clients."""
        train_entries = self._collection_entries(splits.train)
        if train_entries is None:
            return None
        training = self._unpack_collection(train_entries)
        notes = [*training.notes, splits.note]

        test_entries = self._collection_entries(splits.test)
        if test_entries is None:
            if splits.test is None or self._forms.is_sample_set(splits.test):
                return replace(training, shared=splits.test, notes=notes)
            return None

        testing = self._unpack_collection(test_entries)
        # Within one split, a client must not have a (train, test) pair of its own.
        has_nested_pairs = bool(training.test or testing.test)
        # Two lists are matched by position, so they must be equally long.
        are_lists = isinstance(splits.train, list) and isinstance(splits.test, list)
        if has_nested_pairs or (are_lists and len(train_entries) != len(test_entries)):
            raise BadDataError(
                f"the data of {len(train_entries):,} training clients cannot be paired with that "
                f"of {len(test_entries):,} test clients; pass a dictionary of (train, test) pairs "
                "by client"
            )
        return Clients(training.train, testing.train, training.shared, notes)

    def _from_clients_first(self, value: Any) -> Clients | None:
        """Return the clients at a value's outer level, or None if it is not a collection."""
        # Here, [a, b] is a training and a test set, although it is a collection inside a split. A
        # partitioner holds clients even if its class derives from `list`.
        is_plain_list = isinstance(value, list) and not is_partitioner(value)
        if is_plain_list and len(value) == 2 and not self._forms.has_splits(value[0]):
            return None
        entries = self._collection_entries(value)
        if entries is None:
            return None
        clients = self._unpack_collection(entries)
        if isinstance(value, list) and len(value) == 3 and not clients.test:
            clients.notes.append(_THREE_CLIENTS)
        return clients

    def _collection_entries(self, value: Any) -> dict[Any, Any] | None:
        """Return a collection's entries by key or position, or None for any other value.

        Raises:
            BadDataError: the value is a collection, but one of its clients has no samples.
        """
        if is_partitioner(value):
            return _from_partitioner(value)
        if isinstance(value, Mapping):
            has_training_key = any(_splits_in(key) & set(TRAINS) for key in value)
            if has_training_key or has_sample_and_label_keys(value):
                return None
            entries = dict(value)
        elif isinstance(value, list) or (isinstance(value, tuple) and len(value) > 3):
            # The value may be a long list of samples. To save time, its start is tested first.
            if not any(map(self._forms.is_client, value[:3])):
                return None
            entries = dict(enumerate(value))
        else:
            return None

        non_clients = {
            key: entry for key, entry in entries.items() if not self._forms.is_client(entry)
        }
        if len(entries) - len(non_clients) < 2:
            return None
        if not non_clients:
            return entries
        # In [a, b, []], the empty entry was meant to be a client. Any other kind of entry, as in
        # [a, b, 3], shows that the value is not a collection.
        if all(map(_is_empty, non_clients.values())):
            names = join_first([str(key) for key in non_clients])
            raise BadDataError(f"client {names} has no samples; leave it out of the data")
        return None

    def _unpack_collection(self, entries: Mapping[Any, Any]) -> Clients:
        """Take the sample sets out of entries such as {"north": (a, b), "south": c, "test": d}."""
        clients = Clients()
        validation_key = validation_name([str(key) for key in entries])
        for key, entry in entries.items():
            is_named_test = whole_split(str(key)) in TESTS
            if is_named_test and key == validation_key:
                clients.shared_validation = entry
            elif is_named_test and clients.shared is None and self._forms.is_sample_set(entry):
                clients.shared = entry
            elif _splits_in(key) & set(TESTS):  # as in "a_test"
                raise BadDataError(
                    f"{key} could be a client or a split; pass a dictionary of (train, test) pairs "
                    "by client"
                )
            elif self._forms.is_sample_set(entry):
                clients.train[key] = entry
            elif isinstance(entry, Mapping):  # as in {"train": a, "test": b}
                names = SplitNames.of([str(name) for name in entry])
                clients.train[key] = entry[names.train]
                if names.test:
                    clients.test[key] = entry[names.test]
                if names.validation:
                    clients.validation[key] = entry[names.validation]
                clients.notes.append(names.note)
            elif len(entry) == 2:
                clients.train[key], clients.test[key] = entry
            else:
                clients.train[key], clients.validation[key], clients.test[key] = entry
                clients.has_triples = True
        return clients


def _splits_in(key: Any) -> set[str]:
    """Return the splits that a key names as separate words, such as {"train"} for "site_train"."""
    return {word.split for word in split_words(str(key)) if word.is_separate}


def _is_empty(value: Any) -> bool:
    """Return whether a value is None, has length 0, or is a tuple of only such values."""
    parts = value if isinstance(value, tuple) else [value]
    with suppress(TypeError):  # A value without a length is not empty.
        return all(part is None or len(part) == 0 for part in parts)
    return False


# Flower Datasets is recognized by its interfaces, so that it need not be installed.


def _from_federated_dataset(dataset: Any) -> Clients:
    """Return the partitions of a `FederatedDataset`. An unpartitioned test split is shared."""
    partitioners = dataset.partitioners  # one partitioner per name of a split
    train, test, note = choose_splits(partitioners)  # An absent split is "".
    if not train and len(partitioners) > 1:
        raise BadDataError(
            f"no partitioned split is named train (there are {join_first([*partitioners])}); give "
            "the FederatedDataset a partitioner for 'train'"
        )
    if not train:  # The only partitioned split is the training set, whatever its name.
        train = next(iter(partitioners))
        test = ""

    def partitions(split: str) -> dict[Any, Any]:
        count = partitioners[split].num_partitions
        parts = [dataset.load_partition(number, split) for number in range(count)]
        return _name_partitions(partitioners[split], parts)

    clients = Clients(train=partitions(train), notes=[note])
    if test:
        clients.test = partitions(test)
        return clients
    # The first split with a name such as "test" or "val" is shared by all clients.
    for name in TESTS:
        if clients.shared is None and name != train:
            with suppress(ValueError, KeyError):  # The dataset has no such split.
                clients.shared = dataset.load_split(name)
    return clients


def _from_partitioner(partitioner: Any) -> dict[Any, Any]:
    """Return the partitions of a Flower partitioner, named by their natural IDs if it has any."""
    if lacks_dataset(partitioner):
        raise BadDataError(
            f"the {type(partitioner).__name__} has no dataset; set partitioner.dataset to a "
            "Hugging Face dataset, or pass the FederatedDataset"
        )
    parts = [partitioner.load_partition(number) for number in range(partitioner.num_partitions)]
    return _name_partitions(partitioner, parts)


def _name_partitions(partitioner: Any, parts: list[Any]) -> dict[Any, Any]:
    """Return the partitions by natural ID, or else by number. Reject empty partitions."""
    if empty := [str(number) for number, part in enumerate(parts) if not len(part)]:
        raise BadDataError(f"partition {join_first(empty)} is empty; use fewer partitions")
    names = getattr(partitioner, "partition_id_to_natural_id", None) or {}
    return {names.get(number, number): part for number, part in enumerate(parts)}


def is_partitioner(value: Any) -> bool:
    """Return whether a value has the interface of Flower Datasets' `Partitioner`."""
    if isinstance(value, type) or not hasattr(value, "load_partition"):
        return False
    return "num_partitions" in dir(value)  # Reading the property fails without a dataset.


def lacks_dataset(value: Any) -> bool:
    """Return whether a value is a partitioner to which no dataset has been assigned."""
    if not is_partitioner(value):
        return False
    if hasattr(value, "is_dataset_assigned"):
        return not value.is_dataset_assigned()
    return getattr(value, "dataset", None) is None
