"""Compute the eigenvalues and the node order needed for spectral bisection of a graph.

Nodes are sorted by the Fiedler vector, the eigenvector of the second largest eigenvalue λ₂ of the
normalized weight matrix. That matrix has its eigenvalues in [−1, 1]. The largest is always 1, and
is called trivial because it says nothing about the graph.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy.sparse import csr_array, issparse
from scipy.sparse.linalg import ArpackError, eigsh

Matrix = Any
"""A symmetric np.ndarray or scipy.sparse.csr_array, (n, n)."""

LANCZOS = 200
"""Above this number of nodes, only the extreme eigenvalues are computed, by Lanczos iteration."""

_TIE = 1e-9
"""Tolerance within which eigenvalues are considered equal."""


@dataclass(frozen=True, eq=False)
class Spectrum:
    """Eigenvalues of a graph's normalized weight matrix, and a node order for bisecting it.

    The normalized matrix is D^(−½) A D^(−½), where A holds the weights and D its row sums.

    Attributes:
        lambda2: its second largest eigenvalue; 1 on a disconnected graph and on a single node.
        lambda_min: its smallest eigenvalue.
        order: the nodes, sorted by their entries in the eigenvector of `lambda2`.
    """

    lambda2: float
    lambda_min: float
    order: np.ndarray


def spectrum(A: Matrix) -> Spectrum:
    """Return a graph's second largest and smallest eigenvalues, and its spectral node order.

    The eigenvalues are those of the weight matrix A after normalization by its row sums. Nodes are
    sorted by the Fiedler vector, the eigenvector of the second largest eigenvalue. To make that
    order reproducible, the vector is chosen by `_direction`, its entries are rounded to 9 decimals,
    and ties are broken by node index.

    Above 200 nodes, Lanczos iteration is tried before a full eigendecomposition.

    Args:
        A: (n, n), dense or sparse. A row of zeros is an isolated node.
    """
    n = A.shape[0]
    B, sqrt_degrees = _normalised(A)
    if n == 1:
        return Spectrum(1.0, 1.0, np.zeros(1, dtype=int))
    # An eigenvector is not unique. This fixed vector, the centred node indices, decides which one
    # is used, so that the result is reproducible.
    reference = np.arange(n) - (n - 1) / 2
    solution = None
    if n > LANCZOS:
        solution = _lanczos(B, reference)
    if solution is None:  # The graph is small, or Lanczos iteration has failed.
        solution = _full_decomposition(B, sqrt_degrees)
    # `eigenspace` has one column for each independent eigenvector of λ₂.
    lambda2, lambda_min, eigenspace = solution
    eigenvector = _direction(eigenspace, reference)
    # Multiplying by D^(−½) undoes the normalization. Isolated nodes get the entry 0.
    fiedler = np.divide(eigenvector, sqrt_degrees, out=np.zeros(n), where=sqrt_degrees > 0)
    entries = np.round(fiedler / (np.linalg.norm(fiedler) or 1.0), 9)
    # `lexsort` sorts by its last key first, so the node index only breaks ties.
    order = np.lexsort((np.arange(n), entries))
    return Spectrum(lambda2, lambda_min, order)


def _normalised(A: Matrix) -> tuple[Matrix, np.ndarray]:
    """Return the normalized matrix D^(−½) A D^(−½) and diag(D^½), where D holds A's row sums."""
    sqrt_degrees = np.sqrt(np.asarray(A.sum(axis=1)).ravel())
    # An isolated node gets a self-loop of weight 1 instead of a division by zero.
    isolated = sqrt_degrees == 0
    scale = 1 / np.where(isolated, 1.0, sqrt_degrees)
    if not issparse(A):
        return A * scale[:, None] * scale + np.diag(isolated.astype(float)), sqrt_degrees

    # For a sparse matrix, scale the stored entries, and append the isolated nodes' self-loops.
    entries = A.tocoo()
    rows, columns = entries.coords
    scaled = entries.data * scale[rows] * scale[columns]
    loops = np.flatnonzero(isolated)
    positions = np.concatenate([rows, loops]), np.concatenate([columns, loops])
    values = np.concatenate([scaled, isolated[loops]])  # Each True becomes a weight of 1.
    return csr_array((values, positions), shape=A.shape), sqrt_degrees


