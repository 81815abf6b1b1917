import logging
import math

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.linear_model import Ridge

from fedscale.heads import analytic
from fedscale.local.statistics import sufficient_statistics, unpack_symmetric
from fedscale.regimes.graphs import mixing
from tests.local.test_statistics import (
    partition_rows,
    partitions,
    pooled_images,
    stacked_statistics,
)


def problem(n=80, d=6, k=4, seed=0):
    rng = np.random.default_rng(seed)
    h = torch.from_numpy(rng.normal(size=(n, d)) + rng.normal(size=d))
    return h, torch.from_numpy(rng.integers(0, k, n))


def one_hot(y, k):
    return np.eye(k)[y.numpy()]


@pytest.mark.parametrize("lam", [1e-6, 1e-3, 1.0, 10.0, 1e6])
def test_ridge_matches_sklearn(lam):
    h, y = problem()
    W = analytic.ridge_solve(*sufficient_statistics(h, y, 4), lam)
    expected = Ridge(alpha=lam, fit_intercept=False, solver="svd").fit(h.numpy(), one_hot(y, 4))
    np.testing.assert_allclose(W.numpy(), expected.coef_.T, atol=1e-8, rtol=0)


@pytest.mark.parametrize("lam", [1e-6, 1.0, 10.0])
def test_ridge_matches_sklearn_on_images(lam):
    h, labels, _ = pooled_images()
    y = torch.from_numpy(labels)
    W = analytic.ridge_solve(*sufficient_statistics(h, y, 40), lam)
    expected = Ridge(alpha=lam, fit_intercept=False, solver="svd").fit(
        h.double().numpy(), one_hot(y, 40)
    )
    np.testing.assert_allclose(W.numpy(), expected.coef_.T, atol=1e-8, rtol=0)


@pytest.mark.parametrize("lam", [1e-3, 1.0])
def test_ridge_matches_sklearn_with_fewer_samples_than_features(lam):
    h, y = problem(n=9, d=20)
    W = analytic.ridge_solve(*sufficient_statistics(h, y, 4), lam)
    expected = Ridge(alpha=lam, fit_intercept=False, solver="svd").fit(h.numpy(), one_hot(y, 4))
    np.testing.assert_allclose(W.numpy(), expected.coef_.T, atol=1e-8, rtol=0)


def test_no_ridge_is_least_squares():
    h, y = problem()
    W = analytic.ridge_solve(*sufficient_statistics(h, y, 4), 0.0)
    expected = np.linalg.lstsq(h.numpy(), one_hot(y, 4), rcond=None)[0]
    np.testing.assert_allclose(W.numpy(), expected, atol=1e-10)


@pytest.mark.parametrize("scales", [1.0, np.geomspace(1, 1e6, 20)])
def test_a_vanishing_ridge_is_the_smallest_least_squares_head(caplog, scales):
    """If λ is below the rounding error, the solver returns the limit λ → 0 and logs a warning."""
    h, y = problem(n=9, d=20)
    h = h * torch.as_tensor(scales)
    R, C = sufficient_statistics(h, y, 4)
    with caplog.at_level(logging.WARNING):
        W = analytic.ridge_solve(R, C, 1e-40)
    assert "solved in 9 of 20 directions" in caplog.text
    expected = np.linalg.lstsq(h.numpy(), one_hot(y, 4), rcond=1e-12)[0]
    np.testing.assert_allclose(W.numpy(), expected, atol=1e-8 * np.abs(expected).max())


def test_eigendecomposition_is_used_when_cholesky_fails(caplog):
    """Two features differ by only 1e-9, so the Gram matrix is numerically indefinite."""
    h, y = problem()
    h[:, 5] = h[:, 0] + 1e-9 * h[:, 5]
    R, C = sufficient_statistics(h, y, 4)
    R = R - 1e-13 * torch.eye(6, dtype=torch.float64)
    assert int(torch.linalg.cholesky_ex(R).info)
    with pytest.raises(analytic.SingularSystemError, match="rank 5 of 6"):
        analytic.ridge_solve(R, C, 0.0)
    assert not caplog.text
    W = analytic.ridge_solve(R, C, 1e-30)
    assert "condition" in caplog.text and "5 of 6" in caplog.text
    expected = np.linalg.lstsq(h.numpy(), one_hot(y, 4), rcond=1e-6)[0]
    np.testing.assert_allclose(W.numpy(), expected, atol=1e-7)


@settings(deadline=None, max_examples=40)
@given(keys=partitions)
def test_any_partition_gives_the_joint_head(keys):
    """The clients' sums give the pooled solution to 1e-8."""
    h, labels, _ = pooled_images()
    y = torch.from_numpy(labels)
    R, C = sufficient_statistics(h, y, 40)
    parts = [sufficient_statistics(h[rows], y[rows], 40) for rows in partition_rows(keys)]
    near = {"rtol": 0, "atol": 1e-8}
    for lam in (0.0, 0.1):
        joint = analytic.ridge_solve(R, C, lam)
        summed = analytic.ridge_solve(sum(r for r, _ in parts), sum(c for _, c in parts), lam)
        torch.testing.assert_close(summed, joint, **near)


@settings(deadline=None, max_examples=40)
@given(
    n=st.integers(12, 60),
    d=st.integers(1, 8),
    k=st.integers(1, 5),
    clients=st.integers(1, 70),
    seed=st.integers(0, 999),
)
def test_more_clients_than_samples_give_the_joint_head(n, d, k, clients, seed):
    """Clients without samples, or with one, change nothing."""
    h, y = problem(n, d, k, seed)
    owner = np.random.default_rng(seed).integers(0, clients, n)
    R, C = sufficient_statistics(h, y, k)
    parts = [sufficient_statistics(h[owner == c], y[owner == c], k) for c in range(clients)]
    result = analytic.ridge_solve(sum(r for r, _ in parts), sum(c for _, c in parts), 0.0)
    torch.testing.assert_close(result, analytic.ridge_solve(R, C, 0.0), rtol=0, atol=1e-8)


