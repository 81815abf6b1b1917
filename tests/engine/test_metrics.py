import numpy as np
import ot
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedscale.core.payload import PROMPT_COUNTS
from fedscale.tasks.metrics import population
from tests.support import reference


def test_consensus_is_zero_only_for_equal_prompt_sets():
    rng = np.random.default_rng(0)
    prompts = rng.normal(size=(4, 8))
    shuffled = np.stack([rng.permutation(prompts) for _ in range(6)])
    assert population.consensus_error(shuffled) == pytest.approx(0, abs=1e-28)
    assert population.consensus_error(np.zeros((3, 4, 2))) == 0.0
    shuffled[2, 0] += 1.0
    assert population.consensus_error(shuffled) > 0.1


@given(st.integers(1, 3), st.integers(1, 3), st.integers(0, 10**6))
@settings(deadline=None, max_examples=40)
def test_consensus_bounds_the_global_minimum_from_above(m, n, seed):
    prompts = np.random.default_rng(seed).normal(size=(m, n, 2))
    best = reference.consensus_error(prompts)
    actual = [population.consensus_error(np.roll(prompts, -u, axis=0)) for u in range(m)]
    assert min(actual) >= best - 1e-12
    if m <= 2 or n == 1:
        assert actual == pytest.approx([best] * m, rel=1e-9, abs=1e-12)


@given(st.integers(0, 10**6))
@settings(deadline=None, max_examples=25)
def test_consensus_of_drifted_copies_is_the_global_minimum(seed):
    # As in real runs, every client's set is a shuffled, slightly moved copy of one set.
    rng = np.random.default_rng(seed)
    base = 10 * np.eye(3)
    prompts = np.stack([rng.permutation(base) + rng.normal(size=(3, 3)) for _ in range(3)])
    expected = reference.consensus_error(prompts)
    assert population.consensus_error(prompts) == pytest.approx(expected, rel=1e-9)


@given(st.integers(1, 6), st.integers(1, 5), st.integers(0, 10**6))
@settings(deadline=None, max_examples=25)
def test_consensus_is_the_distance_to_pots_barycenter(m, n, seed):
    prompts = np.random.default_rng(seed).normal(size=(m, n, 3))
    uniform = np.full(n, 1 / n)
    atoms = ot.lp.free_support_barycenter(
        list(prompts), [uniform] * m, prompts[0], uniform, numItermax=200, stopThr=1e-14
    )
    distances = [ot.emd2(uniform, uniform, ot.dist(atoms, client)) for client in prompts]
    assert np.mean(distances) == pytest.approx(
        population.consensus_error(prompts), rel=1e-6, abs=1e-13
    )


def test_consensus_error_of_two_points_by_hand():
    # One prompt each at 0 and 2: barycenter 1, mean squared distance 1.
    assert population.consensus_error(np.array([[[0.0]], [[2.0]]])) == 1.0


def test_spread_of_each_clients_own_prompts():
    prompts = np.zeros((3, 4, 2))
    prompts[0, :2] = [[0, 3], [0, -3]]  # a client with two prompts, 3 from their mean
    prompts[1] = [5, 7]  # a client whose prompts have become one
    prompts[2] = [[1, 0], [-1, 0], [0, 1], [0, -1]]
    counts = np.array([2, 4, 4])
    assert population.prompt_spread(prompts, counts) == pytest.approx((3 + 0 + 1) / 3)
    actual = population.consensus_metrics({"prompts": prompts, PROMPT_COUNTS: counts})
    assert actual["prompt_spread"] == pytest.approx(4 / 3)
    assert actual["prompt_norm"] == pytest.approx((6 + 4 * 74**0.5 + 4) / 10)
    assert actual["consensus_error"] is actual["disagreement"] is None
