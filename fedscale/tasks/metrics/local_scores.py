"""Score each client on the part of a global test set that resembles its own training data.

If the dataset itself defines the clients, such as writers or hospitals, they are called natural
clients and have their own test samples. Otherwise, the scores are weighted by class.
"""

from __future__ import annotations

import numpy as np


def score_on_local_labels(scores: np.ndarray, tested: np.ndarray, owned: np.ndarray) -> np.ndarray:
    """Return each client's per-class test scores weighted by its training label distribution.

    Classes without test samples are ignored; a client that has no other class gets NaN.

    Args:
        scores: (clients, classes), the sum of the client's test scores in each class.
        tested: (classes,), the number of test samples of each class.
        owned: (clients, classes), the client's number of training samples of each class.
    """
    is_tested = tested > 0
    train_counts = owned[:, is_tested].astype(np.float64)
    weighted = (train_counts * scores[:, is_tested] / tested[is_tested]).sum(1)
    total = train_counts.sum(1)
    return np.divide(weighted, total, out=np.full(len(total), np.nan), where=total > 0)


def local_rows(sample_clients: np.ndarray, clients: np.ndarray) -> list[np.ndarray]:
    """Return the positions of each client's test samples. A natural ID of −1 matches nothing."""
    rows = np.flatnonzero(np.isin(sample_clients, clients[clients >= 0]))
    rows = rows[np.argsort(sample_clients[rows], kind="stable")]
    starts, ends = np.searchsorted(sample_clients[rows], [clients, clients + 1]).tolist()
    return [rows[start:end] for start, end in zip(starts, ends, strict=True)]


def score_on_local_samples(
    scores: np.ndarray, model: np.ndarray, sample_clients: np.ndarray, clients: np.ndarray
) -> np.ndarray:
    """Return each client's mean score on its own test samples, or NaN if it has none.

    Args:
        scores: (models, samples), each distinct model's score on each test sample.
        model: (clients,), the index of each client's model.
        sample_clients: (samples,), the natural ID of each test sample's client.
        clients: (clients,), the natural ID of each client; −1 if it is unknown.
    """
    means = np.full(len(clients), np.nan)
    for i, rows in enumerate(local_rows(sample_clients, clients)):
        if len(rows):
            means[i] = scores[model[i], rows].mean()
    return means
