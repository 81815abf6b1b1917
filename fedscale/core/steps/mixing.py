"""Sparse mixing matrices and per-client vectors, which store only their non-zero values."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import ArrayLike
    from scipy.sparse import csc_array


@dataclass(frozen=True, eq=False)
class SparseVector:
    """One value per client, storing only the non-zero values.

    Attributes:
        size: the number of clients, M.
        ids: the sorted IDs of the clients with a non-zero value.
        values: the values of those clients.
    """

    size: int
    ids: np.ndarray
    values: np.ndarray

    @classmethod
    def of(cls, vector: SparseVector | ArrayLike) -> SparseVector:
        """Convert an array of per-client values to a `SparseVector`, unless it already is one."""
        if isinstance(vector, SparseVector):
            return vector
        dense = np.asarray(vector)
        ids = np.flatnonzero(dense)
        return cls(len(dense), ids, dense[ids])

    @property
    def shape(self) -> tuple[int]:
        """The shape of the equivalent dense vector: (number of clients,)."""
        return (self.size,)

    @property
    def dtype(self) -> np.dtype:
        """The NumPy dtype of the vector's elements."""
        return self.values.dtype

    def at(self, clients: ArrayLike) -> np.ndarray:
        """Return the vector's elements at the given client IDs, like `dense_vector[clients]`.

        The result is 0 for a client that has no stored element.
        """
        wanted = np.asarray(clients)
        result = np.zeros(len(wanted), self.dtype)
        if len(self.ids):
            positions = np.searchsorted(self.ids, wanted).clip(max=len(self.ids) - 1)
            stored = self.ids[positions] == wanted
            result[stored] = self.values[positions[stored]]
        return result

    def toarray(self) -> np.ndarray:
        """Return a dense NumPy array with one value per client."""
        dense = np.zeros(self.size, self.dtype)
        dense[self.ids] = self.values
        return dense


