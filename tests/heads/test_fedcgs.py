import logging
import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis

from fedscale.heads import fedcgs
from fedscale.heads.analytic import SingularSystemError
from fedscale.local.statistics import sufficient_statistics, unpack_symmetric
from tests.local.test_statistics import (
    partition_rows,
    partitions,
    pooled_images,
    stacked_statistics,
)


def statistics(h, y, k):
    R, C = sufficient_statistics(h, y, k)
    return C, torch.bincount(y, minlength=k).double(), R


def problem(k=3, n=200, d=4, seed=0):
    rng = np.random.default_rng(seed)
    y = rng.choice(k, n, p=np.arange(1, k + 1) / (k * (k + 1) / 2))
    x = rng.normal(size=(n, d)) @ rng.normal(size=(d, d)) + 2 * rng.normal(size=(k, d))[y]
    return torch.from_numpy(x), torch.from_numpy(y)


def scores(h, head):
    """Return logits centred over classes."""
    result = h.double() @ head[0] + head[1]
    return result - result.mean(dim=1, keepdim=True)


def reference(x, y, k, gamma):
    """The discriminants written out: −½ (x − μ_c)' S⁻¹ (x − μ_c) + log π_c."""
    S = np.cov(x.T) + gamma * np.eye(x.shape[1])
    result = np.empty((len(x), k))
    for c in range(k):
        gap = x - x[y == c].mean(0)
        result[:, c] = -0.5 * np.einsum("nd,de,ne->n", gap, np.linalg.inv(S), gap)
        result[:, c] += np.log((y == c).mean())
    return result - result.mean(1, keepdims=True)


@pytest.mark.parametrize("gamma", [0.0, 0.1, 5.0])
def test_scores_are_the_gaussian_classifiers(gamma):
    h, y = problem()
    head = fedcgs.fit_head(*statistics(h, y, 3), gamma)
    expected = reference(h.numpy(), y.numpy(), 3, gamma)
    np.testing.assert_allclose(scores(h, head), expected, atol=1e-9)


@pytest.mark.parametrize("k", [3, 7])
def test_the_head_matches_sklearn_lda_for_equal_covariances(k):
    """Any number of classes, unequal priors: B made so that S is LDA's covariance within classes,
    Σ (x − μ_c)(x − μ_c)'/N. On real statistics S is the covariance around the common mean."""
    h, y = problem(k, d=5)
    lda = LinearDiscriminantAnalysis(solver="lsqr").fit(h.numpy(), y.numpy())
    C, counts, _ = statistics(h, y, k)
    mean = h.mean(0)
    within = (len(y) - 1) * torch.from_numpy(lda.covariance_) + len(y) * torch.outer(mean, mean)
    W, b = fedcgs.fit_head(C, counts, within, 0.0)
    np.testing.assert_allclose(W.T.numpy(), lda.coef_, atol=1e-9)
    np.testing.assert_allclose(b.numpy(), lda.intercept_, atol=1e-9)


def test_two_equally_large_classes_match_sklearn_lda():
    """S and LDA's within-class covariance differ by a rank-one term along μ1 − μ0, which scales
    the difference of the two classes' scores but moves neither its zero nor its direction."""
    rng = np.random.default_rng(1)
    y = np.repeat([0, 1], 150)
    x = rng.normal(size=(300, 5)) @ rng.normal(size=(5, 5)) + np.outer(y, rng.normal(size=5))
    W, b = fedcgs.fit_head(*statistics(torch.from_numpy(x), torch.from_numpy(y), 2), 0.0)
    lda = LinearDiscriminantAnalysis(solver="lsqr").fit(x, y)
    ours = x @ (W[:, 1] - W[:, 0]).numpy() + float(b[1] - b[0])
    ratio = ours / lda.decision_function(x)
    np.testing.assert_allclose(ratio, ratio[0], rtol=1e-6)
    assert ratio[0] > 0
    assert (np.argmax(x @ W.numpy() + b.numpy(), 1) == lda.predict(x)).all()


@settings(deadline=None, max_examples=20)
@given(keys=partitions)
def test_any_partition_gives_the_pooled_head(keys):
    h, labels, _ = pooled_images()
    y = torch.from_numpy(labels)
    rows = partition_rows(keys)
    result = stacked_statistics(h, y, rows)
    gram = unpack_symmetric(result.gram.sum(0))
    W, b = fedcgs.fit_head(result.sums.sum(0), result.counts.sum(0), gram, 1e-3)
    expected = fedcgs.fit_head(*statistics(h, y, 40), 1e-3)
    torch.testing.assert_close(W, expected[0], rtol=0, atol=1e-8)
    torch.testing.assert_close(b, expected[1], rtol=0, atol=1e-8)


def test_fractions_of_the_sums_give_the_same_head():
    """Scaling the statistics, as averaging does, affects only the N − 1 correction."""
    h, y = problem()
    whole = fedcgs.fit_head(*statistics(h, y, 3), 0.0)
    part = fedcgs.fit_head(*(0.4 * value for value in statistics(h, y, 3)), 0.0)
    ratio = (0.4 * 200 - 1) / (0.4 * (200 - 1))
    torch.testing.assert_close(part[0], whole[0] * ratio)


