"""How images are shared out among clients: the partitions that are shipped."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field, model_validator

from fedscale import seeds
from fedscale.data import catalogue, partitioning
from fedscale.data.component import Data, Rows
from fedscale.part import Count, Part, Positive

REDRAWS = 100
OWNED = 0.99
"""Share of a class that goes to its owners under `extreme`."""

log = logging.getLogger(__name__)


class _MayBeEmpty(Data):
    allow_empty: bool = False
    """Clients without any image are allowed."""

    @property
    def floor(self) -> int:
        """Images that every client gets at least."""
        return 0 if self.allow_empty else self.least

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Leave out the sizes where clients may be empty."""
        super().check_sizes(domains, [10**12] * len(sizes) if self.allow_empty else sizes)


class Dirichlet(_MayBeEmpty):
    """Clients' profiles over the classes are drawn from Dir(α)."""

    key: ClassVar[str] = "dirichlet"

    alpha: Positive = 0.1
    """α, the concentration: small values give clients few classes."""
    min_size: Annotated[int, Field(ge=0, le=10**9)] = 2
    """Images that every client gets at least."""

    @property
    def least(self) -> int:  # type: ignore[override]
        """Images that every client needs."""
        return max(1, self.min_size)

    def deal(self, labels: np.ndarray, clients: int, seed: int, domain: int) -> Rows:
        """Share out a class in proportion to the clients' component of it.

        A draw that leaves a client with too few images is redrawn, 100 times at most. Then the draw
        that lacked fewest is completed with single images of the largest clients.
        """
        images, rng = partitioning.shuffled(labels, clients, self.floor, seed, domain)
        sizes = np.array([len(own) for own in images])
        best = partitioning.dirichlet_counts(sizes, clients, self.alpha, rng)
        lacking = partitioning.lacking(best, self.floor)
        for _ in range(REDRAWS):
            if not lacking:
                break
            drawn = partitioning.dirichlet_counts(sizes, clients, self.alpha, rng)
            if partitioning.lacking(drawn, self.floor) < lacking:
                best, lacking = drawn, partitioning.lacking(drawn, self.floor)
        if lacking:
            log.warning(
                "dirichlet, domain %d: %d redraws left clients below data.min_size=%d; moved %d of "
                "%d samples from the largest clients",
                domain, REDRAWS, self.floor, lacking, len(labels),
            )  # fmt: skip
        return partitioning.fill(partitioning.top_up(best, self.floor), images)


class Extreme(_MayBeEmpty):
    """99 % of each class belong to one client, or to few."""

    key: ClassVar[str] = "extreme"

    def deal(self, labels: np.ndarray, clients: int, seed: int, domain: int) -> Rows:
        """Give 99 % of each class to its owners and spread 1 % over the others by Dir(1).

        With as many clients as classes each owns one class; with more clients, several owners share
        a class equally; with fewer, some own several. Who owns what depends on the seed.
        """
        images, rng = partitioning.shuffled(labels, clients, self.floor, seed, domain)
        everybody, classes = rng.permutation(clients), rng.permutation(len(images))
        table = np.zeros((clients, len(images)), np.int64)
        for place, column in enumerate(classes):
            total = len(images[column])
            # The longer of the two shuffled circles is dealt once around the shorter one.
            first = place % clients
            owners = (
                everybody[first :: len(classes)] if clients > len(classes) else everybody[[first]]
            )
            rest = np.setdiff1d(everybody, owners)
            spread = round((1 - OWNED) * total) if len(rest) else 0
            table[owners, column] = partitioning.apportion(total - spread, np.ones(len(owners)))
            if len(rest):
                table[rest, column] = partitioning.apportion(
                    spread, rng.dirichlet(np.ones(len(rest)))
                )
        if lacking := partitioning.lacking(table, self.floor):
            log.warning(
                "extreme, domain %d: classes are smaller than their owners are many; moved %d of "
                "%d samples from the largest clients",
                domain, lacking, len(labels),
            )  # fmt: skip
        return partitioning.fill(partitioning.top_up(table, self.floor), images)


