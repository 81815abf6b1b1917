"""Solve for a linear classifier in closed form by ridge regression, in float64.

This is the classifier head of FedOPAL (arXiv:2607.08368) and of AFL (He et al. 2025, "AFL: a
single-round analytic approach for federated learning with pre-trained models").
"""

from __future__ import annotations

import logging

import torch
from scipy.linalg.lapack import dpocon
from torch import Tensor

from fedscale.heads.warnings import run_warnings

log = logging.getLogger(__name__)

EPS = torch.finfo(torch.float64).eps


class SingularSystemError(ValueError):
    """The feature statistics are rank-deficient and the head has no regularization."""


def ridge_solve(R: Tensor, C: Tensor, lam: float) -> Tensor:
    """Return the ridge regression weights (R + λI)⁻¹ C for d features and K classes, as (d, K).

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
    R = R.double()
    C = C.double()
    system = R + lam * torch.eye(len(R), dtype=torch.float64, device=R.device)
    return solve(system, C, system.diagonal(), lam=lam, name="the Gram matrix R + λI")


def solve(
    system: Tensor,
    right: Tensor,
    size: Tensor,
    *,
    lam: float,
    name: str,
    samples: float = 0,
) -> Tensor:
    """Solve `system @ X = right` for X, where `system` is symmetric positive semi-definite.

    Rows and columns are first divided by √size, so that feature scales and cancellation errors do
    not affect the numerical rank. Cholesky factorization is used if LAPACK's condition estimate
    allows it, and a truncated eigendecomposition otherwise.

    Args:
        system: The (d, d) matrix, with the regularization already added to its diagonal.
        right: The right-hand sides.
        size: The (d,) diagonal before any cancellation. Entry (i, j) of the matrix is accurate to
            about eps·√(size_i size_j).
        lam: The regularization weight λ. If positive, numerically singular directions are dropped.
        name: The matrix's name in messages.
        samples: The number of summed terms if cancellation occurred, which scales the tolerance.

    Raises:
        SingularSystemError: λ = 0 and the matrix is numerically singular.
        ValueError: A value is not finite or the matrix is not positive semi-definite.
    """
    # For a Gram matrix, `size` is simply the diagonal. A covariance E[h hᵀ] − E[h] E[h]ᵀ is a
    # difference whose leading digits may cancel, while its rounding error remains that of the two
    # terms. Its `size` is therefore the diagonal of E[h hᵀ] + λI.
    magnitudes = size
    scale, scaled = _equilibrate(system, right, magnitudes, name)
    # The rounding error of the scaled matrix grows with its dimension and with the number of summed
    # samples.
    resolution = (10 * len(system) + samples) * EPS
    factor, error_code = torch.linalg.cholesky_ex(scaled)
    is_positive_definite = int(error_code) == 0
    if is_positive_definite and _is_well_conditioned(scaled, factor, resolution):
        # With D = diag(scale), `scaled` is D · system · D. Hence X = D · scaled⁻¹ · D · right, and
        # multiplying by `scale[:, None]` applies D.
        solution = scale[:, None] * torch.cholesky_solve(scale[:, None] * right, factor)
        return _check_finite(solution, name)
    return _solve_truncated(scaled, scale, right, resolution, lam, name)


def _solve_truncated(
    scaled: Tensor, scale: Tensor, right: Tensor, resolution: float, lam: float, matrix_name: str
) -> Tensor:
    """Return the minimum-norm solution of a nearly singular linear system by eigendecomposition.

    `scaled` is the system's matrix with its rows and columns multiplied by `scale`. Eigenvalues
    below the relative tolerance `resolution` are treated as zero.
    """
    d = len(scaled)
    eigenvalues, vectors = torch.linalg.eigh(scaled)
    # The eigenvalues are in ascending order. Tolerances are relative to at least 1, because
    # rounding errors do not shrink if cancellation has made the scaled matrix small.
    largest = max(float(eigenvalues[-1]), 1.0)
    # Rounding can explain only a slightly negative eigenvalue.
    if float(eigenvalues[0]) < -1e-5 * largest:
        raise ValueError(
            f"the classifier head cannot be computed, because {matrix_name} must be positive "
            "semi-definite but has a negative eigenvalue; check any custom code that computes or "
            "aggregates the feature statistics"
        )
    resolved = eigenvalues > resolution * largest  # These are distinguishable from zero.
    rank = int(resolved.sum())
    if rank < d and lam == 0:
        raise SingularSystemError(
            f"head.lam=0: the classifier head needs regularization, because {matrix_name} has rank "
            f"{rank} of {d} (fewer samples than features, or linearly dependent features); use "
            "head.lam > 0, for example 1e-3"
        )
    if (warnings := run_warnings.get()) is not None:
        # The text has no figures, which would differ between rounds and clients.
        warnings.add(
            f"head.lam={lam:g}: {matrix_name} is ill-conditioned and was solved in only some of "
            f"its {d} directions; increase head.lam to use all of them"
        )
    else:
        log.warning(
            "head.lam=%g: %s is ill-conditioned (condition number %.3g) and was solved in %d of %d "
            "directions; increase head.lam to use all of them",
            lam, matrix_name, largest / max(abs(float(eigenvalues[0])), 1e-300), rank, d,
        )  # fmt: skip

    # Let D = diag(scale), and let V (d, rank) and Λ be the resolved eigenvectors and eigenvalues.
    # Then X = D · V · Λ⁻¹ · Vᵀ · D · right is a solution.
    coordinates = (vectors[:, resolved].T @ (scale[:, None] * right)) / eigenvalues[resolved, None]
    solution = scale[:, None] * (vectors[:, resolved] @ coordinates)

    # For each dropped eigenvector v, D · v lies in the null space of the unscaled matrix. Removing
    # the solution's component in that space gives the solution of minimum norm. Entries of v that
    # are mere rounding noise are set to zero first, because D could amplify them.
    dropped = vectors[:, ~resolved]
    # QR decomposition gives an orthonormal basis of that space, with shape (d, d − rank).
    null_space, _ = torch.linalg.qr(scale[:, None] * dropped.where(dropped.abs() > resolution, 0))
    return _check_finite(solution - null_space @ (null_space.T @ solution), matrix_name)


def _equilibrate(
    system: Tensor, right: Tensor, magnitudes: Tensor, matrix_name: str
) -> tuple[Tensor, Tensor]:
    """Rescale a linear system's matrix to improve its conditioning.

    Row and column i are divided by √magnitudes[i]. Return the (d,) factors and the scaled matrix.
    """
    if not (system.isfinite().all() and right.isfinite().all()):
        raise ValueError(
            f"the classifier head cannot be computed, because {matrix_name} has NaN or infinite "
            "values; check the data for missing values, or lower the learning rate"
        )
    if (magnitudes < 0).any():
        raise ValueError(
            f"the classifier head cannot be computed, because {matrix_name} must be positive "
            "semi-definite but has a negative diagonal entry; check any custom code that computes "
            "or aggregates the feature statistics"
        )
    # A feature that is always zero is not rescaled.
    scale = magnitudes.where(magnitudes > 0, 1).rsqrt()
    scaled = scale[:, None] * system * scale
    if not torch.allclose(scaled, scaled.T, rtol=0, atol=1e-8):
        raise ValueError(
            f"the classifier head cannot be computed, because {matrix_name} must be a symmetric "
            "matrix but is not; check any custom code that computes the feature statistics"
        )
    return scale, scaled


def _is_well_conditioned(matrix: Tensor, factor: Tensor, resolution: float) -> bool:
    """Return whether `matrix` is far enough from singular to solve with its Cholesky `factor`.

    `resolution` is the relative rounding error of the matrix's elements.
    """
    norm = float(torch.linalg.matrix_norm(matrix, 1))
    # For the matrix A, LAPACK estimates 1 / (‖A‖ ‖A⁻¹‖) from the upper triangular factor.
    reciprocal_condition, _ = dpocon(factor.cpu().numpy().T, norm, uplo="U")
    # Multiplying by ‖A‖ leaves 1 / ‖A⁻¹‖, which approximates the smallest eigenvalue.
    smallest_eigenvalue = float(reciprocal_condition) * norm
    # A norm below 1 results from cancellation, which does not reduce the rounding error.
    rounding_error = resolution * max(norm, 1.0)
    return smallest_eigenvalue > rounding_error


def _check_finite(solution: Tensor, matrix_name: str) -> Tensor:
    if not solution.isfinite().all():
        raise ValueError(
            f"computing the classifier head from {matrix_name} overflows float64; rescale the "
            "features or increase the regularization head.lam"
        )
    return solution
