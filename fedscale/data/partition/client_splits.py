"""Divide the training set into public data and each client's training and held-out samples.

A run has M clients that train, and may have N unseen clients, which are only evaluated.
`partition_clients` sets aside the public samples, divides the rest among these M + N clients, and
then holds out some of each client's samples. Three settings hold out samples:

- `data.local_test` gives all M + N clients a held-out set, on which they are evaluated.
- `data.validation`, for hyperparameter tuning, replaces that set by a second one.
- Early stopping takes a further set from the M clients that train, to choose a round. This set,
  and not the previous one, is what the attribute and the argument `validation` refer to.

The samples are described by a `Partition`, which is a sequence of parts. Each part is an array of
sample indices, and `indices` is the concatenation of all parts. A slice of a `Partition` is another
`Partition`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import numpy as np

from fedscale.core import seeds
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.component import Data
from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition
from fedscale.data.partition.relations import Relations


class ClientPartition(Partition):
    """The training samples of the M clients that train, with the samples that are kept from them.

    As a `Partition`, this object has only the M training parts, so code that knows nothing about
    held-out samples can use it like any other partition. The attributes hold everything else. In
    them, the N unseen clients have the IDs M to M + N − 1.

    Attributes:
        training: the training samples of all M + N clients.
        held_out: the samples on which each of the M + N clients is evaluated, normally its local
            test set.
        validation: the samples of the M clients on which early stopping chooses a round. It has no
            parts in a run without early stopping.
        groups: the group of each of the M + N clients. The clients of a group share a distribution
            shift, such as a rotation of their images.
    """

    def __init__(
        self, training: Partition, held_out: Partition, validation: Partition, data: Data, seed: int
    ) -> None:
        seen = training[: data.clients]
        super().__init__(seen.indices, seen.offsets)
        self.training = training
        self.held_out = held_out
        self.validation = validation
        # `assign` divides a number of clients equally among the groups, and returns each client's
        # group. It is called separately for the M clients that train and the N unseen ones.
        counts = len(seen), len(training) - len(seen)
        self.groups = np.concatenate([data.client_shift.assign(count, seed) for count in counts])


def partition_clients(data: Data, train: Split, seed: int, validation: float = 0) -> Partition:
    """Return the training samples of a run's clients.

    The result is a `ClientPartition` if clients hold out samples or have distribution shifts.
    `validation` is the fraction that they hold out for early stopping, unless the data has
    validation files.

    Raises:
        ValueError: the settings cannot be satisfied with these samples.
    """
    has_validation_files = train._validates is not None
    early_stopping_fraction = 0 if has_validation_files else validation
    splits = data.client_splits
    holds_out_samples = splits.local_test or splits.public_size or validation
    if not holds_out_samples and not data.client_shift.active:
        return data.partition_of(train, seed)  # This applies just the scheme `data.partition`.

    def all_parts(examples: Split) -> Partition:
        """Return the training, held-out and early-stopping parts, in that order."""
        training_and_held_out = _training_and_held_out_parts(data, examples, seed)
        return _with_early_stopping_parts(
            training_and_held_out, data, seed, early_stopping_fraction, examples._relations
        )

    # For most datasets, `train.partition(all_parts)` simply returns `all_parts(train)`. A tokenized
    # dataset instead calls the function on its whole texts, and then replaces each text by its
    # token sequences, so that no text is divided between training and evaluation.
    parts = train.partition(all_parts)

    # `train.partition` handles only a single `Partition`, which is now cut into the three kinds of
    # parts. With M = 3 and N = 1, these are the parts 0 to 3, 4 to 7, and 8 to 10.
    all_clients = data.clients + splits.unseen_clients  # M + N
    early_stopping_parts = parts[2 * all_clients :]
    if validation and has_validation_files:
        early_stopping_parts = _deal_validation_files(data, train, parts[: data.clients], seed)
    return ClientPartition(
        training=parts[:all_clients],
        held_out=parts[all_clients : 2 * all_clients],
        validation=early_stopping_parts,
        data=data,
        seed=seed,
    )


def _deal_validation_files(data: Data, train: Split, parts: Partition, seed: int) -> Partition:
    """Divide the samples of the validation files among the clients that train on `parts`.

    A natural client gets its own samples. Any other sample goes to the client of a random training
    sample of its class, so that a client validates on its own label distribution.
    """
    assert train._validates is not None
    rows = np.flatnonzero(train._validates)
    trainers = np.repeat(np.arange(len(parts)), parts.sizes)
    training_labels = train.labels[parts.indices]
    rng = seeds.component_stream(seed, "<validation files>")
    owners = np.empty(len(rows), np.int64)
    for positions in partitioning.group_rows(train.labels[rows]):
        candidates = trainers[training_labels == train.labels[rows[positions[0]]]]
        owners[positions] = rng.choice(candidates if len(candidates) else trainers, len(positions))
    if data._keeps_natural_clients and train.clients is not None:
        part_of_client = np.full(train.clients.max() + 1, -1)  # −1 if the run has not selected it
        part_of_client[train.clients[parts.indices]] = trainers
        named = train.clients[rows]
        owners = np.where(named >= 0, part_of_client[named], owners)
    is_dealt = owners >= 0
    order = np.argsort(owners[is_dealt], kind="stable")
    sizes = np.bincount(owners[is_dealt], minlength=len(parts))
    return Partition.from_sizes(rows[is_dealt][order], sizes)


def _training_and_held_out_parts(data: Data, train: Split, seed: int) -> Partition:
    """Return the M + N training parts, followed by the M + N held-out parts."""
    splits = data.client_splits
    parts = _partition_private(data, train, seed)
    _check_disjoint(data, parts)
    if splits.unseen_clients:
        parts = _move_unseen_last(parts, data, seed)
    if not splits.local_test:
        # The held-out parts are empty. For example, the sizes [5, 3] become [5, 3, 0, 0].
        return Partition.from_sizes(parts.indices, np.pad(parts.sizes, (0, len(parts))))
    _check_sizes(data, parts.sizes)
    rng = seeds.component_stream(seed, "<local test>")
    relations = train._relations
    training, held_out = relations.hold_out_per_client(parts, splits.local_test, rng)
    if data.validation:  # Tuning must not see the local test sets, so they are discarded.
        training, held_out = relations.hold_out_per_client(training, data.validation, rng)
    return _joined(training, held_out)


def _check_disjoint(data: Data, parts: Partition) -> None:
    """Reject overlapping parts if samples are held out or shifted per client."""
    needs_disjoint_parts = data.client_splits.local_test or data.client_shift.active
    is_custom_scheme = bool(data.origin)  # Only a custom scheme can make parts overlap.
    if needs_disjoint_parts and is_custom_scheme and np.bincount(parts.indices).max(initial=0) > 1:
        raise ValueError(
            f"{data.as_setting}: some samples belong to several clients, so they cannot be "
            "held out or shifted per client; assign each sample to at most one client"
        )


def _partition_private(data: Data, train: Split, seed: int) -> Partition:
    """Divide the samples that are not public among all M + N clients."""
    everyone = data.with_unseen_clients()  # In these settings, `clients` is M + N.
    if not data.client_splits.public_size:
        return everyone.partition_of(train, seed)
    private = np.delete(np.arange(len(train)), _draw_public(data, train, seed))
    parts = everyone.partition_of(train.at(private), seed)
    # The parts hold positions in `private`, which are converted back to indices into `train`.
    return Partition(private[parts.indices], parts.offsets)


def _draw_public(data: Data, train: Split, seed: int) -> np.ndarray:
    """Return the sorted indices of the public samples, which depend only on the seed and sizes."""
    size = data.client_splits.public_size
    if size >= len(train):
        raise ValueError(
            f"data.public={size}: the training set has only {len(train):,} samples, so none would "
            "remain for the clients; use a smaller number or the name of another dataset"
        )
    rng = seeds.component_stream(seed, "<public data>")
    return train._relations.draw(len(train), size, rng)


def _move_unseen_last(parts: Partition, data: Data, seed: int) -> Partition:
    """Choose the N unseen clients at random, and move their parts to the end."""
    # The parts are ordered by domain (source dataset), so the last N would not be representative.
    order = seeds.component_stream(seed, "<unseen clients>").permutation(len(parts))
    seen, unseen = np.split(order, [data.clients])
    return parts[np.concatenate([np.sort(seen), np.sort(unseen)])]


def _check_sizes(data: Data, sizes: np.ndarray) -> None:
    """Reject a client that is too small to split into a training and a test set."""
    # With natural clients or `allow_empty`, such a client only trains and is not scored.
    allows_small_clients = data.key == "natural" or getattr(data, "allow_empty", False)
    if sizes.min() < 2 and not allows_small_clients:
        remedy = "set data.min_size=2 or more" if hasattr(data, "min_size") else "use fewer clients"
        raise ValueError(
            f"data.local_test={data.local_test:g}: {np.count_nonzero(sizes < 2):,} of "
            f"{len(sizes):,} clients have fewer than 2 samples, too few to split into a training "
            f"and a test set; {remedy}"
        )


def _with_early_stopping_parts(
    parts: Partition, data: Data, seed: int, fraction: float, relations: Relations
) -> Partition:
    """Move a `fraction` of each of the first M parts to M new parts at the end, for early stopping.

    `parts` has the training and the held-out parts, and is returned unchanged if the fraction is 0.
    """
    if not fraction:
        return parts
    rng = seeds.component_stream(seed, "<early stopping>")
    training, early_stopping = relations.hold_out_per_client(parts[: data.clients], fraction, rng)
    is_custom_scheme = bool(data.origin)  # Only a custom scheme can make parts overlap.
    if is_custom_scheme and np.isin(early_stopping.indices, training.indices).any():
        raise ValueError(
            f"{data.as_setting}: some samples belong to several clients, so early stopping cannot "
            "hold them out; assign each sample to at most one client"
        )
    # The unseen clients' training parts and all held-out parts stay as they are.
    unchanged = parts[data.clients :]
    return _joined(training, unchanged, early_stopping)


def _joined(*partitions: Partition) -> Partition:
    """Return one partition with the parts of all `partitions`, in order."""
    indices = np.concatenate([parts.indices for parts in partitions])
    return Partition.from_sizes(indices, np.concatenate([parts.sizes for parts in partitions]))


def public_rows(data: Data, train: Split, seed: int) -> np.ndarray:
    """Return the sorted indices of the training samples that `data.public` keeps from clients."""

    def public_part(examples: Split) -> Partition:
        """Return a partition whose only part is the public samples."""
        return Partition.of([_draw_public(data, examples, seed)])

    # As in `partition_clients`, `train.partition` makes a tokenized dataset draw whole texts. Both
    # functions therefore set aside the same samples.
    return train.partition(public_part)[0]


def shift_training_set(data: Data, dataset: Dataset, parts: Partition, seed: int) -> Dataset:
    """Return the dataset as the clients see it, with each group's shift applied to its samples."""
    shift = data.client_shift
    classes = dataset.num_classes
    if not (shift.active and len(parts.indices)):  # A saved model is rebuilt without samples.
        return dataset
    assert isinstance(parts, ClientPartition)
    sample_groups = np.zeros(len(dataset.train), np.int32)  # Each sample gets its client's group.
    for partition in (parts.training, parts.held_out, parts.validation):
        client_groups = parts.groups[: len(partition)]  # `validation` lacks the unseen clients.
        sample_groups[partition.indices] = np.repeat(client_groups, partition.sizes)
    # Rotations and label permutations affect all samples, but label noise only the training ones.
    train = shift.apply(dataset.train, sample_groups, classes)
    train = shift.add_noise(train, parts.training.indices, sample_groups, classes, seed)
    return replace(dataset, train=train)


