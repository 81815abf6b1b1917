"""Population metrics: consensus error, prompt statistics and confidence intervals.

The metrics that users add to the evaluation of each client are in the submodule `_component`.

A `payload` holds the clients' models. It maps names to arrays with one row per client.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.core.payload import KEPT, PROMPT_COUNTS, SENT

MAX_ALTERNATIONS = 100
"""The most iterations of matching and averaging in `consensus_error`."""
_STATE_PREFIXES = (SENT, KEPT)
"""A payload's names with these prefixes are state, such as buffers or control variates. All other
names are trainable parameters."""


def _match_atoms(atoms: np.ndarray, prompts: np.ndarray) -> np.ndarray:
    """Match the support points (`atoms`) of a Wasserstein barycenter to one client's soft prompts.

    The matching is one-to-one and minimizes the total squared distance. Return the index of the
    prompt that each support point is matched to.
    """
    from scipy.optimize import linear_sum_assignment
    from scipy.spatial.distance import cdist

    return linear_sum_assignment(cdist(atoms, prompts, "sqeuclidean"))[1]


def _matched_prompts(prompt_sets: np.ndarray, matching: np.ndarray) -> np.ndarray:
    """Reorder each client's prompts, so that `result[c, a]` is `prompt_sets[c, matching[c, a]]`."""
    return np.take_along_axis(prompt_sets, matching[:, :, None], axis=1)


def consensus_error(prompts: Any, start: int = 0) -> float:
    """Return the mean squared Wasserstein distance of clients' prompt sets from their barycenter.

    This is equation (3) of the D-FROST paper. The barycenter starts at one client's prompts.
    Each iteration matches prompts to its support points and moves each point to the mean of its
    matches, until the matching is stable or for 100 iterations. This finds a local minimum, so the
    result is an upper bound on the paper's quantity.

    Args:
        prompts: finite soft prompts of shape (clients, prompts per client, embedding width), as
            a tensor, an array or nested lists.
        start: the client whose prompts initialize the barycenter.
    """
    prompts = prompts.detach().cpu().double() if hasattr(prompts, "detach") else prompts
    prompt_sets = np.asarray(prompts).astype(np.float64)
    atoms = prompt_sets[start]  # the barycenter's support points
    previous_matching = None
    for _ in range(MAX_ALTERNATIONS):
        # `matching[c, a]` is the index of the prompt of client c that is matched to atom a.
        matching = np.stack([_match_atoms(atoms, prompt_set) for prompt_set in prompt_sets])
        if previous_matching is not None and np.array_equal(matching, previous_matching):
            break
        atoms = _matched_prompts(prompt_sets, matching).mean(axis=0)
        previous_matching = matching
    matched = _matched_prompts(prompt_sets, matching)
    return float(np.square(matched - atoms).sum(axis=2).mean())


def confidence_half_width(values: np.ndarray, total: int) -> float:
    """Return the half-width of a 95% confidence interval for a finite population's mean.

    It is t · s / √n · √(1 − n / total) for n values sampled without replacement, with Student's t
    and the sample standard deviation s. If all sampled values are equal, it is the Clopper-Pearson
    bound 1 − 0.025^(1/n).

    Args:
        values: (n,), each test sample's mean score over the clients, so that correlated clients do
            not count as independent observations. n must be at least 2 unless it equals `total`.
        total: the size of the test set.
    """
    count = len(values)
    if count >= total:
        return 0.0
    if values.min() == values.max():
        return float(1 - 0.025 ** (1 / count))
    from scipy.special import stdtrit  # The import takes a third of a second.

    error = values.std(ddof=1) * math.sqrt((1 - count / total) / count)
    return float(stdtrit(count - 1, 0.975) * error)  # `stdtrit` is the quantile of Student's t.


def disagreement(payload: Mapping[str, np.ndarray]) -> float:
    """Return the mean squared distance of the clients' parameters from the average model.

    Args:
        payload: parameter and state arrays by name, with one row per client.
    """
    parameters = (
        np.ascontiguousarray(array)
        for name, array in payload.items()
        if len(array) > 1 and not name.startswith(_STATE_PREFIXES)  # One row has no variance.
    )
    # Each parameter contributes its variance over the clients, summed over its elements.
    variances = (
        np.square(rows - rows.mean(axis=0, dtype=np.float64)).sum() / len(rows)
        for rows in parameters
    )
    return math.fsum(map(float, variances))