class LabelsPerClient(Data):
    """Every client has images of so many classes."""

    key: ClassVar[str] = "labels_per_client"

    labels_per_client: Count = 3
    """Classes that each client has."""

    def check_domain(self, domain: catalogue.Domain, clients: int) -> None:
        """Refuse more labels than there are, and too few to cover all classes."""
        self._check_classes(domain.classes, clients)

    def _check_classes(self, classes: int, clients: int) -> None:
        each = self.labels_per_client
        if each > classes:
            raise ValueError(
                f"data.labels_per_client={each}: must be from 1 to the {classes} classes of a "
                "domain"
            )
        if clients * each < classes:
            raise ValueError(
                f"data.labels_per_client={each}: {clients} clients (data.clients, of one domain) "
                f"cover {clients * each} of {classes} classes; raise either"
            )

    def deal(self, labels: np.ndarray, clients: int, seed: int, domain: int) -> Rows:
        """Give each client shards of exactly k labels; shards of a class are equal to within one.

        M·k shards are dealt to the classes in proportion to their sizes, at least one each and at
        most one per client. Clients are equally large when classes are and M·k is a multiple of
        their number; otherwise as nearly as whole shards allow.
        """
        images, rng = partitioning.shuffled(labels, clients, 1, seed, domain)
        sizes, each = np.array([len(own) for own in images]), self.labels_per_client
        self._check_classes(len(sizes), clients)
        most = np.minimum(clients, sizes)
        if most.sum() < clients * each:
            raise ValueError(
                f"data.labels_per_client={each}: {clients} clients need {clients * each} shards, "
                f"the images of {len(sizes)} classes make {most.sum()}; give a larger "
                "data.train_size or fewer data.clients"
            )
        shards = np.ones(len(sizes), np.int64)
        for _ in range(clients * each - len(sizes)):
            shards[np.argmax(np.where(shards < most, sizes / shards, -1.0))] += 1
        # A client takes the k classes with most shards left (ties at random): never stuck, because
        # no class has more shards left than there are clients to come.
        left = shards.copy()
        holders: list[list[int]] = [[] for _ in sizes]
        for client in rng.permutation(clients):
            order = np.lexsort((rng.random(len(sizes)), -left))
            for column in order[:each]:
                left[column] -= 1
                holders[column].append(int(client))
        table = np.zeros((clients, len(sizes)), np.int64)
        for column, chosen in enumerate(holders):
            table[chosen, column] = partitioning.apportion(int(sizes[column]), np.ones(len(chosen)))
        return partitioning.fill(table, images)


class IID(_MayBeEmpty):
    """Shuffled images in equal parts, whatever their domain."""

    key: ClassVar[str] = "iid"

    def rows(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Rows:
        """Deal shuffled images to the clients, equal in number to within one."""
        _, rng = partitioning.shuffled(labels, self.clients, self.floor, seed, 0)
        order = rng.permutation(len(labels)).astype(np.int64)
        return [np.sort(own) for own in np.array_split(order, self.clients)]

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Refuse more clients than images, unless they may be empty."""
        if self.clients > sum(sizes) and not self.allow_empty:
            raise ValueError(
                f"data.clients={self.clients}: more clients than the {sum(sizes)} training images"
            )


class Natural(Data):
    """Every client keeps the images that it came with: writers, users, hospitals."""

    key: ClassVar[str] = "natural"

    clients: Annotated[int, Field(ge=0, le=10**6)] = 0
    """0 = all that have training images; fewer are drawn by the run's seed."""

    @model_validator(mode="after")
    def _count(self) -> Natural:
        """Take the number of clients from the data."""
        facts = self.facts
        if facts and self.clients in (0, facts.clients):
            self.__dict__["clients"] = facts.clients
            self.model_fields_set.discard("clients")
        return self

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Keep the number of clients as long as the data are the same."""
        found = super().inherit(old, found, new)
        if "name" not in new and isinstance(old, Natural):
            found = {**found, "clients": old.clients}
        return found

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Refuse data without clients, more clients than they have, and parts of them."""
        available = self.facts.clients if self.facts else 0
        if not available:
            raise ValueError(
                f"data.partition=natural: data.name={self.name} came without clients; allowed: "
                "data with a client of each image, or data.partition=dirichlet"
            )
        if self.clients > available:
            raise ValueError(
                f"data.clients={self.clients}: {self.name} has {available} clients with training "
                f"images; allowed: 0 (all) to {available}"
            )
        if self.train_size:
            raise ValueError(
                f"data.train_size={self.train_size}: data.partition=natural takes all images of "
                "its clients; allowed: 0, and fewer data.clients"
            )

    def of(self, train: catalogue.Split, seed: int) -> Rows:
        """Return the rows of all clients, or of some drawn by the seed."""
        assert train.clients is not None
        order = np.argsort(train.clients, kind="stable")
        rows_of = np.split(
            order, np.cumsum(np.bincount(train.clients, minlength=self.clients))[:-1]
        )
        if self.clients < len(rows_of):
            rng = seeds.stream(seed, "partition")
            rows_of = [
                rows_of[c] for c in np.sort(rng.choice(len(rows_of), self.clients, replace=False))
            ]
        return rows_of
