"""Recognize Python data that is already divided among clients.

With datasets a, b and c, `ClientFinder.find` accepts these forms:

- Divided by client first: [a, b, c], or {"north": (a_train, a_test), "south": (b_train, b_test)}.
- Divided by split first: ([a_train, b_train], [a_test, b_test]), or ([a_train, b_train], test) with
  a shared test set.
- A partitioner or a `FederatedDataset` of Flower Datasets.

The pairs (a, b) and [a, b] are a training and a test set, so they are not divided among clients.

The file works from the inside out. It first recognizes one client's data, then a collection of
clients, and then a training and a test collection. `ClientFinder.find` combines these steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from fedscale.data.custom._split_names import split_words, whole_split
from fedscale.data.custom.arrays import ARRAY_NAMES
from fedscale.data.custom.listing import choose_splits
from fedscale.data.custom.table import TESTS, TRAINS, BadDataError, join_first, name_key

_THREE_CLIENTS = (
    "the three datasets in the list are read as clients; if they are splits, pass "
    "data=(train, test)"
)


@dataclass
class Clients:
    """Each client's training and test data by its ID, and a test set that belongs to no client."""

    train: dict[Any, Any] = field(default_factory=dict)
    test: dict[Any, Any] = field(default_factory=dict)
    shared: Any = None
    notes: list[str] = field(default_factory=list)  # Messages for the user; empty ones are ignored.


def _is_empty(value: Any) -> bool:
    """Return whether a value is None, has length 0, or is a tuple of only such values."""
    parts = value if isinstance(value, tuple) else [value]
    with suppress(TypeError):  # A value without a length is not empty.
        return all(part is None or len(part) == 0 for part in parts)
    return False


def _length(value: Any) -> int:
    """Return the number of rows of an array or a list, or 0 for any other value."""
    shape: Any = getattr(value, "shape", ())
    if len(shape):
        return int(shape[0])
    return len(value) if isinstance(value, list) else 0


def _are_scalars(values: list[Any]) -> bool:
    """Return whether a list holds single values, to judge by its first entry."""
    if not values:
        return True
    first = values[0]
    return isinstance(first, int | float | str) or not _length(first)


def _splits_in(key: Any) -> set[str]:
    """Return the splits that a key names as separate words, such as {"train"} for "site_train"."""
    # `split_words` finds words such as "train" and "val". A result's attribute `split` is the word
    # in lower case, and `is_separate` says that no letter or digit touches it.
    return {word.split for word in split_words(str(key)) if word.is_separate}


def _names_arrays(value: Mapping[Any, Any]) -> bool:
    """Return whether a dictionary has keys for samples and for labels, as {"x": …, "y": …} does."""
    # `name_key` normalizes a name's spelling, and `ARRAY_NAMES` lists the usual names of each role.
    keys = {name_key(str(key)) for key in value}
    return all(keys & set(ARRAY_NAMES[role]) for role in ("samples", "labels"))


def _are_items(value: Any) -> bool:
    """Return whether a value is a list of (array, label) pairs, like `list(zip(x, y))`."""
    first = value[0] if isinstance(value, list) and value else None
    if not isinstance(first, tuple) or len(first) != 2:
        return False
    sample, label = first
    if not hasattr(sample, "shape"):
        return False
    return isinstance(label, int | float | str) or getattr(label, "ndim", 1) == 0


class _ItemList:
    """A list of (sample, label) pairs as a PyTorch-style dataset."""

    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> Any:
        return self.items[index]


def as_dataset(value: Any) -> Any:
    """Convert one client's data from a list to a form that `objects.read_clients` can read.

    A list of (sample, label) pairs becomes a dataset, and [samples, labels] becomes a tuple.
    """
    if not isinstance(value, list):
        return value
    return _ItemList(value) if _are_items(value) else tuple(value)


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
        # `join_first` lists the first few names for a message.
        raise BadDataError(f"partition {join_first(empty)} is empty; use fewer partitions")
    names = getattr(partitioner, "partition_id_to_natural_id", None) or {}
    return {names.get(number, number): part for number, part in enumerate(parts)}