@dataclass(frozen=True)
class Moments:
    """The mean and variance of a group of clients' models, which can be combined across groups.

    Attributes:
        count: the number of clients.
        sums: the float64 sum of each parameter or state array over the clients, (1, …).
        dtypes: the original dtype of each array.
        disagreement: the mean squared distance of the trainable parameters from their mean.
    """

    count: int
    sums: dict[str, np.ndarray]
    dtypes: dict[str, np.dtype]
    disagreement: float

    @classmethod
    def of(cls, block: Mapping[str, np.ndarray], count: int) -> Moments:
        """Compute the sums and parameter variance of `count` clients' models.

        `block` maps names to arrays with one row per client, or one row that all clients share.
        """
        sums = {}
        for name, rows in block.items():
            clients_per_row = count // len(rows)  # This is 1, or `count` for a shared row.
            sums[name] = rows.sum(axis=0, keepdims=True, dtype=np.float64) * clients_per_row
        dtypes = {name: rows.dtype for name, rows in block.items()}
        return cls(count, sums, dtypes, disagreement(block))

    def combine(self, other: Moments) -> Moments:
        """Return the mean and variance statistics of two groups of clients' models taken together.

        The variances are combined by the law of total variance.
        """
        count = self.count + other.count
        # If the groups have the shares p and 1 − p of the clients, the variances v₁ and v₂, and the
        # means m₁ and m₂, then the total variance is p·v₁ + (1 − p)·v₂ + p·(1 − p)·‖m₁ − m₂‖².
        share = self.count / count
        squared_distance_of_means = math.fsum(
            float(np.square(total / self.count - other.sums[name] / other.count).sum())
            for name, total in self.sums.items()
            if not name.startswith(_STATE_PREFIXES)
        )
        within_groups = share * self.disagreement + (1 - share) * other.disagreement
        between_groups = share * (1 - share) * squared_distance_of_means
        # A state array may exist in only one of the groups, and then keeps its sum from that group.
        added = {name: total + other.sums.get(name, 0) for name, total in self.sums.items()}
        sums = other.sums | added
        return Moments(count, sums, self.dtypes | other.dtypes, within_groups + between_groups)

    def mean(self) -> dict[str, np.ndarray]:
        """Return the average model: each parameter and state array averaged over the clients.

        The arrays keep their client axis, with size 1.
        """
        return {k: (total / self.count).astype(self.dtypes[k]) for k, total in self.sums.items()}


def prompt_spread(prompts: np.ndarray, counts: np.ndarray) -> float:
    """Return the diversity of prompts within a client, which is 0 if they have collapsed.

    It is the root-mean-square distance from the client's mean prompt, averaged over clients.

    Args:
        prompts: (clients, prompts per client, embedding width), padded with zeros.
        counts: how many prompts each client has.
    """
    count = np.maximum(counts, 1)[:, None]  # (clients, 1)
    centre = prompts.sum(axis=1, dtype=np.float64) / count  # (clients, width)
    is_prompt = np.arange(prompts.shape[1]) < count  # (clients, prompts); False for the padding
    squared_distances = np.square(prompts - centre[:, None]).sum(axis=2) * is_prompt
    return float(np.sqrt(squared_distances.sum(axis=1) / count[:, 0]).mean())


def consensus_metrics(payload: Mapping[str, np.ndarray]) -> dict[str, float | None]:
    """Measure how far the clients' models and soft prompts are from agreeing with each other.

    Args:
        payload: parameter and state arrays by name, with one row per client.

    Returns:
        `disagreement`, `consensus_error`, `prompt_norm` and `prompt_spread`. The last three are
        None without prompts, and the first two if the clients have different numbers of prompts.
    """
    measures: dict[str, float | None] = dict.fromkeys(
        ("disagreement", "consensus_error", "prompt_norm", "prompt_spread")
    )
    prompts = payload.get("prompts")
    if prompts is None or not prompts.shape[1]:
        return measures | {"disagreement": disagreement(payload)}
    # If clients can have different numbers of prompts, the entry `PROMPT_COUNTS` holds them, and
    # `prompts` is padded with zeros. Otherwise, every client has `prompts.shape[1]` prompts.
    counts = payload.get(PROMPT_COUNTS, np.full(len(prompts), prompts.shape[1]))
    lengths = np.linalg.norm(prompts, axis=-1)
    measures["prompt_norm"] = float(lengths.sum() / counts.sum())
    measures["prompt_spread"] = prompt_spread(prompts, counts)
    if (counts == counts[0]).all():
        measures["disagreement"] = disagreement(payload)
        measures["consensus_error"] = consensus_error(prompts[:, : int(counts[0])])
    return measures
