"""How many images of each class every client has, as a table (clients, classes), and which."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from fedscale import seeds

Indices = NDArray[np.int64]
Table = NDArray[np.int64]


def shuffled(
    labels: NDArray[np.integer], clients: int, floor: int, seed: int, domain: int
) -> tuple[list[Indices], np.random.Generator]:
    """Return each class's images, shuffled, and random numbers for who gets how many of them.

    Raises:
        ValueError: too few for `floor` images per client.
    """
    if len(labels) < clients and floor:
        raise ValueError(
            f"data.clients: {clients} clients cannot share {len(labels)} samples; "
            f"lower data.clients"
        )
    if len(labels) < clients * floor:
        raise ValueError(
            f"data.min_size={floor}: {clients} clients (data.clients) need "
            f"{clients * floor} samples, there are {len(labels)}"
        )
    rng = seeds.stream(seed, "partition", client=domain)
    return [rng.permutation(np.flatnonzero(labels == c)) for c in np.unique(labels)], rng


def balanced(labels: NDArray[np.integer], size: int) -> Indices:
    """Return sorted indices of a balanced subset: size // K of each of the K classes.

    They are the first of each class after a shuffle of its own that depends on nothing but
    the class (seed 0), so a smaller subset lies inside a larger one. A class with fewer images
    gives all it has.
    """
    classes = np.unique(labels)
    chosen = []
    for number, label in enumerate(classes):
        mine = np.flatnonzero(labels == label)
        seeds.stream(0, "images", client=number).shuffle(mine)
        chosen.append(mine[: size // len(classes)])
    return np.sort(np.concatenate(chosen))


def held_out(labels: NDArray[np.integer], many: Callable[[int], int]) -> NDArray[np.bool_]:
    """Return which samples are held out, (N,): many(n) of the n of each class, drawn once for all.

    By place they would follow the order of the data: all of one client's, maybe.
    """
    chosen, rng = np.zeros(len(labels), dtype=bool), np.random.default_rng(0)
    for label in np.unique(labels):
        rows = np.flatnonzero(labels == label)
        chosen[rng.permutation(rows)[: many(len(rows))]] = True
    return chosen


def dirichlet_counts(
    sizes: NDArray[np.int64], num_clients: int, alpha: float, rng: np.random.Generator
) -> Table:
    """Draw p_u ~ Dir(alpha · 1) for M clients; share class sizes (K,) in proportion: (M, K)."""
    # Gamma draws of small shape underflow to 0 and would make 0/0, so all is done in logarithms,
    # by Gamma(a) = Gamma(a + 1) · U^(1/a).
    shape = (num_clients, len(sizes))
    uniform = 1.0 - rng.random(shape)  # in (0, 1]
    power = np.maximum(np.log(uniform) / max(alpha, 1e-300), -1e300)
    logs = np.log(rng.standard_gamma(alpha + 1, shape)) + power
    logs -= np.logaddexp.reduce(logs, axis=1, keepdims=True)
    weights = np.exp(logs - logs.max(axis=0))
    return np.stack([apportion(int(n), w) for n, w in zip(sizes, weights.T, strict=True)], axis=1)


def apportion(total: int, weights: NDArray[np.floating]) -> NDArray[np.int64]:
    """Share out a whole number in proportion to weights by largest remainders."""
    quotas = total * (weights / weights.sum())
    shares = np.floor(quotas).astype(np.int64)
    remainders = np.argsort(shares - quotas, kind="stable")
    shares[remainders[: total - int(shares.sum())]] += 1
    return shares


def lacking(table: Table, floor: int) -> int:
    """Return how many samples the clients lack to have `floor` each."""
    return int(np.maximum(floor - table.sum(axis=1), 0).sum())


def top_up(table: Table, floor: int) -> Table:
    """Move single samples, of its commonest class, from the largest client to those below."""
    table = table.copy()
    sizes = table.sum(axis=1)
    for _ in range(lacking(table, floor)):
        giver, taker = int(np.argmax(sizes)), int(np.argmin(sizes))
        column = int(np.argmax(table[giver]))
        table[giver, column] -= 1
        table[taker, column] += 1
        sizes[giver] -= 1
        sizes[taker] += 1
    return table


def fill(table: Table, samples: list[Indices]) -> list[Indices]:
    """Turn a table into sorted indices per client, given each class's shuffled indices."""
    pieces = [
        np.split(mine, np.cumsum(column)[:-1])
        for mine, column in zip(samples, table.T, strict=True)
    ]
    return [np.sort(np.concatenate(mine)) for mine in zip(*pieces, strict=True)]


def home_domains(parts: Sequence[Indices], domains: NDArray[np.integer]) -> NDArray[np.int64]:
    """Return per client the domain of most of its samples, -1 for a client without samples."""
    return np.array(
        [np.argmax(np.bincount(domains[rows])) if len(rows) else -1 for rows in parts], np.int64
    )


def counts(
    labels: NDArray[np.integer], parts: Sequence[Indices], classes: int
) -> NDArray[np.int64]:
    """Return how many samples of each class every client has, (clients, classes)."""
    return np.stack([np.bincount(labels[rows], minlength=classes) for rows in parts])