def test_afl_aggregation_law_gives_the_same_head():
    """W = [I − R_u C_v + R_u C_v (C_u + C_v)⁻¹ C_v] W_u + [u ↔ v], R = C⁻¹, client by client."""
    rg, clients = 0.3, [problem(50, seed=1), problem(30, seed=2), problem(40, seed=3)]
    sums = [[s.numpy() for s in sufficient_statistics(h, y, 4)] for h, y in clients]
    messages = [(np.linalg.solve(R + rg * np.eye(6), C), R + rg * np.eye(6)) for R, C in sums]

    def part(W, own, other):
        move = np.linalg.inv(own) @ other
        return W - move @ W + move @ np.linalg.inv(own + other) @ other @ W

    W, gram = messages[0]
    for V, other in messages[1:]:
        W, gram = part(W, gram, other) + part(V, other, gram), gram + other
    R, C = (torch.from_numpy(sum(each)) for each in zip(*sums, strict=True))
    np.testing.assert_allclose(analytic.ridge_solve(R, C, 3 * rg).numpy(), W, atol=1e-10)


def test_gossip_gives_every_client_the_servers_head():
    """M times the consensus of (R, C) are the sums; fewer rounds leave a larger error."""
    h, labels, _ = pooled_images()
    y = torch.from_numpy(labels)
    keys = {"partition": "dirichlet", "clients": 12, "alpha": 0.1, "seed": 0}
    rows = partition_rows(keys)
    result = stacked_statistics(h, y, rows)
    expected = analytic.ridge_solve(*sufficient_statistics(h, y, 40), 0.1)
    weights = mixing.metropolis(nx.cycle_graph(12))
    errors = []
    for rounds in (100, 400):
        mixed = torch.from_numpy(np.linalg.matrix_power(weights, rounds))
        gram = unpack_symmetric(12 * (mixed @ result.gram))
        sums = 12 * torch.einsum("uv,vdk->udk", mixed, result.sums)
        heads = torch.stack(
            [analytic.ridge_solve(r, c, 0.1) for r, c in zip(gram, sums, strict=True)]
        )
        errors.append(float((heads - expected).abs().max()))
    assert errors[1] < 1e-8 < errors[0] < 0.1


@pytest.mark.parametrize("power", [-30, -15, 0, 15, 30])
@pytest.mark.parametrize("lam", [0.0, 1e-6])
def test_scales_of_features_are_solved(power, lam):
    """Features times s with ridge λs² give the head divided by s, from 1e-30 to 1e30."""
    h, y = problem()
    scale = 10.0**power
    one = analytic.ridge_solve(*sufficient_statistics(h, y, 4), lam)
    W = analytic.ridge_solve(*sufficient_statistics(h * scale, y, 4), lam * scale**2)
    torch.testing.assert_close(W * scale, one, rtol=1e-9, atol=1e-12)
    fixed = analytic.ridge_solve(*sufficient_statistics(h * scale, y, 4), 1e-6)
    assert fixed.isfinite().all() and fixed.any()


def test_units_of_single_features_do_not_matter():
    h, y = problem()
    units = torch.tensor([1e-12, 1e-6, 1.0, 1e6, 1e12, 1e20], dtype=torch.float64)
    one = analytic.ridge_solve(*sufficient_statistics(h, y, 4), 0.0)
    W = analytic.ridge_solve(*sufficient_statistics(h * units, y, 4), 0.0)
    torch.testing.assert_close(W * units[:, None], one, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("n", [1, 4])
def test_a_singular_system_error_names_the_remedy(n):
    h, y = problem(n=n)
    R, C = sufficient_statistics(h, y, 4)
    with pytest.raises(analytic.SingularSystemError) as caught:
        analytic.ridge_solve(R, C, 0.0)
    text = str(caught.value)
    assert "use head.lam > 0" in text
    assert analytic.ridge_solve(R, C, 1e-3).isfinite().all()


def test_no_samples_and_absent_classes():
    h, y = problem()
    R, C = sufficient_statistics(h, 3 * y, 12)
    W = analytic.ridge_solve(R, C, 1e-3)
    absent = [k for k in range(12) if k % 3]
    assert not W[:, absent].any() and W[:, ::3].any(dim=0).all()
    assert not analytic.ridge_solve(R * 0, C * 0, 1.0).any()
    with pytest.raises(analytic.SingularSystemError, match="rank 0 of 6"):
        analytic.ridge_solve(R * 0, C * 0, 0.0)


EYE, ONES = torch.eye(3), torch.ones(3, 2)


@pytest.mark.parametrize(
    ("R", "C", "lam", "message"),
    [
        (EYE * math.nan, ONES, 1.0, "NaN or infinite"),
        (EYE, ONES * math.inf, 1.0, "NaN or infinite"),
        (EYE.double() * 1.7e308, ONES, 1.7e308, "NaN or infinite"),
        (EYE + torch.tensor([0.0, 0.0, 1.0]), ONES, 1.0, "must be a symmetric"),
        (-EYE, ONES, 0.5, "negative diagonal"),
        (1 - EYE, ONES, 0.5, "negative eigenvalue"),
        (EYE.double() * 1e-300, ONES.double() * 1e100, 0.0, "overflows float64"),
    ],
)
def test_bad_systems_raise_one_line_errors(R, C, lam, message):
    with pytest.raises(ValueError, match=message) as caught:
        analytic.ridge_solve(R, C, lam)
    assert "\n" not in str(caught.value)
