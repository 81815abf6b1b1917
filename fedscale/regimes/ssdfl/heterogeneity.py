"""Measure how much the optimizers and data of a cluster's clients differ (SSD-FL, Eqs. 38–41).

The paper calls clients devices. The scores enter its convergence bound, by which clusterings are
compared.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from scipy.special import rel_entr

IMAGES_PER_DEVICE = 64
"""Number of images per device used for the energy distance (D̂ in the paper)."""

MAX_SCORE = 0.2
"""Maximum of both heterogeneity scores (α^{o,max} and α^{d,max}); the minimum is 0."""

Optimizer = tuple[str, float, float]
"""A device's optimizer: its name, proximal coefficient μ and momentum ρ."""


def optimizer_score(optimizers: Sequence[Optimizer]) -> float:
    """Measure how much the optimizers of a cluster's clients differ (SSD-FL paper, Eqs. 38–39).

    Differences in optimizer type, proximal coefficient and momentum count equally.

    Raises:
        ValueError: a proximal coefficient or momentum is not finite.
    """
    type_indices = np.unique([name for name, _, _ in optimizers], return_inverse=True)[1]
    coefficients = np.array([[mu, rho] for _, mu, rho in optimizers], dtype=np.float64)
    if not np.isfinite(coefficients).all():
        raise ValueError(
            "optimizers: a client's proximal coefficient or momentum is NaN or infinite; pass one "
            "(name, proximal coefficient, momentum) tuple with finite numbers per client"
        )
    # The paper's β sums three mean differences over all pairs of clients: in type, μ and ρ.
    # Dividing by 3 averages them.
    beta = float((type_indices[:, None] != type_indices).mean())
    beta += float(np.abs(coefficients[:, None] - coefficients).mean(axis=(0, 1)).sum())
    return beta / 3 * MAX_SCORE


def link_divergences(
    links: np.ndarray,
    labels: Sequence[np.ndarray] | None,
    samples: Sequence[np.ndarray] | None,
) -> np.ndarray:
    """Measure how much the data of the two clients on each graph edge differ (SSD-FL, Eq. 40).

    It is the Jensen–Shannon divergence of the label distributions plus the squared energy distance
    2E‖x − y‖ − E‖x − x'‖ − E‖y − y'‖ divided by the number of features.

    Args:
        links: the pairs of client IDs, with shape (edges, 2).
        labels: each client's integer labels; None omits the first term.
        samples: each client's (images, pixels) array in 0 … 1; None omits the second term.

    Returns:
        One divergence per edge, which is NaN if either client has no labels.

    Raises:
        ValueError: the labels or samples have an invalid shape or range.
    """
    divergences = np.zeros(len(links))
    if labels is not None:
        label_shares = label_frequencies(labels)
        divergences += jensen_shannon(label_shares[links[:, 0]], label_shares[links[:, 1]])
    if samples is not None:
        stacked = _stacked(samples)
        divergences += _squared_energy_distances(links, stacked) / stacked.shape[2]
    return divergences


def _squared_energy_distances(links: np.ndarray, samples: np.ndarray) -> np.ndarray:
    """Return the squared energy distance of each link, given (clients, images, pixels) samples."""
    squared_norms = np.einsum("cip,cip->ci", samples, samples)

    def mean_distance(u: int, v: int) -> float:
        # A matrix product is many times faster than subtracting each pair of images.
        norm_sums = squared_norms[u, :, None] + squared_norms[v]
        squares = norm_sums - 2 * (samples[u] @ samples[v].T)
        # The square root would magnify the rounding error in the distance of two equal images.
        squares[squares < 1e-12 * norm_sums] = 0
        return float(np.sqrt(squares).mean())

    within = [mean_distance(u, u) for u in range(len(samples))]
    return np.array([2 * mean_distance(u, v) - within[u] - within[v] for u, v in links.tolist()])


def label_frequencies(labels: Sequence[np.ndarray]) -> np.ndarray:
    """Return each client's label distribution as a row of a (clients, classes) array.

    The row of a client without samples is NaN.

    Raises:
        ValueError: a device's labels are not a 1-D integer array.
    """
    arrays = [np.asarray(array) for array in labels]
    if any(array.ndim != 1 or (len(array) and array.dtype.kind not in "iub") for array in arrays):
        raise ValueError(
            "labels: a client's class labels have the wrong shape or dtype; pass one 1-D integer "
            "array per client"
        )
    owners = np.repeat(np.arange(len(arrays)), [len(array) for array in arrays])
    classes, class_indices = np.unique(
        np.concatenate([array.astype(int) for array in arrays]), return_inverse=True
    )
    counts = np.zeros((len(arrays), len(classes)))
    np.add.at(counts, (owners, class_indices), 1)
    sizes = counts.sum(axis=1, keepdims=True)
    return np.divide(counts, sizes, out=np.full_like(counts, np.nan), where=sizes > 0)


def jensen_shannon(p: np.ndarray, q: np.ndarray) -> np.ndarray:
    """Return the Jensen–Shannon divergence in bits between distributions along the last axis."""
    middle = (p + q) / 2
    nats = (rel_entr(p, middle) + rel_entr(q, middle)).sum(axis=-1) / 2
    return np.clip(nats / np.log(2), 0.0, 1.0)


def data_score(divergences: np.ndarray) -> float:
    """Return the data heterogeneity of a cluster of clients (SSD-FL paper, Eq. 41).

    It is the scaled mean of `divergences`, which has one value per pair of linked clients. NaN
    values are ignored, and a cluster without links scores 0.
    """
    known = divergences[~np.isnan(divergences)]
    return float(known.mean()) * MAX_SCORE if len(known) else 0.0


def _stacked(samples: Sequence[np.ndarray]) -> np.ndarray:
    """Validate the clients' samples and stack them as (clients, images, pixels)."""
    arrays = [np.asarray(array, dtype=np.float64) for array in samples]
    shapes = {array.shape for array in arrays}
    if len(shapes) > 1 or len(arrays[0].shape) != 2 or not arrays[0].size:
        raise ValueError(
            f"samples: the clients' arrays have the shapes {sorted(shapes)!s:.60}; to measure data "
            "heterogeneity, pass a non-empty (samples, features) array of the same shape for "
            "every client"
        )
    stacked = np.stack(arrays)
    if not ((stacked >= 0) & (stacked <= 1)).all():
        raise ValueError(
            "samples: pixel values must be from 0 to 1"
            " to measure data heterogeneity; divide 8-bit images by 255"
        )
    return stacked
