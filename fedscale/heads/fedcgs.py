"""FedCGS: a Gaussian classifier from class sums and one shared covariance, in one round.

Guan et al. 2025, "Capture global feature statistics for one-shot federated learning".
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from fedscale.heads.analytic import solve

ABSENT_CLASS_OFFSET = -math.log(1e300)
"""Logit offset that keeps a class without samples from being predicted."""


def fit_head(sums: Tensor, counts: Tensor, gram: Tensor, gamma: float) -> tuple[Tensor, Tensor]:
    """Return the float64 weights W (d, K) and bias b (K,) of the classifier argmax(Wᵀf + b).

    With A = Σ f, B = Σ f fᵀ, N samples, N_c of class c and their mean μ_c:
    μ = A/N, S = (B − μAᵀ − Aμᵀ + Nμμᵀ)/(N − 1) + γI, W_c = S⁻¹μ_c,
    b_c = −½ μ_cᵀS⁻¹μ_c + log(N_c/N).

    As in the paper, S is the total covariance, not the within-class covariance of linear
    discriminant analysis (LDA). The two classifiers agree if these covariances are equal or if
    there are two classes of equal size.

    A class without samples copies the weights of the largest class with a bias 690 lower, so it is
    never predicted and losses stay finite.

    Args:
        sums: (d, K) per-class feature sums. A is the sum of the columns.
        counts: (K,) class sizes N_c, which may be fractional after gossip.
        gram: The (d, d) Gram matrix B.
        gamma: γ ≥ 0. A value below the float64 resolution of S acts as the limit γ → 0.

    Raises:
        SingularSystemError: γ = 0 and S is numerically singular.
        ValueError: A value is not finite, or there is at most one sample.
    """
    sums, counts, gram = sums.double(), counts.double(), gram.double()
    d, K = sums.shape
    total = counts.sum()
    if not float(total) > 1:
        raise ValueError(
            f"FedCGS needs more than 1 training sample, got {float(total):g}"
            "; add training data so that the feature covariance can be estimated"
        )
    A = sums.sum(dim=1)
    mean = A / total
    cross = torch.outer(mean, A)
    S = (gram - cross - cross.T + total * torch.outer(mean, mean)) / (total - 1)
    S = S + gamma * torch.eye(d, dtype=torch.float64, device=S.device)
    # If |μ| far exceeds the standard deviation, B − Nμμᵀ suffers from cancellation.
    size = gram.diagonal() / (total - 1) + gamma
    present = counts > 0
    means = sums[:, present] / counts[present]
    present_weight = solve(S, means, size, lam=gamma, name="the covariance S", samples=float(total))
    prior = (counts[present] / total).log()
    largest = int(counts[present].argmax())
    present_bias = -0.5 * (means * present_weight).sum(dim=0) + prior
    weight = present_weight[:, largest, None].repeat(1, K)
    bias = (present_bias[largest] + ABSENT_CLASS_OFFSET).repeat(K)
    weight[:, present], bias[present] = present_weight, present_bias
    return weight, bias