def client_names(data: Data, dataset: Dataset, parts: Partition) -> list[str]:
    """Return the name of each client that trains, or [] unless the clients are natural.

    Natural clients are those that the data itself defines, such as writers or hospitals. A run may
    use a random selection of them, so each one is identified by its samples. A selected client
    without samples gets the name "".
    """
    names = np.asarray(dataset.client_names)
    if not (data._keeps_natural_clients and len(names)) or dataset.train.clients is None:
        return []
    name_indices = _natural_client_indices(parts, dataset.train.clients, len(names))
    texts = [str(name) for name in names.tolist()]
    return ["" if index == -1 else texts[index] for index in name_indices.tolist()]


def _natural_client_indices(
    parts: Partition, client_of_sample: np.ndarray, num_natural: int
) -> np.ndarray:
    """Return the natural client to which each part belongs, or -1 if that is unknown.

    The dataset has `num_natural` clients.
    """
    # A run that uses all natural clients keeps their order, which also identifies the empty parts.
    uses_all_clients = len(parts) == num_natural
    client_of_part = np.arange(len(parts)) if uses_all_clients else np.full(len(parts), -1)
    # A part that has samples belongs to the owner of its first one. `offsets[:-1]` says where each
    # part starts in `indices`.
    has_samples = parts.sizes > 0
    first_samples = parts.indices[parts.offsets[:-1][has_samples]]
    client_of_part[has_samples] = client_of_sample[first_samples]
    return client_of_part