def _from_federated_dataset(dataset: Any) -> Clients:
    """Return the partitions of a `FederatedDataset`. An unpartitioned test split is shared."""
    partitioners = dataset.partitioners  # one partitioner per name of a split
    # `choose_splits` picks the names of the training and the test split, each "" if there is none.
    # It also returns a note that lists the unused splits.
    train, test, note = choose_splits(partitioners)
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
    # `TESTS` lists the names of a test set, such as "test" and "val". The first split with such a
    # name is shared by all clients.
    for name in TESTS:
        if clients.shared is None and name != train:
            with suppress(ValueError, KeyError):  # The dataset has no such split.
                clients.shared = dataset.load_split(name)
    return clients


class _Sides(NamedTuple):
    """The training side and the test side of data that is divided by split first.

    In ([a_train, b_train], test), the training side is the list and the test side is `test`.
    """

    train: Any
    test: Any
    note: str = ""


class ClientFinder:
    """Finds the clients in an object; `is_dataset` recognizes one table, dataset or loader."""

    def __init__(self, is_dataset: Callable[[Any], bool]) -> None:
        self.is_dataset = is_dataset

    # Step 1: recognize the data of one client.

    def _may_end_with_labels(self, pair: tuple[Any, ...] | list[Any]) -> bool:
        """Return whether the second entry of a pair is of a type that can hold labels."""
        _, second = pair
        # A dataset, a tuple or a dictionary is a whole set of samples, as in (train, test).
        if self.is_dataset(second) or isinstance(second, tuple | Mapping):
            return False
        # A list holds labels in (x, [0, 1, 1]). It does not in (x, [array, array]), whose entries
        # are not single values, or in [x, [0, 1, 1]], where the pair itself is not a tuple.
        if isinstance(second, list):
            return isinstance(pair, tuple) and _are_scalars(second)
        return True  # For example, it is a NumPy array or a tensor.

    def _is_samples_and_labels(self, pair: tuple[Any, ...] | list[Any]) -> bool:
        """Return whether a pair is (samples, labels), as opposed to (train, test) for example."""
        if not self._may_end_with_labels(pair):
            return False
        samples, labels = pair
        # The samples may consist of several arrays, each of which needs one row per label.
        if isinstance(samples, Mapping):
            inputs = list(samples.values())
        elif isinstance(samples, tuple):
            inputs = list(samples)
        else:
            inputs = [samples]
        count = _length(labels)
        return count > 0 and {_length(array) for array in inputs} == {count}

    def _is_undivided(self, value: Any) -> bool:
        """Return whether a value is one set of samples, which has neither clients nor splits."""
        if isinstance(value, Mapping):  # as in {"x": samples, "y": labels}
            return _names_arrays(value) and all(map(_length, value.values()))
        if not isinstance(value, tuple | list):
            return self.is_dataset(value)
        if _are_items(value):  # as in [(sample, label), (sample, label), …]
            return True
        return len(value) == 2 and self._is_samples_and_labels(value)

    def _is_client_with_splits(self, value: Any) -> bool:
        """Return whether a value is like (a_train, a_test) or {"train": a_train, "test": a_test}.

        A sequence of three splits counts too, so that `_add_client` can reject it with a message.
        """
        if isinstance(value, Mapping):  # `TRAINS` lists the names of a training split.
            return any(name in value and self._is_undivided(value[name]) for name in TRAINS)
        is_short_sequence = isinstance(value, tuple | list) and len(value) in (2, 3)
        return is_short_sequence and all(map(self._is_undivided, value))

    def _is_client(self, value: Any) -> bool:
        """Return whether a value is one client's data, with or without splits."""
        return self._is_undivided(value) or self._is_client_with_splits(value)

    # Step 2: recognize a collection of clients, such as [a, b, c] or {"north": a, "south": b}. The
    # data of each client is a "member" of the collection.

    def _dictionary_members(self, value: Mapping[Any, Any]) -> dict[Any, Any] | None:
        """Return a dictionary's entries, or None if its keys cannot be the names of clients."""
        names_splits = any(_splits_in(key) & set(TRAINS) for key in value)
        if names_splits:  # as in {"train": …, "test": …}
            return None
        if _names_arrays(value):  # as in {"x": …, "y": …}
            return None
        return dict(value)

    def _sequence_members(self, value: tuple[Any, ...] | list[Any]) -> dict[Any, Any] | None:
        """Return a list's or tuple's entries by position, or None if they cannot be clients."""
        # A short tuple holds splits, as in (train, test) or (train, validation, test).
        if isinstance(value, tuple) and len(value) <= 3:
            return None
        # The value may be a long list of samples. To save time, only its start is tested.
        if not any(self._is_client(entry) for entry in value[:3]):
            return None
        return dict(enumerate(value))

    def _are_clients(self, members: dict[Any, Any]) -> bool:
        """Return whether there are at least two members, and each is the data of one client.

        Raises:
            BadDataError: the members are clients, but one of them has no samples.
        """
        non_clients = {key: entry for key, entry in members.items() if not self._is_client(entry)}
        num_clients = len(members) - len(non_clients)
        if num_clients < 2:
            return False
        if not non_clients:
            return True
        # In [a, b, []], the empty entry was meant to be a client. Any other kind of entry, as in
        # [a, b, 3], shows that the value is not a collection of clients.
        if all(map(_is_empty, non_clients.values())):
            names = join_first([str(key) for key in non_clients])
            raise BadDataError(f"client {names} has no samples; leave it out of the data")
        return False

    def _members(self, value: Any) -> dict[Any, Any] | None:
        """Return a collection's members by client ID, or None if the value is not a collection."""
        if is_partitioner(value):
            return _from_partitioner(value)
        if isinstance(value, Mapping):
            members = self._dictionary_members(value)
        elif isinstance(value, tuple | list):
            members = self._sequence_members(value)
        else:
            return None
        if members is not None and self._are_clients(members):
            return members
        return None

    def _add_client(self, clients: Clients, key: Any, member: Any) -> None:
        """Add the training data and any test data of one `member` to `clients`, under its `key`."""
        if self._is_undivided(member):  # The client has only training data.
            clients.train[key] = member
        elif isinstance(member, Mapping):  # as in {"train": a_train, "test": a_test}
            train_key, test_key, note = choose_splits([str(name) for name in member])
            clients.train[key] = member[train_key]
            if test_key:
                clients.test[key] = member[test_key]
            clients.notes.append(note)
        elif len(member) == 2:  # as in (a_train, a_test)
            clients.train[key], clients.test[key] = member
        else:
            raise BadDataError(
                f"client {key} has three splits, but only two are supported; pass (train, "
                "test), and set data.validation if you need a validation set"
            )

    def _from_members(self, members: Mapping[Any, Any]) -> Clients:
        """Sort the members of a collection into training and test data."""
        clients = Clients()
        for key, member in members.items():
            # In {"north": a, "south": b, "test": c}, c is the shared test set. `whole_split`
            # returns the key in lower case if all of it is the name of a split, and otherwise "".
            is_named_test = whole_split(str(key)) in TESTS
            if is_named_test and clients.shared is None and self._is_undivided(member):
                clients.shared = member
                continue
            # Any other key with such a word, such as "a_test", is ambiguous.
            if _splits_in(key) & set(TESTS):
                raise BadDataError(
                    f"{key} could be a client or a split; pass a dictionary of (train, test) pairs "
                    "by client"
                )
            self._add_client(clients, key, member)
        return clients

    # Step 3: recognize data that is divided by split first. In ([a, b, c], test), the outer level
    # has a training side, [a, b, c], and a test side. Each side may be a collection of clients.

    def _list_holds_sides(self, value: list[Any]) -> bool:
        """Return whether the two or three entries of a list are sides instead of clients.

        A tuple of that length always holds sides, but a list can hold either:

            [a, b, c]                   clients, because the first entry is a single dataset
            [[a, b, c, d], test]        sides, because the first entry can only be a collection
            [[a, b], [c, d], [e, f]]    three clients, each of the form [train, test]
            [[a, b], [c, d]]            an error, because both readings are plausible
        """
        first = value[0]
        first_may_be_collection = isinstance(first, list | Mapping) and self._members(first)
        if not first_may_be_collection:
            return False
        first_may_be_one_client = self._is_client(first)
        if not first_may_be_one_client:
            return True
        # The first entry, such as [a, b], is either two clients or one client's [train, test]. Only
        # two sides are supported, so three such entries must be clients.
        if len(value) == 3:
            return False
        raise BadDataError(
            "two lists of two datasets could be clients or splits; pass a dictionary of "
            "(train, test) pairs by client"
        )

    def _sides(self, value: Any) -> _Sides | None:
        """Return the training and the test side, or None if the outer level is not the splits."""
        if isinstance(value, Mapping):
            return self._dictionary_sides(value)
        if isinstance(value, tuple) and len(value) in (2, 3):
            return self._sequence_sides(value)
        if isinstance(value, list) and len(value) in (2, 3) and self._list_holds_sides(value):
            return self._sequence_sides(value)
        return None

    def _dictionary_sides(self, value: Mapping[Any, Any]) -> _Sides | None:
        """Return the sides of {"train": …, "test": …}, or None if no key names a training set."""
        train_key, test_key, note = choose_splits([str(key) for key in value])
        if not train_key:
            return None
        return _Sides(value[train_key], value.get(test_key), note)

    def _sequence_sides(self, splits: tuple[Any, ...] | list[Any]) -> _Sides | None:
        """Return the sides of (train, test), or None for (train, validation, test).

        Raises:
            BadDataError: there are three splits, and all of them are divided among clients.
        """
        if len(splits) == 2:
            return _Sides(train=splits[0], test=splits[1])
        if all(self._members(split) for split in splits):
            raise BadDataError(
                "three splits were passed for the clients, but only two are supported; pass "
                "data=(train, test), and set data.validation if you need a validation set"
            )
        return None

    def _test_sets(self, members: Mapping[Any, Any]) -> tuple[dict[Any, Any], bool]:
        """Return the test side's datasets by client, and whether any client has a pair of them."""
        # `_from_members` stores a client's only dataset in `train`, whatever its purpose. It uses
        # `test` only for the second dataset of a pair.
        parsed = self._from_members(members)
        return parsed.train, bool(parsed.test)

    def _from_sides(self, sides: _Sides) -> Clients | None:
        """Return the clients within the two sides, or None if the sides do not hold clients."""
        train_members = self._members(sides.train)
        if train_members is None:
            return None
        clients = self._from_members(train_members)
        clients.notes.append(sides.note)
        test_members = self._members(sides.test)
        if test_members is None:  # as in ([a_train, b_train], test)
            is_absent_or_shared = sides.test is None or self._is_undivided(sides.test)
            if not is_absent_or_shared:
                return None
            clients.shared = sides.test
            return clients

        test_sets, test_side_has_pairs = self._test_sets(test_members)
        # A member of a side is already one split, so it must not be a (train, test) pair itself.
        has_pairs_within_a_side = clients.test or test_side_has_pairs
        # Two lists are matched by position, so they must be equally long.
        are_lists = isinstance(sides.train, list) and isinstance(sides.test, list)
        are_unequal_lists = are_lists and len(train_members) != len(test_members)
        if has_pairs_within_a_side or are_unequal_lists:
            raise BadDataError(
                f"the data of {len(train_members):,} training clients cannot be paired with that "
                f"of {len(test_members):,} test clients; pass a dictionary of (train, test) pairs "
                "by client"
            )
        clients.test = test_sets
        return clients

    # The last two methods combine the steps for the value that the user has passed.

    def _is_train_test_list(self, value: Any) -> bool:
        """Return whether the user's value is [train, test], which is not divided among clients.

        Step 2 would take such a list for two clients. That is right only if its entries have splits
        of their own, as in [(a_train, a_test), (b_train, b_test)].
        """
        # A partitioner holds clients even if its class derives from `list`.
        is_plain_list = isinstance(value, list) and not is_partitioner(value)
        return is_plain_list and len(value) == 2 and not self._is_client_with_splits(value[0])

    def find(self, value: Any) -> Clients | None:
        """Return the clients' data, or None if the value is not divided among clients.

        Raises:
            BadDataError: it is unclear which parts are clients and which are splits.
        """
        is_federated_dataset = hasattr(value, "load_partition") and hasattr(value, "load_split")
        if is_federated_dataset:
            return _from_federated_dataset(value)
        sides = self._sides(value)
        if sides is not None:
            return self._from_sides(sides)
        if self._is_train_test_list(value):
            return None

        # The clients are the outer level, as in {client: (train, test)}.
        members = self._members(value)
        if members is None:
            return None
        clients = self._from_members(members)
        # The user may have meant [a, b, c] as [train, validation, test].
        if isinstance(value, list) and len(value) == 3 and not clients.test:
            clients.notes.append(_THREE_CLIENTS)
        return clients
