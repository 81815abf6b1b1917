"""Built-in schemes for partitioning a dataset among clients, IID and non-IID.

A scheme implements one of three methods of `Data`. `_partition_domain` divides a single domain,
which is one of the source datasets that a dataset may combine. `_partition_samples` divides all
samples at once, and `_partition_split` also sees their natural clients. Each returns a `Partition`,
which holds every client's sample indices. Most label-skew schemes first fill a (clients, classes)
table of sample counts. `top_up` then moves counts from the largest clients to those below the
minimum size, `floor`, and `assign_samples` deals out the samples.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field, model_validator

from fedscale.core import seeds
from fedscale.core.part import Count, NotNegative, Part, Positive
from fedscale.data import catalogue
from fedscale.data.component import Data
from fedscale.data.custom.folders.layout import as_settings
from fedscale.data.custom.metadata import ARRAYS_PREFIX
from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition

__all__ = [
    "IID",
    "Data",
    "Dirichlet",
    "DirichletPerClass",
    "Extreme",
    "LabelsPerClient",
    "LogNormal",
    "Natural",
]

REDRAWS = 100
"""How often a Dirichlet partition is drawn again while some client has too few samples."""
MAX_CLIENTS_TO_REDRAW = 20_000
"""With more clients in a domain, redrawing a Dirichlet partition is slow and rarely helps."""
LARGE_POPULATION = 20_000
"""With `allow_empty`, up to this many clients are accepted however small the dataset is."""
MAX_CLIENTS_PER_SAMPLE = 10
"""A larger population may exceed the number of training samples by at most this factor."""
OWNER_FRACTION = 0.99
"""Fraction of each class that `extreme` assigns to the clients that own the class."""

log = logging.getLogger(__name__)


@cache
def _warn_once(message: str, *values: int | str) -> None:
    """Log a warning once per process, although the runs of a sweep repeat the same partition."""
    log.warning(message, *values)


# This is the base class of the schemes that have the setting `allow_empty`.
class _MayBeEmpty(Data):
    allow_empty: bool = False
    """Allow clients without any training samples."""

    @property
    def floor(self) -> int:
        """The minimum number of samples per client, which is 0 with `allow_empty`."""
        if self.allow_empty:
            return 0
        return self.least  # `Data.least` is 1, and only the Dirichlet schemes override it.

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Raise a ValueError if there are too few training samples for the number of clients.

        `sizes` has the number of training samples of each source dataset in `domains`. With
        `allow_empty`, some clients may get no samples.
        """
        # `Data.check_sizes` checks that every domain has a client, and that it has enough samples
        # for its clients. Only the first check applies if clients may be empty.
        if self.allow_empty:
            unlimited_sizes = [10**12] * len(sizes)  # These sizes always pass the second check.
            super().check_sizes(domains, unlimited_sizes)
        else:
            super().check_sizes(domains, sizes)
        self._check_mostly_empty(sum(sizes))

    def _check_mostly_empty(self, samples: int) -> None:
        limit = max(LARGE_POPULATION, MAX_CLIENTS_PER_SAMPLE * samples)
        if self.clients > limit:
            raise ValueError(
                f"data.clients={self.clients}: with {samples:,} training samples, almost all "
                f"clients would be empty; use at most {limit:,} clients, or a larger dataset such "
                "as data.name=synthetic"
            )