def _full_decomposition(B: Matrix, sqrt_degrees: np.ndarray) -> tuple[float, float, np.ndarray]:
    """Return B's second largest and smallest eigenvalues, and all eigenvectors of the former."""
    n = B.shape[0]
    # `u` is the unit eigenvector of the trivial eigenvalue 1. Without edges, any vector is one.
    u = sqrt_degrees / np.linalg.norm(sqrt_degrees) if sqrt_degrees.any() else np.full(n, n**-0.5)
    dense = B.toarray() if issparse(B) else B
    # Subtracting 3·uuᵀ changes the eigenvalue of `u` from 1 to −2, below all others, and leaves the
    # others as they are. This separates `u` from the eigenvectors of λ₂ even if λ₂ is 1 too.
    values, vectors = np.linalg.eigh(dense - 3.0 * np.outer(u, u))
    # `values` is sorted in ascending order, so it reads −2, λ_min, ..., λ₂.
    lambda2 = values[-1]
    lambda_min = values[1]
    belongs_to_lambda2 = values > lambda2 - _TIE
    return float(lambda2), float(lambda_min), vectors[:, belongs_to_lambda2]


def _lanczos(B: Matrix, reference: np.ndarray) -> tuple[float, float, np.ndarray] | None:
    """Return B's second largest and smallest eigenvalues, and the eigenvector of the former.

    Lanczos iteration starts from the vector `reference`. Return None if it does not converge. Also
    return None if λ₂ is repeated, because the iteration may then find only part of its eigenspace.
    """
    n = len(reference)
    # Lanczos iteration finds only eigenvectors that are not orthogonal to its start vector. A small
    # fixed perturbation lets it also find those that are orthogonal to `reference`.
    perturbation = np.cos(np.arange(n) + 1.0)
    unit_reference = reference / np.linalg.norm(reference)
    start = unit_reference + 1e-6 * perturbation / np.linalg.norm(perturbation)
    try:
        # "BE" asks for both ends of the spectrum: the three smallest and three largest eigenvalues.
        values, vectors = eigsh(
            csr_array(B), k=6, which="BE", ncv=30, v0=start, maxiter=100 + n // 5
        )
    except ArpackError:
        return None
    order = np.argsort(values)
    lambda_min = values[order[0]]
    lambda2 = values[order[-2]]  # The largest eigenvalue is the trivial 1.
    lambda3 = values[order[-3]]
    # λ₂ is repeated if it equals the eigenvalue below it, or the trivial one above it.
    is_repeated = lambda2 - lambda3 < _TIE or lambda2 > 1 - _TIE
    if is_repeated:
        return None
    return float(lambda2), float(lambda_min), vectors[:, order[[-2]]]  # one column, (n, 1)


def _direction(space: np.ndarray, reference: np.ndarray) -> np.ndarray:
    """Choose a unit eigenvector that does not depend on the basis that the eigensolver returned.

    `space` has the shape (n, k), and its columns are an orthonormal basis of an eigenspace. The
    projection `space @ space.T` onto that eigenspace is the same for every such basis, so the
    result is the projection of a fixed vector, normally `reference`.
    """
    vector = space @ (space.T @ reference)
    is_orthogonal = np.linalg.norm(vector) < _TIE * np.linalg.norm(reference)
    if is_orthogonal:
        # Project a coordinate axis eᵢ instead. Since `space.T @ eᵢ` is row i of `space`, the first
        # row that is not zero gives the first axis whose projection is not zero.
        axis = np.flatnonzero(np.linalg.norm(space, axis=1) > _TIE)[0]
        vector = space @ space[axis]
    vector = vector / np.linalg.norm(vector)

    # In a one-dimensional eigenspace, only the sign is free. It is chosen so that the cubed entries
    # do not have a negative sum, a rule that does not depend on how the nodes are numbered.
    is_one_dimensional = space.shape[1] == 1
    sum_of_cubes = float((vector**3).sum())
    return -vector if is_one_dimensional and sum_of_cubes < -_TIE else vector