@pytest.mark.parametrize("shift", [10.0, 1e3, 1e5])
def test_the_origin_of_features_does_not_matter(shift):
    h, y = problem()
    expected = scores(h, fedcgs.fit_head(*statistics(h, y, 3), 0.0))
    moved = scores(h + shift, fedcgs.fit_head(*statistics(h + shift, y, 3), 0.0))
    torch.testing.assert_close(moved, expected, rtol=0, atol=1e-13 * (1 + shift) ** 2)


@pytest.mark.parametrize("power", [-30, 0, 30])
def test_scales_of_features_do_not_matter(power):
    h, y = problem()
    h = (h * 10.0**power).float()
    expected = scores(*problem()[:1], fedcgs.fit_head(*statistics(*problem(), 3), 0.0))
    result = scores(h, fedcgs.fit_head(*statistics(h, y, 3), 0.0))
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-4)
    W, b = fedcgs.fit_head(*statistics(h, y, 3), 1e-3)
    assert W.isfinite().all() and b.isfinite().all()


@pytest.mark.parametrize("n", [20, 2000])
@pytest.mark.parametrize("value", [0.1, 7.7, 1e3, 1e30, 1e-30])
def test_a_constant_feature_is_no_information(n, value, caplog):
    """A constant feature makes γ = 0 singular, and changes no logit for a tiny γ > 0."""
    h, y = problem(n=n)
    one = scores(h, fedcgs.fit_head(*statistics(h, y, 3), 0.0))
    h = torch.column_stack((torch.full((n,), value, dtype=torch.float64), h))
    with pytest.raises(SingularSystemError, match="rank 4 of 5"):
        fedcgs.fit_head(*statistics(h, y, 3), 0.0)
    with caplog.at_level(logging.WARNING):
        result = scores(h, fedcgs.fit_head(*statistics(h, y, 3), 1e-280))
    assert "4 of 5 directions" in caplog.text
    torch.testing.assert_close(result, one, rtol=0, atol=1e-8)


@pytest.mark.parametrize("shift", [0.0, 300.0])
def test_a_class_without_samples_is_never_predicted(shift):
    h, y = problem()
    h = h + shift
    W, b = fedcgs.fit_head(*statistics(h, 2 * y, 6), 0.0)
    expected = fedcgs.fit_head(*statistics(h, y, 3), 0.0)
    torch.testing.assert_close(W[:, ::2], expected[0])
    torch.testing.assert_close(b[::2], expected[1])
    assert float(expected[1].max()) < -690 or not shift, "the bias alone would not do"
    far = torch.randn(500, 4, dtype=torch.float64) * 1e6
    result = far @ W + b
    assert result.isfinite().all()
    assert set(result.argmax(1).tolist()) <= {0, 2, 4}
    assert (result[:, 1::2].amax(1) < result.amax(1) - 600).all()


def test_a_class_of_one_sample_has_its_prior():
    h, y = problem()
    y[:] = 0
    y[7] = 1
    W, b = fedcgs.fit_head(*statistics(h, y, 2), 1.0)
    np.testing.assert_allclose(
        float(b[1]), -0.5 * float(h[7] @ W[:, 1]) + math.log(1 / 200), rtol=1e-12
    )


def test_a_singular_covariance_error_names_the_remedy():
    h, y = problem(n=4)
    with pytest.raises(SingularSystemError) as caught:
        fedcgs.fit_head(*statistics(h, y, 3), 0.0)
    text = str(caught.value)
    assert "use head.lam > 0" in text


@pytest.mark.parametrize("d", [1, 3])
@pytest.mark.parametrize(("n", "value"), [(5, 1.0), (5000, 7.7), (5000, 1e30)])
def test_constant_features_have_rank_zero(n, value, d):
    h, y = torch.full((n, d), value), torch.zeros(n, dtype=torch.int64)
    with pytest.raises(SingularSystemError, match=f"rank 0 of {d}"):
        fedcgs.fit_head(*statistics(h, y, 2), 0.0)


C, N, B = statistics(*problem(), 3)


@pytest.mark.parametrize(
    ("sums", "counts", "gram", "gamma", "message"),
    [
        (C, N / 200, B, 0.0, "more than 1 training sample.* got 1"),
        (C, N * 0, B, 0.0, "more than 1 training sample.* got 0"),
        (C * math.nan, N, B, 0.0, "NaN or infinite"),
        (C, N, B * math.inf, 0.0, "NaN or infinite"),
        (C * 100, N, B, 0.0, "negative eigenvalue"),
        (C, N, -B, 0.0, "negative diagonal"),
    ],
)
def test_bad_statistics_raise_one_line_errors(sums, counts, gram, gamma, message):
    with pytest.raises(ValueError, match=message) as caught:
        fedcgs.fit_head(sums, counts, gram, gamma)
    assert "\n" not in str(caught.value)