@dataclass(frozen=True, eq=False)
class Mixing:
    """The mixing matrix W of M clients, stored as a sparse matrix or as one repeated row.

    W[u, v] is the weight that client u gives to client v's model during aggregation.

    Attributes:
        matrix: W as a SciPy CSR array, for peer-to-peer steps.
        row: the single row that all clients share, for a step in which a server broadcasts.
    """

    matrix: Any = None
    row: SparseVector | None = None

    @classmethod
    def of(cls, weights: Any) -> Mixing:
        """Build a `Mixing` from a dense or sparse matrix, or from a server's weight vector.

        A vector has one aggregation weight per client and stands for every row of the matrix.
        """
        if isinstance(weights, Mixing):
            return weights
        is_sparse = hasattr(weights, "toarray")
        if not is_sparse:
            weights = np.asarray(weights, dtype=np.float64)
            if weights.ndim == 2 and (weights == weights[0]).all():
                weights = weights[0]
        if len(weights.shape) == 1:
            return cls(row=SparseVector.of(weights))
        from scipy.sparse import csr_array  # Server runs start faster without SciPy.

        matrix = csr_array(weights, dtype=np.float64, copy=True)
        matrix.sum_duplicates()
        matrix.eliminate_zeros()
        return cls(matrix)

    @classmethod
    def identity(cls, clients: int) -> Mixing:
        """Return the identity mixing matrix, with which every client keeps its own model."""
        from scipy.sparse import eye_array

        return cls(eye_array(clients, format="csr"))

    @property
    def shape(self) -> tuple[int, int]:
        """The shape of the mixing matrix: (number of clients, number of clients)."""
        if self.row is not None:
            return self.row.size, self.row.size
        return self.matrix.shape

    @cached_property
    def equal_rows(self) -> bool:
        """Whether every client aggregates with the same weights, up to rounding."""
        if self.row is not None:
            return True
        row_lengths = np.diff(self.matrix.indptr)
        if row_lengths.min() != row_lengths.max():
            return False
        # All rows have the same number of entries, so the CSR arrays can be reshaped to one row
        # each.
        senders = self.matrix.indices.reshape(self.shape[0], -1)
        weights = self.matrix.data.reshape(self.shape[0], -1)
        # A Metropolis matrix has 1 minus the sum of the other weights on its diagonal. On a
        # complete graph, that equals the other weights only up to the sum's rounding error.
        has_equal_weights = np.allclose(weights, weights[0], rtol=0, atol=1e-12)
        return bool((senders == senders[0]).all() and has_equal_weights)

    @cached_property
    def column_sums(self) -> SparseVector:
        """The mixing matrix's column sums: the total aggregation weight of each client's model."""
        if self.row is None:
            return SparseVector.of(self.matrix.sum(axis=0))
        return SparseVector(self.row.size, self.row.ids, self.row.values * self.row.size)

    @cached_property
    def out_degrees(self) -> SparseVector:
        """The number of other clients that receive each client's message."""
        size = self.shape[0]
        if self.row is not None:
            return SparseVector(size, self.row.ids, np.full(len(self.row.ids), size - 1))
        receivers = np.bincount(self.matrix.indices, minlength=size)
        self_loops = self.matrix.diagonal() != 0
        return SparseVector.of(receivers - self_loops)

    @cached_property
    def _columns(self) -> csc_array:
        return self.matrix.tocsc()

    def _receivers_of(self, client: int) -> np.ndarray:
        """Return the sorted IDs of the other clients that receive a client's message."""
        if self.row is not None:
            has_weight = self.row.at([client])[0] != 0
            ids = np.arange(self.row.size if has_weight else 0)
        else:
            start, stop = self._columns.indptr[client : client + 2]
            ids = self._columns.indices[start:stop]
        return np.asarray(ids[ids != client])

    def row_sums(self) -> np.ndarray:
        """Return the mixing matrix's row sums, or a single sum for a server's weight vector."""
        if self.row is not None:
            return self.row.values.sum(keepdims=True)
        return self.matrix.sum(axis=1)

    def neighbourhood(self, receivers: range | np.ndarray) -> np.ndarray:
        """Return the sorted IDs of the clients `receivers` and of all clients that send to them."""
        if self.row is not None:
            return np.union1d(self.row.ids, receivers)
        _, links = self._links(receivers)
        senders = self.matrix.indices[links]
        return np.union1d(senders, receivers)

    def _links(self, receivers: range | np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Locate the non-zero mixing weights in the receivers' rows.

        Return each weight's index into `receivers` and its index into the CSR data array.
        """
        # For example, rows that occupy the CSR positions 2:4 and 7:8 give [0, 0, 1] and [2, 3, 7].
        ids = np.asarray(receivers)
        stops = self.matrix.indptr[ids + 1]
        lengths = stops - self.matrix.indptr[ids]
        rows = np.repeat(np.arange(len(ids)), lengths)
        # A row ends at the cumulative length in the result, and at its stop in the CSR array.
        shifts = stops - np.cumsum(lengths)
        return rows, np.arange(len(rows)) + shifts[rows]

    def submatrix(self, receivers: range | np.ndarray, senders: np.ndarray) -> np.ndarray:
        """Return the mixing matrix's rows `receivers` and columns `senders` as a dense array.

        `senders` must be sorted and include every client with a non-zero weight in those rows.
        """
        if self.row is not None:
            return np.tile(self.row.at(senders), (len(receivers), 1))
        rows, links = self._links(receivers)
        columns = np.searchsorted(senders, self.matrix.indices[links])
        dense = np.zeros((len(receivers), len(senders)))
        dense[rows, columns] = self.matrix.data[links]
        return dense

    def toarray(self) -> np.ndarray:
        """Return the mixing matrix as a dense (clients, clients) array."""
        return self.submatrix(range(self.shape[0]), np.arange(self.shape[0]))
