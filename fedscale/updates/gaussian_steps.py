"""The record from which the privacy accountant computes ε."""

from typing import NamedTuple


class GaussianSteps(NamedTuple):
    """Repeated uses of the Gaussian mechanism, with a noise multiplier and a sampling rate."""

    noise: float
    rate: float
    steps: int