class Dirichlet(_MayBeEmpty):
    """Label skew: each client's class proportions are drawn from a Dirichlet distribution."""

    key: ClassVar[str] = "dirichlet"

    alpha: Positive = 0.1
    """Dirichlet concentration α. Smaller values give each client fewer classes (more non-IID)."""
    min_size: Annotated[int, Field(ge=0, le=10**9)] = 2
    """Minimum number of training samples per client."""

    @property
    def least(self) -> int:  # type: ignore[override]
        """The minimum number of training samples per client: `min_size`, but at least 1."""
        # Even with `min_size=0`, a client can be empty only if `allow_empty` is set.
        return max(1, self.min_size)

    def _partition_domain(
        self, labels: np.ndarray, clients: int, seed: int, domain: int
    ) -> Partition:
        """Draw each client's number of samples of each class, and assign samples to match.

        If some clients have too few samples even in the best draw, the largest clients give up the
        missing samples.
        """
        indices_by_class, rng = partitioning.shuffle_by_class(
            labels, clients, self.floor, seed, domain
        )
        class_sizes = np.array([len(indices) for indices in indices_by_class])
        counts, deficit = self._draw_best_counts(class_sizes, clients, rng)
        if deficit:
            _warn_once(
                "data.partition=%s: some clients of domain %d fell below data.min_size=%d; "
                "moved %d of %d samples to them from the largest clients",
                self.key, domain, self.floor, deficit, len(labels),
            )  # fmt: skip
        counts_with_minimum = partitioning.top_up(counts, self.floor)
        return partitioning.assign_samples(counts_with_minimum, indices_by_class)

    def _draw_best_counts(
        self, class_sizes: np.ndarray, clients: int, rng: np.random.Generator
    ) -> tuple[partitioning.Table, int]:
        """Redraw the table of sample counts until every client has at least `floor` samples.

        The number of redraws is limited, so this may fail. Return the best table and its deficit,
        which is the total number of samples that the clients lack. For example, clients with 0, 1
        and 9 samples have a deficit of 3 if `floor` is 2.
        """
        best = self._draw_counts(class_sizes, clients, rng)
        deficit = partitioning.count_deficit(best, self.floor)
        redraws = REDRAWS if clients <= MAX_CLIENTS_TO_REDRAW else 0
        for _ in range(redraws):
            if not deficit:
                break
            drawn = self._draw_counts(class_sizes, clients, rng)
            if partitioning.count_deficit(drawn, self.floor) < deficit:
                best = drawn
                deficit = partitioning.count_deficit(drawn, self.floor)
        return best, deficit

    def _draw_counts(
        self, class_sizes: np.ndarray, clients: int, rng: np.random.Generator
    ) -> partitioning.Table:
        """Draw a table (clients, classes) of sample counts.

        Each client draws its weights for all classes from Dirichlet(α). A class is then divided in
        proportion to the weights that the clients have for it.
        """
        return partitioning.dirichlet_counts(class_sizes, clients, self.alpha, rng)


class DirichletPerClass(Dirichlet):
    """Label and quantity skew, as in NIID-Bench: one Dirichlet draw divides each class.

    Clients that already have an equal share of the samples are skipped.
    """

    key: ClassVar[str] = "dirichlet_per_class"

    def _draw_counts(
        self, class_sizes: np.ndarray, clients: int, rng: np.random.Generator
    ) -> partitioning.Table:
        """Draw the table with one Dirichlet(α) draw per class, instead of one per client."""
        return partitioning.per_class_dirichlet_counts(class_sizes, clients, self.alpha, rng)


class Extreme(_MayBeEmpty):
    """Extreme label skew: 99 % of each class goes to one client or a few clients."""

    key: ClassVar[str] = "extreme"

    def _partition_domain(
        self, labels: np.ndarray, clients: int, seed: int, domain: int
    ) -> Partition:
        """Give 99 % of each class to randomly chosen "owner" clients and 1 % to the other clients.

        With more clients than classes, several owners share a class equally; with fewer, a client
        owns several classes. The 1 % is divided in proportions drawn from Dirichlet(1).
        """
        indices_by_class, rng = partitioning.shuffle_by_class(
            labels, clients, self.floor, seed, domain
        )
        client_order = rng.permutation(clients)
        class_order = rng.permutation(len(indices_by_class))
        counts = np.zeros((clients, len(indices_by_class)), np.int64)
        for position, class_index in enumerate(class_order):
            class_size = len(indices_by_class[class_index])
            # The shuffled clients and classes are matched round-robin.
            if clients > len(class_order):
                # With 5 clients and 2 classes, the owners are at the positions 0, 2, 4 and 1, 3.
                owners = client_order[position :: len(class_order)]
            else:
                owners = client_order[[position % clients]]
            others = np.delete(np.arange(clients), owners)
            for_others = round((1 - OWNER_FRACTION) * class_size) if len(others) else 0
            # `apportion` divides an integer in proportion to the given weights.
            counts[owners, class_index] = partitioning.apportion(
                class_size - for_others, np.ones(len(owners))
            )
            if len(others):
                counts[others, class_index] = partitioning.apportion(
                    for_others, rng.dirichlet(np.ones(len(others)))
                )
        if deficit := partitioning.count_deficit(counts, self.floor):
            _warn_once(
                "data.partition=extreme: some classes of domain %d have too few samples; "
                "moved %d of %d samples from the largest clients to the empty ones",
                domain, deficit, len(labels),
            )  # fmt: skip
        counts_with_minimum = partitioning.top_up(counts, self.floor)
        return partitioning.assign_samples(counts_with_minimum, indices_by_class)


