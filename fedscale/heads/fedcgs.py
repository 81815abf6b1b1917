"""FedCGS: a one-shot Gaussian classifier from per-class feature means and a shared covariance.

Guan et al. 2025, "Capture global feature statistics for one-shot federated learning".
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from fedscale.heads.analytic import solve

ABSENT_CLASS_OFFSET = -math.log(1e300)
"""Logit offset that keeps a class without samples from being predicted.

Adding it to a logit divides the class's odds by 1e300.
"""


def fit_head(sums: Tensor, counts: Tensor, gram: Tensor, gamma: float) -> tuple[Tensor, Tensor]:
    """Return the weights (d, K) and bias (K,) of FedCGS's classifier for d features and K classes.

    Let S be the sample covariance of all features plus `gamma` on the diagonal. A class with mean
    feature vector μ and relative frequency p gets the weights S⁻¹μ and the bias log p − ½ μᵀS⁻¹μ.

    As in the paper, S is the total covariance, not the within-class covariance of linear
    discriminant analysis (LDA). The two classifiers agree if these covariances are equal or if
    there are two classes of equal size.

    A class without samples copies the weights of the largest class with a much lower bias, so it is
    never predicted and losses stay finite.

    Args:
        sums: (d, K) per-class feature sums.
        counts: (K,) class sizes, which may be fractional after gossip.
        gram: The (d, d) Gram matrix of the features.
        gamma: The regularization γ ≥ 0. A value too small for float64 acts as the limit γ → 0.

    Raises:
        SingularSystemError: γ = 0 and S is numerically singular.
        ValueError: A value is not finite, or there is at most one sample.
    """
    sums = sums.double()
    counts = counts.double()
    gram = gram.double()
    d, K = sums.shape
    total = counts.sum()
    if not float(total) > 1:
        raise ValueError(
            "FedCGS needs more than 1 training sample to estimate the feature covariance, but got "
            f"{float(total):g}; add training data"
        )

    # For n feature vectors h with mean m and sum s, the Gram matrix is Σ h hᵀ. Their covariance is
    # Σ (h − m)(h − m)ᵀ / (n − 1), and that sum expands to gram − m sᵀ − s mᵀ + n m mᵀ.
    feature_sum = sums.sum(dim=1)
    mean = feature_sum / total
    cross = torch.outer(mean, feature_sum)
    S = (gram - cross - cross.T + total * torch.outer(mean, mean)) / (total - 1)
    S = S + gamma * torch.eye(d, dtype=torch.float64, device=S.device)

    # The classifier is computed for the P classes that have samples.
    present = counts > 0
    class_means = sums[:, present] / counts[present]  # (d, P)
    # `solve` returns S⁻¹ · class_means, (d, P). To decide whether S is singular, it estimates the
    # rounding error of S from the diagonal before the subtraction above and the number of samples.
    uncentred_diagonal = gram.diagonal() / (total - 1) + gamma
    present_weight = solve(
        S, class_means, uncentred_diagonal, lam=gamma, name="the covariance S", samples=float(total)
    )
    log_prior = (counts[present] / total).log()
    present_bias = -0.5 * (class_means * present_weight).sum(dim=0) + log_prior  # (P,)

    # All K classes first get the values for an absent class, and the present ones then their own.
    largest_class = int(counts[present].argmax())  # an index among the P present classes
    weight = present_weight[:, largest_class, None].repeat(1, K)
    bias = (present_bias[largest_class] + ABSENT_CLASS_OFFSET).repeat(K)
    weight[:, present] = present_weight
    bias[present] = present_bias
    return weight, bias
