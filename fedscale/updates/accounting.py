"""Compute the differential privacy budget ε of a run with Opacus's Rényi DP accountant."""

from __future__ import annotations

import logging
import warnings
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from fedscale.updates.gaussian_steps import GaussianSteps

ORDERS = [*(1 + x / 10 for x in range(1, 100)), *range(12, 64), 80, 128, 256, 512, 1024]
"""Opacus's default Rényi orders, and larger ones for small budgets."""
MIN_EPSILON = 0.05
MIN_DELTA = 1e-15
"""The smallest budget (ε, δ) that `ORDERS` can certify."""
_FIRST_NOISE = 20.0
_MAX_NOISE = 1e6
_CACHE_SIZE = 2**14


_Runs = tuple[tuple[GaussianSteps, ...], ...]
"""For each of several runs, the steps of its clients."""


@contextmanager
def _quiet_opacus() -> Iterator[None]:
    """Suppress Opacus's root logger setup and its warning about the range of Rényi orders."""
    # Opacus calls `logging.basicConfig`, which does nothing if the root logger has a handler.
    logging.root.addHandler(placeholder := logging.NullHandler())
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Optimal order")
            yield
    finally:
        logging.root.removeHandler(placeholder)


@lru_cache(_CACHE_SIZE)
def _divergence(noise: float, rate: float, order: float) -> float:
    """Return the Rényi divergence of one release."""
    from opacus.accountants.analysis.rdp import compute_rdp

    return float(compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=[order])[0])


@lru_cache(_CACHE_SIZE)
def _largest_divergence(runs: _Runs, order: float) -> float:
    """Return the Rényi divergence for a sample that any one client of each run may have had."""
    return sum(
        max(steps * _divergence(noise, rate, order) for noise, rate, steps in clients)
        for clients in runs
    )


def spent_epsilon(noise: float, rate: float, releases: int, delta: float) -> float:
    """Return the privacy budget ε spent by `releases` uses of the subsampled Gaussian mechanism.

    `noise` is the noise multiplier, and `rate` is the Poisson sampling rate of clients or samples.
    """
    return composed_epsilon(GaussianSteps(noise, rate, releases), (), delta)


@lru_cache(_CACHE_SIZE)
@_quiet_opacus()
def composed_epsilon(own: GaussianSteps, earlier: _Runs, delta: float) -> float:
    """Return the ε of a client's steps together with those of `earlier` runs on the same data."""
    from opacus.accountants.analysis.rdp import get_privacy_spent

    def bound(index: int) -> float:
        order = ORDERS[index]
        total = own.steps * _divergence(own.noise, own.rate, order)
        if earlier:
            total += _largest_divergence(earlier, order)
        epsilon, _ = get_privacy_spent(orders=[order], rdp=[total], delta=delta)
        return float(epsilon)

    # Every order gives a valid bound. The bound is quasiconvex in the order, so a bisection finds
    # the best one without computing all divergences.
    indices = range(len(ORDERS) - 1)
    best = bisect_left(indices, 0.0, key=lambda index: bound(index + 1) - bound(index))
    return max(0.0, bound(best))


@lru_cache(_CACHE_SIZE)
def calibrate_noise(epsilon: float, rate: float, releases: int, delta: float) -> float:
    """Return a noise multiplier that spends 99.9 % to 100 % of the privacy budget `epsilon`.

    The Gaussian mechanism is used `releases` times, with the Poisson sampling rate `rate`. The
    result equals that of Opacus's `get_noise_multiplier`, which is too slow to call per client.
    """

    def unspent(noise: float) -> float:
        return epsilon - spent_epsilon(noise, rate, releases, delta)

    too_little = 0.0
    enough = _FIRST_NOISE
    while unspent(enough) < 0:
        enough *= 2
        if enough > _MAX_NOISE:
            raise ValueError(f"privacy.epsilon={epsilon:g}: no noise meets this budget; raise it")
    while unspent(enough) > epsilon / 1000:
        middle = (too_little + enough) / 2
        if unspent(middle) > 0:
            enough = middle
        else:
            too_little = middle
    return enough
