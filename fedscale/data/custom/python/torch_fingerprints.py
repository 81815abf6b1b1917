"""Notice that a sample has changed, without mistaking another decoder's rounding for a change.

A hash differs as soon as one pixel does. A fingerprint instead consists of the means of eight
parts of a sample, which are compared with a tolerance.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

import numpy as np

_PARTS = 8
_SAME_HOST_TOLERANCE = 1e-4
"""The share of the data's range by which a mean may move if only the number of threads differs."""
_OTHER_HOST_TOLERANCE = 0.02
"""The same share for another host's libraries: 5 of the 255 levels of a pixel."""


def summarize(samples: np.ndarray) -> np.ndarray:
    """Return (N, 10) float32: each sample's minimum and maximum, and the means of its parts."""
    values = samples.reshape(len(samples), -1)
    parts = np.array_split(values, min(_PARTS, values.shape[1]), axis=1)
    means = [part.mean(axis=1, dtype=np.float64) for part in parts]
    return np.stack([values.min(axis=1), values.max(axis=1), *means], axis=1, dtype=np.float32)


class Fingerprints:
    """The fingerprints of a dataset's samples, as this host has read them."""

    def __init__(self, summaries: np.ndarray) -> None:
        """Take the result of `summarize` for all samples."""
        self._means = summaries[:, 2:].copy()
        self._range = float(summaries[:, 1].max()) - float(summaries[:, 0].min())
        self._host = socket.gethostname()

    def keep(self, rows: Sequence[int]) -> None:
        """Forget all samples but these, which are numbered anew."""
        self._means = self._means[rows]

    def differ(self, rows: np.ndarray, samples: np.ndarray) -> np.ndarray:
        """Return a mask of the `samples` that are no longer those of the given `rows`."""
        is_same_host = socket.gethostname() == self._host
        share = _SAME_HOST_TOLERANCE if is_same_host else _OTHER_HOST_TOLERANCE
        means = summarize(samples)[:, 2:]
        is_close = np.isclose(means, self._means[rows], rtol=1e-6, atol=share * self._range)
        return np.asarray(~is_close.all(axis=1))
