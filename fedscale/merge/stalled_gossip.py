"""Detect that the radius of centered clipping keeps the models of gossip clients from mixing."""

from __future__ import annotations

from fedscale.core.lazy import torch
from fedscale.core.part import Near
from fedscale.core.vectors import flatten

STALLED_ROUNDS = 3
"""Gossip has stalled if a client would need more rounds than this to reach its neighbours."""


def is_stalled(neighbourhood: Near, longest_move: float) -> bool:
    """Return whether an honest receiver is too far from its honest neighbours.

    A receiver's distance is the median over these neighbours. Attackers are left out, because
    clipping is meant to keep their models away.

    Args:
        neighbourhood: the receivers and the models that they have received.
        longest_move: the furthest that a round's aggregation can move a model.
    """
    names = list(neighbourhood.received.trained)
    if not names:
        return False
    run = neighbourhood.run
    senders = neighbourhood.senders
    is_honest = torch.ones(len(senders), dtype=torch.bool)
    if run.attack is not None:
        is_honest = torch.from_numpy(~run.attack.faulty(run)[senders.numpy()])
    models = flatten(neighbourhood.received, names)  # (senders, parameters)
    starts = flatten(neighbourhood.before, names)  # (receivers, parameters)

    verdicts = []
    for receiver_row, client in enumerate(neighbourhood.ids):
        rows = neighbourhood.sender_indices(receiver_row)
        honest_rows = rows[is_honest[rows]]
        is_own = senders[honest_rows] == client
        if is_own.all() or not is_own.any():
            continue
        own_model = models[int(honest_rows[is_own])]
        neighbour_rows = honest_rows[~is_own].to(models.device, non_blocking=True)
        distance = models[neighbour_rows].sub_(own_model).norm(dim=1).median()
        is_far = distance > STALLED_ROUNDS * longest_move
        if run.attack is not None:
            # Attackers also drive honest models apart, and the more so with a larger radius. The
            # radius is too small only if local training moves a model further than it allows.
            is_far &= (own_model - starts[receiver_row]).norm() > longest_move
        verdicts.append(is_far)
    # A GPU transfers one result for all receivers.
    return bool(verdicts) and bool(torch.stack(verdicts).any())
