"""Stochastic gradient push (Assran et al. 2019, arXiv:1811.10792) on directed graphs.

`PushSum` plans each round as a `Step`: the mixing matrix, and a factor on each client's update.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.part import RunSettings, Step, overrides_hook
from fedscale.core.payload import ClientStats
from fedscale.core.steps.mixing import SparseVector
from fedscale.regimes.base import Regime, require_plain_updates
from fedscale.regimes.graphs.directed import push_matrix, require_strongly_connected


class PushSum(Regime):
    """Stochastic gradient push (SGP): decentralized training on a directed graph.

    Each client splits its model x and a scalar weight w equally among itself and its
    out-neighbours.

    The stored model is the de-biased z = x / w. With the column-stochastic matrix P and w' = P w,
    the paper's x' = P (x + Δ), for local updates Δ, becomes z' = diag(w')⁻¹ P diag(w) (z + Δ / w):
    gossip with rows that sum to 1.
    """

    key: ClassVar[str] = "push_sum"
    # Privacy, attacks, compression, transforms and robust aggregation are not supported.
    _supports: ClassVar[Set[str]] = frozenset()

    train_rounds: Annotated[int, Field(ge=0, le=99_999)] = 0
    """Number of rounds with training, after which clients only mix; 0 trains in all."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        They include "all clients" (no client sampling), but not "gossip", which would promise
        symmetric mixing weights.
        """
        if self.train_rounds:  # The later rounds only mix.
            return {"all clients"}
        return {"all clients", "training in every round"}

    def _delivers_updates(self, run: RunSettings) -> bool:
        """Return whether each aggregation gets new updates, as `Algorithm.aggregate` expects."""
        return True

    def check(self, run: RunSettings) -> None:
        """Check that aggregation is a weighted mean and that the graph is strongly connected."""
        require_plain_updates(run)  # This rejects SCAFFOLD, for example.
        # An aggregation rule computes the weighted mean unless it overrides the method `merge`.
        if overrides_hook(run.merge, "merge"):
            raise ValueError(
                f"{run.merge.as_setting}: push-sum can remove the bias of a directed graph only "
                "from a weighted sum of models, not from this aggregation rule; use "
                f"merge.name=mean with {self.as_setting}"
            )
        require_strongly_connected(run)

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan (a `Step`), with the de-biased push-sum mixing matrix.

        A resumed run recomputes the push-sum weights, which depend only on the graphs.
        """
        # The paper's model is x = diag(w) z. Its step from x to x' can be written in terms of z:
        #     x' = P (x + Δ) = P diag(w) (z + Δ / w)
        #     z' = x' / w'   = M (z + Δ / w),   where M[i, j] = P[i, j] · w[j] / w'[i].
        # Each row of M sums to 1 because w' = P w. The engine therefore only has to scale each
        # client's update by 1 / w (`update_scales`) and to mix the models with M (`weights`).
        mass = np.ones(run.data.clients)  # the push-sum weights w
        for round in range(1, self.total(run) + 1):
            matrix = push_matrix(run, round)  # P, as a SciPy CSR array
            previous_mass = mass  # w
            mass = matrix @ previous_mass  # w'
            if round < start:  # A resumed run has already completed this round.
                continue
            _debias_in_place(matrix, previous_mass, mass)  # P becomes M.
            yield Step(
                round=round,
                phase="push",
                weights=matrix,
                train=self.train_rounds == 0 or round <= self.train_rounds,
                update_scales=SparseVector.of(1 / previous_mass),
            )


def _debias_in_place(matrix: Any, previous_mass: np.ndarray, mass: np.ndarray) -> None:
    """Multiply each entry [i, j] of a SciPy CSR array by `previous_mass[j] / mass[i]`."""
    # `data` holds the stored entries row by row, and `indices` holds their columns. The differences
    # of `indptr` count the entries of each row.
    sender_mass = previous_mass[matrix.indices]
    receiver_mass = mass.repeat(np.diff(matrix.indptr))
    matrix.data *= sender_mass / receiver_mass
