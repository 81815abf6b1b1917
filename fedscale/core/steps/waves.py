"""Waves: batches of independent client updates that run together in an asynchronous round.

In asynchronous training, clients finish at different simulated times. Updates that do not depend on
each other's results can still be computed in one batch. Each wave has a `Step`, which says who
trains and with which weights the models are aggregated.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedscale.core.payload import KEPT
from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.core.steps.step import Step

START = f"{KEPT}async_start"
"""The name prefix under which a client stores the parameters that its local training starts from.

Asynchronous gossip needs this copy, because a client's current model may be averaged with those of
its neighbours while the client trains. Tensors whose names start with `KEPT` are never sent.
"""


@dataclass(frozen=True)
class ServerWave:
    """A batch of asynchronous client updates, and the server updates that aggregate them.

    As in FedBuff, the server collects client updates in a buffer. Aggregating a buffer is one
    server update, which creates the next version of the global model. No client of a wave starts
    from a version that the same wave creates, so all of its clients can train together.

    Attributes:
        step: specifies the C clients that train.
        version: the version of the global model, or number of server updates, before this wave.
        bases: (C,), the model version from which each client starts.
        scales: (C,), the staleness weight of each client's update.
        buffers: for each server update in turn, the sorted IDs of the clients that it aggregates.
        in_use: the global model versions that clients still need after this wave.
        uploads_changes: whether clients upload the change of their model instead of the model.
    """

    step: Step
    version: int
    bases: np.ndarray
    scales: np.ndarray
    buffers: list[np.ndarray]
    in_use: frozenset[int]
    uploads_changes: bool = True


@dataclass(frozen=True)
class GossipWave:
    """A batch of asynchronous gossip exchanges that are independent and can run together.

    Attributes:
        step: specifies which clients train, and the aggregation weights of the receivers.
        receivers: the sorted IDs of the clients that aggregate.
    """

    step: Step
    receivers: np.ndarray


def count_clients(clients: int, ids: object) -> SparseVector:
    """Count how often each client occurs in the sequence `ids`; `clients` is the number of clients.

    The result stores only the non-zero counts. For example, the IDs [4, 1, 4] give a vector with
    `ids` [1, 4] and `values` [1, 2].
    """
    distinct, counts = np.unique(np.asarray(ids, np.int64), return_counts=True)
    return SparseVector(size=clients, ids=distinct, values=counts)


def uniform_step(round: int, clients: int, ids: object, wave: int = 0) -> Step:
    """Return a `Step` in which the clients `ids` train, and their updates are averaged equally.

    Args:
        round: the number of the round.
        clients: the number of clients in the run.
        ids: the client of each update. A client that occurs twice gets twice the weight.
        wave: the index of the wave within its round.
    """
    counts = count_clients(clients, ids)
    shares = counts.values / counts.values.sum()
    # Every client receives the same average, so one row stands for the whole mixing matrix.
    weights = Mixing(row=SparseVector(clients, counts.ids, shares))
    return Step(
        round=round,
        wave=wave,
        phase="async",  # This label is stored in the results.
        weights=weights,
        active=SparseVector(clients, counts.ids, counts.values > 0),  # a mask of who trains
        messages=counts,  # A client sends one message per update.
    )
