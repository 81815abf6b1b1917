"""Released functions that count receivers and samples, score answers, and import SciPy."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedscale.tasks._answer_scores import answer_scores


def count_receivers(weights: np.ndarray) -> np.ndarray:
    """Return, for each client, the number of other clients that it sends its model to.

    Args:
        weights: the mixing matrix, in which row i holds the aggregation weights of client i.
    """
    # Column j is nonzero for the clients that use the model of client j, which may include j.
    uses_own_model = np.diagonal(weights) != 0
    return np.count_nonzero(weights, axis=0) - uses_own_model


def count_local_samples(
    sample_clients: np.ndarray, clients: np.ndarray, weights: np.ndarray | None
) -> np.ndarray:
    """Return the number of each natural client's own test samples, or the sum of their `weights`.

    Args:
        sample_clients: (samples,), the natural ID of each test sample's client; −1 if unknown.
        clients: (clients,), the natural ID of each client; −1 if unknown, which gives 0.
        weights: (samples,), the weight of each test sample, or None to count the samples.
    """
    # IDs are shifted by 1, because `bincount` rejects the −1 of an unknown client.
    totals = np.bincount(sample_clients + 1, weights, minlength=clients.max(initial=0) + 2)
    return np.where(clients >= 0, totals[clients + 1], 0)


def compare_answers(answers: Sequence[str], references: Sequence[str]) -> tuple[float, float]:
    """Return the answers' mean ROUGE-L F1 and exact-match rate, ignoring case and spacing."""
    rouge, is_exact = answer_scores(answers, references)
    return float(rouge.mean()), float(is_exact.mean())


def preload_scipy() -> None:
    """Preload the SciPy modules that the prompt metrics need, which takes half a second."""
    import scipy.optimize
    import scipy.spatial.distance  # noqa: F401