def client_columns(data: Data, parts: Partition, ids: np.ndarray) -> dict[str, np.ndarray]:
    """Return the columns that client splits and shifts add to the `clients` table."""
    columns = {}
    if data.client_splits.local_test:
        columns["held_out_samples"] = cast(ClientPartition, parts).held_out.sizes[ids]
    if data.client_shift.active:
        columns["group"] = cast(ClientPartition, parts).groups[ids]
    return columns


def unscored_warning(data: Data, parts: ClientPartition) -> str:
    """Return the warning about clients that have no held-out samples."""
    return (
        f"data.local_test={data.local_test:g}: {np.count_nonzero(parts.held_out.sizes == 0):,} of "
        f"{len(parts.held_out):,} clients are too small to split, so they are not scored"
    )


def check_evaluated(data: Data, parts: Partition, evaluated: np.ndarray) -> None:
    """Raise a ValueError if none of the evaluated clients has held-out samples to be scored on."""
    if not data.client_splits.local_test:
        return
    held_out_sizes = cast(ClientPartition, parts).held_out.sizes[evaluated]
    if not held_out_sizes.any():
        # A client needs a training sample and a test sample. Hyperparameter tuning, which sets
        # `data.validation`, holds out a third one.
        min_samples = 3 if data.validation else 2
        unit = "groups" if data.read_options._grouping else "samples"
        raise ValueError(
            f"data.local_test={data.local_test:g}: every evaluated client has fewer than "
            f"{min_samples} {unit}, too few to split; use fewer clients"
        )


def check_validated(parts: Partition, evaluated: np.ndarray) -> None:
    """Raise a ValueError if none of the evaluated clients has samples for early stopping."""
    if not cast(ClientPartition, parts).validation.sizes[evaluated].any():
        raise ValueError(
            "early_stopping: no evaluated client has enough training samples to hold out some for "
            "validation; use fewer clients, or smaller groups if you have set data.group_by"
        )
