"""Ridge regression in closed form: FedOPAL's head.

FedOPAL: arXiv 2607.08368. AFL: He et al. 2025, "AFL: a single-round analytic approach for
federated learning with pre-trained models". Everything is float64.
"""

from __future__ import annotations

import logging

import torch
from scipy.linalg.lapack import dpocon
from torch import Tensor

log = logging.getLogger(__name__)

EPS = torch.finfo(torch.float64).eps


class SingularSystemError(ValueError):
    """The feature statistics are rank-deficient and the head has no regularization."""


def ridge_solve(R: Tensor, C: Tensor, lam: float) -> Tensor:
    """Return the (d, K) float64 ridge solution W = (R + λI)⁻¹ C, equation (9) of FedOPAL.

    The regression has one-hot targets and no intercept. A class without samples gets a zero column.
    If λ is too small to make R + λI invertible in float64, a warning is logged and the result is
    the limit λ → 0, the minimum-norm least-squares solution.

    Args:
        R: The (d, d) Gram matrix of the features, Σ h hᵀ.
        C: The (d, K) per-class feature sums, Σ h yᵀ.
        lam: The regularization weight λ ≥ 0.

    Raises:
        SingularSystemError: λ = 0 and R is numerically singular.
        ValueError: An input or the solution is not finite, or R is not symmetric positive
            semi-definite.
    """
    R, C = R.double(), C.double()
    system = R + lam * torch.eye(len(R), dtype=torch.float64, device=R.device)
    return solve(system, C, system.diagonal(), lam=lam, name="R + λI")


def solve(
    system: Tensor,
    right: Tensor,
    size: Tensor,
    *,
    lam: float,
    name: str,
    samples: float = 0,
) -> Tensor:
    """Solve a symmetric positive semi-definite (d, d) system for (d, K) right-hand sides.

    Rows and columns are first divided by √size, so that feature scales and cancellation errors do
    not affect the numerical rank. Cholesky factorization is used if LAPACK's condition estimate
    allows it, and a truncated eigendecomposition otherwise.

    Args:
        system: The matrix, including λI.
        right: The right-hand sides.
        size: The (d,) diagonal before any cancellation. Entry (i, j) of the matrix is accurate to
            about eps·√(size_i size_j).
        lam: λ. If positive, directions below the numerical resolution are dropped.
        name: The matrix's name in messages.
        samples: The number of summed terms if cancellation occurred, which scales the tolerance.

    Raises:
        SingularSystemError: λ = 0 and the matrix is numerically singular.
        ValueError: A value is not finite or the matrix is not positive semi-definite.
    """
    scale, scaled = _equilibrate(system, right, size, name)
    d = len(system)
    resolution = (10 * d + samples) * EPS
    factor, failed = torch.linalg.cholesky_ex(scaled)
    if not int(failed) and _is_well_conditioned(scaled, factor, resolution):
        return _check_finite(
            scale[:, None] * torch.cholesky_solve(scale[:, None] * right, factor), name
        )

    values, vectors = torch.linalg.eigh(scaled)
    largest = max(float(values[-1]), 1.0)
    if float(values[0]) < -1e-5 * largest:
        raise ValueError(f"{name} must be positive semi-definite but has a negative eigenvalue")
    kept = values > resolution * largest
    rank = int(kept.sum())
    if rank < d and lam == 0:
        raise SingularSystemError(
            f"head.lam=0: {name} has rank {rank} of {d} (fewer samples than features, or linearly "
            "dependent features); use head.lam > 0, for example 1e-3"
        )
    log.warning(
        "head.lam=%g: %s is ill-conditioned (condition number %.3g) and was solved in %d of %d "
        "directions; increase head.lam to use all of them",
        lam, name, largest / max(abs(float(values[0])), 1e-300), rank, d,
    )  # fmt: skip
    inner = (vectors[:, kept].T @ (scale[:, None] * right)) / values[kept, None]
    solution = scale[:, None] * (vectors[:, kept] @ inner)
    # Project out the null space to get the minimum-norm solution. Rounding noise in the
    # eigenvectors is zeroed first, because feature scales would amplify it.
    dropped = vectors[:, ~kept]
    null_space, _ = torch.linalg.qr(scale[:, None] * dropped.where(dropped.abs() > resolution, 0))
    return _check_finite(solution - null_space @ (null_space.T @ solution), name)


def _equilibrate(system: Tensor, right: Tensor, size: Tensor, name: str) -> tuple[Tensor, Tensor]:
    """Rescale a linear system's matrix to improve its conditioning.

    Row and column i are divided by √size[i]. Return the (d,) scale factors and the scaled matrix.
    """
    if not (system.isfinite().all() and right.isfinite().all()):
        raise ValueError(f"{name} has NaN or infinite values; check the data and the learning rate")
    if (size < 0).any():
        raise ValueError(
            f"{name} must be positive semi-definite but has a negative diagonal entry; check how "
            "the feature statistics were computed and aggregated"
        )
    scale = size.where(size > 0, 1).rsqrt()
    scaled = scale[:, None] * system * scale
    if not torch.allclose(scaled, scaled.T, rtol=0, atol=1e-8):
        raise ValueError(f"{name} must be a symmetric matrix")
    return scale, scaled


def _is_well_conditioned(matrix: Tensor, factor: Tensor, resolution: float) -> bool:
    """Return whether 1/‖A⁻¹‖₁, estimated from the Cholesky factor, exceeds the rounding error."""
    norm = float(torch.linalg.matrix_norm(matrix, 1))
    condition, _ = dpocon(factor.cpu().numpy().T, norm, uplo="U")
    return float(condition) * norm > resolution * max(norm, 1.0)


def _check_finite(solution: Tensor, name: str) -> Tensor:
    if not solution.isfinite().all():
        raise ValueError(
            f"{name}: its solution overflows float64; rescale the features or increase head.lam"
        )
    return solution
