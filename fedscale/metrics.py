"""Measures over clients: how far they are apart, their prompts, to whom they send."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fedscale.payload import KEPT, PROMPT_COUNTS, SENT

MAX_ALTERNATIONS = 100


def load() -> None:
    """Import what prompts are measured with; this takes half a second."""
    import scipy.optimize
    import scipy.spatial.distance  # noqa: F401


def _assigned(atoms: np.ndarray, prompts: np.ndarray) -> np.ndarray:
    """Return which prompt each atom is given, (n,), at the least sum of squared distances."""
    from scipy.optimize import linear_sum_assignment
    from scipy.spatial.distance import cdist

    return linear_sum_assignment(cdist(atoms, prompts, "sqeuclidean"))[1]


def consensus_error(prompts: np.ndarray) -> float:
    """Mean over clients of W2² to their barycenter (3); 0 when all prompt sets are equal.

    The free-support Wasserstein barycenter (2) of M sets has n atoms. Alternates from the prompts
    of the first client: assign every client's prompts to the atoms at least cost, then move each
    atom to the mean of what it was given, until no assignment changes, at most 100 times. Each turn
    lowers the objective of (2); the end is a local minimum, so this is an upper bound of the
    paper's quantity.

    Args:
        prompts: (M, n, d), finite.
    """
    clients = prompts.astype(np.float64)
    atoms, before = clients[0], None
    for _ in range(MAX_ALTERNATIONS):
        chosen = np.stack([_assigned(atoms, own) for own in clients])
        if before is not None and np.array_equal(chosen, before):
            break
        atoms = np.take_along_axis(clients, chosen[:, :, None], axis=1).mean(axis=0)
        before = chosen
    matched = np.take_along_axis(clients, chosen[:, :, None], axis=1)
    return float(np.square(matched - atoms).sum(axis=2).mean())


def receivers(weights: np.ndarray) -> np.ndarray:
    """Return to how many others each client sends in one round, (M,).

    Args:
        weights: the mixing matrix, (M, M); row i says whose payloads client i takes.
    """
    return np.count_nonzero(weights, axis=0) - (np.diagonal(weights) != 0)


def interval(values: np.ndarray, total: int) -> float:
    """Return half the 95 % interval of the mean of `total` values, of which some were drawn.

    t · s / √n · √(1 − n / total), with the standard deviation s of the drawn ones and Student's t:
    draws without replacement, so 0 where all are known. Drawn ones that are all alike tell no
    deviation: then it is 1 − 0.025^(1/n), Clopper and Pearson's for none or all of n.

    Args:
        values: (n,), n at least 2 unless all are given. Of each test image the share of clients
            that are right: what clients get right together does not count as several images.
        total: how many there are.
    """
    count = len(values)
    if count >= total:
        return 0.0
    if values.min() == values.max():
        return float(1 - 0.025 ** (1 / count))
    from scipy.special import stdtrit  # takes a third of a second to load

    error = values.std(ddof=1) * math.sqrt((1 - count / total) / count)
    return float(stdtrit(count - 1, 0.975) * error)


def disagreement(payload: Mapping[str, np.ndarray]) -> float:
    """Return the mean over clients of the squared distance between all trainables and their mean.

    Args:
        payload: name → (M, …), what all clients train.
    """
    apart = (
        np.square(v - v.mean(axis=0, dtype=np.float64)).sum() / len(v)
        for v in (
            np.ascontiguousarray(v)
            for key, v in payload.items()
            if not key.startswith((SENT, KEPT))
        )
    )
    return math.fsum(map(float, apart))


@dataclass(frozen=True)
class Moments:
    """The mean and variance of a group of clients' payloads, which can be combined across groups.

    Attributes:
        count: the number of clients.
        sums: the float64 sum of each entry over the clients, (1, …).
        dtypes: the original dtype of each entry.
        disagreement: the mean squared distance of the trained entries from their mean.
    """

    count: int
    sums: dict[str, np.ndarray]
    dtypes: dict[str, np.dtype]
    disagreement: float

    @classmethod
    def of(cls, block: Mapping[str, np.ndarray], count: int) -> Moments:
        """Summarize `count` clients; an entry with one row is shared by all of them."""
        sums = {
            name: value.sum(axis=0, keepdims=True, dtype=np.float64) * (count // len(value))
            for name, value in block.items()
        }
        return cls(count, sums, {k: v.dtype for k, v in block.items()}, disagreement(block))

    def combine(self, other: Moments) -> Moments:
        """Return the moments of the union of two groups, by the law of total variance."""
        count = self.count + other.count
        share = self.count / count
        between = math.fsum(
            float(np.square(total / self.count - other.sums[name] / other.count).sum())
            for name, total in self.sums.items()
            if not name.startswith((SENT, KEPT))
        )
        within = share * self.disagreement + (1 - share) * other.disagreement
        sums = other.sums | {k: total + other.sums.get(k, 0) for k, total in self.sums.items()}
        variance = within + share * (1 - share) * between
        return Moments(count, sums, self.dtypes | other.dtypes, variance)

    def mean(self) -> dict[str, np.ndarray]:
        """Return the average payload, with a leading axis of 1."""
        return {k: (total / self.count).astype(self.dtypes[k]) for k, total in self.sums.items()}


def spread(prompts: np.ndarray, counts: np.ndarray) -> float:
    """Return how far apart the prompts of one client lie: 0 where all have become one.

    The root of the mean squared distance to the client's mean prompt, then the mean over clients.

    Args:
        prompts: (M, n, d); rows past a client's own number are zeros.
        counts: (M,) how many prompts each client has.
    """
    count = np.maximum(counts, 1)[:, None]
    centre = prompts.sum(axis=1, dtype=np.float64) / count
    own = np.arange(prompts.shape[1]) < count
    apart = np.square(prompts - centre[:, None]).sum(axis=2) * own
    return float(np.sqrt(apart.sum(axis=1) / count[:, 0]).mean())


def network(payload: Mapping[str, np.ndarray]) -> dict[str, float | None]:
    """Measure how far clients are apart, and the prompts of each.

    Args:
        payload: name → (M, …), what all clients train.

    Returns:
        disagreement; consensus_error (3), prompt_norm (mean length) and prompt_spread (see
        `spread`) of the prompts, None without prompts. The first two are None where clients hold
        different numbers of prompts.
    """
    measures: dict[str, float | None] = dict.fromkeys(
        ("disagreement", "consensus_error", "prompt_norm", "prompt_spread")
    )
    prompts = payload.get("prompts")
    if prompts is None or not prompts.shape[1]:
        return measures | {"disagreement": disagreement(payload)}
    counts = payload.get(PROMPT_COUNTS, np.full(len(prompts), prompts.shape[1]))
    lengths = np.linalg.norm(prompts, axis=-1)
    measures["prompt_norm"] = float(lengths.sum() / counts.sum())
    measures["prompt_spread"] = spread(prompts, counts)
    if (counts == counts[0]).all():
        measures["disagreement"] = disagreement(payload)
        measures["consensus_error"] = consensus_error(prompts[:, : int(counts[0])])
    return measures