class LabelsPerClient(Data):
    """Pathological label skew: every client has samples of a fixed number of classes."""

    key: ClassVar[str] = "labels_per_client"

    labels_per_client: Count = 3
    """Number of classes per client."""

    def check_domain(self, domain: catalogue.Domain, clients: int) -> None:
        """Check that a domain (source dataset) can give each client `labels_per_client` classes.

        The clients must also be numerous enough to cover every class between them.
        """
        self._check_classes(domain.classes, clients)

    def _check_classes(self, classes: int, clients: int) -> None:
        k = self.labels_per_client
        if k > classes:
            raise ValueError(
                f"data.labels_per_client={k}: the dataset that a client draws from has only "
                f"{classes} classes; choose a value from 1 to {classes}"
            )
        if clients * k < classes:
            raise ValueError(
                f"data.labels_per_client={k}: the {clients} clients that share a dataset can cover "
                f"only {clients * k} of {classes} classes; increase this setting or data.clients "
                "so that every class has a client"
            )

    def _partition_domain(
        self, labels: np.ndarray, clients: int, seed: int, domain: int
    ) -> Partition:
        """Split each class into equal shards and give every client `labels_per_client` shards.

        A client's shards come from different classes. Larger classes are split into more shards, so
        that the clients get similar numbers of samples.
        """
        indices_by_class, rng = partitioning.shuffle_by_class(labels, clients, 1, seed, domain)
        class_sizes = np.array([len(indices) for indices in indices_by_class])
        k = self.labels_per_client
        self._check_classes(len(class_sizes), clients)
        # A class has at most one shard per client, and at most one per sample.
        max_shards = np.minimum(clients, class_sizes)
        if max_shards.sum() < clients * k:
            raise ValueError(
                f"data.labels_per_client={k}: {clients} clients need {clients * k} shards "
                f"(non-empty subsets of one class), but the {len(class_sizes)} classes have "
                f"enough samples for only {max_shards.sum()}; increase data.train_size or lower "
                "data.clients"
            )
        shards_per_class = _allot_shards(class_sizes, max_shards, clients * k)
        client_order = rng.permutation(clients)
        # The first k slots belong to client_order[0], the next k to client_order[1], and so on.
        class_of_slot = _choose_classes(shards_per_class, clients, k, rng)
        slots_by_class = partitioning.group_rows(class_of_slot)
        counts = np.zeros((clients, len(class_sizes)), np.int64)
        for class_index, slots in enumerate(slots_by_class):
            owners = client_order[slots // k]
            class_size = int(class_sizes[class_index])
            counts[owners, class_index] = partitioning.apportion(class_size, np.ones(len(slots)))
        return partitioning.assign_samples(counts, indices_by_class)


def _allot_shards(class_sizes: np.ndarray, limits: np.ndarray, total_shards: int) -> np.ndarray:
    """Decide into how many shards each class is split, in proportion to its size.

    The counts sum to `total_shards`, and class c gets between 1 and `limits[c]`. Rounding follows
    the D'Hondt (highest averages) method.
    """
    # Every class starts with one shard. Each further shard goes to the class whose shards are then
    # the largest. The comments below follow an example with the sizes [60, 40], the limits [3, 3]
    # and a total of 5 shards, of which 3 are further shards.
    further_shards = total_shards - len(class_sizes)
    # A class that has j shards competes for its next one with the priority size / j. In the
    # example, the priorities are [60, 30] for the first class and [40, 20] for the second.
    priorities_by_class = [
        size / np.arange(1, limit) for size, limit in zip(class_sizes, limits, strict=True)
    ]
    # The highest priorities win. For [60, 30, 40, 20], the mask is [True, True, True, False].
    wins = partitioning.select_largest(np.concatenate(priorities_by_class), further_shards)
    # Splitting the mask by class gives [True, True] and [True, False], and so 3 and 2 shards.
    class_boundaries = np.cumsum(limits - 1)[:-1]
    wins_by_class = np.split(wins, class_boundaries)
    return np.array([1 + class_wins.sum() for class_wins in wins_by_class])


def _choose_classes(
    shards_per_class: np.ndarray, clients: int, k: int, rng: np.random.Generator
) -> np.ndarray:
    """Choose k distinct classes per client; return the class indices, flattened to (clients · k,).

    `shards_per_class[c]` is the number of clients that must get class c. Each client in turn takes
    the k classes with the most shards left, with ties broken at random. This always succeeds,
    because no class ever has more shards left than there are clients left.
    """
    shards_left = shards_per_class.tolist()
    chosen = []
    clients_per_draw = 256
    for start in range(0, clients, clients_per_draw):
        noise = rng.random((min(clients_per_draw, clients - start), len(shards_per_class)))
        # Sorting a row of noise gives one client a random order of the classes.
        for class_order in np.argsort(noise, axis=1, kind="stable").tolist():
            # The sort is stable, so the random order breaks the ties.
            class_order.sort(key=shards_left.__getitem__, reverse=True)
            for label in class_order[:k]:
                shards_left[label] -= 1
                chosen.append(label)
    return np.array(chosen)


class IID(_MayBeEmpty):
    """IID partition: the samples of all source datasets are shuffled and divided equally."""

    key: ClassVar[str] = "iid"

    def _partition_samples(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Partition:
        # The per-class shuffle is unused, but it advances the stream that defines the partition.
        rng = partitioning.shuffle_by_class(labels, self.clients, self.floor, seed, 0)[1]
        size, extra = divmod(len(labels), self.clients)
        # The first `extra` clients get one more sample.
        client_sizes = size + (np.arange(self.clients) < extra)
        shuffled_indices = rng.permutation(len(labels))
        return partitioning.sort_rows(Partition.from_sizes(shuffled_indices, client_sizes))

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Raise a ValueError if there are too few training samples for the number of clients.

        `sizes` has the number of training samples of each source dataset in `domains`. With
        `allow_empty`, some clients may get no samples.
        """
        if self.clients > sum(sizes) and not self.allow_empty:
            raise ValueError(
                f"data.clients={self.clients}: there are more clients than the {sum(sizes)} "
                "training samples; lower data.clients or use more data"
            )
        self._check_mostly_empty(sum(sizes))


class LogNormal(Data):
    """Quantity skew: client sizes are log-normal, and samples are assigned at random."""

    key: ClassVar[str] = "lognormal"

    sigma: NotNegative = 1.0
    """Standard deviation of the logarithm of the client sizes; 0 gives equal sizes."""
    min_size: Annotated[int, Field(ge=0, le=10**9)] = 1
    """Number of samples that every client gets before the rest is divided log-normally."""

    def _partition_samples(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Partition:
        partitioning.check_enough_samples(len(labels), self.clients, self.min_size)
        rng = seeds.stream(seed, "partition")
        log_weights = self.sigma * rng.standard_normal(self.clients)
        remaining = len(labels) - self.clients * self.min_size
        # Only the weights' ratios matter, so subtracting the maximum merely prevents overflow.
        weights = np.exp(log_weights - log_weights.max())
        client_sizes = self.min_size + partitioning.apportion(remaining, weights)
        shuffled_indices = rng.permutation(len(labels))
        return partitioning.sort_rows(Partition.from_sizes(shuffled_indices, client_sizes))

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Check that every client can get `min_size` samples."""
        partitioning.check_enough_samples(sum(sizes), self.clients, max(1, self.min_size))


class Natural(Data):
    """Natural partition: clients are given by the data, such as writers, users or hospitals."""

    key: ClassVar[str] = "natural"
    # This flag tells `Data` that the clients come from the dataset. For example, subfolders that
    # could be either classes or clients are then read as clients.
    _keeps_natural_clients: ClassVar[bool] = True

    clients: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Number of clients, sampled with the run's seed; 0 uses all that have training samples."""

    # Two settings keep some of the data's clients out of training. Suppose that the data has 100
    # clients. If `data.test_client` names 2 of them as the test set, 98 are available for the run.
    # If `data.unseen_clients` then reserves 10 of those for evaluation, 88 can train.
    # The property `client_splits` of `Data` holds both settings.

    @property
    def _available_clients(self) -> int:
        """The number of the data's clients that are not test clients; 0 without client IDs."""
        metadata = self.dataset_metadata  # None for built-in images and for unavailable data
        if not metadata:
            return 0
        return metadata.clients - len(self._test_clients())

    @model_validator(mode="after")
    def _derive_clients(self) -> Natural:
        """If the user has asked for all clients, set `clients` to the number that can train."""
        metadata = self.dataset_metadata
        # The synthetic dataset generates as many clients as `clients` asks for.
        if not metadata or self._synthetic:
            return self
        clients_in_data = metadata.clients
        asks_for_all = self.clients in (0, clients_in_data)
        if not asks_for_all:
            return self
        unseen = self.client_splits.unseen_clients
        if 0 < self._available_clients <= unseen:
            raise ValueError(
                f"data.unseen_clients={unseen}: {self.name} has only "
                f"{clients_in_data} clients, so none would train; use a smaller number"
            )
        # The settings are frozen, so the count is written to `__dict__`. Pydantic must not list it
        # among the fields that the user has set.
        self.__dict__["clients"] = max(0, self._available_clients - unseen)
        self.model_fields_set.discard("clients")
        return self

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the data settings that carry over when a user overrides a configuration.

        `old` is the previous data configuration, `found` holds the settings that would carry over
        by default, and `new` holds the overrides. The number of clients also carries over, unless
        the dataset changes.
        """
        overrides = new
        inherited = super().inherit(old, found, overrides)
        changes_dataset = "name" in overrides
        if changes_dataset or not isinstance(old, Natural) or old._synthetic:
            return inherited

        # Suppose that all 100 clients trained, and the user now sets `unseen_clients=10`. Keeping
        # `clients=100` would need 110 clients. It is reset to 0, from which 90 is derived.
        training_and_unseen = old.with_unseen_clients().clients
        used_all_clients = training_and_unseen == old._available_clients
        changes_held_out_clients = "unseen_clients" in overrides or "test_client" in overrides
        if used_all_clients and changes_held_out_clients:
            return {**inherited, "clients": 0}
        return {**inherited, "clients": old.clients}

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Raise a ValueError if the data has too few client IDs or `data.train_size` is set."""
        available = self._available_clients
        if not available:
            remedy = "set data.client to their column"
            if self.name.startswith(ARRAYS_PREFIX):  # The data was passed as Python objects.
                remedy = (
                    "pass a dictionary with one dataset per client (two in a list are a training "
                    "and a test set), set data.client=COLUMN"
                )
            elif self.dataset_metadata and self.dataset_metadata.client_layouts:
                # These values of `data.layout` would read client IDs from the file paths.
                remedy = f"set {as_settings(self.dataset_metadata.client_layouts)}"
            # Only a user's dataset, which has a content hash, can be given client IDs.
            for_custom_data = f"{remedy}, or " if self.sha256 else ""
            raise ValueError(
                f"data.partition=natural: data.name={self.name} has no client IDs; "
                f"{for_custom_data}use data.partition=dirichlet"
            )
        if self.clients > available:
            raise ValueError(
                f"data.clients={self.clients}: {self.name} has {available} clients with training "
                f"samples; choose a value from 0 (all) to {available}"
            )
        if self.train_size:
            raise ValueError(
                f"data.train_size={self.train_size}: data.partition=natural uses all samples of "
                "each client; set data.train_size=0, and lower data.clients to use less data"
            )

    def _partition_split(self, train: catalogue.Split, seed: int) -> Partition:
        """Group the samples by client, and draw `clients` of the groups if there are more."""
        assert train.clients is not None  # It has the client index of each sample.
        client_sizes = np.bincount(train.clients, minlength=self.clients)
        # With N samples, each gets the key client · N + row. Sorting these keys orders the rows by
        # client, like a stable argsort but much faster.
        keys = np.multiply(train.clients, len(train), dtype=np.int64)
        keys += np.arange(len(train))
        keys.sort()
        keys %= len(train)  # The remainder of a key is its row.
        all_clients = Partition.from_sizes(keys, client_sizes)
        if self.clients == len(all_clients):
            return all_clients
        rng = seeds.stream(seed, "partition")
        return all_clients[np.sort(rng.choice(len(all_clients), self.clients, replace=False))]
