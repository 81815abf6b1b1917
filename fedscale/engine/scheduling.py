"""Split a round's clients into groups that fit in memory, and balance them across workers.

A group of clients that train together is called a chunk.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from fedscale.core.steps.mixing import Mixing

CHUNK_BYTES = {"cpu": 2**25, "cuda": 2**29}
"""The usual size of a chunk: the bytes of the parameters and state of all its clients."""
ALGORITHM_GROUP_BYTES = {"cpu": 2**22, "cuda": 2**27}
"""The total size of an algorithm's models that train together, with several copies of each."""
MIN_CLIENTS = 8
"""A chunk of large models may exceed `CHUNK_BYTES` to have this many clients, so that it keeps
several threads busy."""
LARGE_MODEL_BYTES = 192 * 2**20
"""The size up to which a chunk may grow in order to reach `MIN_CLIENTS`."""
MAX_CLIENTS = 1024
"""The most clients in a chunk."""
MAX_RECEIVERS = 256
"""The most clients that aggregate together; it bounds their dense block of mixing weights."""

_MAX_REMAINING_SENDERS = 0.7
"""Halving a group of receivers pays only if the half needs at most this share of the senders."""


def chunk_size(row_bytes: int, device: str = "cpu", min_clients: int | None = None) -> int:
    """Return how many clients to process at once, given `row_bytes` of state per client.

    `min_clients` replaces `MIN_CLIENTS` if it is given. The result does not depend on free memory
    or on the thread count, so a run's results do not either.
    """
    row_bytes = max(1, row_bytes)
    usual_clients = CHUNK_BYTES["cpu" if device == "cpu" else "cuda"] // row_bytes
    wanted_minimum = min_clients or MIN_CLIENTS
    affordable_minimum = min(wanted_minimum, LARGE_MODEL_BYTES // row_bytes)
    clients = max(1, usual_clients, affordable_minimum)
    return min(MAX_CLIENTS, clients)


def chunks[Ids: (range, np.ndarray)](ids: Ids, size: int) -> list[Ids]:
    """Split client IDs into the fewest chunks of at most `size`, which are about equally large.

    For example, 10 clients with `size=4` give chunks of 3, 3 and 4 clients.
    """
    count = math.ceil(len(ids) / size)
    return [ids[i * len(ids) // count : (i + 1) * len(ids) // count] for i in range(count)]


def receivers_at_once(mixing: Mixing, clients: range, chunk: int) -> int:
    """Return how many gossip clients (receivers) aggregate together.

    A group of receivers must hold the models of all clients that send to it. The group is halved
    until these senders fit into two chunks, unless the graph is so dense that a smaller group would
    need mostly the same models.

    Args:
        mixing: the round's mixing matrix.
        clients: the IDs of the receivers.
        chunk: the number of clients in a chunk.
    """
    size = min(chunk, MAX_RECEIVERS, len(clients))
    while size > 1:
        # The first group stands for all groups. `neighbourhood` returns the IDs of its senders,
        # which include the receivers themselves.
        num_senders = len(mixing.neighbourhood(clients[:size]))
        if num_senders <= 2 * chunk:
            break
        num_senders_of_half = len(mixing.neighbourhood(clients[: size // 2]))
        if num_senders_of_half > _MAX_REMAINING_SENDERS * num_senders:
            break
        size //= 2
    return size


def by_owner(ids: np.ndarray, layout: Sequence[range]) -> list[np.ndarray]:
    """Split sorted client IDs into one array per worker, by where their state is stored.

    `layout` gives the range of client IDs that each worker stores.
    """
    boundaries = [clients.start for clients in layout[1:]]
    return np.split(ids, np.searchsorted(ids, boundaries))


def balance(
    cohort: np.ndarray, samples: np.ndarray, layout: Sequence[range], max_moves: int
) -> list[np.ndarray]:
    """Assign a round's sampled clients to workers so that each gets a similar number of samples.

    Clients start at the worker that stores their state. They move from the busiest worker to the
    least busy one as long as that narrows the gap between the two.

    Args:
        cohort: the sorted IDs of the sampled clients.
        samples: the number of training samples of every client of the run, indexed by ID.
        layout: the clients whose state each worker stores.
        max_moves: the most clients to move, which bounds the state in transit.
    """
    assigned = by_owner(cohort, layout)
    loads = np.array([samples[ids].sum() for ids in assigned])
    for _ in range(max_moves):
        busiest = int(loads.argmax())
        idlest = int(loads.argmin())
        gap = loads[busiest] - loads[idlest]
        sizes = samples[assigned[busiest]]
        # Moving a client with n samples lowers one load by n and raises the other by n, so the gap
        # becomes |gap − 2n|. `initial` covers the case that the busiest worker has no clients.
        new_gaps = np.abs(gap - 2 * sizes)
        smallest_gap = new_gaps.min(initial=gap)
        if smallest_gap >= gap:
            break
        best = int(new_gaps.argmin())
        assigned[idlest] = np.append(assigned[idlest], assigned[busiest][best])
        assigned[busiest] = np.delete(assigned[busiest], best)
        loads[busiest] -= sizes[best]
        loads[idlest] += sizes[best]
    return [np.sort(ids) for ids in assigned]
